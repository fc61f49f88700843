//! Unit tests of the log on real files. Crash tests are in the test crate (`log_torture`).

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use bytes::Bytes;
use conclave_storage::{
    fs::{LogIo, RealIo},
    types::{LogIndex, MemberId, Term},
};

use super::*;

const SMALL: LogOptions = LogOptions { segment_bytes: 16 * 1024, log_id: 7, must_exist: false };

fn open(dir: &std::path::Path) -> (LogStore<RealIo>, Recovered) {
    LogStore::open(RealIo::new(dir), SMALL).expect("an intact log")
}

fn entry(index: u64, term: u64, len: usize) -> LogEntry {
    let data = Bytes::from(vec![u8::try_from(index % 251).unwrap(); len]);
    LogEntry { index: LogIndex(index), term: Term(term), kind: EntryKind::Normal, data }
}

fn state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term: Term(term), vote: (vote != 0).then_some(MemberId(vote)), commit: LogIndex(commit) }
}

fn batch(ready: u64, state: HardState, entries: Vec<LogEntry>) -> LogBatch {
    LogBatch { ready, entries, hard_state: Some(state), ..LogBatch::default() }
}

#[test]
fn persisted_entries_are_read_back() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, recovered) = open(dir.path());
    assert_eq!((recovered.first, recovered.last, recovered.epoch), (LogIndex(1), LogIndex(0), 1));
    let mut all = Vec::new();
    for ready in 0..100 {
        let entries: Vec<_> = (1..=5).map(|n| entry(ready * 5 + n, 1 + ready / 50, 300)).collect();
        all.extend(entries.clone());
        let persisted = store.persist(&batch(ready, state(1 + ready / 50, 3, ready), entries)).unwrap();
        assert_eq!((persisted.ready(), persisted.last_index()), (ready, LogIndex(ready * 5 + 5)));
        store.prepare().unwrap();
    }
    let check = |reader: LogReader<RealIo>| {
        assert_eq!(reader.read(LogIndex(1), LogIndex(501), u64::MAX).unwrap(), all);
        assert_eq!(reader.read(LogIndex(77), LogIndex(99), 700).unwrap(), all[76..78]);
        assert_eq!(reader.read(LogIndex(77), LogIndex(99), 0).unwrap(), all[76..77]);
        assert_eq!(reader.term(LogIndex(250)), Some(Term(1)));
        assert_eq!(reader.term(LogIndex(251)), Some(Term(2)));
        assert_eq!(reader.term(LogIndex(0)), Some(Term(0)));
        assert_eq!(reader.term(LogIndex(501)), None);
        assert!(matches!(reader.read(LogIndex(500), LogIndex(502), 1), Err(ReadError::Unavailable)));
    };
    check(store.reader());
    drop(store);
    let (store, recovered) = open(dir.path());
    assert_eq!((recovered.last, recovered.last_term, recovered.epoch), (LogIndex(500), Term(2), 2));
    assert_eq!((recovered.hard_state.term, recovered.hard_state.vote), (Term(2), Some(MemberId(3))));
    check(store.reader());
}

#[test]
fn segments_double_up_to_the_configured_size_across_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let open = || LogStore::open(RealIo::new(dir.path()), LogOptions { segment_bytes: 12 << 20, ..SMALL }).unwrap().0;
    let all: Vec<_> = (1..=25).map(|index| entry(index, 1, 1_000_000)).collect();
    for run in all.chunks(5) {
        let mut store = open();
        for entry in run {
            let _ = store.persist(&batch(entry.index.0, state(1, 0, 0), vec![entry.clone()])).unwrap();
            store.prepare().unwrap();
        }
    }
    assert!(open().reader().read(LogIndex(1), LogIndex(26), u64::MAX).unwrap() == all);
    let names = RealIo::new(dir.path()).list().unwrap().into_iter().filter(|name| segment::file_number(name).is_some());
    let mib: Vec<_> = names.map(|name| dir.path().join(name).metadata().unwrap().len() >> 20).collect();
    assert_eq!(mib, [4, 8, 12, 12]);
}

#[test]
fn a_conflicting_tail_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, _) = open(dir.path());
    let first: Vec<_> = (1..=90).map(|n| entry(n, 1, 400)).collect();
    let _ = store.persist(&batch(1, state(1, 0, 20), first.clone())).unwrap();
    let second: Vec<_> = (31..=40).map(|n| entry(n, 2, 100)).collect();
    let _ = store.persist(&batch(2, state(2, 0, 25), second.clone())).unwrap();
    let third: Vec<_> = (36..=60).map(|n| entry(n, 3, 50)).collect();
    let _ = store.persist(&batch(3, state(3, 0, 30), third.clone())).unwrap();
    let expected: Vec<_> = first[..30].iter().chain(&second[..5]).chain(&third).cloned().collect();
    assert_eq!(store.reader().read(LogIndex(1), LogIndex(61), u64::MAX).unwrap(), expected);
    store.truncate_below(LogIndex(33)).unwrap();
    let kept = store.reader().first_index();
    assert!(kept > LogIndex(1) && kept <= LogIndex(33), "{kept}");
    drop(store);
    let (store, recovered) = open(dir.path());
    assert_eq!((recovered.first, recovered.last), (kept, LogIndex(60)));
    let from = usize::try_from(kept.0).unwrap() - 1;
    assert_eq!(store.reader().read(kept, LogIndex(61), u64::MAX).unwrap(), expected[from..]);
    assert!(matches!(store.reader().read(LogIndex(1), LogIndex(61), 1), Err(ReadError::Truncated)));
}

