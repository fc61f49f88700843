//! Crash tests for the Raft log. Persisted entries survive, no others appear, term and vote never regress, and loss of
//! synced data is detected.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod bench;

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bench::{Bench, Op, Store, Tally};
use bytes::Bytes;
use conclave_node::datadir::{Identity, KnownPeers, read_identity, write_identity};
use conclave_replica::log::{EntryKind, HardState, LogBatch, LogEntry, LogOptions, OpenError};
use conclave_sim::disk::{Counts, Fault, SimDisk};
use conclave_storage::types::{ClusterId, LogIndex, MemberId, Term};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Returns the seeds to run. `CONCLAVE_SEEDS=first..last` overrides the default.
fn seeds(default: u64) -> std::ops::Range<u64> {
    let Ok(text) = std::env::var("CONCLAVE_SEEDS") else { return 0..default };
    let (first, last) = text.split_once("..").expect("first..last");
    first.parse().expect("a number")..last.parse().expect("a number")
}

#[test]
fn the_log_matches_the_model_across_random_crashes() {
    run_random_scripts(seeds(400));
}

#[test]
#[ignore = "long: 2,000 scripts, and every call of 12 more"]
fn the_log_survives_crashes_in_many_seeds() {
    run_random_scripts(seeds(2_000));
    crash_at_every_call(12);
}

fn run_random_scripts(seeds: std::ops::Range<u64>) {
    let mut sum = Counts::default();
    let mut tally = Tally::default();
    for seed in seeds {
        let (counts, one) = random_script(seed);
        sum.power_losses += counts.power_losses;
        sum.lossy += counts.lossy;
        sum.torn += counts.torn;
        sum.names_lost += counts.names_lost;
        sum.kills += counts.kills;
        tally.persisted += one.persisted;
        tally.kept += one.kept;
        tally.overwrites += one.overwrites;
        tally.torn_cuts += one.torn_cuts;
        tally.partial += one.partial;
        tally.reopened += one.reopened;
        tally.cuts += one.cuts;
        tally.resets += one.resets;
        tally.crashes_in_open += one.crashes_in_open;
    }
    println!("{sum:?}\n{tally:?}");
    let all = [sum.power_losses, sum.lossy, sum.torn, sum.names_lost, sum.kills];
    let own =
        [tally.kept, tally.overwrites, tally.torn_cuts, tally.partial, tally.cuts, tally.resets, tally.crashes_in_open];
    assert!(all.iter().chain(&own).all(|count| *count > 0), "some case was never covered");
}

/// The current seed, printed on failure.
static SEED: AtomicU64 = AtomicU64::new(0);

fn random_script(seed: u64) -> (Counts, Tally) {
    struct Report;
    impl Drop for Report {
        fn drop(&mut self) {
            if std::thread::panicking() {
                let seed = SEED.load(Relaxed);
                eprintln!("failing seed: CONCLAVE_SEEDS={seed}..{}", seed + 1);
            }
        }
    }
    SEED.store(seed, Relaxed);
    let _report = Report;
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let size = [16, 20, 32, 64, 256][rng.random_range(0..5)] * 1024;
    let mut bench = Bench::new(size);
    bench.disk.plan(bench.disk.calls() + rng.random_range(1..60), Fault::Crash);
    for ready in 0..60 {
        let op = bench.random_op(&mut rng, ready);
        let survived =
            if matches!(op, Op::Reopen) { reopen(&mut bench, &op, &mut rng) } else { bench.run(&op).is_ok() };
        if !survived {
            recover_through_crashes(&mut bench, &op, &mut rng);
            bench.disk.plan(bench.disk.calls() + rng.random_range(1..60), Fault::Crash);
        }
    }
    (bench.disk.counts(), bench.tally)
}

/// Restarts, with or without a power loss. No operation is in flight, so nothing may be lost.
fn reopen(bench: &mut Bench, op: &Op, rng: &mut ChaCha8Rng) -> bool {
    let power = rng.random_bool(0.5);
    bench.crash_and_recover(op, &mut |n| rng.random_range(0..n), power);
    bench.disk.plan(bench.disk.calls() + rng.random_range(1..60), Fault::Crash);
    true
}

