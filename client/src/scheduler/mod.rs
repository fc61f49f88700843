//! Distributed cron: each scheduled run happens on one process.

mod schedule;

use serde::{Deserialize, Serialize};
use serde_json::json;

pub use self::schedule::Schedule;
use self::schedule::{History, Plan};
use crate::{
    Error, KeyValue,
    placement::{Assigner, Member, Shard},
    store::{KeyPrefix, Lease, Store, decode, encode},
    txn,
};

const LAST_RUN_KEY: &str = "last";
/// The schedule in force. Only the leader writes it.
const PLAN_KEY: &str = "plan";
/// Each candidate's schedule, attached to its lease. The leader already watches `office/`.
const WANTED_PREFIX: &str = "office/schedule/";
/// Maximum interval between wall clock checks, in case the clock is adjusted.
const POLL_INTERVAL_MS: u64 = 60_000;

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

    /// The first record only says when the scheduler began.
    fn history(&self, kv: &KeyValue) -> History {
        let is_first = kv.version == 1 && self.is_done && self.result.is_none();
        if is_first { History::Began(self.time_s) } else { History::Ran(self.time_s) }
    }
}

/// The plan in force and the last run, as of `revision`.
struct Progress {
    plan: Plan,
    last: RunRecord,
    /// When the last run was written.
    mod_revision: i64,
    revision: i64,
}

fn now_s(prefix: &KeyPrefix) -> i64 {
    (prefix.store.wall_ms() / 1_000) as i64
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
    /// The first scheduled time that has passed while it is still running. No later run starts until it ends.
    pub blocked_time_s: Option<i64>,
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
    replaced: Option<Schedule>,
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
    /// The next scheduled time. That run waits until this one is done.
    pub next_time_s: Option<i64>,
    /// The leadership: provides the fencing token, and [`Shard::run`] to prevent overlapping runs.
    pub office: Shard,
    prefix: KeyPrefix,
    start_revision: i64,
}

impl Scheduler {
    /// Joins the scheduler, which owns all keys under `name/`.
    ///
    /// `schedule` applies from now on, whichever candidate leads, until another candidate joins or this session
    /// ends. The earlier times of a changed schedule do not count as missed.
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
        let (former, _) = prefix.get::<Plan>(PLAN_KEY).await?;
        let replaced = former.map(|plan| plan.schedule).filter(|former| *former != schedule);
        let wanted = encode(&Plan { schedule: schedule.clone(), since_s: now_s(&prefix) });
        let key = prefix.key(format!("{WANTED_PREFIX}{:x}", session.id()));
        prefix.write(Vec::new(), vec![txn::put_on(session.id(), key, wanted)]).await?;

