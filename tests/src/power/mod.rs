//! Real members on real file systems, whose power is cut.
//!
//! A process that is killed loses nothing that it wrote: the kernel still has it. Here each member's data folder lies on a
//! file system of its own, on a device with a volatile cache ([`disk`]), and a *cut* takes its medium as it is at that
//! moment. Not in it is what nobody flushed: pages, names, a journal that was not committed. The member goes on from there,
//! after the file system has replayed its journal, as after a power cut.
//!
//! # The life of a round
//!
//! 1. One or three members begin, each on its own disk. Rounds take turns ([`Load`]): *histories* have sixty-four clients
//!    that put, delete, compare and read, and watchers; *floods* have writers, large values and compactions, so that
//!    segments of the raft log are made, cut and taken again and the engine flushes, when the cut comes.
//! 2. Again and again all members lose their power at once, or one or two of three. At a cut every process that it hits is
//!    stopped *before* the first medium is taken. So whatever a client was told before the cut was durable before any medium
//!    was taken; none is from before an acknowledgement that counts on it.
//! 3. The members start on what is left and must answer within a bound.
//! 4. The verdict: the history is strictly serializable with nothing acknowledged lost ([`crate::history`]), watchers and
//!    members tell the same, all hashes are equal; after a flood every acknowledged value is there on every member.
//!
//! *Invariant of the campaign itself*: cuts lose something. Before each one a file is written and synced, which must be
//! there afterwards, and then another one without a sync, which must be gone at least once in a round. The files of the
//! member are compared with what is left of them, and a campaign in which no log and no file of the engine had lost
//! anything fails.
//!
//! In a [`guest`] the kernel itself is killed.
//!
//! *Not here*: which subset of unsynced sectors survives is the file system's and this kernel's choice; the simulator and
//! `log_torture` try them all. A device that says that it flushed and did not: no software survives that.

pub mod disk;
pub mod flood;
pub mod full;
pub mod guest;

use std::{
    path::{Path, PathBuf},
    sync::atomic::Ordering::SeqCst,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rand::{RngExt, SeedableRng, seq::SliceRandom};
use rand_chacha::ChaCha8Rng;

use crate::{
    chaos::{clients::Clients, verdict, watchers::Watchers},
    cluster::{Cluster, Layout},
    history::Summary,
    process::Kind,
};
use disk::{Disk, FileSystem, Lost, Shelf};
use flood::Flood;

/// Half the defaults, in the same proportion.
const HEARTBEAT_MS: u64 = 50;
const ELECTION_MS: u64 = 500;
/// As many as the promise names.
const CLIENTS: usize = 64;
/// Room for the raft log's segments (active, prepared, kept for followers) and the engine of a short life, thrice.
const DISK_BYTES: u64 = 2 << 30;
/// Answers between two cuts, at least and at most: a cut that comes at once finds a log that was just opened.
const BREATH: std::ops::Range<usize> = 1..600;
/// For so many answers at most so long: the verdict on members that do not answer comes elsewhere.
const PATIENCE: Duration = Duration::from_secs(20);

/// What clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    Histories,
    Floods,
}

/// A round to be run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub size: usize,
    pub seed: u64,
    pub cuts: usize,
    pub load: Load,
    pub file_system: FileSystem,
    /// How long members may take from their start after a cut until each of them answers.
    pub bound: Duration,
    /// Holds images and logs; inside of a mount namespace of its own.
    pub folder: PathBuf,
}

/// What happened.
#[derive(Clone, Copy, Debug, Default)]
pub struct Report {
    pub rounds: usize,
    /// Cuts that hit every member, and only some.
    pub all: usize,
    pub some: usize,
    pub lost: Lost,
    /// Starts that found a record that was not finished.
    pub torn_logs: usize,
    /// From a start until every member answered; the longest.
    pub slowest: Duration,
    /// Acknowledged by floods.
    pub flooded: usize,
    pub history: Summary,
}

impl Report {
    pub fn add(&mut self, other: Self) {
        self.rounds += other.rounds;
        self.all += other.all;
        self.some += other.some;
        self.lost.add(other.lost);
        self.torn_logs += other.torn_logs;
        self.slowest = self.slowest.max(other.slowest);
        self.flooded += other.flooded;
        self.history.add(other.history);
    }

    /// What should have happened in a campaign, and did not.
    #[must_use]
    pub fn missing(&self) -> Vec<&'static str> {
        let wanted = [
            ("cuts of all members", self.all),
            ("cuts of some members", self.some),
            ("unsynced files that were lost", self.lost.markers),
            ("logs that lost something", self.lost.log_files),
            ("files of the engine that lost something", self.lost.engine_files),
            ("answers", self.history.done),
            ("requests without an answer", self.history.unknown),
            ("writes of floods", self.flooded),
        ];
        wanted.iter().filter(|(_, times)| *times == 0).map(|(name, _)| *name).collect()
    }
}

enum Clientele {
    Histories(Box<Clients>, Watchers),
    Floods(Flood),
}

