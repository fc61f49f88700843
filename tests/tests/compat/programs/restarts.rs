//! A restarted container releases the lock of its dead predecessor, and never that of a holder that may be working.
//!
//! Sessions last for an hour here, so a lock that passes on was released by a proof. Each program holds `flock` on the
//! file `work`, so the kernel observes whether two of them exist at once.

use std::{
    fs::{self, File, Permissions},
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_client::{Keys, Put};
use conclave_tests::{
    cluster::eventually,
    drop_in::Started,
    process::{Kind, free_ports},
};
use rustix::{
    fs::{CWD, FlockOperation, Mode, flock, mkfifoat},
    process::Signal,
};
use serde_json::Value;
use tempfile::TempDir;

use super::{Job, Machine, first_child};

const LOCK: &str = "conclavectl lock web --ttl=3600";
const WORKING: &str = "working";
const RELEASED: &str = "Released the lock of the previous command";
const BUSY: i32 = 73;
/// The work is done by a child that has closed its inherited descriptors.
const PROGRAM: &str = r#"
import subprocess
subprocess.run("flock --nonblock work sh -c 'echo working; exec sleep 600' || echo overlap", shell=True, close_fds=True)
"#;

/// Containers that share a `/dev/shm`.
struct Pod {
    machine: Machine,
    memory: TempDir,
}

impl Pod {
    async fn new() -> Result<Self> {
        let machine = Machine::new().await?;
        fs::write(machine.path("program.py"), PROGRAM)?;
        Ok(Self { machine, memory: tempfile::tempdir_in("/dev/shm")? })
    }

    /// Runs a shell script as the first process of a new PID namespace.
    fn start_script(&self, script: &str) -> Result<Job> {
        let isolate = "unshare --map-root-user --pid --kill-child --mount-proc";
        let mount = format!("mount --bind {} /dev/shm", self.memory.path().display());
        self.machine.start(&format!("exec {isolate} sh -c '{mount} && {script}'"))
    }

    fn start(&self, command: &str) -> Result<Job> {
        self.start_script(&format!("exec {command} -- python3 program.py"))
    }

    async fn lead(&self, command: &str) -> Result<Job> {
        let job = self.start(command)?;
        job.wait_for(WORKING, 1).await?;
        Ok(job)
    }

    async fn stand_by(&self) -> Result<Job> {
        let job = self.start(LOCK)?;
        job.wait_for("Waiting for", 1).await?;
        Ok(job)
    }

    /// Fails unless a new container finds the lock held.
    async fn ensure_no_proof(&self, case: &str) -> Result<()> {
        let job = self.start_script(&format!("exec {LOCK} --no-wait -- true"))?;
        ensure!(job.code().await? == BUSY, "{case}: {}", job.output());
        Ok(())
    }

    async fn ensure_proof(&self, command: &str) -> Result<()> {
        let job = self.start_script(&format!("exec {command} --no-wait -- true"))?;
        ensure!(job.code().await? == 0 && job.output().contains(RELEASED), "{}", job.output());
        ensure!(!job.output().contains("starting anyway"), "the marker remained: {}", job.output());
        Ok(())
    }

    fn directory(&self) -> PathBuf {
        self.memory.path().join("conclave-0")
    }

    fn file(&self) -> Result<PathBuf> {
        Ok(fs::read_dir(self.directory())?.next().context("no file")??.path())
    }
}

/// Kills a container's first process, and waits for it as a runtime does.
async fn kill(mut container: Job) -> Result<()> {
    container.main_pid = first_child(container.main_pid).context("the container has exited")?;
    container.signal(Signal::KILL)?;
    container.code().await.map(drop)
}

fn set_mode(path: &Path, mode: u32) -> Result<()> {
    Ok(fs::set_permissions(path, Permissions::from_mode(mode))?)
}

#[tokio::test]
async fn each_restart_hands_the_lock_to_the_standby() -> Result<()> {
    let pod = Pod::new().await?;
    let mut leader = pod.lead(LOCK).await?;
    let mut standby = pod.stand_by().await?;

    for _ in 0..2 {
        assert_eq!(pod.machine.count_keys("web/").await?, 2, "a live neighbour lost its lock");
        kill(leader).await?;
        let restarted = pod.stand_by().await?;

        standby.wait_for(WORKING, 1).await?;
        assert!(restarted.output().contains(RELEASED), "{}", restarted.output());
        assert!(!standby.output().contains("starting anyway"), "the marker remained: {}", standby.output());
        (leader, standby) = (standby, restarted);
    }
    assert_eq!(fs::read_dir(pod.directory())?.count(), 1);
    Ok(())
}

#[tokio::test]
async fn a_proof_ends_the_nested_registration_but_no_later_one() -> Result<()> {
    const KEY: &str = "site/127.0.0.1:1";

    for is_replaced in [false, true] {
        let pod = Pod::new().await?;
        let client = &pod.machine.client;
        let leader = pod.lead(&format!("{LOCK} -- conclavectl service register site 127.0.0.1:1 --no-wait")).await?;
        leader.wait_for("Registered", 1).await?;
        kill(leader).await?;
        if is_replaced {
            let lease = client.grant_lease(Duration::from_secs(600)).await?;
            client.transaction().then(Put::new(KEY, "{}").lease(lease)).commit().await?;
        }

        pod.ensure_proof(LOCK).await?;
        assert_eq!(client.get(KEY).await?.is_some(), is_replaced);
    }
    Ok(())
}

#[tokio::test]
async fn the_file_stays_locked_while_the_watchdog_or_the_program_exists() -> Result<()> {
    let pod = Pod::new().await?;
    let leader = pod.lead(LOCK).await?;
    let command = first_child(leader.main_pid).context("no command")?;
    let watchdog = first_child(command).context("no watchdog")?;
    let program = first_child(watchdog).context("no program")?;

    for process in [command, watchdog, program] {
        let descriptors = fs::read_dir(format!("/proc/{}/fdinfo", process.as_raw_nonzero()))?;
        let mut details = descriptors.flatten().filter_map(|entry| fs::read_to_string(entry.path()).ok());
        assert!(details.any(|text| text.contains("FLOCK")), "{process:?} has no locked descriptor");
    }
    Ok(())
}

#[tokio::test]
async fn only_a_first_process_with_a_program_leaves_a_proof() -> Result<()> {
    let under_a_shell = (format!("{LOCK} -- python3 program.py; exit"), WORKING);
    let without_a_program = (format!("exec {LOCK}"), "web/");
    for (script, sign_of_holding) in [under_a_shell, without_a_program] {
        let pod = Pod::new().await?;
        let leader = pod.start_script(&script)?;
        leader.wait_for(sign_of_holding, 1).await?;

        kill(leader).await?;
        pod.ensure_no_proof(&script).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_doubtful_file_proves_nothing() -> Result<()> {
    let pod = Pod::new().await?;
    kill(pod.lead(LOCK).await?).await?;
    let (directory, file, aside) = (pod.directory(), pod.file()?, pod.memory.path().join("aside"));

    let survivor = File::open(&file)?;
    flock(&survivor, FlockOperation::LockShared)?;
    pod.ensure_no_proof("a process still has the descriptor").await?;
    flock(&survivor, FlockOperation::Unlock)?;

    for (path, private_mode) in [(&directory, 0o700), (&file, 0o600)] {
        set_mode(path, private_mode | 0o022)?;
        pod.ensure_no_proof("others may write").await?;
        set_mode(path, private_mode)?;

        fs::rename(path, &aside)?;
        symlink("/dev/shm/aside", path)?;
        pod.ensure_no_proof("a link").await?;
        fs::remove_file(path)?;
        fs::rename(&aside, path)?;
    }

    fs::rename(&file, &aside)?;
    fs::copy(&aside, &file)?;
    pod.ensure_no_proof("a copy").await?;
    fs::remove_file(&file)?;
    mkfifoat(CWD, &file, Mode::RUSR | Mode::WUSR)?;
    pod.ensure_no_proof("a pipe").await?;
    fs::rename(&aside, &file)?;

    let original = fs::read(&file)?;
    let changes = [
        ("/origin/boot", Value::from("another")),
        ("/cluster", 1.into()),
        ("/session", 1.into()),
        ("/token", 0.into()),
    ];
    for (field, value) in changes {
        let mut record: Value = serde_json::from_slice(&original)?;
        *record.pointer_mut(field).context(field)? = value;
        fs::write(&file, record.to_string())?;
        pod.ensure_no_proof(field).await?;
    }
    fs::write(&file, &original[..original.len() / 2])?;
    pod.ensure_no_proof("half a record").await?;

    fs::write(&file, original)?;
    pod.ensure_proof(LOCK).await
}

#[tokio::test]
async fn an_outdated_proof_leaves_the_next_holder_and_its_marker_alone() -> Result<()> {
    let pod = Pod::new().await?;
    kill(pod.lead(LOCK).await?).await?;
    let list_leases = async || {
        let job = pod.machine.start("conclavectl lease list")?;
        ensure!(job.code().await? == 0, "{}", job.output());
        Ok(job.output())
    };
    for lease in list_leases().await?.lines().filter_map(|line| i64::from_str_radix(line, 16).ok()) {
        pod.machine.client.revoke_lease(lease).await?;
    }
    let elsewhere = pod.machine.start(&format!("exec {LOCK} -- python3 program.py"))?;
    elsewhere.wait_for(WORKING, 1).await?;

    pod.ensure_no_proof("another holder").await?;

    let leases = list_leases().await?;
    assert!(leases.contains("found 2 leases"), "{leases}");
    Ok(())
}

#[tokio::test]
async fn a_holder_that_waited_for_an_earlier_program_leaves_no_proof() -> Result<()> {
    let pod = Pod::new().await?;
    let paused = pod.machine.start(&format!("exec {LOCK} -- python3 program.py"))?;
    paused.wait_for(WORKING, 1).await?;
    paused.signal(Signal::STOP)?;
    let key = pod.machine.client.list(&Keys::prefix("web/")).await?.kvs.remove(0);
    pod.machine.client.revoke_lease(key.lease).await?;

    let waiting = pod.start(LOCK)?;
    eventually("next holder", async || {
        ensure!(pod.machine.count_keys("web/").await? == 1);
        Ok(())
    })
    .await?;
    // This takes long enough for the holder to have reached its wait for the marker.
    pod.ensure_no_proof("a live holder").await?;
    kill(waiting).await?;

    pod.ensure_no_proof("the earlier program still runs").await
}

#[tokio::test]
async fn a_proof_works_for_a_restricted_user_in_its_own_namespace() -> Result<()> {
    let pod = Pod::new().await?;
    let setup = pod.machine.start(
        "set -e; for user in root app guest; do conclavectl user add $user:correct-horse-battery; done
        conclavectl role add app; conclavectl role grant-permission app readwrite shop/web/ --prefix
        conclavectl user grant-role app app; conclavectl auth enable",
    )?;
    ensure!(setup.code().await? == 0, "{}", setup.output());
    let (address, _) = free_ports()?;
    let mut proxy = Command::new(Kind::Conclave.program()?);
    proxy.args(["grpc-proxy", "start", "--advertise-client-url=", "--namespace=shop/"]);
    proxy.args([format!("--listen-addr={address}"), format!("--endpoints={}", pod.machine.server.client)]);
    let mut proxy = Started::new(proxy)?;
    proxy.until("started gRPC proxy")?;
    let direct = |user| format!("{LOCK} --user={user}:correct-horse-battery");
    let in_namespace = |user| format!("env CONCLAVECTL_ENDPOINTS={address} {}", direct(user));
    kill(pod.lead(&in_namespace("app")).await?).await?;

    for other in [in_namespace("guest"), direct("root")] {
        let job = pod.start_script(&format!("exec {other} --no-wait -- true"))?;
        job.code().await?;
        assert!(!job.output().contains(RELEASED), "{other}");
    }
    pod.ensure_proof(&in_namespace("app")).await
}

#[tokio::test]
async fn the_program_runs_without_a_usable_directory() -> Result<()> {
    let pod = Pod::new().await?;
    let read_only = "mount -t tmpfs -o ro none /dev/shm";
    let full = "mount -t tmpfs -o size=4k none /dev/shm && echo >/dev/shm/filler";
    let missing = "mount -t tmpfs none /dev";
    for setup in [read_only, full, missing] {
        let job = pod.start_script(&format!("{setup} && exec {LOCK} -- echo {WORKING}"))?;
        assert!(job.code().await? == 0 && job.output().contains(WORKING), "{setup}: {}", job.output());
    }
    Ok(())
}

#[tokio::test]
async fn a_full_directory_loses_only_the_files_of_dead_holders() -> Result<()> {
    let pod = Pod::new().await?;
    let leader = pod.lead(LOCK).await?;
    for number in 0..63 {
        let path = pod.directory().join(number.to_string());
        fs::write(&path, "")?;
        set_mode(&path, 0o600)?;
    }

    assert_eq!(pod.start_script("exec conclavectl lock other -- true")?.code().await?, 0);

    assert_eq!(fs::read_dir(pod.directory())?.count(), 2);
    kill(leader).await?;
    pod.ensure_proof(LOCK).await
}
