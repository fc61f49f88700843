//! etcd's own file: what `etcdctl snapshot save` stores and `member/snap/db` is. Read to move in, written to move out.
//!
//! It promises that keys, revisions, versions, history, leases, users and roles cross unchanged in both directions, so
//! that HashKV says the same before and after.
//!
//! *Invariants*
//! - *The real etcd is the judge* (process test `calm::migration`: in, a random script, out, `etcdutl`, the script again).
//! - *No file panics or loops here*: every length is held against its page, and no more pages are visited than there are
//!   (`tests::damage_never_panics`).
//! - *Writing takes bounded memory and no disk*, and never goes back: it can be streamed (`bolt::Writer`).
//!
//! *What etcd has no place for*: a lease's time is rounded up to seconds, and answers that are remembered for retries stay
//! behind. Quotas of prefixes travel in a bucket that etcd leaves alone.
//!
//! *Not here*: data folders (`restore`), the stream and its pace (`api`, `node`).
//!
//! References: etcd's `server/storage/schema`; `docs/disk-format.md`; `docs/decisions/backups.md`.

mod bolt;
mod schema;

mod export;
mod import;
mod membership;
mod replay;
mod wal;

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::io::{self, Write};

use ring::digest::Context;

pub use bolt::is_bolt as begins_as_one;
pub use export::Export;
pub use import::{Contents, EtcdFile};
pub use membership::Membership;
pub use replay::replay;
pub use wal::Wal;

/// Why a file is not taken.
#[derive(Debug, thiserror::Error)]
pub enum Unfit {
    #[error("it cannot be read: {0}")]
    Unread(#[from] io::Error),
    #[error("it is no file of etcd")]
    Foreign,
    #[error(
        "it does not end with a SHA-256: it was cut, or copied from a data folder. Take `member/snap/db` of an etcd that \
         was stopped with --skip-hash-check"
    )]
    NoDigest,
    #[error("it does not fit the SHA-256 at its end: it was altered or cut")]
    Altered,
    #[error("it has {0}, which this version does not know")]
    Newer(String),
    #[error("it is damaged: {0}")]
    Damaged(String),
}

/// Takes the digest of what is written through it.
struct Hashed<W> {
    out: W,
    digest: Context,
}

impl<W: Write> Write for Hashed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write(bytes).inspect(|taken| self.digest.update(&bytes[..*taken]))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
