#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::{collections::BTreeMap, path::PathBuf};

use conclave_node::datadir::Opened;
use conclave_replica::log::{HardState, LogBatch, LogStore};
use conclave_storage::{
    engine::{Batch, MetaKey},
    types::{ClusterId, MemberId, Term},
};
use conclave_wire::conclave::raft::v1 as entry;
use prost::Message;

use super::*;

/// Creates a stopped member's data directory with three log entries and two state records.
fn make_data_dir() -> tempfile::TempDir {
    let temp_dir = tempfile::tempdir().unwrap();
    let Opened::Fresh(fresh) = DataDir::open(&temp_dir.path().join("data")).unwrap() else { panic!("it is empty") };
    let mut dir = fresh.initialize(Identity::new(ClusterId(0xc1), MemberId(0xa), 7)).unwrap();
    let (mut log, _) = LogStore::open(RealIo::new(&dir.log_dir()), dir.log_options()).unwrap();
    let entry = |index: u64| LogEntry {
        index: LogIndex(index),
        term: Term(2),
        kind: EntryKind::Normal,
        data: if index == 1 { Bytes::new() } else { Bytes::from(entry::Entry::default().encode_to_vec()) },
    };
    let hard_state = HardState { term: Term(2), vote: Some(MemberId(0xa)), commit: LogIndex(3) };
    let batch = LogBatch {
        ready: 1,
        entries: (1..=3).map(entry).collect(),
        hard_state: Some(hard_state),
        ..LogBatch::default()
    };
    let _ = log.persist(&batch).unwrap();
    drop(log);
    let engine = conclave_disk::open(&dir.kv_dir(), &EngineOptions::default()).unwrap();
    let mut batch = Batch::new(engine.view());
    batch.put(&Key::Cur(b"greeting"), Bytes::from_static(b"\x01hello"));
    batch.put(&Key::Meta(MetaKey::Applied), Bytes::from_static(b"\x01"));
    engine.write(batch);
    engine.flush();
    drop(engine);
    dir.mark_initialised().unwrap();
    temp_dir
}

/// Returns every file and its contents.
fn all_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.insert(path.clone(), Vec::new());
            found.extend(all_files(&path));
        } else {
            found.insert(path.clone(), std::fs::read(&path).unwrap());
        }
    }
    found
}

#[test]
fn inspection_does_not_modify_the_directory() {
    let dir = make_data_dir();
    let before = all_files(dir.path());
    let log_dir = tempfile::tempdir().unwrap();
    let stopped = StoppedMember::open(&dir.path().join("data")).unwrap();
    assert_eq!(stopped.identity().member, MemberId(0xa));
    let log = stopped.log().unwrap();
    assert_eq!((log.hard_state.term, log.last.0, log.base.0), (Term(2), LogIndex(3), LogIndex(0)));
    let mut seen = Vec::new();
    entries(&log, LogIndex(2), LogIndex(u64::MAX), &mut |entry| {
        seen.push((entry.index.0, describe(entry)));
        true
    })
    .unwrap();
    assert_eq!(seen.iter().map(|(index, _)| *index).collect::<Vec<_>>(), [2, 3]);
    let state = stopped.state(log_dir.path()).unwrap();
    let mut keys = Vec::new();
    state.records(Family::Cur, &mut |bytes, _| {
        keys.push(key(Family::Cur, bytes));
        true
    });
    assert_eq!(keys.len(), 1);
    drop(state);
    assert!(all_files(dir.path()) == before, "looking wrote something");
}

#[test]
fn a_directory_in_use_is_rejected() {
    let dir = make_data_dir();
    let path = dir.path().join("data");
    let running = DataDir::open(&path).unwrap();
    assert!(matches!(StoppedMember::open(&path), Err(DataDirError::Locked(_))));
    drop(running);
    assert!(StoppedMember::open(&path).is_ok());
}

#[test]
fn a_missing_or_empty_directory_is_not_initialized() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("nothing");
    assert!(StoppedMember::open(&path).is_err());
    assert!(!path.exists());
    assert!(StoppedMember::open(dir.path()).is_err(), "an empty directory belongs to no member");
    assert_eq!(all_files(dir.path()).len(), 0);
}