/// Recovers, possibly crashing again, because opening the log also writes.
fn recover_through_crashes(bench: &mut Bench, op: &Op, rng: &mut ChaCha8Rng) {
    bench.store = None;
    while rng.random_bool(0.3) {
        if rng.random_bool(0.7) {
            bench.disk.power_off(&mut |n| rng.random_range(0..n));
        } else {
            bench.disk.kill();
        }
        bench.disk.plan(bench.disk.calls() + rng.random_range(1..10), Fault::Crash);
        match Store::open(bench.disk.dir("log"), bench.options) {
            Ok((store, found)) => {
                bench.epoch = bench.epoch.max(found.epoch);
                drop(store);
            }
            Err(OpenError::Failed(_)) => bench.tally.crashes_in_open += 1,
            Err(error) => panic!("a crash was reported as corruption: {error}"),
        }
    }
    let power = rng.random_bool(0.7);
    bench.crash_and_recover(op, &mut |n| rng.random_range(0..n), power);
}

/// Runs a seeded script until a call fails, and returns the failed operation.
fn run_until_fault(bench: &mut Bench, seed: u64, ops: u64) -> Option<Op> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    for ready in 0..ops {
        let op = bench.random_op(&mut rng, ready);
        if !matches!(op, Op::Reopen) && bench.run(&op).is_err() {
            return Some(op);
        }
    }
    None
}

#[test]
fn the_log_survives_a_crash_at_every_call() {
    crash_at_every_call(2);
}

fn crash_at_every_call(scripts: u64) {
    let mut points = 0;
    for seed in 1..=scripts {
        let mut dry = Bench::new(16 * 1024);
        let before = dry.disk.calls();
        assert!(run_until_fault(&mut dry, seed, 120).is_none());
        for call in before + 1..=dry.disk.calls() {
            let mut bench = Bench::new(16 * 1024);
            bench.disk.plan(call, Fault::Crash);
            let op = run_until_fault(&mut bench, seed, 120).expect("the script reaches the call");
            bench.store = None;
            let mut rng = ChaCha8Rng::seed_from_u64(call);
            bench.fork().crash_and_recover(&op, &mut |_| 0, true);
            bench.fork().crash_and_recover(&op, &mut |n| n - 1, true);
            bench.fork().crash_and_recover(&op, &mut |_| 0, false);
            bench.fork().crash_and_recover(&op, &mut |n| rng.random_range(0..n), true);
            points += 1;
        }
    }
    println!("{points} calls, 4 outcomes each");
    assert!(points >= 5_000 * scripts / 12, "the scripts shrank");
}

/// The next start completes an interrupted first start.
#[test]
fn the_first_start_survives_a_crash_at_every_call() {
    let options = LogOptions { segment_bytes: 16 * 1024, log_id: 99, must_exist: false };
    let disk = SimDisk::new();
    let (_, first) = Store::open(disk.dir("log"), options).unwrap();
    for call in 1..=disk.calls() {
        for choice in 0..8 {
            let disk = SimDisk::new();
            disk.plan(call, Fault::Crash);
            assert!(matches!(Store::open(disk.dir("log"), options), Err(OpenError::Failed(_))));
            let mut rng = ChaCha8Rng::seed_from_u64(call * 8 + choice);
            if choice == 0 {
                disk.kill()
            } else {
                disk.power_off(&mut |n| rng.random_range(0..n))
            }
            let (mut store, found) = Store::open(disk.dir("log"), options).unwrap();
            assert_eq!((found.base, found.last, found.hard_state), (first.base, first.last, first.hard_state));
            let _ = store.persist(&small_batch(1, 1, 3)).unwrap();
            drop(store);
            disk.power_off(&mut |_| 0);
            let must_exist = LogOptions { must_exist: true, ..options };
            let (_, found) = Store::open(disk.dir("log"), must_exist).unwrap();
            assert_eq!(found.last, LogIndex(3));
        }
    }
}

