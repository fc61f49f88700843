//! Backup scheduling, retry backoff and metrics.

use std::{fmt::Write, time::Duration};

use chrono::{DateTime, TimeDelta, Utc};

/// Initial retry delay, doubled after each failure.
const FIRST_PAUSE: Duration = Duration::from_secs(5);
const MAX_PAUSE: Duration = Duration::from_secs(300);

/// Returns the time until `interval` has passed since the last backup started. If clock skew puts that start in the
/// future, returns `interval`.
pub fn due(last: Option<DateTime<Utc>>, interval: Duration, now: DateTime<Utc>) -> Duration {
    let Some(last) = last else { return Duration::ZERO };
    let gap = TimeDelta::from_std(interval).unwrap_or(TimeDelta::MAX);
    let passed = (now - last).max(TimeDelta::zero());
    // An overdue backup gives a negative difference, which becomes zero.
    (gap - passed).to_std().unwrap_or_default()
}

/// Returns the retry delay after `failed` failures.
pub fn pause(failed: u32) -> Duration {
    // The cap only keeps the shift from overflowing; `MAX_PAUSE` is reached before it.
    let doublings = failed.saturating_sub(1).min(10);
    FIRST_PAUSE.saturating_mul(1 << doublings).min(MAX_PAUSE)
}

/// Backup metrics, for a Prometheus text file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupMetrics {
    pub last_success: Option<DateTime<Utc>>,
    pub revision: i64,
    pub index: u64,
    pub bytes: u64,
    pub elapsed: Duration,
    /// Scheduled backups that failed since the last success.
    pub missed: u32,
    /// Consecutive prunes that failed, or that a failed test restore prevented.
    pub failed_prunes: u32,
    /// Damaged or unreadable backups that the last prune found.
    pub damaged: usize,
    /// Time up to which increments hold all writes.
    pub shipped: Option<DateTime<Utc>>,
    pub last_test_restore: Option<DateTime<Utc>>,
}

impl BackupMetrics {
    pub fn text(&self) -> String {
        let mut text = String::new();
        let mut gauge = |name: &str, help: &str, value: String| {
            let name = format!("conclave_backup_{name}");
            writeln!(text, "# HELP {name} {help}\n# TYPE {name} gauge\n{name} {value}")
                .expect("writing to a String cannot fail");
        };
        for (name, help, time) in [
            (
                "last_success_timestamp_seconds",
                "Start time of the newest backup, or 0 if there is none.",
                self.last_success,
            ),
            (
                "increments_timestamp_seconds",
                "Time up to which increments hold all writes, or 0 without increments.",
                self.shipped,
            ),
            (
                "last_trial_timestamp_seconds",
                "Time of the last successful test restore by this process, or 0.",
                self.last_test_restore,
            ),
        ] {
            gauge(name, help, time.map_or(0, |time| time.timestamp()).to_string());
        }
        gauge("last_success_revision", "Revision of the newest backup.", self.revision.to_string());
        gauge("last_success_index", "Raft index of the newest backup.", self.index.to_string());
        gauge("last_success_bytes", "Size of the newest backup.", self.bytes.to_string());
        gauge(
            "last_success_duration_seconds",
            "Duration of the newest backup.",
            format!("{:.3}", self.elapsed.as_secs_f64()),
        );
        gauge("missed", "Number of consecutive scheduled backups that failed.", self.missed.to_string());
        gauge(
            "failed_prunes",
            "Number of consecutive prunes that failed, or that a failed test restore prevented.",
            self.failed_prunes.to_string(),
        );
        gauge("damaged", "Number of damaged or unreadable backups at the last prune.", self.damaged.to_string());
        text
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn a_backup_is_due_after_the_last_one_not_after_the_start() {
        let (now, hour) = (DateTime::from_timestamp(1_000_000, 0).unwrap(), Duration::from_secs(3_600));
        let ago = |seconds| Some(now - TimeDelta::seconds(seconds));
        for (last, wait) in
            [(None, 0), (ago(0), 3_600), (ago(3_599), 1), (ago(3_600), 0), (ago(90_000), 0), (ago(-500), 3_600)]
        {
            assert_eq!(due(last, hour, now), Duration::from_secs(wait), "{last:?}");
        }
    }

    #[test]
    fn pauses_grow_to_a_bound() {
        let pauses: Vec<_> = [1, 2, 3, 7, 8, u32::MAX].into_iter().map(|failed| pause(failed).as_secs()).collect();
        assert_eq!(pauses, [5, 10, 20, 300, 300, 300]);
    }

    #[test]
    fn metrics_use_the_prometheus_format() {
        let metrics =
            BackupMetrics { last_success: DateTime::from_timestamp(7, 0), revision: 3, ..BackupMetrics::default() };
        let text = metrics.text();
        assert!(text.contains("\nconclave_backup_last_success_timestamp_seconds 7\n"), "{text}");
        assert!(text.lines().all(|line| line.starts_with("# ") || line.split(' ').count() == 2), "{text}");
    }
}
