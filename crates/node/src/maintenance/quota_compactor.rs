//! Compacts the oldest history when the store nears its quota. This is the default, without a retention flag.
//!
//! Stores and their quotas can differ, so each voter judges by its own and proposes the compaction itself. The reclaim
//! thread drives this in three steps:
//!
//! 1. [`QuotaCompactor::is_due`] finds that the store lacks space, and that old history would free a useful amount.
//! 2. The reclaim thread removes the garbage, which may already be enough.
//! 3. [`QuotaCompactor::propose`] goes through the history, oldest first, until it has found the missing bytes.
//!
//! Compression makes that an overestimate. The steps then repeat, once the space of the last compaction has returned.
//!
//! # Invariants
//!
//! - A revision stays readable for [`KEPT_MS`] after the next one was applied. Only the time in which this member runs
//!   counts, so neither a wrong clock nor an outage shortens that (`ages_add_up_across_restarts`).
//! - A learner or read replica compacts nothing.

use conclave_replica::raft::{driver::Proposal, request::RequestToken};
use conclave_state::mvcc::{ReadView, Savings};
use conclave_storage::{
    fs::LogIo,
    types::{ClusterId, Revision},
};
use conclave_wire::conclave::raft::v1::{Compact, command::Kind};
use prost::Message as _;

use crate::{
    datadir::{RevisionAge, save_ages, saved_ages},
    runtime::{event::Event, shared::Shared},
};

/// Kubernetes' API server expects five minutes of history.
const KEPT_MS: u64 = 300_000;
/// The interval between samples of the revision.
const SAMPLE_MS: u64 = 5_000;
/// The pause after a proposal, which may be lost with a leader.
const RETRY_MS: u64 = 5_000;

/// Tells which revision was current [`KEPT_MS`] ago.
#[derive(Debug)]
struct Ages {
    /// Oldest first. Their ages are at most [`KEPT_MS`] and all differ, which bounds their number.
    samples: Vec<RevisionAge>,
    /// The time to which the ages refer. `None` until the first sample of this process.
    sampled_ms: Option<u64>,
}

impl Ages {
    /// Samples the current revision if that is due. Returns whether the samples have changed.
    fn sample(&mut self, now_ms: u64, Revision(revision): Revision) -> bool {
        let elapsed_ms = self.sampled_ms.map(|sampled_ms| now_ms - sampled_ms);
        if elapsed_ms.is_some_and(|elapsed_ms| elapsed_ms < SAMPLE_MS) {
            return false;
        }
        self.sampled_ms = Some(now_ms);

        let before = self.samples.clone();
        for sample in &mut self.samples {
            sample.age_ms = sample.age_ms.saturating_add(elapsed_ms.unwrap_or(0)).min(KEPT_MS);
        }
        if self.samples.last().is_none_or(|last| last.revision < revision) {
            self.samples.push(RevisionAge { revision, age_ms: 0 });
        }

        // Of the samples with the same age, keep the newest.
        self.samples.reverse();
        self.samples.dedup_by_key(|sample| sample.age_ms);
        self.samples.reverse();
        self.samples != before
    }

    /// Returns the newest revision that was current at least [`KEPT_MS`] ago.
    fn old_revision(&self) -> Option<Revision> {
        self.samples.first().filter(|sample| sample.age_ms >= KEPT_MS).map(|sample| Revision(sample.revision))
    }
}

/// Decides when and how far to compact.
pub(crate) struct QuotaCompactor<Io> {
    data_dir: Io,
    ages: Ages,
    /// How far the history was examined, and the compacted revision from which that began.
    examined: Option<(Revision, Savings)>,
    next_proposal_ms: u64,
}

impl<Io: LogIo> QuotaCompactor<Io> {
    pub(crate) fn new(data_dir: Io, cluster: ClusterId) -> Self {
        let ages = Ages { samples: saved_ages(&data_dir, cluster).unwrap_or_default(), sampled_ms: None };
        Self { data_dir, ages, examined: None, next_proposal_ms: 0 }
    }

    /// Records the age of the current revision. Call this about once a second.
    pub(crate) fn observe(&mut self, shared: &Shared) {
        let has_changed = self.ages.sample(shared.now_ms(), shared.published.load().position.revision);
        // A store with enough space needs no ages yet, and is spared the writes.
        if has_changed
            && shared.quota.bytes_to_free().is_some()
            && let Err(error) = save_ages(&self.data_dir, shared.identity.cluster, &self.ages.samples)
        {
            tracing::warn!(target: "conclave", %error, "cannot save the ages of the history");
        }
    }