/// `count` entries of 100 bytes from `first` on, in term 1.
fn small_batch(ready: u64, first: u64, count: u64) -> LogBatch {
    let entry = |index: u64| {
        let data = Bytes::from(vec![u8::try_from(index % 256).unwrap(); 100]);
        LogEntry { index: LogIndex(index), term: Term(1), kind: EntryKind::Normal, data }
    };
    let hard_state = HardState { term: Term(1), vote: None, commit: LogIndex(first - 1) };
    LogBatch {
        ready,
        entries: (first..first + count).map(entry).collect(),
        hard_state: Some(hard_state),
        ..LogBatch::default()
    }
}

/// Enumerates all sequences of choices, discovering each choice's limit as it is made.
#[derive(Default)]
struct AllChoices {
    choices: Vec<(usize, usize)>,
    next: usize,
}

impl AllChoices {
    fn pick(&mut self, n: usize) -> usize {
        if self.next == self.choices.len() {
            self.choices.push((0, n));
        }
        self.next += 1;
        self.choices[self.next - 1].0
    }

    /// Advances to the next sequence. Returns false after the last.
    fn advance(&mut self) -> bool {
        self.next = 0;
        while let Some((choice, n)) = self.choices.pop() {
            if choice + 1 < n {
                self.choices.push((choice + 1, n));
                return true;
            }
        }
        false
    }
}

#[test]
fn the_log_survives_every_subset_of_torn_sectors() {
    let (mut positions, mut subsets) = (0, 0);
    let mut rng = ChaCha8Rng::seed_from_u64(5);
    let mut bench = Bench::new(16 * 1024);
    while positions < 500 {
        // Advance by a random amount, so that records start anywhere in a sector, then crash in a batch's sync.
        bench.store.as_mut().unwrap().truncate_below(LogIndex(bench.model.last().max(1))).unwrap();
        let first = bench.store.as_ref().unwrap().reader().first_index().0;
        bench.model.truncate(first.max(bench.model.base.0 + 1));
        let mut batch = bench.random_batch(&mut rng, positions);
        for entry in &mut batch.entries {
            entry.data.truncate(rng.random_range(0..400));
        }
        bench.disk.plan(bench.disk.calls() + rng.random_range(2..6), Fault::Crash);
        let op = Op::Persist(batch);
        if bench.run(&op).is_ok() {
            bench.disk.forget_plan();
            continue;
        }
        bench.store = None;
        let unsynced = bench.disk.unsynced_sectors();
        if (3..=8).contains(&unsynced) {
            positions += 1;
            let mut choices = AllChoices::default();
            loop {
                bench.fork().crash_and_recover(&op, &mut |n| choices.pick(n), true);
                subsets += 1;
                if !choices.advance() {
                    break;
                }
            }
        }
        bench.crash_and_recover(&op, &mut |n| rng.random_range(0..n), true);
    }
    println!("{positions} positions, {subsets} subsets");
    assert!(subsets >= 8 * positions, "each position has three sectors or more");
}

