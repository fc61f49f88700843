//! Tests full and failing disks.
//!
//! *Full*: an unrelated file fills a member's disk. A minority of full disks stops no writes. With a majority, puts get
//! etcd's error, while reads, deletes and compactions continue. The member runs as long as its ballast lasts, restarts
//! after a kill, and accepts puts once space is free. If the released ballast is used up too, the member may exit with
//! an explanatory code and message, and must restart intact.
//!
//! *Failing*: every write and sync returns an I/O error. The member must exit at the first one with an explanatory code
//! and message, and acknowledge nothing more. After a remount, it must have all acknowledged writes.

use std::{
    fs::{self, File},
    path::Path,
    process::ExitStatus,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use conclave_tests::{
    chaos::final_checks,
    client::{Client, in_time},
    cluster::{Cluster, eventually},
    delay::delay,
    process::metric,
    writers::Writers,
};
use conclave_wire::etcdserverpb as pb;

use super::{
    disk::{Disk, FileSystem, ImageStore},
    round::configure,
};

/// Small, to keep the derived limits small: a 75 MiB low-space threshold and 60 MiB of ballast.
const DISK_BYTES: u64 = 640 << 20;
/// How long a member must survive on a full disk.
const SURVIVES: Duration = Duration::from_secs(5);
const WRITERS: usize = 16;
const PREFIX: &str = "w";
const FILLER: &str = "filler";
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
/// Exit codes for engine and log errors (`sysexits.h`).
const EXITS: [i32; 2] = [74, 75];
/// Timeout for members to respond after a start.
const BOUND: Duration = Duration::from_secs(30);

struct World {
    disks: Vec<Disk>,
    cluster: Cluster,
    /// Dropped last, because it holds the disks.
    _image_store: ImageStore,
}

impl World {
    async fn start(dir: &Path, seed: u64) -> Result<Self> {
        let images = ImageStore::make(dir)?;
        let mut disks = Vec::new();
        for n in 0..3 {
            disks.push(Disk::make(&images, &format!("m{}", n + 1), FileSystem::Ext4, DISK_BYTES)?);
        }
        // Little memory, so that the engine writes files.
        let flags = vec!["--memtable-bytes=4194304".to_owned()];
        let mut cluster = configure(3, seed, dir, &disks, flags)?;
        cluster.start_members(&[0, 1, 2])?;
        final_checks::check_liveness(&cluster, BOUND).await?;
        Ok(Self { disks, cluster, _image_store: images })
    }

    async fn holds_ballast(&self, n: usize, held: bool) -> Result<()> {
        let ballast = self.cluster.members[n].data_dir.join("ballast");
        eventually("change of the ballast", async || {
            ensure!(ballast.exists() == held, "unexpected ballast state (present: {})", !held);
            Ok(())
        })
        .await
    }

    /// A member that was behind by megabytes may take a while.
    async fn wait_serving(&self) -> Result<()> {
        let mut last = Ok(());
        for _ in 0..4 {
            last = final_checks::check_liveness(&self.cluster, BOUND).await.map(drop);
            if last.is_ok() {
                break;
            }
        }
        last
    }

    fn fill(&self, n: usize) -> Result<()> {
        let path = self.disks[n].path();
        let mut part = 0;
        // Repeat until full, since the member also changes the free space.
        loop {
            let found = rustix::fs::statvfs(path)?;
            let free = found.f_bavail * found.f_frsize;
            if free < 1 << 20 || part > 50 {
                return Ok(());
            }
            let file = File::create(path.join(format!("{FILLER}-{part}")))?;
            part += 1;
            // The member may have used the space first.
            let _ = rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, free - (512 << 10));
        }
    }

    fn free(&self, n: usize) -> Result<()> {
        for entry in fs::read_dir(self.disks[n].path())? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(FILLER) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    async fn client(&self, n: usize) -> Result<Client> {
        Client::connect(&self.cluster.members[n].url()).await
    }

    /// Puts are refused if most disks are `full`, and accepted otherwise.
    async fn limits_growth(&self, n: usize, full: &[usize]) -> Result<()> {
        if full.len() <= self.disks.len() / 2 {
            eventually("report of low disk space", async || {
                ensure!(metric(self.cluster.members[n].client, "conclave_disk_scarce")? > 0.0);
                Ok(())
            })
            .await?;
            return self.recovers(n).await;
        }
        eventually("rejected put", async || {
            let mut client = self.client(n).await?;
            let Err(rejected) = client.kv.put(put("grow", "x")).await else { bail!("a put was accepted") };
            ensure!(rejected.message() == NO_SPACE, "{rejected:?}");
            Ok(())
        })
        .await
    }

    /// Checks the operations that must work on a full disk.
    async fn serves(&self, n: usize) -> Result<()> {
        let mut client = self.client(n).await?;
        let all = pb::RangeRequest { key: PREFIX.into(), range_end: "x".into(), limit: 10, ..Default::default() };
        let found = in_time("read response", client.kv.range(all)).await??.into_inner();
        let first = found.kvs.first().context("no keys")?;
        let delete = pb::DeleteRangeRequest { key: "spare".into(), ..Default::default() };
        in_time("delete response", client.kv.delete_range(delete)).await??;
        let revision = found.header.context("missing header")?.revision;
        let compaction = pb::CompactionRequest { revision, physical: false };
        match in_time("compaction response", client.kv.compact(compaction)).await? {
            // This revision may already be compacted.
            Err(rejected) if !rejected.message().contains("has been compacted") => bail!("{rejected:?}"),
            _ => {}
        }
        let one = pb::RangeRequest { key: first.key.clone(), serializable: true, ..Default::default() };
        in_time("serializable read response", client.kv.range(one)).await??;
        Ok(())
    }

    /// Puts are accepted without an administrator clearing any alarm.
    async fn recovers(&self, n: usize) -> Result<()> {
        eventually("a put", async || {
            let mut client = self.client(n).await?;
            client.kv.put(put("grow", "y")).await?;
            Ok(())
        })
        .await
    }

    /// Waits for the first of these members to exit.
    async fn one_ends(&mut self, which: &[usize]) -> Result<(usize, ExitStatus)> {
        let members = std::cell::RefCell::new(&mut self.cluster.members);
        eventually("exit of a member whose syncs fail", async || {
            for &n in which {
                let mut members = members.borrow_mut();
                if let Some(status) = members[n].server.as_mut().context("the member was not started")?.ended()? {
                    return Ok((n, status));
                }
            }
            bail!("all of {which:?} run")
        })
        .await
    }

    async fn check(self, writers: Writers) -> Result<usize> {
        let acknowledged = writers.stop()?;
        self.wait_serving().await?;
        self.cluster.caught_up().await?;
        for url in self.cluster.urls() {
            acknowledged.check(&url, PREFIX).await?;
        }
        self.cluster.wait_converged().await?;
        Ok(acknowledged.values.len())
    }
}

fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() }
}

