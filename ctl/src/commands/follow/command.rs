//! Runs the user's command or check once, within `--timeout`.

use std::{ffi::OsString, fs::File, process::Stdio, time::Duration};

use conclave_net::systemd::SOCKET_VARIABLE;
use tokio::{task::spawn_blocking, time::Instant};

use super::directory::Directory;
use crate::{
    failure::{Failure, code},
    holding::program::{cannot_run, check_executable, check_status},
    print::{duration, quote},
};

/// The watchdog counts whole milliseconds, so it may act this much before the deadline.
const DEADLINE_ROUNDING: Duration = Duration::from_millis(10);
const SHELL: &str = "/bin/sh";

pub(super) struct UserCommand {
    words: Vec<OsString>,
    /// Its name in messages.
    name: String,
    /// Zero for no limit.
    timeout: Duration,
}

impl UserCommand {
    /// Returns `None` without words.
    pub(super) fn new(words: &[OsString], timeout: Duration) -> Result<Option<Self>, Failure> {
        let Some(program) = words.first() else { return Ok(None) };
        check_executable(words)?;
        Ok(Some(Self { words: words.to_vec(), name: quote(program.as_encoded_bytes()), timeout }))
    }

    pub(super) fn check(script: &str, timeout: Duration) -> Result<Self, Failure> {
        let words = [SHELL, "-c", script].map(OsString::from).to_vec();
        check_executable(&words).map_err(|failure| failure.hint("--check needs a shell."))?;
        Ok(Self { words, name: "the check".to_owned(), timeout })
    }

    pub(super) async fn run(&self, revision: i64, directory: Option<&Directory>) -> Result<(), Failure> {
        let cannot_run = |error| cannot_run(&self.words, &error);
        let lock = directory.map(Directory::lock_for_command).transpose().map_err(cannot_run)?;
        let input = lock.as_ref().map(File::try_clone).transpose().map_err(cannot_run)?;

        let words = self.words.clone();
        let deadline = Instant::now().checked_add(self.timeout).filter(|_| !self.timeout.is_zero());
        let output = spawn_blocking(move || {
            conclave_supervisor::run_until(&words, deadline, |command| {
                command.stdin(input.map_or_else(Stdio::null, Stdio::from));
                command.env("CONCLAVE_FOLLOW_REVISION", revision.to_string()).env_remove(SOCKET_VARIABLE);
            })
        })
        .await;
        // Closing the file is not enough, because a daemon that the command has started may share it.
        lock.as_ref().map(File::unlock).transpose().map_err(cannot_run)?;

        let status = output.unwrap_or_else(|panic| Err(panic.into())).map_err(cannot_run)?.status;
        check_status(status).map_err(|failure| {
            let failed = format!("{} failed at revision {revision}", self.name);
            if status.code().is_none()
                && deadline.is_some_and(|deadline| deadline <= Instant::now() + DEADLINE_ROUNDING)
            {
                return Failure::new(
                    code::ERROR,
                    format!("{failed}: it was stopped after --timeout={}", duration(self.timeout)),
                );
            }
            Failure::new(failure.code, format!("{failed}: {}", failure.text()))
        })
    }
}
