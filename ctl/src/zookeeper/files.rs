//! Rebuilds the tree from a server's newest valid snapshot and the transaction logs after it.
//!
//! A zxid numbers a transaction. Its upper half is the leader's epoch, and its lower half counts within that epoch. The
//! file `log.ZXID` starts with that transaction. The file `snapshot.ZXID` holds every change up to that transaction,
//! and possibly later ones, because the server kept working while it wrote the file.
//!
//! If `snapshot.200` is unreadable, `snapshot.100` and the logs can replace it, but only if the logs contain
//! transaction 200. They may not: a follower that has fallen behind receives a whole snapshot from its leader, and
//! never logs the transactions in it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use conclave_state::znode::Zxid;

use super::{FileError, SourceError, SourceTree, log, replay::Replay, snapshot};

/// The subdirectory of `dataDir` and `dataLogDir` that holds the files.
pub(crate) const VERSION_DIR: &str = "version-2";

/// The first transaction of a standalone server, and that of an ensemble's first leader.
const FIRST_ZXIDS: [Zxid; 2] = [1, (1 << 32) + 1];
/// Selects the counter in a zxid.
const COUNTER_MASK: Zxid = 0xffff_ffff;

/// Files with the zxid in their name, oldest first.
type Listing = Vec<(Zxid, PathBuf)>;

/// Reads the snapshots in `data_dir`, and the transaction logs in `log_dir` unless that is `None`.
pub(crate) fn read(data_dir: &Path, log_dir: Option<&Path>) -> Result<SourceTree, SourceError> {
    let snapshots = list(data_dir, "snapshot.")?;
    let has_logs = log_dir.is_some();
    // The znodes stay in `replay` until the end. Meanwhile `tree` holds only the warnings and the zxid reached.
    let mut tree = SourceTree::default();
    let mut replay = match read_snapshot(data_dir, &snapshots, has_logs, &mut tree) {
        Ok(replay) => replay,
        // ZooKeeper 3.4 writes its first snapshot only after tens of thousands of transactions.
        Err(error @ SourceError::NoSnapshot(_)) => {
            let Some(log_dir) = log_dir else { return Err(error) };
            let logs = list(log_dir, "log.")?;
            let has_first_transaction = logs.first().is_some_and(|(start, _)| FIRST_ZXIDS.contains(start));
            if !has_first_transaction {
                return Err(error);
            }
            tree.warnings.push("there is no snapshot; replaying the logs from their first transaction".to_owned());
            Replay::of_new_server()
        }
        // There are snapshots, but none is usable. The logs alone may lack some of their changes.
        Err(error) => return Err(error),
    };

    if let Some(log_dir) = log_dir {
        // The logs must reach every change that a snapshot holds, including the snapshots that could not be read.
        // Without a snapshot, they must have at least one transaction.
        let newest_snapshot_zxid = snapshots.last().map_or(1, |(zxid, _)| *zxid);
        let required_zxid = replay.last_zxid().max(newest_snapshot_zxid);
        // Any snapshot after the one that was loaded is unreadable.
        let mut unreadable_snapshots: Listing =
            snapshots.iter().filter(|(zxid, _)| *zxid > tree.zxid).cloned().collect();

        replay_logs(log_dir, &mut replay, &mut tree, &mut unreadable_snapshots)?;
        if tree.zxid < required_zxid {
            return Err(SourceError::Gap(tree.zxid));
        }
        // `replay_logs` has removed each snapshot whose transaction it found. The rest cannot be replaced.
        if let Some((_, path)) = unreadable_snapshots.pop() {
            return Err(SourceError::SnapshotNotInLogs(path));
        }
    }
    replay.finish(tree)
}

/// Reads the newest usable snapshot, and sets `tree.zxid` to the zxid in its name.
///
/// Falls back to an older snapshot only if `has_logs`, because the logs must supply the changes that it lacks.
fn read_snapshot(
    dir: &Path,
    snapshots: &Listing,
    has_logs: bool,
    tree: &mut SourceTree,
) -> Result<Replay, SourceError> {
    let (newest, older) = snapshots.split_last().ok_or_else(|| SourceError::NoSnapshot(dir.to_owned()))?;
    let load = |(zxid, path): &(Zxid, PathBuf)| with_path(path, snapshot::read(path)).map(|replay| (*zxid, replay));
    let (zxid, replay) = match load(newest) {
        Ok(loaded) => loaded,
        // A server that stops while it writes a snapshot leaves it incomplete.
        Err(error) => {
            tree.warnings.push(format!("looking for an older snapshot instead of {error}"));
            if !has_logs {
                return Err(error);
            }
            older.iter().rev().find_map(|file| load(file).ok()).ok_or(error)?
        }
    };
    tree.zxid = zxid;
    Ok(replay)
}