/// Fills these members' disks. Returns the number of acknowledged writes.
///
/// # Errors
/// Returns the first failed check.
pub(crate) async fn full(dir: &Path, seed: u64, which: &[usize]) -> Result<usize> {
    let mut world = World::start(dir, seed).await?;
    let writers = Writers::start(world.cluster.urls(), WRITERS, PREFIX);
    writers.more(200).await?;
    for &n in which {
        world.holds_ballast(n, true).await?;
    }
    for &n in which {
        world.fill(n)?;
    }
    for &n in which {
        world.limits_growth(n, which).await.with_context(|| format!("member {n}, whose disk is full"))?;
        world.holds_ballast(n, false).await?;
    }
    delay(SURVIVES, "a member with a full disk must keep running").await;
    for &n in which {
        let server = world.cluster.members[n].server.as_mut().context("the member was not started")?;
        ensure!(server.ended()?.is_none(), "it stopped\n{}", server.log());
        world.serves(n).await.with_context(|| format!("member {n}, whose disk is full"))?;
    }
    // Restart as a supervisor would. No manual step may be needed.
    for &n in which {
        world.cluster.kill(n)?;
    }
    world.cluster.start_members(which).context("starting on a full disk")?;
    world.cluster.leader().await?;
    for &n in which {
        world.serves(n).await.with_context(|| format!("member {n}, started on a full disk"))?;
        world.limits_growth(n, which).await?;
    }
    for &n in which {
        world.free(n)?;
    }
    for &n in which {
        world.recovers(n).await?;
        world.holds_ballast(n, true).await?;
    }
    writers.more(100).await?;
    world.check(writers).await
}

