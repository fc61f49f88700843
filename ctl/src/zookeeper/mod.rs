//! Reads the tree of a ZooKeeper ensemble, from its files (`files`) or over its client protocol (`live`).
//!
//! The whole tree is read and validated in memory, as ZooKeeper holds it, before any of it is imported.
//! `snapshot` can also write a tree as a ZooKeeper snapshot, to migrate back from Conclave. `settings` translates a
//! ZooKeeper server's configuration, and `differences` finds what a move changes for the tree's clients.

pub(crate) mod differences;
pub(crate) mod files;
pub(crate) mod live;
mod log;
pub(crate) mod properties;
mod replay;
pub(crate) mod settings;
pub(crate) mod snapshot;

use std::{collections::BTreeMap, io, path::PathBuf};

use conclave_state::znode::{CONFIG, Record, Zxid, is_valid_path, split_path};
use conclave_zookeeper::codec::Malformed;

/// The part of an ensemble's tree that is imported.
#[derive(Debug, Default)]
pub(crate) struct SourceTree {
    /// By path, which puts each znode after its parent.
    pub(crate) nodes: BTreeMap<String, Record>,
    /// The number of ephemeral znodes, which are left out.
    pub(crate) ephemerals: u64,
    /// The source's last zxid.
    pub(crate) zxid: Zxid,
    pub(crate) warnings: Vec<String>,
}

impl SourceTree {
    /// Adds a znode, whose parent must have been added before. An ephemeral znode is only counted.
    fn add(&mut self, mut record: Record, is_ephemeral: bool) -> Result<(), SourceError> {
        let has_parent = split_path(&record.path).is_some_and(|(parent, _)| self.nodes.contains_key(parent));
        if !is_valid_path(&record.path) || !(has_parent || record.path == "/") {
            return Err(SourceError::Detached(record.path));
        }
        if record.path == CONFIG {
            // This znode lists the old servers. Clients that use the Curator library would connect to them.
            record.data = Some(bytes::Bytes::new());
        }
        if is_ephemeral {
            self.ephemerals += 1;
        } else {
            self.nodes.insert(record.path.clone(), record);
        }
        Ok(())
    }
}

/// Why a tree cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SourceError {
    #[error("{path}: {reason}")]
    File { path: PathBuf, reason: FileError },
    #[error(
        "{0} has no file named snapshot.ZXID, and no log starts at the first transaction; pass ZooKeeper's dataDir, \
         and its dataLogDir with --log-dir"
    )]
    NoSnapshot(PathBuf),
    #[error(
        "{0} has no file named log.ZXID; pass ZooKeeper's dataLogDir with --log-dir, or lose the changes after the \
         snapshot with --snapshot-only"
    )]
    NoLog(PathBuf),
    #[error("the transaction logs lack the changes after zxid {0:#x}; copy all files of one stopped server")]
    Gap(Zxid),
    #[error("{0} is corrupt, and may hold changes that are in no log; use the files of another server")]
    SnapshotNotInLogs(PathBuf),
    #[error("the znode {0:?} has an invalid path or no parent")]
    Detached(String),
    #[error("the snapshot lacks the ACL of {0:?}; use the files of another server")]
    NoAcl(String),
    #[error("cannot read from ZooKeeper at {server}: {reason}")]
    Connection { server: String, reason: io::Error },
    #[error("the server's reply is not in ZooKeeper's protocol")]
    Protocol(#[from] Malformed),
    #[error(
        "reading {0:?} and its ACL needs the read and admin permissions; use --digest, or import the data directory"
    )]
    Denied(String),
    #[error("ZooKeeper returned error {code} for {path:?}; if it requires SASL, import its data directory")]
    Rejected { path: String, code: i32 },
    #[error("the znode {0:?} changed while the tree was read; stop the ensemble's clients and try again")]
    Changed(String),
}

/// Why a snapshot or transaction log cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("not a ZooKeeper file of format version 2")]
    Foreign,
    #[error("the file is truncated or corrupt")]
    Malformed(#[from] Malformed),
    #[error("checksum mismatch at byte {0}; the file is corrupt")]
    Checksum(usize),
    #[error("unknown transaction type {0}")]
    UnknownTransaction(i32),
}

/// Returns a file's contents after its magic, format version and database ID.
fn after_header<'f>(file: &'f [u8], magic: &[u8]) -> Result<&'f [u8], FileError> {
    let rest = file.strip_prefix(magic).and_then(|rest| rest.strip_prefix(&2_i32.to_be_bytes()));
    Ok(rest.ok_or(FileError::Foreign)?.get(size_of::<i64>()..).ok_or(Malformed)?)
}

fn checksum(bytes: &[u8]) -> i64 {
    adler2::adler32_slice(bytes).into()
}
