//! A PostgreSQL server with default settings, which listens only on a socket in its directory.

use std::{
    ffi::OsString,
    fs,
    os::unix::{fs::chown, process::CommandExt},
    path::PathBuf,
    process::Command,
};

use anyhow::{Context, Result};
use conclave_tests::process::{script, stdout_of};
use tempfile::TempDir;

/// PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;

pub(super) struct Postgres {
    programs: PathBuf,
    dir: TempDir,
}

impl Postgres {
    pub(super) fn start() -> Result<Self> {
        let server = Self { programs: script("scripts/setup.sh", &["postgres"])?, dir: tempfile::tempdir()? };
        if rustix::process::geteuid().is_root() {
            chown(&server.dir, Some(NOBODY), Some(NOBODY))?;
        }

        server.run("initdb", &["--no-sync", "--auth=trust", "--username=bench", "--no-locale"])?;
        let options = format!("-c listen_addresses= -c unix_socket_directories={}", server.dir.path().display());
        server.run("pg_ctl", &["start", "--wait", "--log=log", "-o", &options])?;
        Ok(server)
    }

    pub(super) fn pid(&self) -> Result<u32> {
        let pid_file = fs::read_to_string(self.dir.path().join("data/postmaster.pid"))?;
        Ok(pid_file.lines().next().context("no process ID")?.parse()?)
    }

    /// Returns the environment for its clients.
    pub(super) fn variables(&self) -> [(&'static str, OsString); 4] {
        [
            ("POSTGRES", self.programs.clone().into()),
            ("PGHOST", self.dir.path().into()),
            ("PGUSER", "bench".into()),
            ("PGDATABASE", "postgres".into()),
        ]
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(self.programs.join(program));
        command.args(arguments).current_dir(&self.dir).env_clear().envs(self.variables());
        command.env("PGDATA", self.dir.path().join("data"));
        if rustix::process::geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        stdout_of(command).with_context(|| program.to_owned())
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // It may not have started.
        let _ = self.run("pg_ctl", &["stop", "--mode=immediate"]);
    }
}