/// Fills one member's disk, including its ballast, while the others write. Returns the number of acknowledged writes
/// and whether the member exited.
///
/// # Errors
/// Returns the first failed check.
pub(crate) async fn hard(dir: &Path, seed: u64) -> Result<(usize, bool)> {
    let mut world = World::start(dir, seed).await?;
    let urls = world.cluster.urls();
    let writers = Writers::start(urls[..2].to_vec(), WRITERS, PREFIX);
    writers.more(200).await?;
    world.holds_ballast(2, true).await?;
    world.fill(2)?;
    world.holds_ballast(2, false).await?;
    // A leader with a full disk resigns, and a write that overlaps the transfer may fail.
    eventually("leader with disk space", async || {
        // The full member is not asked, because it may have exited.
        let healthy = [world.cluster.status(0).await?, world.cluster.status(1).await?];
        let mut ids = healthy.iter().filter_map(|status| Some(status.header.as_ref()?.member_id));
        ensure!(ids.any(|id| healthy.iter().all(|status| status.leader == id)), "{healthy:?}");
        Ok(())
    })
    .await?;

    world.fill(2)?;
    // Enough for the log to need another segment, and for the engine to flush.
    let large = "v".repeat(1 << 20);
    let mut client = world.client(0).await?;
    for n in 0..100 {
        client.kv.put(put(&format!("large/{}", n % 4), &large)).await.context("the majority has space")?;
        if n % 16 == 0 {
            world.fill(2)?;
        }
    }
    let stopped = world.cluster.members[2].server.as_mut().context("the member was not started")?.ended()?;
    if let Some(status) = stopped {
        let log = world.cluster.members[2].server.as_ref().context("the member was not started")?.log();
        ensure!(status.code().is_some_and(|code| EXITS.contains(&code)), "{status}\n{log}");
        ensure!(log.contains("The disk is full"), "the log does not report the full disk\n{log}");
        world.cluster.members[2].server = None;
    } else {
        world.cluster.kill(2)?;
    }
    world.free(2)?;
    world.cluster.start_members(&[2])?;
    world.wait_serving().await?;
    world.recovers(2).await?;
    Ok((world.check(writers).await?, stopped.is_some()))
}

/// Shuts down these members' file systems. Returns the number of acknowledged writes.
///
/// # Errors
/// Returns the first failed check.
pub(crate) async fn failing(dir: &Path, seed: u64, which: &[usize]) -> Result<usize> {
    let mut world = World::start(dir, seed).await?;
    let writers = Writers::start(world.cluster.urls(), WRITERS, PREFIX);
    writers.more(200).await?;
    for &n in which {
        world.disks[n].fail()?;
    }
    let mut remaining = which.to_vec();
    // Without a quorum there are no more syncs, so the last member may not notice.
    for _ in 0..which.len().min(2) {
        let (n, status) = world.one_ends(&remaining).await?;
        remaining.retain(|other| *other != n);
        let log = world.cluster.members[n].server.as_ref().context("the member was not started")?.log();
        ensure!(status.code().is_some_and(|code| EXITS.contains(&code)), "{status}\n{log}");
        ensure!(log.contains("\"cause\":\"disk-failed\""), "the log does not report the disk failure\n{log}");
        world.cluster.members[n].server = None;
    }
    for n in remaining {
        world.cluster.kill(n)?;
    }
    for &n in which {
        world.disks[n].remount()?;
    }
    world.cluster.start_members(which)?;
    writers.more(100).await?;
    world.check(writers).await
}
