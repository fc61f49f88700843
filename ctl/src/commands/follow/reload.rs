//! Runs the user's command, and decides when it is due.

use std::{ffi::OsString, fs::File, process::Stdio, time::Duration};

use conclave_net::systemd::SOCKET_VARIABLE;
use tokio::{task::spawn_blocking, time::Instant};

use super::directory::Directory;
use crate::{
    commands::program::{cannot_run, check_status},
    failure::{Failure, code},
    print::{duration, notice, quote, warn},
    supervisor,
};

/// The least time from the end of one run to the next. The changes in between form one batch.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// The pause doubles after each failure, up to this.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(30);
/// The watchdog counts whole milliseconds, so it may act this much before the deadline.
const DEADLINE_ROUNDING: Duration = Duration::from_millis(10);

pub(super) struct Reload {
    /// Empty if there is no command.
    words: Vec<OsString>,
    /// Zero for no limit.
    timeout: Duration,
    /// The end of the last run.
    paused_since: Instant,
    /// The time from `paused_since` to the next run, if one is needed.
    pause: Option<Duration>,
}

impl Reload {
    pub(super) fn new(words: Vec<OsString>, timeout: Duration) -> Self {
        // The first run is due as soon as the files exist.
        Self { words, timeout, paused_since: Instant::now(), pause: Some(Duration::ZERO) }
    }

    /// Asks for a run. That ends a longer pause after failures, because the new files may have removed their cause.
    pub(super) fn request(&mut self) {
        self.pause = Some(self.pause.map_or(MIN_PAUSE, |pause| pause.min(MIN_PAUSE)));
    }

    /// Returns the time of the next run, if one is needed.
    pub(super) fn due(&self) -> Option<Instant> {
        self.pause.map(|pause| self.paused_since + pause)
    }

    pub(super) async fn run_and_reschedule(&mut self, revision: i64, directory: Option<&Directory>) {
        let outcome = self.run(revision, directory).await;
        self.paused_since = Instant::now();
        let last_pause = self.pause.take().unwrap_or_default();
        match outcome {
            Ok(()) => notice(format_args!("Applied revision {revision}")),
            Err(failure) => {
                let pause = *self.pause.insert((last_pause * 2).clamp(MIN_PAUSE, MAX_RETRY_PAUSE));
                warn(format_args!("{}; retrying in {}", failure.text(), duration(pause)));
            }
        }
    }

    pub(super) async fn run(&self, revision: i64, directory: Option<&Directory>) -> Result<(), Failure> {
        let Some(program) = self.words.first() else { return Ok(()) };
        let cannot_run = |error| cannot_run(&self.words, &error);
        let lock = directory.map(Directory::lock_for_command).transpose().map_err(cannot_run)?;
        let input = lock.as_ref().map(File::try_clone).transpose().map_err(cannot_run)?;

        let words = self.words.clone();
        let deadline = Instant::now().checked_add(self.timeout).filter(|_| !self.timeout.is_zero());
        let output = spawn_blocking(move || {
            supervisor::run_until(&words, deadline, |command| {
                command.stdin(input.map_or_else(Stdio::null, Stdio::from));
                command.env("CONCLAVE_FOLLOW_REVISION", revision.to_string()).env_remove(SOCKET_VARIABLE);
            })
        })
        .await;
        // Closing the file is not enough, because a daemon that the command has started may share it.
        lock.as_ref().map(File::unlock).transpose().map_err(cannot_run)?;

        let status = output.unwrap_or_else(|panic| Err(panic.into())).map_err(cannot_run)?.status;
        check_status(status).map_err(|failure| {
            let failed = format!("{} failed at revision {revision}", quote(program.as_encoded_bytes()));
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
