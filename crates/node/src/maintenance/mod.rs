//! Background work: backups, integrity checks and disk space.
//!
//! # Invariants
//!
//! - No member discards a state that the others need, or keeps serving one that a majority contradicts (`integrity`).

mod auto_alarms;
pub mod backup;
pub(crate) mod compaction_hashes;
pub(crate) mod compare;
pub mod history;
pub mod integrity;
pub(crate) mod scrub;
pub mod space;
