//! Imports and exports etcd's database format, used by `etcdctl snapshot save` and `member/snap/db`.
//!
//! Keys, revisions, versions, history, leases, users and roles are preserved in both directions, so HashKV does not
//! change. On export, lease TTLs are rounded up to seconds, and responses stored for idempotent retries are lost.
//! Prefix quotas and znodes go into buckets that etcd ignores.
//!
//! # Invariants
//!
//! - *Compatibility is tested against real etcd* (process test `data::migration`: import, a random script, export,
//!   `etcdutl`, the script again).
//! - *No file causes a panic or endless loop*: every length is checked against its page, and a walk visits no more
//!   pages than exist (`tests::damage_never_panics`).
//! - *Sorting uses bounded memory and works on a full disk* (`sorter`). Export never seeks, so it can be streamed
//!   (`bolt::Writer`).
//!
//! `restore` handles data directories; `api` and `node` handle streaming and throttling.
//!
//! References: etcd's `server/storage/schema`; `docs/internals/disk-format.md`; `docs/internals/decisions/storage.md`.

mod bolt;
mod key_map;
mod schema;
mod sorter;

mod ambiguity;
mod export;
mod import;
mod load;
mod membership;
mod replay;
mod v2;
mod wal;
mod znodes;

#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::io;

pub use bolt::is_bolt as has_bolt_header;
pub use export::{Export, Measurement};
pub use import::{Contents, EtcdFile, EtcdSetup};
pub use load::{LoadOptions, PendingLoad};
pub use membership::Membership;
pub use replay::replay;
pub use v2::V2Snapshot;
pub use wal::Wal;

/// The reason why a file is rejected.
#[derive(Debug, thiserror::Error)]
pub enum InvalidFile {
    #[error("cannot read the file: {0}")]
    Unread(#[from] io::Error),
    #[error("not an etcd snapshot or database")]
    Foreign,
    #[error(
        "the file does not end with a SHA-256: it was truncated, or copied from a data directory. To use \
         `member/snap/db` of a stopped etcd, pass --skip-hash-check"
    )]
    NoDigest,
    #[error("SHA-256 mismatch: the file was modified or truncated")]
    Altered,
    #[error("the file has {0}, which this version does not support")]
    Newer(String),
    #[error("the file is corrupt: {0}")]
    Damaged(String),
    #[error("the WAL holds {request} (user {user:?}), and its outcome is not in the database")]
    Ambiguous { request: &'static str, user: String },
}

/// A file that several threads can read at once.
pub trait ReadAt {
    /// # Errors
    /// Fails if the file cannot be inspected.
    fn length(&self) -> io::Result<u64>;

    /// # Errors
    /// Fails with `UnexpectedEof` if the file ends before `buffer` is full.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}
