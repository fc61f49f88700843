//! The steps that every call passes through, whichever transport delivered it.
//!
//! # Invariants
//!
//! - Checks run in grpc-go's order, so a request with several errors gets the same status as from etcd.

pub(crate) mod codec;
pub(crate) mod metadata;
pub(crate) mod method;
pub(crate) mod metrics;
pub(crate) mod note;
pub(crate) mod readiness;
pub(crate) mod registry_request;
pub(crate) mod status;
pub(crate) mod streams;
pub(crate) mod tally;
pub(crate) mod wire_count;
