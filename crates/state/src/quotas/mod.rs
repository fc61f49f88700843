//! Per-prefix quotas: size limits, current usage and write rates.
//!
//! # Invariants
//!
//! - Only apply changes usage, in the same batch as the keys, so usage always matches a scan (`tests`; `state` test
//!   `quotas`).
//! - Keys that predate a quota are counted in batches of one command each, so no entry takes long to apply. The quota
//!   rejects nothing until all are counted.
//! - A write is rejected only if it grows a prefix. A client over quota can still delete keys and shrink values.
//! - There are at most [`MAX_QUOTAS`] quotas. Without any, writes have no overhead.
//!
//! `state` decides which commands are checked, `api` enforces permissions and write rates, and `node` enforces the
//! store-wide quota, whose setting is in [`storage`].

mod demand;
mod prefixes;
pub mod storage;
mod table;
#[cfg(test)]
mod tests;

use bytes::Bytes;

pub use demand::Demand;
pub use prefixes::Prefixes;
pub use table::{MAX_QUOTAS, all, count, get, remove, set};

/// The limits of a prefix. 0 means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    pub keys: u64,
    /// Total size of keys and values.
    pub bytes: u64,
    /// Writes per second that each member admits.
    pub writes: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Used {
    pub keys: u64,
    pub bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quota {
    pub limits: Limits,
    pub used: Used,
    /// The first key not yet counted, or `None` if counting is complete.
    pub counted_to: Option<Bytes>,
}
