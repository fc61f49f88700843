//! Decides on the proposals that a member makes without a client: its URLs, versions, compactions and quota alarms.
//!
//! # Invariants
//!
//! - Housekeeping changes the state only through the log.
//! - A write that would exceed the quota is rejected before it is proposed, and later ones by a replicated alarm.

pub mod compactor;
pub mod proposer;
pub mod publish;
pub mod quota;
pub(crate) mod versions;