/// A valid record after a torn one must stay discarded, even if the torn one is rewritten identically, or other data
/// ends exactly where the valid record starts.
#[test]
fn a_discarded_tail_never_reappears() {
    let entry = |index: u64, len: usize| {
        let (term, kind) = (Term(1), EntryKind::Normal);
        let data = Bytes::from(vec![u8::try_from(index).unwrap(); len]);
        LogEntry { index: LogIndex(index), term, kind, data }
    };
    let batch = |entries: Vec<LogEntry>| LogBatch { ready: 1, entries, ..LogBatch::default() };
    let mut bench = Bench::new(256 * 1024);
    bench.run(&Op::Persist(small_batch(1, 1, 1))).unwrap();
    // Two records in one sync, because a record ends at 64 KiB.
    let torn = batch((2..=11).map(|index| entry(index, 13_000)).collect());
    let op = Op::Persist(torn.clone());
    bench.disk.plan(bench.disk.calls() + 3, Fault::Crash);
    bench.run(&op).unwrap_err();
    let sectors = bench.disk.unsynced_sectors();
    // Opening writes a 52-byte record, so the next batch must be that much shorter to line up.
    let same = batch(torn.entries[..5].to_vec());
    let mut shorter = same.clone();
    shorter.entries[0].data.truncate(13_000 - 52);
    let mut cut = 0;
    for lost in 0..sectors {
        for again in [&same, &shorter] {
            let mut one = bench.fork();
            let mut sector = 0..sectors;
            one.crash_and_recover(&op, &mut |n| if sector.next() == Some(lost) { 0 } else { n - 1 }, true);
            if one.model.last() != 1 {
                continue;
            }
            cut += 1;
            one.run(&Op::Persist(again.clone())).unwrap();
            one.crash_and_recover(&Op::Reopen, &mut |_| 0, true);
            assert_eq!(one.model.last(), 6, "discarded entries reappeared");
        }
    }
    assert!(cut > 200, "most sectors belong to the first record: {cut} of {sectors}");
}

/// Creates three segments of records, all covered by sync watermarks.
fn marked_log() -> Bench {
    let mut bench = Bench::new(16 * 1024);
    for ready in 0..20 {
        bench.run(&Op::Persist(small_batch(ready, ready * 5 + 1, 5))).unwrap();
    }
    bench.run(&Op::Watermark).unwrap();
    bench.store = None;
    bench
}

#[test]
fn a_bit_flip_is_detected_and_nothing_is_truncated() {
    let bench = marked_log();
    let mut rng = ChaCha8Rng::seed_from_u64(8);
    let (mut corrupt, mut unharmed, mut lost) = (0, 0, 0);
    for (name, bytes) in bench.disk.files("log") {
        let last = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        for offset in (0..=last).filter(|offset| bytes[*offset] != 0 || offset % 16 == 0) {
            let one = bench.fork();
            one.disk.flip("log", &name, offset, rng.random_range(0..8));
            one.disk.power_off(&mut |_| 0);
            let (before, calls) = (one.disk.files("log"), one.disk.calls());
            match Store::open(one.disk.dir("log"), bench.options) {
                Ok((store, found)) => {
                    let all = store.reader().read(found.first, found.last.next(), u64::MAX).unwrap();
                    assert_eq!(all, bench.model.entries, "{name} {offset}: synced entries were truncated");
                    assert_eq!(found.hard_state.term, bench.model.hard_state.term);
                    unharmed += 1;
                }
                Err(error) => {
                    assert!(matches!(error, OpenError::Corrupt(_)), "{name} {offset}: {error}");
                    assert!(one.disk.files("log") == before && one.disk.calls() == calls, "{name} {offset}: changed");
                    corrupt += 1;
                }
            }
            lost += 1;
        }
    }
    println!("{lost} flips: {corrupt} rejected, {unharmed} harmless");
    // Every byte of the 100 entries is below a watermark.
    assert!(corrupt > 100 * 100, "{corrupt} flips were found");
}

#[test]
fn a_flip_above_the_watermark_is_truncated_as_a_torn_write() {
    let mut bench = marked_log();
    let (store, _) = Store::open(bench.disk.dir("log"), bench.options).unwrap();
    bench.store = Some(store);
    bench.run(&Op::Persist(small_batch(20, 101, 5))).unwrap();
    let unnamed = small_batch(21, 106, 5);
    bench.run(&Op::Persist(unnamed.clone())).unwrap();
    bench.store = None;
    for (name, bytes) in bench.disk.files("log") {
        let Some(offset) = bytes.windows(100).position(|bytes| bytes == &unnamed.entries[2].data[..]) else { continue };
        let one = bench.fork();
        one.disk.flip("log", &name, offset, 1);
        one.disk.power_off(&mut |_| 0);
        let (_, found) = Store::open(one.disk.dir("log"), bench.options).unwrap();
        assert_eq!(found.last, LogIndex(105));
        assert!(found.torn.is_some());
        return;
    }
    panic!("the batch is in no file");
}

