//! Backups in a directory, S3, GCS or Azure: full snapshots with manifests, and chains of increments between them.
//!
//! A *history* is the set of backups that come from one Raft log, and a *point* is a position in that log. A cluster that
//! is restored or bootstrapped again starts a new history.
//!
//! Invariants:
//! - A backup exists once its manifest does. The manifest is written last, after the stream's checksums and any requested
//!   verification have passed ([`BackupUpload`]). It is deleted first ([`sweep()`]).
//! - Names contain 64 random bits, so no backup overwrites another.
//! - An object that the store refuses to read or delete is named, and does not stop the work on other backups.
//! - Pruning counts the backups of each history separately ([`Inventory`]). It never lowers the latest restorable point
//!   of a history, and leaves damaged backups and other programs' objects alone ([`plan`]).
//! - A restore reaches the requested point exactly or fails, and reports stored data that it leaves out (`selection`).
//! - Messages name a point by its backup and Raft index, because only writes to keys advance the revision.
//! - Memory is bounded by three parts while uploading and two while downloading. Nothing is staged on disk.
//! - With an encryption key the store sees no key or value, and altered objects are rejected (`cipher`).
//! - Every request has a timeout and a retry budget (`cloud`, `transport`).
//!
//! Flags, output and calls to members are in `conclavectl`, and formats in `docs/internals/disk-format.md`.

mod cipher;
mod cloud;
mod digest;
mod error;
mod http_client;
mod location;
mod manifest;
mod name;
mod s3;
mod store_error;
mod store_hint;
mod transport;
mod variables;

mod create;
mod upload;

mod catalog;
mod chain;
mod download;
mod inventory;
mod origin;
mod retention;
mod selection;
mod sweep;
mod unversioned;

mod part_buffer;
mod progress;
mod schedule;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

pub use catalog::{Catalog, Defect, Entry, catalog, named};
pub use chain::{Chains, Increment, read_increments};
pub use cipher::Keys;
pub use cloud::Access;
pub use create::{BackupUpload, Source};
pub use download::{check_key, read};
pub use error::{BackupError, ErrorKind};
pub use inventory::{Base, History, Inventory, Point};
pub use location::Location;
pub use manifest::{Manifest, ManifestError, SnapshotInfo};
pub use name::Name;
pub use progress::Progress;
pub use retention::{KeepReason, Plan, Rules, Scope, plan};
pub use schedule::{BackupMetrics, due, pause};
pub use selection::{LIST_HINT, Selection};
pub use sweep::sweep;