#[test]
fn segments_are_reused() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, _) = open(dir.path());
    for n in 1..=500 {
        let _ = store.persist(&batch(n, state(1, 0, n - 1), vec![entry(n, 1, 200)])).unwrap();
        store.prepare().unwrap();
        store.truncate_below(LogIndex(n.saturating_sub(10).max(1))).unwrap();
    }
    let files = std::fs::read_dir(dir.path()).unwrap().count();
    assert!(files <= 6, "500 records fit about 33 segments, of which {files} files may stay");
    let first = store.reader().first_index();
    drop(store);
    let (store, recovered) = open(dir.path());
    assert_eq!((recovered.first, recovered.last), (first, LogIndex(500)));
    assert_eq!(store.reader().read(LogIndex(490), LogIndex(501), u64::MAX).unwrap().len(), 11);
}

#[test]
fn a_reset_log_starts_after_the_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, _) = open(dir.path());
    let _ = store.persist(&batch(1, state(2, 0, 5), (1..=90).map(|n| entry(n, 2, 400)).collect())).unwrap();
    store.reset(LogIndex(1_000), Term(2)).unwrap();
    assert_eq!(store.reader().first_index(), LogIndex(1_001));
    assert_eq!(store.reader().term(LogIndex(1_000)), Some(Term(2)));
    let _ = store.persist(&batch(2, state(3, 0, 1_000), vec![entry(1_001, 3, 10)])).unwrap();
    drop(store);
    let (_, recovered) = open(dir.path());
    assert_eq!((recovered.base, recovered.last), ((LogIndex(1_000), Term(2)), LogIndex(1_001)));
}

#[test]
fn merged_batches_keep_the_latest_entries_and_state() {
    let mut first = batch(1, state(1, 0, 0), (1..=5).map(|n| entry(n, 1, 1)).collect());
    first.merge(LogBatch { ready: 2, hard_state: Some(state(2, 1, 1)), ..LogBatch::default() });
    first.merge(LogBatch { ready: 3, entries: (4..=4).map(|n| entry(n, 2, 1)).collect(), ..LogBatch::default() });
    assert_eq!(
        first.entries.iter().map(|e| (e.index.0, e.term.0)).collect::<Vec<_>>(),
        [(1, 1), (2, 1), (3, 1), (4, 2)]
    );
    assert_eq!((first.ready, first.hard_state), (3, Some(state(2, 1, 1))));
    first.merge(batch(4, state(3, 0, 1), vec![entry(1, 3, 1)]));
    assert_eq!(first.entries.len(), 1);
    let reset = Some((LogIndex(50), Term(3)));
    first.merge(LogBatch { reset, ..batch(5, state(3, 0, 50), vec![entry(51, 3, 1)]) });
    assert_eq!((first.reset, first.entries), (reset, vec![entry(51, 3, 1)]));
}

/// Files of the first format must always stay readable. Covers each record type and both positions of each slot.
#[test]
fn log_file_format_is_stable() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, _) = open(dir.path());
    let kinds = [EntryKind::Normal, EntryKind::ConfChange, EntryKind::ConfChangeV2];
    let entries = kinds.into_iter().zip(1..).map(|(kind, index)| LogEntry { kind, ..entry(index, 2, 5) }).collect();
    let _ = store.persist(&batch(1, state(2, 0xab, 1), entries)).unwrap();
    let _ = store.persist(&batch(2, state(2, 0xab, 3), vec![entry(3, 2, 0)])).unwrap_or_else(|e| panic!("{e}"));
    drop(store);
    let mut text = String::new();
    for name in ["hard-state", "00000000.seg"] {
        dump(name, &std::fs::read(dir.path().join(name)).unwrap(), &mut text);
    }
    assert_eq!(text, include_str!("golden/log"));
}

/// Lines of 16 bytes that are not all zero.
fn dump(name: &str, bytes: &[u8], out: &mut String) {
    use std::fmt::Write as _;
    writeln!(out, "{name} {} bytes", bytes.len()).unwrap();
    for (line, bytes) in bytes.chunks(16).enumerate().filter(|(_, bytes)| bytes.iter().any(|byte| *byte != 0)) {
        let hex: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        writeln!(out, "{:6} {}", line * 16, hex.join(" ")).unwrap();
    }
}

