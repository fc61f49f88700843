//! Tests power loss with real members on real file systems.
//!
//! Killing a process loses no writes, because the kernel still has them. Here each data directory has its own file
//! system, on a device with a volatile cache ([`disk`]). A *cut* captures the medium without unflushed pages, directory
//! entries or journal transactions. The member restarts from it after journal replay.
//!
//! # A round
//!
//! 1. One or three members start, each on its own disk. Rounds alternate between two loads ([`Load`]). *Histories* use
//!    watchers and 64 clients that write, compare and read. *Floods* use large values and compactions, so that cuts hit
//!    segment rotation and engine flushes.
//! 2. Some or all members repeatedly lose power. All affected processes are paused *before* the first medium is
//!    captured, so no capture predates an acknowledgement that depends on it.
//! 3. The members restart and must respond in time.
//! 4. The history must be strictly serializable with no acknowledged write lost ([`conclave_tests::history`]), watchers and
//!    members must agree, and hashes must match. After a flood, every member must have every acknowledged value.
//!
//! *Invariants.* Cuts must lose data. Before each cut, one marker file is synced and must survive. Another is not
//! synced and must be lost at least once per round. A campaign also fails unless both log and engine files lost data.
//!
//! The kernel decides which unsynced sectors survive here; the simulator and `log_torture` try all subsets. Devices
//! that falsely report a flush are out of scope.

use std::{
    path::{Path, PathBuf},
    sync::atomic::Ordering::SeqCst,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    chaos::{clients::Clients, final_checks, watchers::Watchers},
    cluster::{Cluster, Layout},
    delay::delay,
    history::Summary,
    process::Kind,
};
use rand::{RngExt, SeedableRng, seq::SliceRandom};
use rand_chacha::ChaCha8Rng;

use super::{
    disk::{Disk, FileSystem, ImageStore, Lost},
    flood::Flood,
};

/// Half the defaults, in the same proportion.
const HEARTBEAT_MS: u64 = 50;
const ELECTION_MS: u64 = 500;
/// The client count stated in the guarantee.
const CLIENTS: usize = 64;
/// Three times the space for the log segments (active, prepared, retained) and a short run's engine.
const DISK_BYTES: u64 = 2 << 30;
/// Responses between cuts. An immediate cut hits a newly opened log.
const RESPONSES_BETWEEN_FAULTS: std::ops::Range<usize> = 1..600;
/// Timeout for those responses. Liveness is checked elsewhere.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The client workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Load {
    Histories,
    Floods,
}

/// A round to be run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub size: usize,
    pub seed: u64,
    pub cuts: usize,
    pub load: Load,
    pub file_system: FileSystem,
    /// How long members may take from their start after a cut until each of them answers.
    pub bound: Duration,
    /// Directory for images and logs, in a private mount namespace.
    pub dir: PathBuf,
}

/// Results of one or more rounds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Report {
    pub rounds: usize,
    /// Cuts that hit every member, and only some.
    pub all: usize,
    pub some: usize,
    pub lost: Lost,
    /// Starts that found an incomplete log record.
    pub torn_logs: usize,
    /// Longest time from a start until all members responded.
    pub slowest: Duration,
    /// Writes acknowledged to the bulk writers.
    pub flooded: usize,
    pub history: Summary,
}

impl Report {
    pub(crate) fn add(&mut self, other: Self) {
        self.rounds += other.rounds;
        self.all += other.all;
        self.some += other.some;
        self.lost.add(other.lost);
        self.torn_logs += other.torn_logs;
        self.slowest = self.slowest.max(other.slowest);
        self.flooded += other.flooded;
        self.history.add(other.history);
    }

    /// Returns the required events that never occurred.
    #[must_use]
    pub(crate) fn missing(&self) -> Vec<&'static str> {
        let wanted = [
            ("power losses of all members", self.all),
            ("power losses of some members", self.some),
            ("unsynced files that were lost", self.lost.markers),
            ("logs that lost data", self.lost.log_files),
            ("engine files that lost data", self.lost.engine_files),
            ("answers", self.history.done),
            ("requests without a response", self.history.unknown),
            ("flood writes", self.flooded),
        ];
        wanted.iter().filter(|(_, times)| *times == 0).map(|(name, _)| *name).collect()
    }
}

enum Workload {
    Histories(Box<Clients>, Watchers),
    Floods(Flood),
}

impl Workload {
    fn done(&self) -> usize {
        match self {
            Self::Histories(clients, _) => clients.progress.done.load(SeqCst),
            Self::Floods(flood) => flood.count(),
        }
    }
}

