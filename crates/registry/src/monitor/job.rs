//! The work that the leader does for one check of a managed instance.
//!
//! A *managed* instance was registered through the registry. Each [`Job`] runs as its own task, and does one kind of
//! [`Work`]: it repeats a probe, copies the status of an alias's target, or waits and then writes one change. The
//! *endpoint record* is the key from which etcd clients learn the instance's address, and exists only while the
//! instance is healthy.

use std::{
    rc::Rc,
    time::{Duration, Instant},
};

use tokio::time::sleep;

use super::{Leadership, isolation::Origin, prober::Prober, slots::Slots, thresholds::Streak};
use crate::{
    Alias, Catalog, Change, Check, CheckKind, Health, Instance, InstanceKey, Opinion, ProbeSpec, Question, Write,
    probe::{Guard, Outcome},
    second_opinion::Priority,
};

/// The time that instances get to find a new leader, in addition to their TTL.
const RECONNECT_GRACE: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const ALIAS_INTERVAL: Duration = Duration::from_millis(250);
/// How long an instance stays registered while its machine does not respond at all. Consul keeps a failed node as long.
const MAX_SILENCE: Duration = Duration::from_secs(72 * 3_600);
const MIN_SILENCE_PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Describes a task of the leader. The monitor derives the jobs from the catalog after each change, and aborts a task
/// once no equal job is derived. That is how the endless loops in this file end.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Job {
    key: InstanceKey,
    /// When the instance was created. One that is removed and registers again therefore gets new jobs.
    create_revision: i64,
    /// The check's ID. Empty for [`Work::UpdateRecord`], which concerns the whole instance.
    check: Box<str>,
    work: Work,
}

#[derive(Clone, PartialEq, Eq, Hash)]
enum Work {
    Probe(Box<ProbeSpec>),
    /// Keeps the status of an *alias* check equal to the health of the instance or node that it names.
    Alias(Box<Alias>),
    /// Marks a TTL check critical after its lease has expired.
    Expire {
        ttl_ms: u64,
    },
    /// Removes the instance once the check has been critical for `after_ms`.
    Reap {
        after_ms: u64,
        /// The check's count of status changes. A check that recovers and fails again yields a different job, so the
        /// wait starts over.
        transitions: u32,
    },
    /// Writes or deletes the endpoint record, as the instance's own health and its node's require. The value is the
    /// node's health, or `None` if that is passing. It only makes the job differ when that health changes.
    UpdateRecord(Option<Health>),
}

impl Job {
    /// The jobs that a check needs in its current state. A TTL check that is renewed in time needs none.
    pub(super) fn of(instance: &Instance, check: &Check) -> impl Iterator<Item = Self> {
        let status_work = match &check.kind {
            CheckKind::Probe(spec) => Some(Work::Probe(spec.clone())),
            CheckKind::Alias(alias) => Some(Work::Alias(alias.clone())),
            CheckKind::Ttl { ms } => check.overdue.then_some(Work::Expire { ttl_ms: *ms }),
            CheckKind::Record | CheckKind::Reported { .. } => None,
        };
        let needs_reaping =
            check.status == Health::Critical && check.deregister_after_ms > 0 && instance.may_be_reaped();
        let reap =
            needs_reaping.then_some(Work::Reap { after_ms: check.deregister_after_ms, transitions: check.transitions });
        let create_revision = instance.create_revision;
        let job = move |work| Self { key: instance.key(), create_revision, check: check.id.clone(), work };
        status_work.into_iter().chain(reap).map(job)
    }

    /// The job of an instance whose endpoint record was deleted by a client, or does not reflect the health of its node.
    pub(super) fn update_record(instance: &Instance) -> Option<Self> {
        (instance.lacks_record || instance.published_node_health != instance.node_health()).then(|| Self {
            key: instance.key(),
            create_revision: instance.create_revision,
            check: Box::default(),
            work: Work::UpdateRecord(instance.node_health()),
        })
    }