        let assigner = Assigner { prefix: prefix.below("office"), shards: 1 };
        let weight = 1;
        let member = assigner.join(session, "scheduler", weight).await?;
        Ok(Self { prefix, schedule, replaced, member })
    }

    /// Returns the schedule that was in force when this candidate joined, if that was another one.
    #[must_use]
    pub fn replaced_schedule(&self) -> Option<&Schedule> {
        self.replaced.as_ref()
    }

    /// Returns the latest run of the scheduler `name`, or `None` before its first run.
    ///
    /// # Errors
    /// [`Error::NoSuch`], [`Error::Foreign`], or any request error.
    pub async fn last_run(store: &(impl Store + Clone), name: &str) -> Result<Option<LastRun>, Error> {
        let prefix = KeyPrefix::new(store, name);
        prefix.settings::<serde_json::Value>("scheduler").await?;
        let reads = [
            txn::read(prefix.one(LAST_RUN_KEY)),
            txn::read(prefix.all("office/owner/")),
            txn::read(prefix.one(PLAN_KEY)),
        ];
        let ([last, leaders, plan], _) = prefix.read(reads).await?;
        let Some(last) = last.kvs.first() else { return Ok(None) };

        let record: RunRecord = decode(last)?;
        let has_run = matches!(record.history(last), History::Ran(_));
        let RunRecord { time_s, is_done, result, host } = record;
        let is_running = !is_done && leaders.kvs.iter().any(|leader| leader.create_revision < last.mod_revision);
        let plan: Option<Plan> = plan.kvs.first().map(decode).transpose()?;
        let next_time_s = plan.and_then(|plan| plan.schedule.after(time_s));
        let blocked_time_s = next_time_s.filter(|next_s| is_running && *next_s <= now_s(&prefix));
        Ok(has_run.then_some(LastRun { time_s, is_done, is_running, blocked_time_s, result, host }))
    }

    /// Waits until this process leads and a run is due. A cancelled or failed call may consume that run.
    ///
    /// # Errors
    /// [`Error::SessionLost`], or any request error.
    pub async fn next(&mut self) -> Result<Run, Error> {
        loop {
            // Wait to become the leader.
            let Some(office) = self.member.shards().next().cloned() else {
                self.member.next().await?;
                continue;
            };

            let Some(Progress { plan, last, mod_revision, revision: read_revision }) = self.progress(&office).await?
            else {
                // Find out whether this process still leads.
                self.member.step().await?;
                continue;
            };

            // If a run is due, record its start before returning it.
            let prefix = &self.prefix;
            let now_s = now_s(prefix);
            if let Some(time_s) = plan.due(last.time_s, now_s) {
                if !office.is_protected() {
                    // A run would be cancelled at once, and would not be repeated. This revokes the office instead.
                    self.member.next().await?;
                    continue;
                }
                let started = vec![txn::put(prefix.key(LAST_RUN_KEY), encode(&RunRecord::started(time_s)))];
                let conditions = vec![office.fence(), txn::written_at(prefix.key(LAST_RUN_KEY), mod_revision)];
                if let Some(start_revision) = prefix.write(conditions, started).await? {
                    let interrupted = (!last.is_done).then_some(last.time_s);
                    let next_time_s = plan.schedule.after(time_s);
                    return Ok(Run {
                        time_s,
                        interrupted,
                        next_time_s,
                        office,
                        prefix: prefix.clone(),
                        start_revision,
                    });
                }
                // The leader or the last run has changed. Find out whether this process still leads.
                self.member.step().await?;
                continue;
            }

            // Sleep until the next run, or until the candidates change.
            let (moves, revision) = self.member.step().await?;
            let next_ms = plan.schedule.after(now_s).map_or(u64::MAX, |next_s| next_s.unsigned_abs() * 1_000);
            let remaining_ms = next_ms.saturating_sub(prefix.store.wall_ms()).min(POLL_INTERVAL_MS);
            // A revoked office is released only by the next call on `member`, so do not sleep before that.
            if moves.revoked.is_empty() {
                let after = revision.min(read_revision);
                prefix.wait(&*self.member.lease, prefix.all("office/"), after, Some(remaining_ms)).await?;
            }
        }
    }

    /// Reads the plan and the last run. If either has to be stored first, it does that and returns `None`.
    async fn progress(&self, office: &Shard) -> Result<Option<Progress>, Error> {
        let prefix = &self.prefix;
        let reads = [prefix.one(LAST_RUN_KEY), prefix.one(PLAN_KEY), prefix.all(WANTED_PREFIX)].map(txn::read);
        let ([last, stored, wanted], revision) = prefix.read(reads).await?;
        let now_s = now_s(prefix);
        let stored_revision = stored.kvs.first().map_or(0, |kv| kv.mod_revision);
        let stored: Option<Plan> = stored.kvs.first().map(decode).transpose()?;
        let newest = wanted.kvs.iter().max_by_key(|kv| kv.mod_revision);
        let mut wanted = match newest {
            Some(kv) => decode(kv)?,
            None => Plan { schedule: self.schedule.clone(), since_s: now_s },
        };
        // A schedule that returns, because a later candidate has left, was not in force meanwhile.
        if newest.is_some_and(|kv| kv.mod_revision < stored_revision) {
            wanted.since_s = now_s;
        }

        let mut writes = Vec::new();
        let plan = if let Some(kv) = last.kvs.first() {
            let last: RunRecord = decode(kv)?;
            let plan = wanted.succeed(stored.as_ref(), last.history(kv), now_s);
            if stored.as_ref() == Some(&plan) {
                return Ok(Some(Progress { plan, last, mod_revision: kv.mod_revision, revision }));
            }
            plan
        } else {
            // A new scheduler does not catch up on earlier times.
            writes.push(txn::put(prefix.key(LAST_RUN_KEY), encode(&RunRecord::done(now_s))));
            Plan { since_s: now_s, ..wanted }
        };

        writes.push(txn::put(prefix.key(PLAN_KEY), encode(&plan)));
        let unchanged = [LAST_RUN_KEY, PLAN_KEY].map(|key| txn::none_written_after(prefix.one(key), revision));
        prefix.write([office.fence()].into_iter().chain(unchanged).collect(), writes).await?;
        Ok(None)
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