#[test]
fn hard_state_is_repaired_unless_both_slots_are_damaged() {
    let bench = marked_log();
    for slots in [&[20][..], &[4096 + 20], &[20, 4096 + 20]] {
        let one = bench.fork();
        one.disk.power_off(&mut |_| 0);
        for offset in slots {
            one.disk.flip("log", "hard-state", *offset, 5);
        }
        match Store::open(one.disk.dir("log"), bench.options) {
            Ok((store, found)) => {
                assert!(slots.len() == 1 && found.repaired_hard_state);
                assert_eq!(found.hard_state.term, Term(1));
                drop(store);
                one.disk.power_off(&mut |_| 0);
                let (_, again) = Store::open(one.disk.dir("log"), bench.options).unwrap();
                assert!(!again.repaired_hard_state);
            }
            Err(error) => {
                assert!(slots.len() == 2 && matches!(error, OpenError::HardStateLost { .. }), "{error}");
            }
        }
    }
}

#[test]
fn a_missing_file_is_detected() {
    let bench = marked_log();
    let must_exist = LogOptions { must_exist: true, ..bench.options };
    let files = bench.disk.files("log");
    let mut found = 0;
    for name in files.keys() {
        let one = bench.fork();
        one.disk.power_off(&mut |_| 0);
        one.disk.lose_file("log", name);
        match Store::open(one.disk.dir("log"), must_exist) {
            Err(OpenError::Corrupt(_) | OpenError::Missing) => found += 1,
            Err(error) => panic!("{name}: {error}"),
            Ok(_) => {}
        }
        // Even without `must_exist`, records without a HardState are an error.
        if name == "hard-state" {
            let error = Store::open(one.disk.dir("log"), bench.options).err();
            assert!(matches!(error, Some(OpenError::HardStateLost { .. })));
        }
    }
    assert!(found >= 4, "expected to detect three segments and the HardState, got {found}");
    let other = LogOptions { log_id: 1, ..bench.options };
    bench.disk.power_off(&mut |_| 0);
    assert!(matches!(Store::open(bench.disk.dir("log"), other), Err(OpenError::Foreign { .. })));
}

/// After an I/O error, the log reports the failure and rejects further use. The next start finds everything that was
/// acknowledged.
#[test]
fn failed_sync_is_final() {
    let mut dry = Bench::new(16 * 1024);
    let before = dry.disk.calls();
    assert!(run_until_fault(&mut dry, 4, 100).is_none());
    let mut rejected = 0;
    for call in before + 1..=dry.disk.calls() {
        let mut bench = Bench::new(16 * 1024);
        bench.disk.plan(call, Fault::Error);
        let op = run_until_fault(&mut bench, 4, 100).expect("every failed call is reported");
        let mut store = bench.store.take().unwrap();
        let batch = LogBatch { hard_state: Some(bench.model.hard_state), ..LogBatch::default() };
        // Panics are slow to report, so check only one call in a hundred.
        if rejected % 100 == 0 {
            let again = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| store.persist(&batch).is_ok()));
            assert!(again.is_err(), "a failed log accepted another batch");
        }
        rejected += 1;
        drop(store);
        let mut rng = ChaCha8Rng::seed_from_u64(call);
        bench.crash_and_recover(&op, &mut |n| rng.random_range(0..n), true);
    }
    assert!(rejected > 100, "{rejected}");
}

