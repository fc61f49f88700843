//! The three members that `make cluster` starts.

use std::{
    fs::{self, File},
    os::unix::process::CommandExt,
    path::Path,
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result};
use conclave_tests::{
    drop_in::{file_with, retry_until_ok},
    process::{Kind, Process, consecutive_ports, ctl, root},
};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tempfile::TempDir;

/// Covers each member's client, peer and DNS port, which are ten apart.
const PORT_COUNT: usize = 23;
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the script in a process group of its own, as a terminal does.
fn command(directory: &Path, port: u16) -> Result<Command> {
    // Tests that run as a background job ignore SIGINT, and Bash cannot trap a signal that it starts with ignored.
    let mut command = Command::new("env");
    command
        .arg("--default-signal=INT")
        .arg(root().join("scripts/cluster.sh"))
        .env("CONCLAVE_BIN", Kind::Conclave.program()?)
        .env("CONCLAVE_DATA", directory.join("data"))
        .env("CONCLAVE_PORT", port.to_string())
        .env("CONCLAVE_DNS_PORT", (port + 2).to_string())
        .process_group(0);
    Ok(command)
}

struct Script {
    process: Process,
    directory: TempDir,
    port: u16,
}

impl Script {
    /// Returns once the cluster has accepted a write.
    fn start() -> Result<Self> {
        Self::start_with(&[])
    }

    /// Like [`Self::start`], with flags for every member.
    fn start_with(flags: &[&str]) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let output = directory.path().join("output");
        let port = consecutive_ports(PORT_COUNT)?;

        let process = Process::spawn(command(directory.path(), port)?.args(flags).stderr(File::create(&output)?))?;
        let script = Self { process, directory, port };

        file_with(&output, "Three members serve clients")?;
        for client_port in [port, port + 10, port + 20] {
            let put = format!("--endpoints=127.0.0.1:{client_port} put greeting hello");
            retry_until_ok(|| ctl(script.directory.path(), &put))?;
        }
        Ok(script)
    }

    fn wait_for_graceful_stops(&mut self) -> Result<()> {
        self.process.wait_within(STOP_TIMEOUT)?;
        for member in 1..=3 {
            file_with(&self.directory.path().join(format!("data-{member}.log")), "\tstopped\n")?;
        }
        Ok(())
    }
}

#[test]
fn ctrl_c_stops_every_member_gracefully() -> Result<()> {
    let mut script = Script::start()?;
    kill_process_group(script.process.pid(), Signal::INT)?;
    script.wait_for_graceful_stops()
}

#[test]
fn a_second_start_leaves_the_logs_alone() -> Result<()> {
    let script = Script::start()?;
    let log = script.directory.path().join("data-1.log");
    let before = fs::read_to_string(&log)?;

    let second = command(script.directory.path(), consecutive_ports(PORT_COUNT)?)?.output()?;
    assert_eq!(second.status.code(), Some(1), "{second:?}");
    assert!(String::from_utf8(second.stderr)?.contains("is already running"));
    assert!(fs::read_to_string(&log)?.starts_with(&before));
    Ok(())
}

#[test]
fn a_killed_member_is_named_and_the_others_go_on() -> Result<()> {
    let script = Script::start()?;
    let output = script.directory.path().join("output");
    let instructions = file_with(&output, "Logs:")?;
    let member = instructions.split_whitespace().skip_while(|word| *word != "-9").nth(1).context("no kill command")?;

    kill_process(Pid::from_raw(member.parse()?).context("no process")?, Signal::KILL)?;

    file_with(&output, "m1 has ended")?;
    let put = format!("--endpoints=127.0.0.1:{} put greeting again", script.port + 10);
    retry_until_ok(|| ctl(script.directory.path(), &put))?;
    Ok(())
}

#[test]
fn a_member_that_does_not_report_readiness_is_named() -> Result<()> {
    let script = Script::start_with(&["--log-level=error"])?;
    file_with(&script.directory.path().join("output"), "data-3.log does not say yet that its member is ready")?;
    Ok(())
}

#[test]
fn no_member_outlives_a_killed_script() -> Result<()> {
    let mut script = Script::start()?;
    script.process.signal(Signal::KILL)?;
    script.wait_for_graceful_stops()
}
