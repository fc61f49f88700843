//! Schedules backups and decides their next steps. Pure like [`plan`](crate::plan), but separate, so no decision here
//! can affect a member.
//!
//! # Invariants
//!
//! - A stored backup is not retaken: its status is written before its Pod is deleted, and reread before a Pod is
//!   created. A late Pod only adds a backup, because conclavectl never overwrites one.
//! - Attempts are bounded in number and duration, with growing delays ([`next`]).
//! - Any number of missed schedule times causes one backup ([`Times::due`]).
//!
//! conclavectl transfers the data, in Pods ([`manifest`](crate::manifest)). A restore is planned with the members, because
//! it replaces them.

mod attempt;
mod history;
mod pause;
mod progress;
mod times;

pub use attempt::{BackupAction, Next, after_pod_rejection, next};
pub use history::{failed_prune, failure, has_stored, is_superseded, last_success};
pub(crate) use pause::Pause;
pub use progress::BackupProgress;
pub use times::{ScheduleError, Times, surplus};
