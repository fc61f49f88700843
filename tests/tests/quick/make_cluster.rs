//! The three members that `make cluster` starts.

use std::{
    fs::File,
    os::unix::process::CommandExt,
    process::{Child, Command},
    time::Duration,
};

use anyhow::Result;
use conclave_tests::{
    drop_in::{file_with, retry_until_ok},
    process::{Kind, consecutive_ports, ctl, root, wait_for_end},
};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tempfile::TempDir;

/// Covers each member's client, peer and DNS port, which are ten apart.
const PORT_COUNT: usize = 23;
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// The script, in a process group of its own, as in a terminal.
struct Script {
    process: Child,
    directory: TempDir,
}

impl Script {
    /// Returns once the cluster has accepted a write.
    fn start() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let output = directory.path().join("output");
        let port = consecutive_ports(PORT_COUNT)?;

        // Tests that run as a background job ignore SIGINT, and Bash cannot trap a signal that it starts with ignored.
        let process = Command::new("env")
            .arg("--default-signal=INT")
            .arg(root().join("scripts/cluster.sh"))
            .env("CONCLAVE_BIN", Kind::Conclave.program()?)
            .env("CONCLAVE_DATA", directory.path().join("data"))
            .env("CONCLAVE_PORT", port.to_string())
            .env("CONCLAVE_DNS_PORT", (port + 2).to_string())
            .stderr(File::create(&output)?)
            .process_group(0)
            .spawn()?;
        let script = Self { process, directory };

        file_with(&output, "Three members serve clients")?;
        for client_port in [port, port + 10, port + 20] {
            let put = format!("--endpoints=127.0.0.1:{client_port} put greeting hello");
            retry_until_ok(|| ctl(script.directory.path(), &put))?;
        }
        Ok(script)
    }

    fn pid(&self) -> Pid {
        Pid::from_child(&self.process)
    }

    fn wait_for_graceful_stops(&mut self) -> Result<()> {
        wait_for_end(&mut self.process, STOP_TIMEOUT)?;
        for member in 1..=3 {
            file_with(&self.directory.path().join(format!("data-{member}.log")), "\tstopped\n")?;
        }
        Ok(())
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        // The script may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn ctrl_c_stops_every_member_gracefully() -> Result<()> {
    let mut script = Script::start()?;
    kill_process_group(script.pid(), Signal::INT)?;
    script.wait_for_graceful_stops()
}

#[test]
fn no_member_outlives_a_killed_script() -> Result<()> {
    let mut script = Script::start()?;
    kill_process(script.pid(), Signal::KILL)?;
    script.wait_for_graceful_stops()
}
