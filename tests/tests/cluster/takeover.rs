//! A standby replaces a failed `conclavectl` command, and an outside observer never sees both programs at work.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::Ordering::SeqCst,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, Keys};
use conclave_tests::{
    cluster::eventually,
    delay::delay,
    etcdctl::Bare,
    process::{Kind, Options, Process, Server, conclavectl, free_ports, skip, wait_for_text},
    proxy::Proxy,
    release::Release,
};
use futures::future::try_join_all;
use rustix::process::Signal;

/// Ignores TERM, and appends its role to the shared file until it is killed. Busy workers start once `busy` exists.
const WORK: &str = r#"trap '' TERM
    for n in $(seq ${WORKERS:-0}); do
        (until test -e busy; do sleep 1; done; while :; do echo $0 >> steps; done) &
    done
    while :; do echo $0 >> steps; sleep 0.05; done"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    Killed,
    LinkCut,
    /// A proxy closes the connections to the member, and leaves the command's open.
    OneSideClosed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ForcedRelease {
    None,
    Delete,
    Revoke,
}

/// A holder behind a proxy, and its standby.
struct Pair {
    holder: Process,
    _standby: Process,
    proxy: Proxy,
    dir: tempfile::TempDir,
}

impl Pair {
    /// `programs` are the `conclavectl` of the holder and of the standby.
    async fn start(server: &Server, programs: [&Path; 2], words: &[&str], workers: u32) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let proxy = Proxy::start(1)?;
        proxy.set_target(server.client);
        let spawn = |program: &Path, endpoint: String, role: &str, workers: u32| {
            let mut command = Command::new(program);
            command.args(["--endpoints", &endpoint]).args(words).args(["--", "sh", "-c", WORK, role]);
            command.env("WORKERS", workers.to_string()).current_dir(&dir).stdin(Stdio::null());
            Process::spawn_logged(&mut command, &dir.path().join(role))
        };

        let holder = spawn(programs[0], proxy.address.to_string(), "old", workers)?;
        wait_for_text(&dir.path().join("steps"), "old", 1).await?;
        let standby = spawn(programs[1], server.url(), "new", 0)?;
        Ok(Self { holder, _standby: standby, proxy, dir })
    }

    fn fail(&self, failure: Failure) -> Result<()> {
        let faults = &self.proxy.faults;
        match failure {
            Failure::Killed => self.holder.signal(Signal::KILL)?,
            Failure::LinkCut => faults.black_hole.store(true, SeqCst),
            Failure::OneSideClosed => {
                faults.leaves_client_open.store(true, SeqCst);
                faults.cut_one_in.store(1, SeqCst);
            }
        }
        Ok(())
    }

    async fn check_takeover(&self) -> Result<()> {
        let steps = wait_for_text(&self.dir.path().join("steps"), "new", 10).await?;
        let late_steps = steps.lines().skip_while(|role| *role != "new").filter(|role| *role == "old").count();
        ensure!(late_steps == 0, "the old program made {late_steps} steps after the new one began");
        Ok(())
    }
}

async fn start(program: Option<PathBuf>) -> Result<(Server, Client)> {
    let server = Server::start(Kind::Conclave, &Options { program, ..Options::default() })?;
    let client = conclave_client::Options::new([server.url()]).connect().await?;
    Ok((server, client))
}

async fn wait_for_standby(client: &Client, name: &str) -> Result<()> {
    eventually("a standby", async || {
        ensure!(client.participants(name, 0).await?.len() == 2);
        Ok(())
    })
    .await
}

/// Tries each failure of a lock's holder at once, alone and with a forced release that the holder cannot be told of.
async fn check_failures(member: Option<PathBuf>, programs: [&Path; 2]) -> Result<()> {
    let (server, client) = start(member).await?;
    let check = async |(failure, release): (Failure, ForcedRelease)| {
        let name = format!("{failure:?}-{release:?}");
        let pair = Pair::start(&server, programs, &["lock", &name], 0).await?;
        wait_for_standby(&client, &name).await?;
        let key = client.leader(&name).await?.context("no holder")?;

        pair.fail(failure)?;
        match release {
            ForcedRelease::None => {}
            ForcedRelease::Delete => drop(client.delete(&Keys::one(key.key)).await?),
            ForcedRelease::Revoke => client.revoke_lease(key.lease).await?,
        }
        pair.check_takeover().await.context(name)
    };

    let cases = [
        (Failure::Killed, ForcedRelease::None),
        (Failure::LinkCut, ForcedRelease::None),
        (Failure::LinkCut, ForcedRelease::Delete),
        (Failure::OneSideClosed, ForcedRelease::None),
        (Failure::OneSideClosed, ForcedRelease::Revoke),
    ];
    try_join_all(cases.map(check)).await.map(drop)
}

#[tokio::test]
async fn two_programs_never_work_at_once() -> Result<()> {
    let ctl = conclavectl()?;
    check_failures(None, [&ctl, &ctl]).await
}

#[tokio::test]
#[ignore = "long: repeats every failure three times"]
async fn two_programs_never_work_at_once_beside_the_previous_release() -> Result<()> {
    let released = Release::LATEST.programs()?;
    let (old, new) = (released.join("conclavectl"), conclavectl()?);
    check_failures(Some(released.join("conclave")), [&new, &new]).await.context("an old member")?;
    check_failures(None, [&new, &old]).await.context("an old standby")?;
    check_failures(None, [&old, &new]).await.context("an old holder")
}

