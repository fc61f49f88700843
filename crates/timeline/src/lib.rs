//! The *journal*: a member's record of each lock's holders, each service's instances, and each revision's
//! time. `docs/internals/timeline.md` has the format, the limits and the reasons.
//!
//! `journal` drains the member's feed into the `recorder`, which turns each key that ended into a [`Hold`]. `cause`
//! explains the end, `allowance` limits hot names, and `ring` and `live` store the results. `marks` dates revisions.
//!
//! A query reads the holds of one name into a [`Story`], which other members' stories can complete. `spans` then
//! decides which keys held the lock and which only waited. Permissions are in `conclave-api`.
//!
//! # Invariants
//!
//! - Nothing depends on the journal. No failure of its files stops the member or delays a write.
//! - Whatever was not recorded, or cannot be read, is reported as a gap (`tests::faults`).
//! - A revision's mark is written after its holds are synced, so the last mark tells how far the journal is complete.
//! - The files stay within the configured size (`tests::limits`).
//! - Only `journal` reads a clock.

mod allowance;
mod cause;
mod gaps;
mod hold;
mod journal;
mod live;
mod marks;
mod names;
mod recorder;
mod ring;
mod spans;
mod store;
mod story;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

pub use hold::{Hold, Permission};
pub use journal::{Journal, JournalError, new_feed};
pub use story::Story;
