//! Runs the health checks that clients define directly, as keys under [`CHECKS_PREFIX`].
//!
//! The leader calls [`PlainJobs::reconcile`] on every tick, and runs one task for each definition. The task probes the
//! target repeatedly. What it does with the result depends on the definition:
//!
//! - The definition may contain a *plain record*: the value from which etcd clients learn the instance's address. The
//!   task *publishes* (puts) the record while the probe passes, and *withdraws* (deletes) it after a time of failures.
//! - Without a record, each passed probe renews the lease of the definition's key. When probes fail, the lease expires
//!   along with all its keys.

use std::{
    collections::HashMap,
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_state::{error::Error, mvcc::ReadView, state};
use conclave_storage::types::{LeaseId, Revision};
use conclave_wire::{etcdserverpb::RangeRequest, mvccpb::KeyValue};
use tokio::time::sleep;

use super::{IDLE_TICK, Leadership, Running, prober::Prober, publication::Publication, slots::Slots};
use crate::{
    CHECKS_PREFIX, Opinion, Question,
    probe::{Definition, InvalidCheck, Outcome},
    second_opinion::Priority,
};

/// Beyond this number, only the first checks in key order run.
const MAX_CHECKS: i64 = 10_000;

#[derive(Default)]
pub(super) struct PlainJobs {
    last_scan: Option<(Revision, Instant)>,
    /// Limits the probes in flight, by service.
    slots: HashMap<Vec<u8>, Rc<Slots>>,
    /// By the key and revision of the definition.
    running: HashMap<(Bytes, i64), Running>,
}

impl PlainJobs {
    /// Starts a task for each new or changed definition, and ends the tasks of former ones. Reads the definitions only
    /// if the store has changed, and at most once per [`IDLE_TICK`].
    pub(super) fn reconcile(&mut self, leader: &Rc<Leadership>) {
        let view = leader.handle.read_view();
        let revision = view.position.revision;
        let is_due = self.last_scan.is_none_or(|(scanned, at)| scanned != revision && at.elapsed() >= IDLE_TICK);
        let probes_are_disabled = leader.registry.options.targets.is_empty();
        if !is_due || probes_are_disabled {
            return;
        }
        self.last_scan = Some((revision, Instant::now()));

        // The tasks that remain in `former` are aborted when it is dropped.
        let mut former = std::mem::take(&mut self.running);
        for stored in definitions(&view) {
            let id = (stored.key.clone(), stored.mod_revision);
            let task = former.remove(&id).unwrap_or_else(|| self.start(leader, stored));
            self.running.insert(id, task);
        }
        // Forget the services whose slots no task refers to.
        self.slots.retain(|_, slots| Rc::strong_count(slots) > 1);
    }

    fn start(&mut self, leader: &Rc<Leadership>, stored: KeyValue) -> Running {
        let check_name = &stored.key[CHECKS_PREFIX.len()..];
        let service = check_name.split(|byte| *byte == b'/').next().unwrap_or_default().to_vec();
        let slots = Rc::clone(self.slots.entry(service).or_insert_with(|| Rc::new(Slots::new(&leader.probe_pools))));
        let leader = Rc::clone(leader);
        Running::spawn(async move {
            match PlainCheck::parse(&stored) {
                Ok(check) => check.run(&leader, &slots).await,
                Err(error) => {
                    let reason = error.to_string();
                    tracing::warn!(key = %stored.key.escape_ascii(), reason, "cannot run health check");
                }
            }
        })
    }
}

fn definitions(view: &ReadView) -> Vec<KeyValue> {
    let range = RangeRequest {
        key: Bytes::from_static(CHECKS_PREFIX),
        range_end: state::prefix_end(CHECKS_PREFIX),
        limit: MAX_CHECKS,
        ..Default::default()
    };
    let found = state::query(&range).and_then(|query| state::range_reply(&view.view, view.position, &query));
    let found = found.expect("the current revision is readable");
    if found.more {
        tracing::warn!(
            limit = MAX_CHECKS,
            defined = found.count,
            "too many health checks; ignoring those above the limit"
        );
    }
    found.kvs
}

struct PlainCheck {
    definition: Definition,
    publication: Option<Publication>,
    lease: LeaseId,
    /// The request with which the other voters repeat the probe.
    question: Question,
}

impl PlainCheck {
    fn parse(stored: &KeyValue) -> Result<Self, InvalidCheck> {
        let key = String::from_utf8_lossy(&stored.key).into_owned();
        Ok(Self {
            definition: Definition::parse(&stored.value)?,
            publication: Publication::parse(stored)?,
            lease: LeaseId(stored.lease),
            question: Question { key, check: String::new(), revision: stored.mod_revision },
        })
    }

    /// Runs one *round* per interval: the leader probes the target, and may ask the other voters to repeat a probe that
    /// got no answer. A round may have no outcome if those voters do not answer either.
    async fn run(&self, leader: &Leadership, slots: &Slots) {
        let key = self.question.key.as_bytes().escape_ascii().to_string();
        let _counted = leader.probe_counters.begin();
        // A check without a record probes without waiting for a slot, because its lease could expire during the wait.
        let mut prober = Prober::new(leader, self.publication.is_some().then_some(slots), self.definition.time_limit());
        let mut last_passed = None;
        let mut last_error = None;
        let mut last_round = Instant::now();
        // The time of the failed rounds since the last pass. A round without an outcome neither adds to it nor resets
        // it. It is not stored, so a new leader or a changed definition starts from zero.
        let mut failing_for = Duration::ZERO;

        loop {
            let is_healthy = self.publication.as_ref().is_none_or(|record| record.is_published(&leader.handle));
            let priority = if is_healthy { Priority::High } else { Priority::Low };
            let probe = || self.definition.check(&leader.registry.options);
            let outcome = prober.round(priority, probe, || Some(self.question.clone())).await;
            // The round's time is capped, so that a pause of this process does not count as a failure of the instance.
            let round_started = last_round;
            last_round = Instant::now();
            let round_time = round_started.elapsed().min(self.definition.max_round_time());

            if let Some(outcome) = outcome {
                let passed = outcome == Outcome::Passed;
                if last_passed != Some(passed) {
                    last_passed = Some(passed);
                    match outcome.reason() {
                        None => tracing::info!(key, "health check passed"),
                        Some(reason) => tracing::warn!(key, reason, "health check failed"),
                    }
                }

                failing_for = if passed { Duration::ZERO } else { failing_for + round_time };
                let applied = if passed {
                    self.handle_pass(leader).await
                } else {
                    self.handle_failure(leader, failing_for, outcome.reason().unwrap_or_default()).await
                };
                if let Err(error) = applied
                    && last_error != Some(error)
                {
                    tracing::warn!(key, %error, "cannot apply the result of a health check");
                }
                last_error = applied.err();
            }
            sleep(self.definition.interval()).await;
        }
    }

    async fn handle_pass(&self, Leadership { registry, handle, .. }: &Leadership) -> Result<(), Error> {
        match &self.publication {
            Some(publication) => publication.publish(registry, handle).await,
            None => handle.lease_renew(self.lease).await.map(drop),
        }
    }

    /// Withdraws the record once the check has failed for long enough, and later removes the check itself. A check
    /// without a record just lets its lease expire.
    async fn handle_failure(&self, leader: &Leadership, failing_for: Duration, reason: &str) -> Result<(), Error> {
        let Some(publication) = &self.publication else { return Ok(()) };
        // A member that has lost its leadership or was paused may have an outdated result.
        if !leader.is_current() {
            return Ok(());
        }

        if publication.is_withdrawal_due(failing_for) {
            publication.withdraw(&leader.handle, reason).await?;
        }
        if !publication.is_removal_due(failing_for) {
            return Ok(());
        }

        // The removal is permanent, so the other voters repeat the probe first. `Unknown` means that none answered in
        // time, and the next failure asks again. `Abstained` means that none can probe, so the leader's result stands.
        match leader.ask_others(&self.question, self.definition.time_limit(), Priority::Low).await {
            Opinion::Passed | Opinion::Unknown => Ok(()),
            Opinion::Warned | Opinion::Failed | Opinion::Abstained => publication.remove(&leader.handle).await,
        }
    }
}
