//! Measures lower bounds for the stages of a put, without Conclave.

use std::{fs::File, os::unix::fs::FileExt, time::Instant};

use anyhow::Result;
use rocksdb::{DB, Options, WriteBatch, WriteOptions};

use super::{background::value, cpu, middle};

/// Times sequential synced writes to a preallocated file. Returns the median latency in ms and the CPU microseconds per
/// write.
pub(super) fn fdatasync(bytes: usize) -> Result<(f64, f64)> {
    const WRITES: usize = 2_000;
    let dir = tempfile::tempdir()?;
    let (file, record) = (File::create(dir.path().join("log"))?, value(0, bytes));
    for at in (0..WRITES * bytes).step_by(4_096) {
        file.write_all_at(&[0; 4_096], at as u64)?;
    }
    file.sync_all()?;
    let (before, mut times) = (cpu::thread_us()?, Vec::new());
    for at in (0..WRITES).map(|number| number * bytes) {
        let started = Instant::now();
        file.write_all_at(&record, at as u64)?;
        file.sync_data()?;
        times.push(started.elapsed().as_secs_f64() * 1e3);
    }
    Ok((middle(&mut times), (cpu::thread_us()? - before) / WRITES as f64))
}

/// Returns the CPU microseconds per put in default RocksDB, without WAL and including a flush. A put stores the value
/// under one of 10,000 keys, and the old and new values under its revision. `together` is the batch size.
pub(super) fn rocksdb(bytes: usize, together: u64) -> Result<f64> {
    const PUTS: u64 = 500_000;
    let (dir, mut options, mut unlogged) = (tempfile::tempdir()?, Options::default(), WriteOptions::default());
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    unlogged.disable_wal(true);
    let store = DB::open_cf(&options, dir.path(), ["cur", "log"])?;
    let [cur, log] = ["cur", "log"].map(|name| store.cf_handle(name).expect("it was just made"));
    let (values, before) = (value(0, 1 << 20), cpu::process_us()?);
    for first in (0..PUTS).step_by(usize::try_from(together)?) {
        let mut batch = WriteBatch::default();
        for revision in first..first + together {
            let both = &values[rand::random_range(..values.len() - 2 * bytes)..][..2 * bytes];
            batch.put_cf(cur, rand::random_range(0..10_000_u64).to_be_bytes(), &both[..bytes]);
            batch.put_cf(log, revision.to_be_bytes(), both);
        }
        store.write_opt(batch, &unlogged)?;
    }
    [cur, log].into_iter().try_for_each(|family| store.flush_cf(family))?;
    Ok((cpu::process_us()? - before) / PUTS as f64)
}
