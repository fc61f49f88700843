//! Injects faults into real members and checks the client history.
//!
//! # A round
//!
//! 1. Three or five members start with TLS on all ports. Each has a disk ([`disks`]), a wall clock ([`clocks`]) and, if
//!    possible, a network namespace ([`network`]). The cluster is brought into the seed's [`Situation`].
//! 2. Clients write, compare and read continuously and record the results ([`clients`]). Other tasks watch across
//!    members ([`watchers`]), use leases ([`lease_clients`]), compact ([`compactor`]) and track the leader ([`leaders`]).
//! 3. The situation's condition begins and ends.
//!    The seed then picks [`faults`], and the [`nemesis`] injects one or two at a time. An [`operator`] replaces members and
//!    transfers leadership. The seed reproduces the faults but not the timing.
//! 4. All faults are healed. Every member must respond within two election timeouts plus start-up time. Then the checks
//!    run ([`final_checks`]): the history is strictly serializable ([`crate::history`]; without revisions, [`windows`]),
//!    each watcher's events match a new watch on every member, lease guarantees held, all members have
//!    the same keys and hash, no term had two leaders, and no member exited unexpectedly.
//! 5. The members stop. If an untruncated log remains, the simulator's invariants check all logs, responses and watch
//!    events ([`self::recorded`]).
//!
//! A failed round keeps its data directories, its logs, and its history as far as that was collected (`transcript`).

pub mod clients;
pub mod clocks;
pub mod compactor;
pub mod disks;
pub mod faults;
pub mod final_checks;
pub mod leaders;
pub mod lease_clients;
pub mod nemesis;
pub mod network;
pub mod operator;
pub mod recorded;
pub mod report;
pub mod shaper;
mod transcript;
pub mod watchers;

use std::{
    fs::{self, File},
    io::Write as _,
    path::PathBuf,
    sync::atomic::Ordering::SeqCst,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use conclave_sim::situation::Situation;
use conclave_storage::types::Revision;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::{
    cluster::{Cluster, ELECTION_TIMEOUT, Layout},
    history::windows,
    process::Kind,
};
use clients::Clients;
use compactor::Compactor;
use faults::{Fault, FaultPool, FaultSupport};
use leaders::Leaders;
use lease_clients::Lessors;
use nemesis::Nemesis;
use network::Network;
use report::{FaultCounts, Report};
use transcript::Transcript;
use watchers::Watchers;

/// Start-up time of a debug build on a busy machine, including log replay.
const START: Duration = Duration::from_secs(8);
/// Time allowed for all members to respond after healing.
const HEALED: Duration = START.saturating_add(ELECTION_TIMEOUT.saturating_mul(2));
/// Clients of a round.
const CLIENTS: usize = 12;
/// Steps per round, about one deck of faults. Longer rounds only enlarge the history.
const STEPS_PER_ROUND: usize = 40;
/// Clients that hold leases.
const LESSORS: usize = 3;
/// Responses to wait for while a member is down. About half are writes, of a few hundred log bytes each.
const OUTAGE_RESPONSES: usize = 1_000;
/// Flags that give etcd short logs. The situation provides those of Conclave.
const SHORT_ETCD_LOG: [&str; 2] = ["--snapshot-count=100", "--snapshot-catchup-entries=50"];
/// The message logged after a snapshot is installed.
const INSTALLED: &str = "installed snapshot";
/// Responses to wait for after a fault, so that the history contains successes.
const RESPONSES_BETWEEN_FAULTS: usize = 40;

/// A round to be run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub kind: Kind,
    pub size: usize,
    pub seed: u64,
    pub fault_support: FaultSupport,
    pub situation: Situation,
    /// Whether logs are truncated early, so that a returning member needs a snapshot. Conclave needs a
    /// situation with a store from a snapshot for that.
    pub short_logs: bool,
    /// Whether the [`disks`] use FUSE.
    pub shims: bool,
    /// An earlier version: members begin with it, and each rolling restart is an upgrade or a rollback.
    pub previous: Option<PathBuf>,
    /// End the round early after this many kills.
    pub kills: usize,
    /// Directory for data and logs.
    pub dir: PathBuf,
}

/// One round.
///
/// # Errors
/// Fails if an invariant is violated or a member does not recover.
pub async fn round(plan: &Plan, network: &Network) -> Result<Report> {
    let mut nemesis = Nemesis::new(configure(plan, network)?, network, plan)?;
    let mut report = play(plan, &mut nemesis).await.inspect_err(|_| nemesis.keep())?;
    report.fault_counts.overtaken = network.take_reordered();
    Ok(report)
}