/// One round.
///
/// # Errors
/// Fails if an invariant is violated or a member does not recover.
pub(crate) async fn round(plan: &Plan) -> Result<Report> {
    let images = ImageStore::make(&plan.dir)?;
    let mut disks = Vec::new();
    for n in 0..plan.size {
        disks.push(Disk::make(&images, &format!("m{}", n + 1), plan.file_system, DISK_BYTES)?);
    }
    let mut cluster = configure(plan.size, plan.seed, &plan.dir, &disks, Vec::new())?;
    let everyone: Vec<_> = (0..plan.size).collect();
    cluster.start_members(&everyone)?;
    let urls = cluster.urls();
    let workload = match plan.load {
        Load::Histories => Workload::Histories(
            Box::new(Clients::start(urls.clone(), CLIENTS, plan.seed)),
            Watchers::start(urls, plan.seed),
        ),
        Load::Floods => Workload::Floods(Flood::start(&urls, CLIENTS)),
    };
    let mut report = Report { rounds: 1, ..Report::default() };
    let mut rng = ChaCha8Rng::seed_from_u64(plan.seed);
    for step in 0..plan.cuts {
        let hit = pick_victims(plan.size, step, &mut rng);
        let enough = workload.done() + rng.random_range(RESPONSES_BETWEEN_FAULTS);
        progress(&workload, enough).await;
        delay(Duration::from_micros(rng.random_range(0..50_000)), "the power fails at a random moment").await;
        *(if hit.len() == plan.size { &mut report.all } else { &mut report.some }) += 1;
        report.lost.add(cut_power(&images, &mut cluster, &mut disks, &hit).with_context(|| format!("cut {step}"))?);
        if hit.len() * 2 < plan.size {
            progress(&workload, workload.done() + rng.random_range(RESPONSES_BETWEEN_FAULTS)).await;
        }
        cluster.start_members(&hit).with_context(|| format!("starting after power loss {step} of {hit:?}"))?;
        let elapsed = final_checks::check_liveness(&cluster, plan.bound)
            .await
            .with_context(|| format!("after power loss {step} of {hit:?}"))?;
        report.slowest = report.slowest.max(elapsed);
    }
    // An engine sync just before a cut can persist the marker, but not at every cut.
    ensure!(plan.cuts == 0 || report.lost.markers > 0, "no unsynced file was lost, so the power loss had no effect");
    match workload {
        Workload::Histories(clients, watchers) => {
            report.history = check(&cluster, *clients, watchers).await?;
        }
        Workload::Floods(flood) => report.flooded = flood.check(&cluster).await?,
    }
    for member in &cluster.members {
        let log = std::fs::read_to_string(member.log.as_ref().context("no log file")?)?;
        report.torn_logs += log.matches("truncated incomplete write").count();
    }
    Ok(report)
}

/// Configures members on these disks without starting them.
pub(crate) fn configure(size: usize, seed: u64, dir: &Path, disks: &[Disk], mut flags: Vec<String>) -> Result<Cluster> {
    flags.extend([format!("--heartbeat-interval={HEARTBEAT_MS}"), format!("--election-timeout={ELECTION_MS}")]);
    let dir = Some(dir.to_owned());
    let mut cluster =
        Cluster::configure(&Layout { kind: Kind::Conclave, size, seed, flags, dir, addresses: Vec::new() })?;
    for (member, disk) in cluster.members.iter_mut().zip(disks) {
        member.data_dir = disk.path().join("data");
    }
    Ok(cluster)
}

/// Picks the members to cut. Every second cut hits all, the case that other tests cannot cover.
fn pick_victims(size: usize, step: usize, rng: &mut ChaCha8Rng) -> Vec<usize> {
    let mut all: Vec<_> = (0..size).collect();
    if size > 1 && step % 2 == 1 {
        all.shuffle(rng);
        all.truncate(rng.random_range(1..size));
        all.sort_unstable();
    }
    all
}

/// Cuts these members' power and remounts their disks.
fn cut_power(images: &ImageStore, cluster: &mut Cluster, disks: &mut [Disk], hit: &[usize]) -> Result<Lost> {
    for &n in hit {
        disks[n].write_markers()?;
    }

    // The members stop together, and none may acknowledge a write after its medium is taken.
    hit.iter().try_for_each(|&n| cluster.server(n)?.signal_pause(true))?;
    hit.iter().try_for_each(|&n| cluster.server(n)?.pause(true))?;

    if images.supports_atomic_clone() {
        for &n in hit {
            disks[n].take_medium()?;
        }
    }
    for &n in hit {
        cluster.kill(n)?;
    }
    if !images.supports_atomic_clone() {
        for &n in hit {
            disks[n].copy_medium()?;
        }
    }
    let mut lost = Lost::default();
    for &n in hit {
        lost.add(disks[n].restore().with_context(|| format!("the disk of {}", cluster.members[n].name))?);
    }
    Ok(lost)
}

async fn check(cluster: &Cluster, clients: Clients, watchers: Watchers) -> Result<Summary> {
    let zero = clients.zero;
    let mut ops = clients.stop()?;
    let (op, last) = final_checks::last_write(cluster, zero, CLIENTS).await?;
    ops.push(op);
    let (seen, _) = tokio::task::spawn_blocking(move || watchers.stop(last)).await??;
    // This load never compacts.
    final_checks::verify(cluster, &mut ops, &seen, conclave_tests::history::FRESH, 0, last).await
}

/// Waits for `enough` responses or a timeout.
async fn progress(workload: &Workload, enough: usize) {
    let mut ticker = tokio::time::interval(Duration::from_millis(5));
    let _ = tokio::time::timeout(TIMEOUT, async {
        while workload.done() < enough {
            ticker.tick().await;
        }
    })
    .await;
}