/// Files rebuilt from the golden dump open as the original log.
#[test]
fn golden_files_are_read() {
    let dir = tempfile::tempdir().unwrap();
    let mut files: Vec<(String, Vec<u8>)> = Vec::new();
    for line in include_str!("golden/log").lines() {
        let words: Vec<_> = line.split_whitespace().collect();
        if let [name, len, "bytes"] = words[..] {
            files.push((name.to_owned(), vec![0; len.parse().unwrap()]));
            continue;
        }
        let at: usize = words[0].parse().unwrap();
        let bytes = words[1..].iter().map(|byte| u8::from_str_radix(byte, 16).unwrap());
        bytes.zip(&mut files.last_mut().unwrap().1[at..]).for_each(|(byte, offset)| *offset = byte);
    }
    for (name, bytes) in files {
        std::fs::write(dir.path().join(name), bytes).unwrap();
    }
    let (store, found) = open(dir.path());
    assert_eq!((found.hard_state, found.last, found.epoch), (state(2, 0xab, 3), LogIndex(3), 2));
    let read = store.reader().read(LogIndex(1), LogIndex(4), u64::MAX).unwrap();
    assert_eq!(read[0], entry(1, 2, 5));
    assert_eq!(read[1].kind, EntryKind::ConfChange);
    assert_eq!(read[2], entry(3, 2, 0));
}

/// The two watermark slots alternate, so the previous watermark survives while the next is written.
#[test]
fn watermark_slots_alternate() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, _) = open(dir.path());
    let counters = || {
        let bytes = std::fs::read(dir.path().join("00000000.seg")).unwrap();
        [4096, 8192].map(|at| super::record::u64_at(&bytes, at + 8))
    };
    for n in 1..10 {
        let before = counters();
        let _ = store.persist(&batch(n, state(1, 0, 0), vec![entry(n, 1, 9)])).unwrap();
        store.write_watermark().unwrap();
        let after = counters();
        assert_eq!(after.iter().max(), before.iter().max().map(|counter| counter + 1).as_ref());
        assert_eq!(after.iter().min(), before.iter().max());
    }
}

/// Creates a log with three entries below the sync watermark, then corrupts the second.
fn corrupt_log(dir: &std::path::Path) -> LogStore<RealIo> {
    let (mut store, _) = open(dir);
    let _ = store.persist(&batch(1, state(1, 3, 0), (1..=3).map(|n| entry(n, 1, 100)).collect())).unwrap();
    store.write_watermark().unwrap();
    for file in std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()) {
        let mut bytes = std::fs::read(&file).unwrap();
        if let Some(at) = bytes.windows(100).position(|data| data == [2; 100]) {
            bytes[at + 50] ^= 1;
            std::fs::write(file, bytes).unwrap();
        }
    }
    store
}

#[test]
fn both_read_and_open_report_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let read = corrupt_log(dir.path()).reader().read(LogIndex(1), LogIndex(4), u64::MAX);
    assert!(matches!(read, Err(ReadError::Corrupt(_))), "{read:?}");
    assert!(matches!(LogStore::open(RealIo::new(dir.path()), SMALL), Err(OpenError::Corrupt(_))));
}

#[test]
fn quarantined_files_are_unmodified() {
    let dir = tempfile::tempdir().unwrap();
    drop(corrupt_log(dir.path()));
    let read = |name: &String| std::fs::read(dir.path().join(name)).unwrap();
    let found: Vec<_> = RealIo::new(dir.path()).list().unwrap().iter().map(read).collect();
    let quarantined = renew(RealIo::new(dir.path()), SMALL, (LogIndex(9), Term(1)), Term(1)).unwrap();
    assert!(quarantined.len() >= 2 && quarantined.iter().all(|name| found.contains(&read(name))), "{quarantined:?}");
}

#[test]
fn a_log_with_missing_files_is_not_recreated() {
    let dir = tempfile::tempdir().unwrap();
    let opened = |must_exist| LogStore::open(RealIo::new(dir.path()), LogOptions { must_exist, ..SMALL });
    assert!(matches!(opened(true), Err(OpenError::Missing)));
    let _ = opened(false).unwrap().0.persist(&batch(1, state(1, 3, 0), vec![entry(1, 1, 10)])).unwrap();
    std::fs::remove_file(dir.path().join(hard_state::FILE)).unwrap();
    assert!(opened(false).is_err(), "its vote is forgotten");
    assert!(matches!(segment::Header::decode(b"short"), segment::HeaderRead::None));
}

#[test]
fn entries_larger_than_a_segment_are_stored() {
    let dir = tempfile::tempdir().unwrap();
    // 4,036 bytes fill a usual segment exactly, and 8,132 fill an enlarged one.
    let sizes = [10, 4_036, 4_037, 8_132, 3 << 20, 10, 100_000, 8_132];
    let all: Vec<_> = (1..).zip(sizes).map(|(index, size)| entry(index, 1, size)).collect();
    for entries in all.chunks(4) {
        let _ = open(dir.path()).0.persist(&batch(1, state(1, 0, 0), entries.to_vec())).unwrap();
    }
    let (mut store, _) = open(dir.path());
    assert!(store.reader().read(LogIndex(1), LogIndex(9), u64::MAX).unwrap() == all);
    store.truncate_below(LogIndex(8)).unwrap();
    let largest = std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).max();
    assert!(largest < Some(1 << 20), "enlarged segments are not kept for reuse");
}
