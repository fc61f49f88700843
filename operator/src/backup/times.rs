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

impl Times {
    /// Parses a cron schedule.
    ///
    /// # Errors
    /// Fails if it is invalid or never fires.
    pub fn read(schedule: &str) -> Result<Self, String> {
        let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed).build();
        let wrong = |error| format!("{schedule:?} is not minute, hour, day, month and weekday: {error}");
        let times = Self(parser.parse(schedule).map_err(wrong)?);
        times.after(0).map(|_| times).ok_or_else(|| "it matches no date".to_owned())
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
    let mut over: Vec<_> = backups.iter().filter(is_finished).collect();
    over.sort_by_key(|backup| Reverse(backup.creation_timestamp()));
    over.into_iter().skip(limit).map(ResourceExt::name_any).collect()
}