    pub(super) async fn run(self, leader: Rc<Leadership>, slots: Rc<Slots>) {
        let check = self.check.clone();
        // An inherited instance registered before this member began to lead, and may not have found the new leader yet.
        let origin = if self.create_revision <= leader.first_revision { Origin::Inherited } else { Origin::New };
        let grace = if origin == Origin::Inherited { RECONNECT_GRACE } else { Duration::ZERO };
        let (delay, change) = match self.work {
            // Boxed, because most jobs only sleep.
            Work::Probe(ref spec) => return Box::pin(self.probe(&leader, &slots, spec, origin)).await,
            Work::Alias(ref alias) => return Box::pin(self.follow_alias(&leader, alias)).await,
            Work::UpdateRecord(_) => (Duration::ZERO, Change::UpdateRecord),
            Work::Expire { ttl_ms } => {
                // Time without a leader does not count, so nothing expires within the first TTL of a leadership.
                let protected = Duration::from_millis(ttl_ms) + grace;
                (protected.saturating_sub(leader.started.elapsed()), Change::Expire { check })
            }
            Work::Reap { after_ms, transitions } => {
                let grace = grace.saturating_sub(leader.started.elapsed());
                (Duration::from_millis(after_ms) + grace, Change::Reap { check, transitions })
            }
        };

        sleep(delay).await;
        if matches!(self.work, Work::Reap { .. }) {
            Box::pin(self.wait_while_silent(&leader, &slots, delay.max(MIN_SILENCE_PROBE_INTERVAL))).await;
        }
        let write = Write { key: self.key.clone(), change };
        // Once the change has taken effect, the catalog no longer yields this job, and the monitor aborts it. Until
        // then the write may be repeated. `Change::apply` tests the condition of an `Expire` or `Reap` again on the
        // stored instance, so a check that has recovered meanwhile is left alone.
        loop {
            let may_write = match self.work {
                Work::Reap { .. } => self.is_removal_confirmed(&leader).await,
                _ => true,
            };
            if may_write {
                leader.write(write.clone()).await;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Delays a removal while the instance's machine does not respond at all. The network may be at fault, and a
    /// program that stayed healthy would not register again.
    async fn wait_while_silent(&self, leader: &Leadership, slots: &Slots, interval: Duration) {
        let Some(instance) = leader.registry.catalog.instance(&self.key) else { return };
        let Some(spec) = instance.check(&self.check).and_then(Check::probe) else { return };
        let guard = Guard::strict(&leader.registry.options, &leader.handle.read_view());
        if guard.admit(&spec.probe, &spec.options).is_err() {
            return;
        }

        let probe = || spec.probe.run(&spec.options, &guard, Duration::from_millis(spec.timeout_ms));
        let started = Instant::now();
        let mut is_slow = false;
        while started.elapsed() < MAX_SILENCE
            && matches!(slots.run(&mut is_slow, &probe).await, Outcome::Unreachable(_))
        {
            sleep(interval).await;
        }
    }

    /// Returns whether an instance that has been critical for too long may really be removed.
    ///
    /// Most programs register only once, so an instance that is removed by mistake does not come back. The stored
    /// status can be wrong in two ways: a full store may have rejected the write of a recovery, or only this leader may
    /// be unable to reach the instance. Both are ruled out here.
    async fn is_removal_confirmed(&self, leader: &Leadership) -> bool {
        let Some(instance) = leader.registry.catalog.instance(&self.key) else { return false };
        if !leader.registry.can_store_recovery(&leader.handle) {
            return false;
        }

        // Only a probe can be repeated by the other voters.
        let Some(spec) = instance.check(&self.check).and_then(Check::probe) else { return true };
        let time_limit = Duration::from_millis(spec.timeout_ms);
        let others = leader.ask_others(&self.question(&instance), time_limit, Priority::Low).await;
        // `Abstained` means that no other member can run the probe, so this leader's result stands.
        matches!(others, Opinion::Failed | Opinion::Abstained)
    }

    /// The request with which the other voters repeat this check's probe.
    fn question(&self, instance: &Instance) -> Question {
        Question {
            key: String::from_utf8_lossy(&self.key.registration()).into_owned(),
            check: self.check.to_string(),
            revision: instance.mod_revision,
        }
    }

    /// The check's status in the catalog, or `None` if the check is gone.
    fn stored_status(&self, leader: &Leadership) -> Option<Health> {
        let instance = leader.registry.catalog.instance(&self.key)?;
        instance.check(&self.check).map(|check| check.status)
    }

    async fn follow_alias(&self, leader: &Rc<Leadership>, alias: &Alias) {
        let catalog = &leader.registry.catalog;
        loop {
            let index = catalog.index();
            let (status, output) = alias.evaluate(catalog, &self.key, &self.check);
            let is_current = |check: &Check| check.status == status && *check.output == *output;
            // Nothing is written if the instance or the check is gone, either.
            let needs_no_write =
                catalog.instance(&self.key).is_none_or(|instance| instance.check(&self.check).is_none_or(is_current));
            if needs_no_write {
                catalog.changed(Catalog::index, index).await;
            } else {
                let change = Change::Aliased {
                    check: self.check.clone(),
                    alias: Box::new(alias.clone()),
                    status,
                    output: output.into(),
                };
                leader.write(Write { key: self.key.clone(), change }).await;
            }

            // The pause is random. If two checks alias each other and always ran at the same moment, each would copy
            // the other's status, and they would swap statuses forever.
            sleep(ALIAS_INTERVAL.mul_f64(rand::random_range(0.5..1.0))).await;
        }
    }

    /// Repeats the probe and stores each change of status. `slots` limits how many probes run at once.
    async fn probe(&self, leader: &Rc<Leadership>, slots: &Slots, spec: &ProbeSpec, origin: Origin) {
        // A `Guard` decides which targets may be probed. It depends on the store, so each probe gets a new one.
        let guard = || Guard::strict(&leader.registry.options, &leader.handle.read_view());
        // The member that accepted the check may allow targets that this leader does not. That says nothing about the
        // instance's health, so the check keeps its status.
        if let Err(error) = guard().admit(&spec.probe, &spec.options) {
            return tracing::warn!(key = %self.key, reason = error.to_string(), "cannot run health check");
        }

        // The check counts as running in the metrics until this task ends.
        let _counted = leader.probe_counters.begin();
        let interval = Duration::from_millis(spec.interval_ms);
        let time_limit = Duration::from_millis(spec.timeout_ms);
        let mut prober = Prober::new(leader, Some(slots), time_limit);
        let mut streak = Streak::default();
        let mut reachability = leader.isolation.track(origin);
        // A new leader spreads its first probes over the interval.
        if origin == Origin::Inherited {
            sleep(interval.mul_f64(rand::random())).await;
        }

        loop {
            let stored_status = self.stored_status(leader).unwrap_or(Health::Critical);
            reachability.record_probe_start(stored_status);
            let priority = if stored_status.is_healthy() { Priority::High } else { Priority::Low };
            let probe = || {
                let guard = guard();
                async move { spec.probe.run(&spec.options, &guard, time_limit).await }
            };
            let question = || leader.registry.catalog.instance(&self.key).map(|instance| self.question(&instance));
            // If the target does not answer, the other voters repeat the probe. The outcome may be `None` while they do
            // not answer either.
            let outcome = prober.round(priority, probe, question).await;

            let instance = leader.registry.catalog.instance(&self.key);
            if let Some(outcome) = outcome
                && let Some(check) = instance.as_ref().and_then(|instance| instance.check(&self.check))
            {
                // The status changes only after as many consecutive results as `spec` requires.
                streak.record(outcome.health());
                let status = streak.status_after(check.status, spec.thresholds());
                let now = Instant::now();
                reachability.record_outcome(&outcome, check.status, now);

                let output = outcome.reason().unwrap_or_default();
                // A new check starts critical, so its first failure is stored although it changes no status.
                let is_first_failure = status == Health::Critical && check.output.is_empty() && !output.is_empty();
                let needs_write = status != check.status || is_first_failure;
                // A leader that is cut off from the targets must not mark them all critical.
                if needs_write && !reachability.leader_may_be_isolated(now) {
                    let change = Change::Probed {
                        check: self.check.clone(),
                        probe: spec.probe.clone(),
                        status,
                        output: output.into(),
                    };
                    leader.write(Write { key: self.key.clone(), change }).await;
                }
            }

            // The jitter spreads out checks that started together.
            sleep(interval.mul_f64(rand::random_range(0.9..1.0))).await;
        }
    }
}
