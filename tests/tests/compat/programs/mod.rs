//! Real programs behave under `conclavectl` as they do alone and under tini.

mod deployments;
mod follow;
mod lost_responses;
mod restarts;
mod signals;
mod systemd_watchdog;
mod web_servers;

use std::{
    env, fs,
    net::SocketAddr,
    os::unix::process::ExitStatusExt,
    path::PathBuf,
    process::{Command, Stdio},
};

use anyhow::{Context, Result};
use conclave_client::{Client, Keys};
use conclave_tests::process::{Kind, Options, Process, Server, conclavectl, free_ports, installed};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tempfile::TempDir;

/// Prefixes of a command line. Both commands of `conclavectl` keep one key under `web/`.
const ALONE: &str = "";
const TINI: &str = "tini -s --";
const LOCK: &str = "conclavectl lock web --ttl=60s --kill-after=60 --";
const REGISTER: &str = "conclavectl service register web $ADDRESS --";

/// A member, and the directory and address of an application.
struct Machine {
    server: Server,
    client: Client,
    dir: TempDir,
    address: SocketAddr,
}

impl Machine {
    async fn new() -> Result<Self> {
        installed("scripts/setup.sh", &["programs"])?;
        let server = Server::start(Kind::Conclave, &Options::default())?;
        let client = conclave_client::Options::new([server.url()]).connect().await?;
        Ok(Self { server, client, dir: tempfile::tempdir()?, address: free_ports()?.0 })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts a shell script without a terminal, as a service manager does.
    fn start(&self, script: &str) -> Result<Job> {
        let ctl = conclavectl()?;
        let path = format!("{}:{}:/usr/sbin", ctl.parent().context("a directory")?.display(), env::var("PATH")?);
        let (_, log) = tempfile::NamedTempFile::new_in(&self.dir)?.keep()?;

        let mut command = Command::new("setsid");
        command.args(["env", "--default-signal", "sh", "-c", script]).current_dir(&self.dir);
        command.env("PATH", path).env("ADDRESS", self.address.to_string());
        command.env("CONCLAVECTL_ENDPOINTS", self.server.url()).env("CONCLAVECTL_DIAL_TIMEOUT", "30");
        let process = Process::spawn_logged(command.stdin(Stdio::null()), &log)?;
        Ok(Job { main_pid: process.pid(), process })
    }

    async fn count_keys(&self, prefix: &'static str) -> Result<usize> {
        Ok(self.client.list(&Keys::prefix(prefix)).await?.kvs.len())
    }
}

struct Job {
    process: Process,
    /// The process that gets the signals.
    main_pid: Pid,
}

impl Job {
    fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(self.main_pid, signal)?)
    }

    fn output(&self) -> String {
        self.process.output().unwrap_or_default()
    }

    async fn wait_for(&self, text: &str, times: usize) -> Result<()> {
        self.process.wait_for(text, times).await.map(drop)
    }

    /// Returns the exit code as a shell reports it.
    async fn code(&self) -> Result<i32> {
        let status = self.process.exit_status().await?;
        status.code().or(status.signal().map(|signal| 128 + signal)).context("a code or a signal")
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if matches!(self.process.try_wait(), Ok(None)) {
            // tini puts its program in a separate group.
            let pid = self.process.pid();
            let is_tini =
                fs::read_to_string(format!("/proc/{}/comm", self.process.id())).is_ok_and(|name| name == "tini\n");
            for group in first_child(pid).into_iter().filter(|_| is_tini).chain([pid]) {
                let _ = kill_process_group(group, Signal::KILL);
            }
        }
    }
}

fn first_child(parent: Pid) -> Option<Pid> {
    let parent_line = format!("\nPPid:\t{}\n", parent.as_raw_nonzero());
    let is_child = |entry: &fs::DirEntry| {
        fs::read_to_string(entry.path().join("status")).is_ok_and(|status| status.contains(&parent_line))
    };
    let child = fs::read_dir("/proc").ok()?.flatten().find(is_child)?;
    Pid::from_raw(child.file_name().to_str()?.parse().ok()?)
}
