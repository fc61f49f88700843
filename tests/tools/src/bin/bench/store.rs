//! One member with a growing store, for the benchmarks `many-keys`, `scale` and `size`.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    process::{Kind, peak_memory_mb},
};
use conclave_wire::etcdserverpb as pb;

use super::{
    background::TIMEOUT,
    sample::{Sample, Target, load, measure},
};

/// The limits for a store of any size, with the default caches.
pub(super) const MAX_MEMORY_MB: u64 = 400;
pub(super) const MAX_RESTART_SECONDS: f64 = 5.0;

pub(super) struct Store {
    pub cluster: Cluster,
    /// The keys below this number exist.
    pub keys: u32,
    value_bytes: u32,
}

impl Store {
    pub(super) async fn start(kind: Kind, flags: &[&str], value_bytes: u32) -> Result<Self> {
        Ok(Self { cluster: Cluster::bootstrap(kind, 1, flags).await?, keys: 0, value_bytes })
    }

    pub(super) fn url(&self) -> String {
        self.cluster.members[0].url()
    }

    pub(super) fn grow_to(&mut self, keys: u32) -> Result<Sample> {
        self.keys = keys;
        self.pass("grow")
    }

    /// Runs a workload of the generator that visits each key once, and so ignores the duration.
    pub(super) fn pass(&self, workload: &'static str) -> Result<Sample> {
        self.sample(workload, 1_000, 0)
    }

    pub(super) fn sample(&self, workload: &'static str, clients: u32, seconds: u32) -> Result<Sample> {
        measure(&Target::all(&self.cluster), load(workload, clients, self.keys, self.value_bytes), None, seconds)
    }

    /// Returns the highest peak of a running member since its start.
    pub(super) fn peak_memory_mb(&self) -> Result<u64> {
        Target::all(&self.cluster).servers.iter().try_fold(0, |max, server| Ok(peak_memory_mb(server.pid())?.max(max)))
    }

    pub(super) fn disk_mb(&self) -> Result<u64> {
        Ok(on_disk(&self.cluster.members[0].data_dir)? >> 20)
    }

    /// Kills the member if it is running, and starts it. Returns the seconds until it serves the last key.
    pub(super) async fn restart(&mut self) -> Result<f64> {
        self.cluster.kill(0)?;
        let started = Instant::now();
        self.cluster.spawn(0)?;

        let last = pb::RangeRequest { key: key(self.keys - 1), ..Default::default() };
        let get_last = async || anyhow::Ok(self.cluster.client(0).await?.kv.range(last.clone()).await?);
        let first_response = async {
            let mut ticker = tokio::time::interval(Duration::from_millis(5));
            loop {
                ticker.tick().await;
                if let Ok(response) = get_last().await {
                    return response.into_inner();
                }
            }
        };
        let response = tokio::time::timeout(TIMEOUT, first_response).await.with_context(|| self.cluster.logs())?;
        ensure!(response.count == 1, "the last key is missing");
        Ok(started.elapsed().as_secs_f64())
    }
}

/// Returns a key's name, as the generator does up to eight digits. Larger numbers also sort in order.
pub(super) fn key(number: u32) -> bytes::Bytes {
    if number < 100_000_000 { format!("bench/{number:08}") } else { format!("bench/x{number:010}") }.into()
}

/// Returns a directory's disk usage in bytes, ignoring files deleted during the scan.
pub(super) fn on_disk(dir: &Path) -> Result<u64> {
    let of = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => on_disk(&entry.path()),
        found => Ok(found.map_or(0, |found| found.blocks() * 512)),
    };
    fs::read_dir(dir)?.flatten().map(of).sum()
}
