//! Measures the Raft log's throughput, latency and CPU time per batch, syncing every batch.
//!
//! The directory must be on the disk under test, not on a memory file system. It is left empty.

use std::{fs, path::PathBuf, time::Instant};

use anyhow::Context;
use bytes::Bytes;
use clap::Parser;
use conclave_replica::log::{EntryKind, HardState, LogBatch, LogEntry, LogOptions, LogStore};
use conclave_storage::{
    fs::RealIo,
    types::{LogIndex, Term},
};
use conclave_tests::bench::cpu::thread_us;

#[derive(Parser)]
struct Options {
    /// Where the log is written.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    #[arg(long, default_value_t = 20_000)]
    batches: u64,
    /// Entries per batch.
    #[arg(long, default_value_t = 64)]
    entries: u64,
    /// Entry size in bytes.
    #[arg(long, default_value_t = 256)]
    bytes: usize,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let dir = tempfile::tempdir_in(&options.dir).context("create a directory for the log")?;
    let settings = LogOptions { segment_bytes: LogOptions::SEGMENT_BYTES, log_id: 1, must_exist: false };
    let (mut store, _) = LogStore::open(RealIo::new(dir.path()), settings)?;
    let data = Bytes::from(vec![7; options.bytes]);
    let hard_state = Some(HardState { term: Term(1), vote: None, commit: LogIndex(0) });
    let _ = store.persist(&LogBatch { hard_state, ..LogBatch::default() })?;

    let (mut persist_us, mut prepare_us) = (Vec::new(), Vec::new());
    let (start, cpu) = (Instant::now(), thread_us()?);
    for ready in 0..options.batches {
        let first = ready * options.entries + 1;
        let entry = |index| {
            let (index, term, kind) = (LogIndex(index), Term(1), EntryKind::Normal);
            LogEntry { index, term, kind, data: data.clone() }
        };
        let entries = (first..first + options.entries).map(entry).collect();
        let begin = Instant::now();
        let _ = store.persist(&LogBatch { ready, entries, ..LogBatch::default() })?;
        let persisted = Instant::now();
        store.prepare()?;
        // State machine flushes truncate the log at about this distance.
        if ready.is_multiple_of(1_000) {
            store.truncate_below(LogIndex(first.saturating_sub(2_000 * options.entries).max(1)))?;
        }
        persist_us.push((persisted - begin).as_secs_f64() * 1e6);
        prepare_us.push(persisted.elapsed().as_secs_f64() * 1e6);
    }
    let (seconds, cpu) = (start.elapsed().as_secs_f64(), thread_us()? - cpu);
    let batches = options.batches as f64;
    println!("{} batches of {} x {} B, one fdatasync each", options.batches, options.entries, options.bytes);
    println!("  {:.0} batches/s, {:.1} us of CPU a batch", batches / seconds, cpu / batches);
    for (name, mut times) in [("persist", persist_us), ("prepare and cut", prepare_us)] {
        times.sort_by(f64::total_cmp);
        let at = |share: f64| times[((times.len() - 1) as f64 * share) as usize];
        println!(
            "  {name}: p50 {:.0} us, p99 {:.0} us, p99.9 {:.0} us, max {:.0} us",
            at(0.5),
            at(0.99),
            at(0.999),
            at(1.0)
        );
    }
    println!("  {} files left in the directory", fs::read_dir(dir.path())?.count());
    Ok(())
}