/// Applies the transactions after `tree.zxid`, and advances it.
///
/// Removes a file from `unreadable_snapshots` on applying the transaction in its name.
fn replay_logs(
    dir: &Path,
    replay: &mut Replay,
    tree: &mut SourceTree,
    unreadable_snapshots: &mut Listing,
) -> Result<(), SourceError> {
    let logs = list(dir, "log.")?;
    if logs.is_empty() {
        return Err(SourceError::NoLog(dir.to_owned()));
    }

    // Start with the last log that begins at or before the snapshot.
    let first = logs.partition_point(|(start, _)| *start <= tree.zxid).saturating_sub(1);
    for (_, path) in &logs[first..] {
        let file = with_path(path, fs::read(path))?;
        let log = with_path(path, log::parse(&file))?;
        for transaction in log.transactions {
            if transaction.zxid <= tree.zxid {
                continue;
            }
            let is_consecutive = transaction.zxid == tree.zxid + 1;
            // A new leader restarts the counter, so the zxid jumps even if no transaction is missing.
            let counter = transaction.zxid & COUNTER_MASK;
            let starts_epoch = counter <= 1;
            if !is_consecutive && !starts_epoch {
                return Err(SourceError::Gap(tree.zxid));
            }
            with_path(path, replay.apply(transaction))?;
            tree.zxid = transaction.zxid;
            unreadable_snapshots.retain(|(zxid, _)| *zxid != transaction.zxid);
        }
        if log.is_torn {
            tree.warnings.push(format!("ignoring an incomplete transaction at the end of {}", path.display()));
        }
    }
    Ok(())
}

/// Lists the files whose name is `prefix`, a hexadecimal zxid, and optionally `.gz` or `.snappy`.
fn list(dir: &Path, prefix: &str) -> Result<Listing, SourceError> {
    // The user may name the subdirectory or its parent.
    let inner = dir.join(VERSION_DIR);
    let dir = if inner.is_dir() { inner } else { dir.to_owned() };
    let zxid_in_name = |name: &str| {
        let digits = name.strip_prefix(prefix)?.trim_end_matches(".gz").trim_end_matches(".snappy");
        Zxid::from_str_radix(digits, 16).ok()
    };
    let mut files = Listing::new();
    for entry in with_path(&dir, fs::read_dir(&dir))? {
        let entry = with_path(&dir, entry)?;
        if let Some(zxid) = entry.file_name().to_str().and_then(zxid_in_name) {
            files.push((zxid, entry.path()));
        }
    }
    files.sort();
    Ok(files)
}

/// Adds the file's path to an error.
fn with_path<T>(path: &Path, result: Result<T, impl Into<FileError>>) -> Result<T, SourceError> {
    result.map_err(|reason| SourceError::File { path: path.to_owned(), reason: reason.into() })
}

#[cfg(test)]
mod tests {
    use conclave_state::znode::Record;
    use conclave_zookeeper::codec::{Opcode, Writer};

    use super::*;

    /// Encodes a transaction log that creates a session at each zxid.
    fn log_with(zxids: &[Zxid]) -> Vec<u8> {
        const MAGIC: &[u8] = b"ZKLG";
        const FORMAT_VERSION: i32 = 2;
        const DATABASE_ID: i64 = 0;
        const SESSION_ID: i64 = 1;
        const CLIENT_XID: i32 = 0;
        const TIME_MS: i64 = 0;
        const END_OF_RECORD: &[u8] = b"B";

        let mut log = Vec::new();
        Writer(&mut log).raw(MAGIC).i32(FORMAT_VERSION).i64(DATABASE_ID);
        for &zxid in zxids {
            let mut transaction = Vec::new();
            let opcode = Opcode::CreateSession.number();
            Writer(&mut transaction).i64(SESSION_ID).i32(CLIENT_XID).i64(zxid).i64(TIME_MS).i32(opcode);
            let checksum = crate::zookeeper::checksum(&transaction);
            Writer(&mut log).i64(checksum).buffer(Some(&transaction)).raw(END_OF_RECORD);
        }
        log
    }

    #[test]
    fn logs_replace_a_corrupt_snapshot_only_if_they_reach_it() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        let file = |name: &str| dir.path().join(name);
        let import = || read(dir.path(), Some(dir.path()));
        fs::write(file("log.100000001"), log_with(&[0x1_0000_0001, 0x2_0000_0001]))?;
        assert!(import().is_ok());

        // The server was down for the rest of the first epoch, and then received this from the leader.
        fs::write(file("snapshot.100000050"), "corrupt")?;
        assert!(matches!(import(), Err(SourceError::File { .. })));
        fs::write(file("snapshot.0"), snapshot::encode(&[Record { path: "/".into(), ..Record::default() }]))?;
        assert!(matches!(import(), Err(SourceError::SnapshotNotInLogs(_))));

        // The log does have transaction 100000001, so it can replace a corrupt snapshot of that name.
        fs::rename(file("snapshot.100000050"), file("snapshot.100000001"))?;
        assert!(import().is_ok());
        Ok(())
    }
}
