//! A service instance whose port counts up, so that a watcher's output shows how current it is.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use conclave_client::{Client, Record};
use tokio::time::MissedTickBehavior;

const ADDRESS_PREFIX: &str = "beacon.test:";
const INTERVAL: Duration = Duration::from_secs(1);

/// Returns the count in a line that shows the instance.
pub(crate) fn count_in(line: &str) -> Option<usize> {
    let (_, port) = line.split_once(ADDRESS_PREFIX)?;
    port.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

pub(crate) struct Beacon {
    /// `None` on a system without etcd's API, where nothing watches.
    pub client: Option<Client>,
    /// When the write of each count from 1 on was acknowledged.
    pub written: Vec<Instant>,
}

impl Beacon {
    /// Keeps counting until `work` is done. Fails if the cluster stops taking writes.
    pub(crate) async fn during<T>(&mut self, work: impl Future<Output = T>) -> Result<T> {
        let Some(client) = &self.client else { return Ok(work.await) };
        let mut ticker = tokio::time::interval(INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let count = async {
            loop {
                ticker.tick().await;
                let record = Record::new(format!("{ADDRESS_PREFIX}{}", self.written.len() + 1)).encode();
                // An election can leave the outcome of a write unknown.
                let write = async || Ok(client.put("beacon/only", record.clone()).await?);
                match conclave_tests::cluster::eventually("write", write).await {
                    Ok(_) => self.written.push(Instant::now()),
                    Err(error) => return error,
                }
            }
        };

        tokio::select! {
            outcome = work => Ok(outcome),
            error = count => Err(error).context("a healthy member takes no writes"),
        }
    }
}
