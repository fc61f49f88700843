//! Streams and connections whose access was not withdrawn.
