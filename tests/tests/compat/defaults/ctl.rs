//! Commands and topics.
