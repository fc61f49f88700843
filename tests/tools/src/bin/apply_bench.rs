//! Measures the state machine's CPU time per put, for the apply thread and for the process.
//!
//! The first round creates keys and later rounds overwrite them, in random order.

use std::path::PathBuf;

use anyhow::Context;
use bytes::Bytes;
use clap::Parser;
use conclave_state::state::{Committed, State};
use conclave_storage::{
    engine::EngineOptions,
    types::{LogIndex, Term},
};
use conclave_tests::bench::cpu::{process_us, thread_us};
use conclave_wire::{conclave::raft::v1 as entry, etcdserverpb::PutRequest};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

#[derive(Parser)]
struct Options {
    /// Directory in which to create the store.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Puts per round.
    #[arg(long, default_value_t = 200_000)]
    puts: u64,
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
    /// Entries per batch.
    #[arg(long, default_value_t = 16)]
    entries: u64,
    /// Value size in bytes.
    #[arg(long, default_value_t = 256)]
    bytes: usize,
    #[arg(long, default_value_t = 3)]
    rounds: u32,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let dir = tempfile::tempdir_in(&options.dir).context("create a directory for the store")?;
    let engine = conclave_disk::open(dir.path(), &EngineOptions::default())?;
    let mut state = State::open(engine);
    state.bootstrap(&[], Vec::new());
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let mut index = LogIndex(0);
    for round in 1..=options.rounds {
        let (thread, process) = (thread_us()?, process_us()?);
        let mut done = 0;
        while done < options.puts {
            let batch = (0..options.entries).map(|_| {
                index = index.next();
                let key = format!("key-{:08}", random.random_range(0..options.keys));
                put(index, key, options.bytes)
            });
            let batch = batch.collect();
            state.apply(batch)?;
            done += options.entries;
        }
        let (thread, process) = (thread_us()? - thread, process_us()? - process);
        let each = |us: f64| us / done as f64;
        println!(
            "round {round}: {:.2} us a put in this thread, {:.2} with flushes and compactions",
            each(thread),
            each(process)
        );
    }
    Ok(())
}

fn put(index: LogIndex, key: String, bytes: usize) -> Committed {
    let request = PutRequest { key: key.into(), value: Bytes::from(vec![7; bytes]), ..PutRequest::default() };
    let command = entry::Command { kind: Some(entry::command::Kind::Put(request)) };
    let entry = entry::Entry { header: Some(entry::Header::default()), command: Some(command) };
    Committed { index, term: Term(1), entry: Some(entry), membership: false }
}