#[tokio::test]
async fn the_programs_of_schedules_queues_and_topics_never_overlap() -> Result<()> {
    let (server, _) = start(None).await?;
    let bare = Bare::conclavectl(server.client)?;
    bare.succeed(["queue", "create", "q"], "")?;
    bare.succeed(["queue", "put", "q", "job"], "")?;
    bare.succeed(["topic", "create", "t", "--partitions=1"], "")?;
    bare.succeed(["topic", "append", "t", "key"], "record\n")?;

    let ctl = conclavectl()?;
    let check = async |words: &[&str]| {
        let pair = Pair::start(&server, [&ctl, &ctl], words, 0).await?;
        pair.fail(Failure::OneSideClosed)?;
        pair.check_takeover().await.context(words[0].to_owned())
    };
    let commands = [&["cron", "c", "* * * * * *"][..], &["queue", "work", "q"], &["topic", "consume", "t", "g"]];
    try_join_all(commands.map(check)).await.map(drop)
}

#[tokio::test]
async fn a_dead_holders_marker_is_abandoned_when_its_session_ends() -> Result<()> {
    let (server, client) = start(None).await?;
    let ctl = conclavectl()?;
    let pair = Pair::start(&server, [&ctl, &ctl], &["lock", "l"], 0).await?;
    let session = client.leader("l").await?.context("no holder")?.lease;
    let leases = Bare::conclavectl(server.client)?.succeed(["lease", "list"], "")?;
    let marker = i64::from_str_radix(leases.lines().find(|id| id.starts_with("7fff")).context("no marker")?, 16)?;
    // The marker's stream opens while the program starts.
    wait_for_text(&pair.dir.path().join("steps"), "old", 20).await?;

    pair.fail(Failure::LinkCut)?;
    eventually("the session's end", async || {
        ensure!(client.lease_time_to_live(session).await?.is_none());
        Ok(())
    })
    .await?;
    // A marker that only expires would have 12 s left. The standby revokes it below 10 s, and creates its own.
    let left = client.lease_time_to_live(marker).await?.unwrap_or_default();
    ensure!(!(11..=14).contains(&left.as_secs()), "the marker has {left:?} left");
    pair.check_takeover().await
}

/// A control group with a tenth of a core.
struct CpuLimit(PathBuf);

impl CpuLimit {
    fn create() -> std::io::Result<Self> {
        let is_version_1 = Path::new("/sys/fs/cgroup/cpu/cpu.cfs_quota_us").exists();
        let (parent, quota) =
            if is_version_1 { ("/sys/fs/cgroup/cpu", "cpu.cfs_quota_us") } else { ("/sys/fs/cgroup", "cpu.max") };
        let limit = Self(Path::new(parent).join(format!("conclave-test-{}", std::process::id())));
        fs::create_dir(&limit.0)?;
        fs::write(limit.0.join(quota), "10000")?;
        Ok(limit)
    }

    /// Moves a process and its descendants into the group. Some may end meanwhile.
    fn apply(&self, pid: &str) {
        let _ = fs::write(self.0.join("cgroup.procs"), pid);
        for task in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
            let children = fs::read_to_string(task.path().join("children")).unwrap_or_default();
            children.split_whitespace().for_each(|child| self.apply(child));
        }
    }
}

impl Drop for CpuLimit {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

#[tokio::test]
#[ignore = "long: two takeovers from a program that is short of CPU time"]
async fn two_programs_never_work_at_once_under_a_cpu_limit() -> Result<()> {
    let Ok(limit) = CpuLimit::create() else {
        skip("it needs the right to create a control group");
        return Ok(());
    };
    let (server, client) = start(None).await?;
    let ctl = conclavectl()?;
    for failure in [Failure::LinkCut, Failure::OneSideClosed] {
        let name = format!("{failure:?}");
        let pair = Pair::start(&server, [&ctl, &ctl], &["lock", &name], 24).await?;
        wait_for_standby(&client, &name).await?;
        limit.apply(&pair.holder.id().to_string());
        fs::write(pair.dir.path().join("busy"), "")?;
        delay(Duration::from_secs(3), "the workers use up the limit").await;

        pair.fail(failure)?;
        pair.holder.exit_status().await?;
        pair.check_takeover().await.context(name)?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "long: needs an idle machine, on which a member starts within a second"]
async fn a_holder_survives_the_restart_of_its_only_member_beside_a_silent_client() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let options =
        Options { data_dir: Some(dir.path().to_owned()), addresses: Some(free_ports()?), ..Options::default() };
    let mut server = Server::start(Kind::Conclave, &options)?;
    let ctl = conclavectl()?;
    let silent = Pair::start(&server, [&ctl, &ctl], &["lock", "silent"], 0).await?;
    let pair = Pair::start(&server, [&ctl, &ctl], &["lock", "kept"], 0).await?;
    let steps = pair.dir.path().join("steps");
    silent.fail(Failure::LinkCut)?;

    server.stop()?;
    let _server = Server::start(Kind::Conclave, &options)?;

    // Those steps take longer than any promise from before the restart.
    let steps_so_far = fs::read_to_string(&steps)?.lines().count();
    ensure!(!wait_for_text(&steps, "old", steps_so_far + 110).await?.contains("new"));
    Ok(())
}