    /// Returns whether the store lacks space, and has old history that is worth compacting.
    pub(crate) fn is_due(&mut self, shared: &Shared, view: &ReadView) -> bool {
        if shared.quota.bytes_to_free().is_none() {
            self.examined = None;
            return false;
        }
        let may_propose = shared.may_raise_alarms() && shared.has_leader() && shared.readiness.is_open();
        if !may_propose || shared.now_ms() < self.next_proposal_ms {
            return false;
        }

        // If live data fills the store, a little history is worth compacting only once writes have stopped.
        let useful_bytes = (shared.quota.step() / 4).max(1);
        self.examine(view, useful_bytes)
            .is_some_and(|savings| savings.bytes >= useful_bytes || shared.has_space_alarm())
    }

    /// Proposes to compact as much old history as the store needs to have enough space again.
    pub(crate) fn propose(&mut self, shared: &Shared) {
        let Some(wanted_bytes) = shared.quota.bytes_to_free() else { return };
        let view = shared.published.load_full();
        // If another voter has compacted since `is_due`, the store's size does not show that yet.
        if self.examined.is_none_or(|(from, _)| from != view.position.compacted) {
            return;
        }

        let Some(savings) = self.examine(&view, wanted_bytes) else { return };
        self.next_proposal_ms = shared.now_ms() + RETRY_MS;

        tracing::info!(
            target: "conclave",
            revision = savings.revision.0,
            store_bytes = shared.quota.measured(),
            freed_bytes = savings.bytes,
            "the store is near its quota; compacting the oldest history"
        );
        let command = Kind::Compact(Compact { revision: savings.revision.0, automatic: true });
        let entry = shared.entry(shared.term(), Default::default(), command).encode_to_vec();
        shared.raft_events.push(Event::Propose(vec![Proposal::new(RequestToken::NONE, entry.into())]));
    }

    /// Returns the smallest compaction of old history that frees `wanted_bytes`, or else the largest that was found.
    fn examine(&mut self, view: &ReadView, wanted_bytes: u64) -> Option<Savings> {
        let compacted = view.position.compacted;
        let last = self.ages.old_revision()?.min(view.position.revision);
        let still_valid = self.examined.take().filter(|(from, _)| *from == compacted);
        let mut savings = still_valid.map_or(Savings::none(compacted), |(_, savings)| savings);

        savings.extend(&view.view, last, wanted_bytes).ok()?;
        self.examined = Some((compacted, savings));
        (savings != Savings::none(compacted)).then_some(savings)
    }
}

#[cfg(test)]
mod tests {
    use conclave_storage::fs::RealIo;

    use super::*;

    /// Runs a process for `seconds`, with one revision a second after `first`.
    fn run(samples: Vec<RevisionAge>, first: i64, seconds: u64) -> Ages {
        let mut ages = Ages { samples, sampled_ms: None };
        for second in 0..=seconds {
            ages.sample(second * 1_000, Revision(first + second.cast_signed()));
        }
        ages
    }

    #[test]
    fn a_revision_is_old_after_five_minutes() {
        assert_eq!(run(Vec::new(), 100, 299).old_revision(), None);
        assert_eq!(run(Vec::new(), 100, 300).old_revision(), Some(Revision(100)));

        let ages = run(Vec::new(), 100, 1_000);
        assert_eq!((ages.old_revision(), ages.samples.len()), (Some(Revision(800)), 61));
    }

    #[test]
    fn ages_add_up_across_restarts() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut old_revisions = Vec::new();
        for first in [100, 200, 300, 400] {
            let QuotaCompactor { data_dir, ages, .. } = QuotaCompactor::new(RealIo::new(dir.path()), ClusterId(1));
            let ages = run(ages.samples, first, 100);
            save_ages(&data_dir, ClusterId(1), &ages.samples).expect("the ages are saved");
            old_revisions.push(ages.old_revision());
        }
        assert_eq!(old_revisions, [None, None, Some(Revision(100)), Some(Revision(200))]);
        assert_eq!(QuotaCompactor::new(RealIo::new(dir.path()), ClusterId(2)).ages.samples, []);
    }

    #[test]
    fn a_crash_loop_collects_no_samples() {
        let samples = (0..100).fold(Vec::new(), |samples, revision| run(samples, revision, 0).samples);
        assert_eq!(samples, [RevisionAge { revision: 99, age_ms: 0 }]);
    }

    #[test]
    fn an_idle_store_has_nothing_new_to_save() {
        let mut ages = run(Vec::new(), 7, 0);
        assert!(ages.sample(KEPT_MS, Revision(7)));
        assert!(!ages.sample(2 * KEPT_MS, Revision(7)));
    }
}
