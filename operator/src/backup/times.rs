//! Backup schedules and history limits.

use std::cmp::Reverse;

use chrono::{DateTime, Utc};
use croner::{
    Cron,
    parser::{CronParser, Seconds, Year},
};
use kube::ResourceExt;

use crate::resource::ConclaveBackup;

/// The times of a schedule, in seconds since 1970.
#[derive(Clone, Debug)]
pub struct Times(Cron);

/// Why a cron schedule is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ScheduleError {
    #[error("{schedule:?} is not minute, hour, day, month and weekday: {cause}")]
    Syntax { schedule: String, cause: croner::errors::CronError },
    #[error("it matches no date")]
    NeverDue,
}

impl Times {
    /// Parses a cron schedule.
    ///
    /// # Errors
    /// Fails if it is invalid or never fires.
    pub fn parse(schedule: &str) -> Result<Self, ScheduleError> {
        let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed).build();
        let invalid = |cause| ScheduleError::Syntax { schedule: schedule.to_owned(), cause };
        let times = Self(parser.parse(schedule).map_err(invalid)?);
        times.after(0).map(|_| times).ok_or(ScheduleError::NeverDue)
    }

    /// Returns the latest scheduled time after `since_s` that has passed. Earlier ones are skipped.
    #[must_use]
    pub fn due(&self, since_s: u64, now_s: u64) -> Option<u64> {
        seconds(&self.0.find_previous_occurrence(&time(now_s)?, true).ok()?).filter(|last_s| *last_s > since_s)
    }

    #[must_use]
    pub fn after(&self, now_s: u64) -> Option<u64> {
        seconds(&self.0.find_next_occurrence(&time(now_s)?, false).ok()?)
    }
}

fn time(seconds: u64) -> Option<DateTime<Utc>> {
    DateTime::from_timestamp(i64::try_from(seconds).ok()?, 0)
}

fn seconds(time: &DateTime<Utc>) -> Option<u64> {
    u64::try_from(time.timestamp()).ok()
}

/// Returns the names of finished backups, except the newest `limit`.
#[must_use]
pub fn surplus(backups: &[ConclaveBackup], limit: usize) -> Vec<String> {
    let is_finished =
        |backup: &&ConclaveBackup| backup.status.as_ref().is_some_and(|status| status.phase.is_finished());
    let mut finished: Vec<_> = backups.iter().filter(is_finished).collect();
    finished.sort_by_key(|backup| Reverse(backup.creation_timestamp()));
    finished.into_iter().skip(limit).map(ResourceExt::name_any).collect()
}
