//! Decides when the user's command is due.

use std::time::Duration;

use tokio::time::Instant;

use super::{command::UserCommand, directory::Directory};
use crate::{
    failure::Failure,
    print::{duration, notice, warn},
};

/// The least time from the end of one run to the next. The changes in between form one batch.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// The pause doubles after each failure, up to this.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(30);

pub(super) struct Reload {
    command: Option<UserCommand>,
    /// The end of the last run.
    paused_since: Instant,
    /// The time from `paused_since` to the next run, if one is needed.
    pause: Option<Duration>,
    /// Whether the last run has failed.
    pub(super) has_failed: bool,
}

impl Reload {
    pub(super) fn new(command: Option<UserCommand>) -> Self {
        // The first run is due as soon as the files exist.
        Self { command, paused_since: Instant::now(), pause: Some(Duration::ZERO), has_failed: false }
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
        (self.paused_since, self.has_failed) = (Instant::now(), outcome.is_err());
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
        let Some(command) = &self.command else { return Ok(()) };
        command.run(revision, directory).await
    }
}
