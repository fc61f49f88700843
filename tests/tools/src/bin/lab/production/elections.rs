//! Measures the comparison in `docs/internals/benchmarking.md`. Both kinds of candidate have their default settings.
//!
//! Candidates run in the nodes' networks but not in Pods, so that no kubelet restarts a leader.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{delay::delay, process::Process};
use serde_json::json;

use super::{Release, api_server, node_failures::NODES};
use crate::{scenarios::connect_node, test_cluster::BOUND};

/// client-go logs this, and the program under the lock prints the same.
const ELECTED: &str = "successfully acquired lease";
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) async fn compare(release: &Release, state: &Path) -> Result<()> {
    release.install(&json!({ "tls": { "mode": "Disabled" } })).await?;
    for (node, other) in NODES.into_iter().zip(NODES.into_iter().cycle().skip(1)) {
        let election = format!("from-{node}");
        let crashing = Pair::start(release, state, &election, other)?;
        crashing.await_election().await?;
        let cut_off = Pair::standby(release, state, &election, node).await?;
        drop(crashing);
        println!("        takeover after a crash: {}", cut_off.await_election().await?);

        let last = Pair::standby(release, state, &election, other).await?;
        let raft_leader = release.cluster.leader().await?;
        let raft_node = release.kubectl(&format!("get pod {raft_leader} --output=jsonpath={{.spec.nodeName}}"))?;
        connect_node(node, "down")?;
        let times = last.await_election().await;
        connect_node(node, "up")?;
        println!("        takeover without {node}, with Raft's leader on {raft_node}: {}", times?);
        release.kubectl("wait nodes,pods --all --for=condition=Ready --timeout=3m")?;
        release.reports("Serving").await?;
    }

    let leaders = Pair::start(release, state, "outage", NODES[0])?;
    leaders.await_election().await?;
    let outage = async {
        let exit = time_until(|| Ok(leaders.lease.process.try_wait()?.is_some()));
        tokio::join!(exit, delay(api_server::OUTAGE, "this is the length of the outage")).0
    };
    let led_for = api_server::without(release, state, outage).await?;
    ensure!(leaders.lock.process.try_wait()?.is_none(), "the lock was lost without the API server");
    println!("        without the API server: the lock was kept, and client-go stopped after {led_for:.1?}");
    Ok(())
}

async fn time_until(mut holds: impl FnMut() -> Result<bool>) -> Result<Duration> {
    let started = Instant::now();
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    while !holds()? {
        ensure!(started.elapsed() < BOUND, "nothing happened within {BOUND:?}");
        ticker.tick().await;
    }
    Ok(started.elapsed())
}

/// One candidate of each kind, on the same node.
struct Pair {
    lock: Candidate,
    lease: Candidate,
}

impl Pair {
    fn start(release: &Release, state: &Path, election: &str, node: &str) -> Result<Self> {
        let endpoint = format!("--endpoints={}:2379", release.address_of("orders")?);
        let program = format!("echo {ELECTED}; exec sleep 3600");
        let lock = ["conclavectl", &endpoint, "lock", election, "--", "sh", "-c", &program];
        // With no controller to run, this is only client-go's election.
        let lease = [
            "kube-controller-manager",
            "--controllers=-serviceaccount-token",
            "--secure-port=0",
            &format!("--kubeconfig={}", state.join("admin.conf").display()),
            &format!("--leader-elect-resource-namespace={}", release.namespace),
            &format!("--leader-elect-resource-name={election}"),
        ];
        Ok(Self { lock: Candidate::start(state, node, &lock)?, lease: Candidate::start(state, node, &lease)? })
    }

    async fn standby(release: &Release, state: &Path, election: &str, node: &str) -> Result<Self> {
        let pair = Self::start(release, state, election, node)?;
        pair.lock.await_log("Waiting for").await?;
        pair.lease.await_log("attempting to acquire").await?;
        delay(
            Duration::from_millis(rand::random_range(4_000..8_000)),
            "a failure comes at any time between two renewals",
        )
        .await;
        ensure!(!pair.lock.has_logged(ELECTED)? && !pair.lease.has_logged(ELECTED)?, "a standby leads");
        Ok(pair)
    }

    /// Returns a description of how long each took.
    async fn await_election(&self) -> Result<String> {
        let (lock, lease) = tokio::try_join!(self.lock.await_log(ELECTED), self.lease.await_log(ELECTED))?;
        Ok(format!("lock {lock:.1?}, client-go {lease:.1?}"))
    }
}

/// Dropping it kills the process.
struct Candidate {
    process: Process,
    log: PathBuf,
}

impl Candidate {
    fn start(state: &Path, node: &str, command: &[&str]) -> Result<Self> {
        let log = state.join(format!("logs/candidate-{}-{node}.log", command[0]));
        let mut nsenter = Command::new("nsenter");
        nsenter.arg(format!("--net=/run/netns/{node}")).args(command);
        Ok(Self { process: Process::spawn_logged(&mut nsenter, &log)?, log })
    }

    fn has_logged(&self, text: &str) -> Result<bool> {
        Ok(self.process.output()?.contains(text))
    }

    async fn await_log(&self, text: &str) -> Result<Duration> {
        time_until(|| self.has_logged(text)).await.with_context(|| format!("no {text:?} in {}", self.log.display()))
    }
}
