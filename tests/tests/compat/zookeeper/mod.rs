//! The ZooKeeper front end, compared with the real server and used by real clients.

mod bad_input;
mod clients;
mod kafka;
mod load;
mod operations;
mod security;
mod sessions;

use std::path::PathBuf;

use anyhow::Result;
use conclave_tests::{process::root, zookeeper::differential};
use conclave_zookeeper::codec::Opcode;

fn foreign(path: &str) -> PathBuf {
    root().join("tests/foreign/zookeeper").join(path)
}

async fn compare(seed: u64, requests: usize) -> Result<()> {
    let coverage = differential::run(seed, requests).await?;
    println!("{coverage:?}");
    // The real clients cover SASL. The others cannot succeed as requests.
    let exempt = [Opcode::Sasl, Opcode::Check, Opcode::Reconfig, Opcode::CreateSession, Opcode::Error];
    for opcode in Opcode::ALL.iter().filter(|opcode| !exempt.contains(opcode)) {
        assert!(coverage.replies.contains_key(&(*opcode, 0)), "{opcode:?} never succeeded");
    }
    assert!(coverage.events > requests / 20);
    Ok(())
}

#[tokio::test]
async fn replies_and_events_equal_zookeepers() -> Result<()> {
    compare(1, 5_000).await
}

#[test]
#[ignore = "long: 100,000 requests"]
fn replies_and_events_equal_zookeepers_in_a_long_run() -> Result<()> {
    // Each run mostly waits for round trips, so several seeds run at once.
    let first: u64 = std::env::var("SEED").map_or(Ok(2), |seed| seed.parse())?;
    let run =
        |seed| tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(compare(seed, 10_000));
    let start = |seed| std::thread::spawn(move || run(seed).inspect_err(|error| eprintln!("{error:#}")));
    let runs: Vec<_> = (first..first + 10).map(start).collect();
    let failed = runs.into_iter().map(|thread| thread.join()).filter(|result| !matches!(result, Ok(Ok(())))).count();
    assert_eq!(failed, 0);
    Ok(())
}