impl Clientele {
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
/// A violation, or a member that does not come back.
pub async fn round(plan: &Plan) -> Result<Report> {
    let shelf = Shelf::make(&plan.folder)?;
    let mut disks = Vec::new();
    for n in 0..plan.size {
        disks.push(Disk::make(&shelf, &format!("m{}", n + 1), plan.file_system, DISK_BYTES)?);
    }
    let mut cluster = lay_out(plan.size, plan.seed, &plan.folder, &disks, Vec::new())?;
    let everyone: Vec<_> = (0..plan.size).collect();
    cluster.start_members(&everyone)?;
    let urls = cluster.urls();
    let clientele = match plan.load {
        Load::Histories => Clientele::Histories(
            Box::new(Clients::start(urls.clone(), CLIENTS, plan.seed)),
            Watchers::start(urls, plan.seed),
        ),
        Load::Floods => Clientele::Floods(Flood::start(&urls, CLIENTS)),
    };
    let mut report = Report { rounds: 1, ..Report::default() };
    let mut rng = ChaCha8Rng::seed_from_u64(plan.seed);
    for turn in 0..plan.cuts {
        let hit = whom(plan.size, turn, &mut rng);
        let enough = clientele.done() + rng.random_range(BREATH);
        progress(&clientele, enough).await;
        hold(Duration::from_micros(rng.random_range(0..50_000))).await;
        *(if hit.len() == plan.size { &mut report.all } else { &mut report.some }) += 1;
        report.lost.add(cut(&shelf, &mut cluster, &mut disks, &hit).with_context(|| format!("cut {turn}"))?);
        if hit.len() * 2 < plan.size {
            progress(&clientele, clientele.done() + rng.random_range(BREATH)).await;
        }
        cluster.start_members(&hit).with_context(|| format!("the start after cut {turn} of {hit:?}"))?;
        let took =
            verdict::lives(&cluster, plan.bound).await.with_context(|| format!("after cut {turn} of {hit:?}"))?;
        report.slowest = report.slowest.max(took);
    }
    // A sync of the engine between the file and the cut takes it along, which happens, and not always.
    ensure!(plan.cuts == 0 || report.lost.markers > 0, "no unsynced file was lost: nothing was cut");
    match clientele {
        Clientele::Histories(clients, watchers) => {
            report.history = judge(&cluster, *clients, watchers).await?;
        }
        Clientele::Floods(flood) => report.flooded = flood.judge(&cluster).await?,
    }
    for member in &cluster.members {
        let log = std::fs::read_to_string(member.log.as_ref().context("logs are kept")?)?;
        report.torn_logs += log.matches("cut what was not finished").count();
    }
    Ok(report)
}

/// Members whose data folders lie on these disks; started by the caller.
pub(crate) fn lay_out(
    size: usize,
    seed: u64,
    folder: &Path,
    disks: &[Disk],
    mut flags: Vec<String>,
) -> Result<Cluster> {
    flags.extend([format!("--heartbeat-interval={HEARTBEAT_MS}"), format!("--election-timeout={ELECTION_MS}")]);
    let folder = Some(folder.to_owned());
    let mut cluster =
        Cluster::lay_out(&Layout { kind: Kind::Conclave, size, seed, flags, folder, places: Vec::new() })?;
    for (member, disk) in cluster.members.iter_mut().zip(disks) {
        member.data_dir = disk.path().join("data");
    }
    Ok(cluster)
}

/// All at least every second time: that is what nothing else here can do.
fn whom(size: usize, turn: usize, rng: &mut ChaCha8Rng) -> Vec<usize> {
    let mut all: Vec<_> = (0..size).collect();
    if size > 1 && turn % 2 == 1 {
        all.shuffle(rng);
        all.truncate(rng.random_range(1..size));
        all.sort_unstable();
    }
    all
}

/// The power of these members goes, and comes back to their disks.
fn cut(shelf: &Shelf, cluster: &mut Cluster, disks: &mut [Disk], hit: &[usize]) -> Result<Lost> {
    for &n in hit {
        disks[n].write_markers()?;
    }
    for &n in hit {
        cluster.members[n].server.as_ref().context("it runs")?.pause(true)?;
    }
    if shelf.takes_moments() {
        for &n in hit {
            disks[n].take_medium()?;
        }
    }
    for &n in hit {
        cluster.kill(n)?;
    }
    if !shelf.takes_moments() {
        for &n in hit {
            disks[n].copy_medium()?;
        }
    }
    let mut lost = Lost::default();
    for &n in hit {
        lost.add(disks[n].go_back().with_context(|| format!("the disk of {}", cluster.members[n].name))?);
    }
    Ok(lost)
}

async fn judge(cluster: &Cluster, clients: Clients, watchers: Watchers) -> Result<Summary> {
    let zero = clients.zero;
    let mut ops = clients.stop()?;
    let (op, last) = verdict::last_write(cluster, zero, CLIENTS).await?;
    ops.push(op);
    let (seen, _) = tokio::task::spawn_blocking(move || watchers.stop(last)).await??;
    // Nobody compacts here.
    verdict::judge(cluster, &mut ops, &seen, 0, last).await
}

/// Until so many requests were answered, or it takes too long.
async fn progress(clientele: &Clientele, enough: usize) {
    let mut looks = tokio::time::interval(Duration::from_millis(5));
    let _ = tokio::time::timeout(PATIENCE, async {
        while clientele.done() < enough {
            looks.tick().await;
        }
    })
    .await;
}

/// Time passes: here it is what is wanted, and stands for no condition.
async fn hold(time: Duration) {
    let _ = tokio::time::timeout(time, std::future::pending::<()>()).await;
}
