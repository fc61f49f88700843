//! One load on one target, measured once.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    process::{Server, peak_memory_mb, peers},
};
use serde::{Deserialize, Serialize};

use super::{background::wait_one_period, cpu, discovery::current_resident_mb};

/// A workload of `tests/peers/loadgen`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    /// The generator's name for the workload.
    pub load: &'static str,
    pub clients: u32,
    pub keys: u32,
    /// Value size in bytes.
    pub value: u32,
}

pub(super) const fn load(load: &'static str, clients: u32, keys: u32, value: u32) -> Load {
    Load { load, clients, keys, value }
}

impl Load {
    /// Returns the generator's command, without a target and a duration. With `rate`, the load is open-loop.
    pub(super) fn command(self, rate: Option<f64>) -> Result<Command> {
        let mut command = Command::new(peers()?.join("loadgen"));
        command.args(["-load", self.load, "-warmup", "500ms", "-clients", &self.clients.to_string()]);
        command.args(["-keys", &self.keys.to_string(), "-value", &self.value.to_string()]);
        command.args(rate.map(|rate| format!("-rate={rate:.0}")));
        Ok(command)
    }
}

/// The endpoints under load, and the processes whose CPU is measured.
#[derive(Debug)]
pub(super) struct Target<'a> {
    pub servers: Vec<&'a Server>,
    pub endpoints: Vec<String>,
}

impl<'a> Target<'a> {
    pub(super) fn of(server: &'a Server) -> Self {
        Self { servers: vec![server], endpoints: vec![server.url()] }
    }

    /// Targets the running members.
    pub(super) fn all(cluster: &'a Cluster) -> Self {
        let servers: Vec<_> = cluster.members.iter().filter_map(|member| member.server.as_ref()).collect();
        let scheme = cluster.members[0].scheme;
        let endpoints = servers.iter().map(|server| format!("{scheme}://{}", server.client)).collect();
        Self { servers, endpoints }
    }

    /// Returns generator flags that load the endpoints, and measure the servers and their disk.
    ///
    /// Uses the device's write counter, because `/proc/PID/io` charges a full large page (up to 1 MB) for a small
    /// change. Other processes share the disk, so the result is an upper bound.
    pub(super) fn flags(&self) -> Result<Vec<String>> {
        let device = fs::metadata(&self.servers[0].data_dir)?.dev();
        let mut flags = self.flags_without_disk();
        flags.push(format!("-disk=/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device)));
        Ok(flags)
    }

    pub(super) fn flags_without_disk(&self) -> Vec<String> {
        let stats: Vec<_> = self.servers.iter().map(|server| format!("/proc/{}/stat", server.pid())).collect();
        vec![format!("-endpoint={}", self.endpoints.join(",")), format!("-stat={}", stats.join(","))]
    }

    /// CPU time of all servers so far.
    pub(super) fn cpu_us(&self) -> Result<f64> {
        self.servers.iter().map(|server| cpu::threads_us(server.pid(), "")).sum()
    }

    /// Resident memory of all servers.
    pub(super) fn resident_mb(&self) -> Result<f64> {
        self.servers.iter().map(|server| current_resident_mb(server.pid())).sum()
    }

    /// Peak memory of all servers, in megabytes.
    pub(super) fn memory(&self) -> Result<u64> {
        self.servers.iter().map(|server| peak_memory_mb(server.pid())).sum()
    }
}

/// Takes three samples of the CPU time of both targets without load, in milliseconds per second.
pub(super) async fn idle_cpu(targets: &[Target<'_>; 2], seconds: u32) -> Result<[Vec<f64>; 2]> {
    let used_us = |side: usize| targets[side].cpu_us();
    let mut costs = [Vec::new(), Vec::new()];
    for _ in 0..3 {
        let before = [used_us(0)?, used_us(1)?];
        wait_one_period(seconds).await;
        for (side, samples) in costs.iter_mut().enumerate() {
            samples.push((used_us(side)? - before[side]) / 1e3 / f64::from(seconds));
        }
    }
    Ok(costs)
}

/// One measurement reported by the generator.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Sample {
    pub ops_per_s: f64,
    /// CPU time for each operation, of the servers and of the generator.
    pub server_cpu_us: f64,
    pub client_cpu_us: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub max_ms: f64,
    /// Bytes; 0 if the data is not on a block device.
    #[serde(default)]
    pub written_per_op: f64,
    pub errors: f64,
    /// Of every request. A row stores only their pooled percentile.
    #[serde(default, skip_serializing)]
    pub latencies_ns: Vec<f64>,
}

/// Takes one sample across all servers of the target. With `rate`, the load is open-loop.
pub(super) fn measure(target: &Target<'_>, load: Load, rate: Option<f64>, seconds: u32) -> Result<Sample> {
    generate(&target.flags()?, load, rate, seconds)
}

/// Takes one sample, with flags from [`Target::flags`].
pub(super) fn generate(flags: &[String], load: Load, rate: Option<f64>, seconds: u32) -> Result<Sample> {
    let mut command = load.command(rate)?;
    command.args(flags).arg(format!("-duration={seconds}s")).arg("-latencies");
    let output = command.stderr(Stdio::inherit()).output().context("the load generator")?;
    ensure!(output.status.success(), "{command:?} failed ({})", output.status);
    Ok(serde_json::from_slice(&output.stdout)?)
}