/// A failed sync leaves its pages readable and marked clean. The next start must rewrite them, or a later power loss
/// removes records from the middle of the log (simulator seed 17).
#[test]
fn data_left_readable_by_a_failed_sync_is_made_durable() {
    let mut read_on = 0;
    for call in 1..=12 {
        let mut bench = Bench::new(16 * 1024);
        bench.disk.plan(bench.disk.calls() + call, Fault::Error);
        let mut store = bench.store.take().unwrap();
        let mut last = 0;
        while store.persist(&small_batch(last + 1, last + 1, 3)).is_ok() {
            last += 3;
        }
        drop(store);
        bench.disk.kill();
        let (mut store, found) = Store::open(bench.disk.dir("log"), bench.options).unwrap();
        assert!(found.last.0 >= last, "acknowledged entries were lost");
        read_on += usize::from(found.last.0 > last);
        let next = found.last.0 + 1;
        let _ = store.persist(&small_batch(1, next, 3)).unwrap();
        drop(store);
        bench.disk.power_off(&mut |_| 0);
        let (_, found) = Store::open(bench.disk.dir("log"), bench.options).unwrap();
        assert!(found.last.0 >= next + 2, "the log ends at {}, but {} was acknowledged", found.last, next + 2);
    }
    assert!(read_on > 0, "no case left readable data that was not durable");
}

/// A peer admitted before a crash is still known afterwards, with the same incarnation.
#[test]
fn known_peers_survive_a_crash_at_every_call() {
    let open = |disk: &SimDisk| KnownPeers::open(disk.dir("data")).unwrap();
    let dry = SimDisk::new();
    open(&dry).remember(MemberId(1), 11).unwrap();
    let first = dry.calls();
    open(&dry).remember(MemberId(2), 22).unwrap();
    for call in 1..=dry.calls() {
        for choice in 0..16 {
            let mut rng = ChaCha8Rng::seed_from_u64(call * 16 + choice);
            let disk = SimDisk::new();
            disk.plan(call, Fault::Crash);
            let remember = || -> std::io::Result<u64> {
                let known = |_| std::io::Error::other("open");
                KnownPeers::open(disk.dir("data")).map_err(known)?.remember(MemberId(1), 11)?;
                let done = disk.calls();
                KnownPeers::open(disk.dir("data")).map_err(known)?.remember(MemberId(2), 22)?;
                Ok(done)
            };
            remember().unwrap_err();
            disk.power_off(&mut |n| rng.random_range(0..n));
            let mut after = open(&disk);
            if call > first {
                assert_eq!(after.get(MemberId(1)), Some(11), "call {call}: an admitted peer was forgotten");
            }
            assert!(after.get(MemberId(1)).is_none_or(|known| known == 11));
            assert!(after.get(MemberId(2)).is_none_or(|known| known == 22));
            after.remember(MemberId(1), 11).unwrap();
            after.remember(MemberId(3), 33).unwrap();
            disk.power_off(&mut |n| rng.random_range(0..n));
            assert_eq!((open(&disk).get(MemberId(1)), open(&disk).get(MemberId(3))), (Some(11), Some(33)));
        }
    }
}

#[test]
fn the_identity_survives_a_crash_at_every_call() {
    let fresh = Identity::new(ClusterId(1), MemberId(2), 3);
    let ready = Identity { initialised: true, ..fresh.clone() };
    let write = |disk: &SimDisk, identity| write_identity(&disk.dir("data"), identity);
    let read = |disk: &SimDisk| read_identity(&disk.dir("data")).unwrap();
    let dry = SimDisk::new();
    write(&dry, &fresh).unwrap();
    let calls = dry.calls();
    for call in 1..=calls {
        for choice in 0..16 {
            let mut rng = ChaCha8Rng::seed_from_u64(call * 16 + choice);
            let disk = SimDisk::new();
            disk.plan(call, Fault::Crash);
            write(&disk, &fresh).unwrap_err();
            disk.power_off(&mut |n| rng.random_range(0..n));
            assert!(read(&disk).is_none_or(|found| found == fresh));
            write(&disk, &fresh).unwrap();
            disk.plan(disk.calls() + call, Fault::Crash);
            write(&disk, &ready).unwrap_err();
            disk.power_off(&mut |n| rng.random_range(0..n));
            let found = read(&disk).expect("an existing identity must survive");
            assert!(found == fresh || found == ready);
        }
    }
    dry.power_off(&mut |_| 0);
    assert_eq!(read(&dry), Some(fresh));
}
