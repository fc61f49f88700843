//! Distributed cron: each scheduled run happens on one process.

use std::str::FromStr;

use chrono::DateTime;
use croner::{
    Cron,
    parser::{CronParser, Seconds, Year},
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    Error,
    placement::{Assigner, Member, Shard},
    store::{KeyPrefix, Lease, Store, decode, encode},
    txn,
};

const LAST_RUN_KEY: &str = "last";
/// Maximum interval between wall clock checks, in case the clock is adjusted.
const POLL_INTERVAL_MS: u64 = 60_000;

/// A cron schedule in UTC: minute, hour, day, month and weekday, with an optional leading field for seconds.
#[derive(Clone, Debug)]
pub struct Schedule(Box<Cron>);

impl FromStr for Schedule {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parsed = CronParser::builder().seconds(Seconds::Optional).year(Year::Disallowed).build().parse(text);
        let invalid = |reason: String| Error::BadArgument(format!("invalid schedule {text:?}: {reason}"));
        let schedule = Self(parsed.map_err(|error| invalid(error.to_string()))?.into());
        if schedule.after(0).is_none() {
            return Err(invalid("it matches no date".to_owned()));
        }
        Ok(schedule)
    }
}

impl Schedule {
    /// Returns the first scheduled time after `time_s`.
    fn after(&self, time_s: i64) -> Option<i64> {
        let inclusive = false;
        Some(self.0.find_next_occurrence(&DateTime::from_timestamp(time_s, 0)?, inclusive).ok()?.timestamp())
    }

    /// Returns the last scheduled time at or before `time_s`.
    fn latest(&self, time_s: i64) -> Option<i64> {
        let inclusive = true;
        Some(self.0.find_previous_occurrence(&DateTime::from_timestamp(time_s, 0)?, inclusive).ok()?.timestamp())
    }
}

#[derive(Serialize, Deserialize)]
struct RunRecord {
    time_s: i64,
    is_done: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<String>,
}

impl RunRecord {
    fn started(time_s: i64) -> Self {
        Self { time_s, is_done: false, result: None, host: None }
    }

    fn done(time_s: i64) -> Self {
        Self { is_done: true, ..Self::started(time_s) }
    }
}

/// The latest run of a schedule. A run that is neither done nor running was interrupted.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LastRun {
    /// When it was due, in seconds since 1970.
    pub time_s: i64,
    /// Whether it was marked as done.
    pub is_done: bool,
    /// Whether it is not done, and the process that started it still leads.
    pub is_running: bool,
    /// The result that was given to [`Run::done_with`].
    pub result: Option<String>,
    /// The host that was given to [`Run::done_with`].
    pub host: Option<String>,
}

/// A candidate to run a scheduled job. One candidate leads until it exits.
///
/// Each run is recorded before it is returned, and recorded times only increase, so no run repeats regardless of
/// clocks. A run interrupted by a crash is not retried, but is [reported](Run::interrupted) to the next run. For
/// retries, have the run put a job in a [queue](crate::queue). Of several missed runs, only the latest is executed.
pub struct Scheduler {
    prefix: KeyPrefix,
    schedule: Schedule,
    /// This candidate's membership in an assigner with a single shard, the *office*. Its owner is the leader.
    member: Member,
}

debug_fields!(Scheduler { name: prefix.name });

/// A scheduled run, delivered to one process only.
#[derive(Debug)]
#[must_use = "unless `done` is called, the next run sees this one as interrupted"]
pub struct Run {
    /// When it was due, in seconds since 1970.
    pub time_s: i64,
    /// The time of the previous run, if it was not marked done.
    pub interrupted: Option<i64>,
    /// The leadership: provides the fencing token, and [`Shard::run`] to prevent overlapping runs.
    pub office: Shard,
    prefix: KeyPrefix,
    start_revision: i64,
}

impl Scheduler {
    /// Joins the scheduler, which owns all keys under `name/`. The leader's schedule applies.
    ///
    /// # Errors
    /// [`Error::SessionLost`] or [`Error::Foreign`].
    pub async fn join(
        store: &(impl Store + Clone),
        session: &(impl Lease + Clone),
        name: &str,
        schedule: Schedule,
    ) -> Result<Self, Error> {
        let prefix = KeyPrefix::new(store, name);
        prefix.declare("scheduler", json!({}), None).await?;
        let assigner = Assigner { prefix: prefix.below("office"), shards: 1 };
        let weight = 1;
        let member = assigner.join(session, "scheduler", weight).await?;
        Ok(Self { prefix, schedule, member })
    }

