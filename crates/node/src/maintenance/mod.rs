//! Background work: backups, integrity checks and disk space.
//!
//! # Invariants
//!
//! - No member discards a state that the others need, or keeps serving one that a majority contradicts (`integrity`).
//! - A member without a vote raises no alarm, and an alarm that names it does not last (`auto_alarms`).

pub(crate) mod auto_alarms;
pub mod backup;
pub(crate) mod compaction_hashes;
pub(crate) mod compare;
pub(crate) mod findings;
pub mod history;
pub mod integrity;
pub(crate) mod quota_alarms;
pub(crate) mod quota_compactor;
pub(crate) mod scrub;
pub mod space;
