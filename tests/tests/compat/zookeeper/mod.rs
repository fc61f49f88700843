//! The ZooKeeper front end, compared with the real server and used by real clients.

mod bad_input;
mod clients;
mod kafka;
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

#[tokio::test]
#[ignore = "long: 100,000 requests"]
async fn replies_and_events_equal_zookeepers_in_a_long_run() -> Result<()> {
    compare(std::env::var("SEED").map_or(Ok(2), |seed| seed.parse())?, 100_000).await
}
