//! Cron schedules, and the time from which a changed one applies. Performs no I/O.

use std::{fmt, str::FromStr};

use chrono::DateTime;
use croner::{
    Cron,
    parser::{CronParser, Seconds, Year},
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::Error;

/// A cron schedule in UTC: minute, hour, day, month and weekday, with an optional leading field for seconds.
#[derive(Clone, Debug)]
pub struct Schedule {
    cron: Box<Cron>,
    text: String,
}

impl FromStr for Schedule {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parsed = CronParser::builder().seconds(Seconds::Optional).year(Year::Disallowed).build().parse(text);
        let invalid = |reason: String| Error::BadArgument(format!("invalid schedule {text:?}: {reason}"));
        let cron = parsed.map_err(|error| invalid(error.to_string()))?.into();
        let schedule = Self { cron, text: text.split_whitespace().collect::<Vec<_>>().join(" ") };
        if schedule.after(0).is_none() {
            return Err(invalid("it matches no date".to_owned()));
        }
        Ok(schedule)
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.text)
    }
}

impl Serialize for Schedule {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text)
    }
}

impl<'de> Deserialize<'de> for Schedule {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

/// Compares the spelling.
impl PartialEq for Schedule {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Schedule {
    /// Returns the first scheduled time after `time_s`.
    pub(super) fn after(&self, time_s: i64) -> Option<i64> {
        let inclusive = false;
        Some(self.cron.find_next_occurrence(&DateTime::from_timestamp(time_s, 0)?, inclusive).ok()?.timestamp())
    }

    /// Returns the last scheduled time at or before `time_s`.
    fn latest(&self, time_s: i64) -> Option<i64> {
        let inclusive = true;
        Some(self.cron.find_previous_occurrence(&DateTime::from_timestamp(time_s, 0)?, inclusive).ok()?.timestamp())
    }

    fn includes(&self, time_s: i64) -> bool {
        self.latest(time_s) == Some(time_s)
    }
}

/// A schedule whose times count only after `since_s`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Plan {
    pub(super) schedule: Schedule,
    pub(super) since_s: i64,
}

/// What the record of the last run shows of the schedule that it had.
#[derive(Clone, Copy)]
pub(super) enum History {
    /// The scheduler began at this time, and has not run yet.
    Began(i64),
    Ran(i64),
}

impl Plan {
    /// Returns the latest time that is due, if it follows the last run.
    pub(super) fn due(&self, last_s: i64, now_s: i64) -> Option<i64> {
        self.schedule.latest(now_s).filter(|time_s| *time_s > last_s.max(self.since_s))
    }

    /// Returns the plan that puts this one's schedule into force. `stored` is `None` if the scheduler has no plan yet,
    /// although it may have a last run.
    pub(super) fn succeed(self, stored: Option<&Self>, history: History, now_s: i64) -> Self {
        let Self { schedule, since_s } = self;
        let since_s = match stored {
            Some(stored) if stored.schedule == schedule => stored.since_s,
            _ => {
                // A missed time that both schedules have is still due.
                let was_due = |time_s: &i64| match (stored, history) {
                    (Some(stored), _) => *time_s > stored.since_s && stored.schedule.includes(*time_s),
                    (None, History::Began(_)) => true,
                    (None, History::Ran(last_s)) => schedule.includes(last_s),
                };
                // The candidate that asked for the change may have a wrong clock.
                let since_s = since_s.min(now_s);
                schedule.latest(since_s).filter(was_due).map_or(since_s, |missed_s| missed_s - 1)
            }
        };

        match history {
            // A leader with another schedule has run since, so this one was not in force after all.
            History::Ran(last_s) if last_s > since_s && !schedule.includes(last_s) => {
                Self { schedule, since_s: now_s.max(last_s) }
            }
            History::Began(began_s) => Self { schedule, since_s: since_s.max(began_s) },
            History::Ran(_) => Self { schedule, since_s },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a time, counted from midnight on the first of January 1970.
    const fn hour(hours: i64) -> i64 {
        hours * 3_600
    }

    fn plan(schedule: &str, since_s: i64) -> Plan {
        Plan { schedule: schedule.parse().expect("a valid schedule"), since_s }
    }

    /// Returns what is due at 05:00 on the second day, for a candidate that joined at `joined_s`.
    fn due(stored: Option<&str>, last_s: i64, schedule: &str, joined_s: i64) -> Option<i64> {
        let stored = stored.map(|schedule| plan(schedule, 0));
        let history = History::Ran(last_s);
        let next = plan(schedule, joined_s).succeed(stored.as_ref(), history, hour(29));
        assert_eq!(next.clone().succeed(Some(&next), history, hour(30)), next, "a plan is stored only once");
        next.due(last_s, hour(29))
    }

    #[test]
    fn a_changed_schedule_has_missed_nothing() {
        for stored in [Some("0 3 * * *"), None] {
            assert_eq!(due(stored, hour(27), "0 4 * * *", hour(29)), None);
            assert_eq!(due(stored, hour(3), "0 4 * * *", hour(29)), None);
        }
    }

    #[test]
    fn a_missed_time_stays_due_under_any_schedule_that_has_it() {
        for stored in [Some("0 3 * * *"), None] {
            for schedule in ["0 3 * * *", "0 0 3 * * *", "0 3,15 * * *"] {
                assert_eq!(due(stored, hour(3), schedule, hour(29)), Some(hour(27)), "{stored:?}, {schedule}");
            }
        }
    }

    #[test]
    fn a_time_after_the_change_is_due_even_if_nobody_led() {
        assert_eq!(due(Some("0 3 * * *"), hour(27), "0 4 * * *", hour(27) + 1), Some(hour(28)));
    }

    #[test]
    fn a_schedule_does_not_apply_while_runs_follow_another() {
        assert_eq!(due(None, hour(27), "0 4 * * *", hour(26)), None);
        assert_eq!(due(Some("0 4 * * *"), hour(27), "0 4 * * *", hour(26)), None);
    }
}