fn configure(plan: &Plan, network: &Network) -> Result<Cluster> {
    let flags =
        if plan.short_logs && plan.kind == Kind::Etcd { SHORT_ETCD_LOG.map(str::to_owned).into() } else { Vec::new() };
    let (dir, addresses) = (Some(plan.dir.clone()), network.addresses());
    let mut cluster =
        Cluster::configure(&Layout { kind: plan.kind, size: plan.size, seed: plan.seed, flags, dir, addresses })?;
    cluster.secure_with_new_authority(network::ADDRESSES.into_iter().chain(["127.0.0.1"]).collect())?;
    Ok(cluster)
}

async fn play(plan: &Plan, nemesis: &mut Nemesis<'_>) -> Result<Report> {
    let cluster = &mut nemesis.cluster;
    cluster.enter(plan.situation).await?;
    let base = cluster.status(0).await?.header.context("missing header")?.revision;
    let urls = cluster.urls();
    let app_urls = cluster.indexes().map(|n| Ok(cluster.app_endpoint(n)?.url())).collect::<Result<_>>()?;

    let leaders = Leaders::start(urls.clone());
    let clients = Clients::start(app_urls, CLIENTS, plan.seed);
    let lessors = Lessors::start(urls.clone(), LESSORS, CLIENTS + 1, clients.zero, plan.seed);
    let watchers = Watchers::from_revision(base + 1, urls.clone(), plan.seed);
    let compactor = Compactor::start(urls, watchers.slowest());

    let healed = disturb_and_heal(plan, nemesis, &leaders, &clients).await;
    let zero = clients.zero;
    let mut ops = clients.stop()?;
    // Each part is saved before anything checks it. Only a failed round keeps its directory.
    let mut transcript = Transcript::create(&plan.dir, zero)?;
    transcript.add("clients", &ops)?;
    let slowest_heal = healed?;

    let without_revisions = windows::check(&ops);
    let (puts, mut leases) = tokio::task::spawn_blocking(move || lessors.stop()).await??;
    transcript.add("puts with leases", &puts)?;
    ops.extend(puts);
    let (compacted, compactions) = tokio::task::spawn_blocking(move || compactor.stop()).await??;
    nemesis.reap()?;
    let cluster = &nemesis.cluster;
    lease_clients::wait_until_expired(cluster).await?;
    let (op, last) = final_checks::last_write(cluster, zero, CLIENTS).await?;
    transcript.add("last write", &[&op])?;
    ops.push(op);
    let (seen, resumed) = tokio::task::spawn_blocking(move || watchers.stop(last)).await??;
    for (n, events) in seen.iter().enumerate() {
        transcript.add(&format!("watcher {n}"), events)?;
    }

    let history = final_checks::verify(cluster, &mut ops, &seen, base, compacted, last).await?;
    // This is reported second, so that a failure shows that the two checkers disagree.
    let windows = without_revisions.map_err(|reason| anyhow::anyhow!("only without revisions: {reason}"))?;
    for n in cluster.indexes() {
        cluster.check_records(n).await?;
    }
    leases.expired = lease_clients::deletes(&seen[0], 0).len().saturating_sub(leases.revoked);
    let leader_changes = leaders.terms().map_err(anyhow::Error::msg)?.saturating_sub(1);
    let (archives, misdated) = (count_snapshots(cluster)?, logged(cluster, clocks::is_misdated)?);
    let mut fault_counts =
        FaultCounts { leader_changes, resumed, archives, misdated, compactions, windows, ..nemesis.fault_counts };

    nemesis.reap()?;
    if plan.kind == Kind::Conclave {
        (0..plan.size).try_for_each(|n| nemesis.cluster.kill(n))?;
        let dirs: Vec<_> = nemesis.cluster.members.iter().map(|member| member.data_dir.clone()).collect();
        // Reads through a namespace name other keys than the log. `verify` has checked them.
        let ops = if nemesis.cluster.namespace().is_empty() { ops.as_slice() } else { &[] };
        fault_counts.entries = recorded::check(nemesis.cluster.founders(), &dirs, ops, &seen, Revision(base + 1))
            .context("checking the members' logs")?;
    }
    Ok(Report { rounds: 1, short_rounds: usize::from(plan.short_logs), fault_counts, leases, slowest_heal, history })
}