    /// Returns the latest run of the scheduler `name`, or `None` before its first run.
    ///
    /// # Errors
    /// [`Error::NoSuch`], [`Error::Foreign`], or any request error.
    pub async fn last_run(store: &(impl Store + Clone), name: &str) -> Result<Option<LastRun>, Error> {
        let prefix = KeyPrefix::new(store, name);
        prefix.settings::<serde_json::Value>("scheduler").await?;
        let reads = [txn::read(prefix.one(LAST_RUN_KEY)), txn::read(prefix.all("office/owner/"))];
        let ([last, leaders], _) = prefix.read(reads).await?;
        let Some(last) = last.kvs.first() else { return Ok(None) };

        let RunRecord { time_s, is_done, result, host } = decode(last)?;
        // The first record only says when the schedule began.
        let is_first_record = last.version == 1 && is_done && result.is_none();
        let is_running = !is_done && leaders.kvs.iter().any(|leader| leader.create_revision < last.mod_revision);
        Ok((!is_first_record).then_some(LastRun { time_s, is_done, is_running, result, host }))
    }

    /// Waits until this process leads and a run is due. A cancelled or failed call may consume that run.
    ///
    /// # Errors
    /// [`Error::SessionLost`], or any request error.
    pub async fn next(&mut self) -> Result<Run, Error> {
        let prefix = &self.prefix;
        loop {
            // Wait to become the leader.
            let Some(office) = self.member.shards().next().cloned() else {
                self.member.next().await?;
                continue;
            };

            let (last, mod_revision) = prefix.get::<RunRecord>(LAST_RUN_KEY).await?;
            let now_s = (prefix.store.wall_ms() / 1_000) as i64;
            let Some(last) = last else {
                // A new scheduler does not catch up on earlier times.
                prefix.swap(LAST_RUN_KEY, mod_revision, encode(&RunRecord::done(now_s))).await?;
                continue;
            };

            // If a run is due, record its start before returning it.
            if let Some(time_s) = self.schedule.latest(now_s).filter(|time_s| *time_s > last.time_s) {
                if !office.is_protected() {
                    // A run would be cancelled at once, and would not be repeated. This revokes the office instead.
                    self.member.next().await?;
                    continue;
                }
                let started = vec![txn::put(prefix.key(LAST_RUN_KEY), encode(&RunRecord::started(time_s)))];
                let conditions = vec![office.fence(), txn::written_at(prefix.key(LAST_RUN_KEY), mod_revision)];
                if let Some(start_revision) = prefix.write(conditions, started).await? {
                    let interrupted = (!last.is_done).then_some(last.time_s);
                    return Ok(Run { time_s, interrupted, office, prefix: prefix.clone(), start_revision });
                }
                // The leader or the last run has changed. Find out whether this process still leads.
                self.member.step().await?;
                continue;
            }

            // Sleep until the next run, or until the candidates change.
            let (moves, revision) = self.member.step().await?;
            let next_ms = self.schedule.after(now_s).map_or(u64::MAX, |next_s| next_s.unsigned_abs() * 1_000);
            let remaining_ms = next_ms.saturating_sub(prefix.store.wall_ms()).min(POLL_INTERVAL_MS);
            // A revoked office is released only by the next call on `member`, so do not sleep before that.
            if moves.revoked.is_empty() {
                prefix.wait(&*self.member.lease, prefix.all("office/"), revision, Some(remaining_ms)).await?;
            }
        }
    }
}

impl Run {
    /// Marks the run as done.
    ///
    /// # Errors
    /// [`Error::Fenced`] if a later run has started.
    pub async fn done(self) -> Result<(), Error> {
        self.record(&RunRecord::done(self.time_s)).await
    }

    /// Marks the run as done, and records its result and the host that ran it for [`Scheduler::last_run`].
    ///
    /// # Errors
    /// Same as [`Run::done`].
    pub async fn done_with(self, result: &str, host: &str) -> Result<(), Error> {
        let record = RunRecord { result: Some(result.into()), host: Some(host.into()), ..RunRecord::done(self.time_s) };
        self.record(&record).await
    }

    async fn record(&self, record: &RunRecord) -> Result<(), Error> {
        let is_recorded = self.prefix.swap(LAST_RUN_KEY, self.start_revision, encode(record)).await?;
        is_recorded.then_some(()).ok_or(Error::Fenced)
    }
}
