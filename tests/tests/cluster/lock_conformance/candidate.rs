//! Controls one process that runs `lead`, or `conclavectl lock`, with default timing.
//!
//! A candidate takes the arguments `ENDPOINTS USER ELECTION`, and reads its password from the file `password`. If the file
//! `token` exists, it logs in with that. TERM asks it to stop. Whenever it leads, its work does this:
//!
//! 1. It prints `work began`, and blocks its thread or event loop while the file `block` exists.
//! 2. If the file `transfer` exists, it writes 1 MB to `large/ELECTION`, reads that, and prints `transferred BYTES`.
//! 3. It waits until it is told to end, and prints `work is ending`. If the file `steps` exists, it checks its leadership
//!    every 100 ms instead, and prints `step TIME` with the Unix milliseconds just before each check that passes. The
//!    file says whether the time between steps is spent `waiting` or `blocking`.
//! 4. It waits while the file `linger` exists, and prints `work returned`.

use std::{
    fs,
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Command, ExitStatus, Stdio},
};

use anyhow::Result;
use conclave_tests::process::{Process, conclavectl};
use rustix::process::Signal;
use tempfile::TempDir;

use super::Language;
use crate::client_packages::Packages;

const SHELL_WORK: &str = "
    wait_while_exists() { while [ -e $1 ]; do sleep 0.1; done; }
    trap 'echo work is ending; wait_while_exists linger; echo work returned; exit 0' TERM
    echo work began
    wait_while_exists block
    if [ -e transfer ]; then
        printf %1000000s | \"$0\" put --command-timeout=120s large/shell
        echo transferred $(\"$0\" get --command-timeout=120s --print-value-only large/shell | tr -cd ' ' | wc -c)
    fi
    while sleep 0.1; do [ ! -e steps ] || date '+step %s%3N'; done";

pub(super) struct Candidate {
    process: Process,
    dir: TempDir,
}

impl Candidate {
    /// `files` has the names and contents of the files that the candidate finds at its start. The file `preload` names a
    /// library to load into it.
    pub(super) fn start(
        language: Language,
        urls: &[String],
        user: &str,
        election: &str,
        files: &[(&str, &str)],
    ) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        files.iter().try_for_each(|(name, content)| fs::write(dir.path().join(name), content))?;

        let packages = Packages::current()?;
        let (mut command, mode) = match language {
            Language::Rust => (Command::new(env!("CARGO_BIN_EXE_lock_driver")), "lead"),
            Language::Go => (packages.program("go-driver"), "lead"),
            Language::Threads => (packages.python("tests/candidate.py"), "Threads"),
            Language::Asyncio => (packages.python("tests/candidate.py"), "Asyncio"),
            Language::Shell => (Command::new(conclavectl()?), "lock"),
        };
        if language == Language::Shell {
            command.env("CONCLAVECTL_CONFIG", write_context(&dir, urls, user)?);
            if dir.path().join("token").exists() {
                command.arg("--token-file=token");
            }
            command.args([mode, "--dial-timeout=30s", "--kill-after=10m", election, "--", "sh", "-c", SHELL_WORK]);
            command.arg(conclavectl()?);
        } else {
            command.args([mode, &urls.join(","), user, election]);
        }
        if let Ok(library) = fs::read_to_string(dir.path().join("preload")) {
            command.env("LD_PRELOAD", library);
        }

        command.current_dir(&dir).process_group(0).stdin(Stdio::null());
        Ok(Self { process: Process::spawn_logged(&mut command, &dir.path().join("output"))?, dir })
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn output(&self) -> Result<String> {
        self.process.output()
    }

    /// Returns when the check before each step was made.
    pub(super) fn check_times(&self) -> Result<Vec<u64>> {
        self.output()?.lines().filter_map(|line| line.strip_prefix("step ")).map(|time| Ok(time.parse()?)).collect()
    }

    /// Waits until the candidate has printed or logged `text` at least this many times.
    pub(super) async fn until(&self, text: &str, times: usize) -> Result<()> {
        self.process.wait_for(text, times).await.map(drop)
    }

    pub(super) async fn exit_status(&self) -> Result<ExitStatus> {
        self.process.exit_status().await
    }

    pub(super) fn signal(&self, signal: Signal) -> Result<()> {
        self.process.signal(signal)
    }
}

/// `conclavectl` gets a password file only from a context.
fn write_context(dir: &TempDir, urls: &[String], user: &str) -> Result<PathBuf> {
    let mut lines = vec![format!("current = 'test'\n[contexts.test]\nendpoints = {urls:?}")];
    if !user.is_empty() {
        lines.push(format!("user = '{user}'\npassword-file = '{}'", dir.path().join("password").display()));
    }
    let path = dir.path().join("contexts.toml");
    fs::write(&path, lines.join("\n"))?;
    Ok(path)
}