/// Runs all of the round's faults, and returns how long the members needed to recover from the last.
async fn disturb_and_heal(
    plan: &Plan,
    nemesis: &mut Nemesis<'_>,
    leaders: &Leaders,
    clients: &Clients,
) -> Result<Duration> {
    wait_for_responses(nemesis, clients, RESPONSES_BETWEEN_FAULTS, START).await?;
    nemesis.cluster.disturb().await?;
    nemesis.hold(4 * ELECTION_TIMEOUT).await?;
    nemesis.cluster.heal().await?;
    let mut rng = ChaCha8Rng::seed_from_u64(plan.seed);
    inject_faults(plan, nemesis, leaders, clients, &mut rng).await?;

    let slowest_heal = nemesis.heal(HEALED).await?;
    if plan.short_logs {
        force_snapshot(nemesis, leaders, clients, &mut rng).await?;
    }
    Ok(slowest_heal)
}

/// Forces a snapshot by keeping a follower down, in case none was needed yet (as on a slow machine).
async fn force_snapshot(
    nemesis: &mut Nemesis<'_>,
    leaders: &Leaders,
    clients: &Clients,
    rng: &mut ChaCha8Rng,
) -> Result<()> {
    for n in 0..nemesis.cluster.members.len() {
        if count_snapshots(&nemesis.cluster)? == 0 && leaders.current() != Some(n) {
            nemesis.inflict(&Fault::LongOutage(n), leaders.current(), rng).await?;
            wait_for_responses(nemesis, clients, 2 * OUTAGE_RESPONSES, 6 * START).await?;
            nemesis.heal(HEALED).await?;
        }
    }
    Ok(())
}

/// Counts installed snapshots.
fn count_snapshots(cluster: &Cluster) -> Result<usize> {
    logged(cluster, |line| line.contains(INSTALLED))
}

/// Counts matching lines in the members' logs.
fn logged(cluster: &Cluster, predicate: fn(&str) -> bool) -> Result<usize> {
    let logs = cluster.members.iter().filter_map(|member| member.log.as_ref());
    logs.map(|log| Ok(fs::read_to_string(log)?.lines().filter(|line| predicate(line)).count())).sum()
}

/// Injects the round's faults, and records their start and end in `nemesis.log`.
async fn inject_faults(
    plan: &Plan,
    nemesis: &mut Nemesis<'_>,
    leaders: &Leaders,
    clients: &Clients,
    rng: &mut ChaCha8Rng,
) -> Result<()> {
    let (mut pool, mut log) = (FaultPool::default(), File::create(plan.dir.join("nemesis.log"))?);
    for step in 1..=STEPS_PER_ROUND {
        let mut faults = Vec::new();
        for _ in 0..if rng.random_range(0..3) == 0 { 2 } else { 1 } {
            let leader = leaders.current();
            let fault = pool.pick(plan.fault_support, plan.size, leader, rng);
            writeln!(log, "{:?} step {step}, leader {leader:?}: {fault:?}", chrono::Utc::now())?;
            // Use a separate RNG: power loss draws once per sector, which must not affect later faults.
            let mut chance = ChaCha8Rng::from_rng(rng);
            nemesis.inflict(&fault, leader, &mut chance).await.with_context(|| format!("turn {step}, {fault:?}"))?;
            if plan.short_logs && matches!(fault, Fault::LongOutage(_)) {
                wait_for_responses(nemesis, clients, OUTAGE_RESPONSES, START).await?;
            }
            faults.push(fault);
            nemesis.hold(faults::duration(ELECTION_TIMEOUT, rng)).await?;
        }
        if rng.random() {
            faults.reverse();
        }
        for fault in faults {
            nemesis.undo(&fault).with_context(|| format!("step {step}, undoing {fault:?}"))?;
        }
        writeln!(log, "{:?} step {step} undone", chrono::Utc::now())?;
        nemesis.repair_members().await.with_context(|| format!("turn {step}"))?;
        if nemesis.fault_counts.kills >= plan.kills {
            break;
        }
        if rng.random_range(0..3) > 0 {
            wait_for_responses(nemesis, clients, RESPONSES_BETWEEN_FAULTS, START).await?;
        } else {
            nemesis.hold(faults::duration(ELECTION_TIMEOUT, rng)).await?;
        }
    }
    Ok(())
}

/// Waits for `responses` responses or a timeout. Liveness is checked at the end of the round.
async fn wait_for_responses(
    nemesis: &mut Nemesis<'_>,
    clients: &Clients,
    responses: usize,
    max: Duration,
) -> Result<()> {
    let (enough, until) = (clients.progress.done.load(SeqCst) + responses, Instant::now() + max);
    while clients.progress.done.load(SeqCst) < enough && Instant::now() < until {
        nemesis.hold(Duration::from_millis(50)).await?;
    }
    Ok(())
}
