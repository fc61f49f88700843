//! Backups: the whole state of a cluster, as an object beside a note that says what it is, in a folder, S3, GCS or Azure.
//!
//! It promises that a backup that is listed is one that came whole, that nothing which is there is ever written over, and
//! that making room never takes the last good one, nor anything that was not put there by this program.
//!
//! *Invariants*
//! - *A backup is there once its manifest is*, and the manifest is written last, with a condition that nothing has its
//!   name. Before that every byte was judged by the archive's own checksums on its way, so a stream that broke, was cut or
//!   was altered becomes no backup, nor even an object (`tests::a_stream_that_broke_leaves_nothing`, and
//!   `tests/tests/cluster/backup.rs` with stores that are killed in the middle).
//! - *Nothing is overwritten.* Names hold 64 random bits, and the store is asked to refuse one that exists wherever it is
//!   able to (`tests::a_name_that_exists_is_refused`). Multipart uploads know no such condition on GCS.
//! - *Only what is good counts as kept*, and of each cluster the newest good one stays, whatever the rules say
//!   ([`plan`]; `retention::tests`, against a model).
//! - *What has another name, or a manifest that we cannot read, is left alone* (`catalog::tests`, `retention::tests`).
//! - *Memory is bounded*: by three parts ([`Upload`]) on the way there, by two pieces on the way back, whatever the size;
//!   nothing is put on a disk in between.
//! - *With a key the store sees no key and no value*, and what it alters is refused (`cipher`).
//! - *A point is restored exactly or not at all*: increments that have a gap, or end before it, are refused (`chain`; process
//!   test `calm::point_in_time`).
//! - *Attempts are bounded*, each request by a time ([`place`]) and a number, a whole backup by the schedule's own.
//!
//! *Life of a backup*
//! 1. The command (`commands::backup`) picks a member and opens its stream; [`Taking`] gets a name as soon as the revision
//!    is known.
//! 2. What comes is judged, hashed and collected into parts; two are under way while the third fills. The member waits
//!    when the store does.
//! 3. At the end the archive's own end is judged, the object completed, its size asked for, and then the manifest put.
//! 4. Whoever reads one ([`read`]) compares it with its manifest and judges the archive again.
//! 5. [`sweep`] takes what the rules let go, manifest first, so that a half deleted backup is none; and what uploads left
//!    that never got a manifest, once it is a day old.
//!
//! *Not here*: flags (`cli::backup`), the member's side (`commands::backup`), what an archive is (`conclave_server`'s room
//! `snapshot`). Names nothing of this crate but `failure`.
//!
//! References: `docs/disk-format.md` for the manifest, `docs/decisions/018-backups.md` for what was weighed.

mod cipher;
mod manifest;
mod name;
mod place;
mod trouble;

mod taking;
mod upload;

mod catalog;
mod chain;
mod reading;
mod retention;

mod schedule;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

pub(crate) use catalog::{Catalog, catalog, named, newest};
pub(crate) use chain::{Chains, Increment, read_increments};
pub(crate) use cipher::Keys;
pub(crate) use manifest::Manifest;
pub(crate) use name::Name;
pub(crate) use place::{Access, Place};
pub(crate) use reading::read;
pub(crate) use retention::{Kept, Plan, Rules, plan, sweep};
pub(crate) use schedule::{Pulse, due, pause};
pub(crate) use taking::{Source, Taking};
