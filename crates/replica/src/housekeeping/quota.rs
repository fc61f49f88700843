//! Enforces the cluster's storage quota, or `--quota-backend-bytes` if there is none.
//!
//! The member that receives a request checks it against the size of its own store before proposing it. If it does not fit,
//! a voter raises the NOSPACE alarm through the log, and from that entry on all members refuse such requests. Apply never
//! looks at a size, so members whose stores differ in size still reach the same state.
//!
//! The size is `Engine::logical_bytes`, measured once a second and again before a refusal. In between, each admitted request
//! adds etcd's estimate of its cost. Garbage counts until it is reclaimed, so the reclaim thread looks for garbage
//! when little of the quota is left ([`Quota::is_tight`]). Requests that free space cost nothing (`state::Properties`).
//!
//! Methods that may need a fresh size take a function `measure`, which returns it. Margins below the quota are counted
//! in *steps* of 1/64 of the quota.
//!
//! # Znodes
//!
//! ZooKeeper's znodes have no history that an operator could compact. An overwritten znode is garbage that only the
//! member can remove, so it must not raise the alarm. But only a *full compaction*, which rewrites the store's files
//! without their garbage, shows how much is live. (It is unrelated to etcd's `Compact` request.) Until one has run,
//! every znode write may be an overwrite:
//!
//! - Just below the quota ([`Quota::is_nearly_exhausted_by`]), the member starts a full compaction if that may help
//!   ([`Quota::may_gain_room_for`]). Znode writes from the member's own clients wait for the compaction.
//! - Znode writes through other members can still take the store over the quota. The member then admits a bounded
//!   amount of requests while the compaction runs ([`Quota::admits_while_reclaiming`]).

use std::{
    num::NonZeroI64,
    sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed},
};

/// Garbage is reclaimed eagerly once only `1 / TIGHT_DIVISOR` of the quota is left. With etcd's default that is 256 MiB, more
/// than the default memtables, whose counted size shrinks on flush.
const TIGHT_DIVISOR: u64 = 8;

/// A step is an eighth of what is left when the quota becomes tight.
const STEPS_PER_QUOTA: u64 = TIGHT_DIVISOR * TIGHT_DIVISOR;

/// During one full compaction, a member that is over its quota admits requests worth `1 / EXCESS_DIVISOR` of the quota.
const EXCESS_DIVISOR: u64 = 4;

/// Stands for the size until it is first measured. It exceeds every quota, so the first request triggers a measurement.
const UNMEASURED: u64 = u64::MAX;

/// Tracks the store's size against its quota.
#[derive(Debug)]
pub struct Quota {
    /// This member's own quota in bytes, or `None` for no limit.
    own_limit: Option<u64>,
    /// The cluster's quota in bytes: 0 if it has none, and negative for no limit.
    cluster_limit: AtomicI64,
    /// The store's size at the last measurement, or [`UNMEASURED`].
    measured: AtomicU64,
    /// Cost of the requests admitted since the last measurement.
    admitted_cost: AtomicU64,
    /// The smallest size since the last full compaction began. Anything above it may be garbage.
    smallest: AtomicU64,
    /// The size of the znode writes that no completed full compaction has covered, through whichever member they came.
    recent_znode_bytes: AtomicU64,
    /// The part of `recent_znode_bytes` that the running full compaction covers.
    compacting_znode_bytes: AtomicU64,
    /// Cost of the requests admitted above the quota since the last full compaction ended.
    excess: AtomicU64,
    /// The largest cost of a request that was refused since [`Quota::take_refused_cost`], or 0.
    refused_cost: AtomicU64,
    /// The largest cost of a refused request for which no compaction has freed enough yet, or 0.
    unmet_cost: AtomicU64,
}

impl Quota {
    pub fn new(own_limit: Option<u64>) -> Self {
        Self {
            own_limit,
            cluster_limit: AtomicI64::new(0),
            measured: AtomicU64::new(UNMEASURED),
            admitted_cost: AtomicU64::new(0),
            smallest: AtomicU64::new(0),
            recent_znode_bytes: AtomicU64::new(0),
            compacting_znode_bytes: AtomicU64::new(0),
            excess: AtomicU64::new(0),
            refused_cost: AtomicU64::new(0),
            unmet_cost: AtomicU64::new(0),
        }
    }

    pub fn set_cluster_limit(&self, bytes: Option<NonZeroI64>) {
        self.cluster_limit.store(bytes.map_or(0, i64::from), Relaxed);
    }

    fn limit(&self) -> Option<u64> {
        match self.cluster_limit.load(Relaxed) {
            0 => self.own_limit,
            bytes => u64::try_from(bytes).ok(),
        }
    }

    /// Records the store's current size.
    pub fn set_measured(&self, bytes: u64) {
        self.measured.store(bytes, Relaxed);
        self.admitted_cost.store(0, Relaxed);
        self.smallest.fetch_min(bytes, Relaxed);
    }

    /// Returns the store's size at its last measurement, if there was one.
    #[must_use]
    pub fn measured(&self) -> Option<u64> {
        Some(self.measured.load(Relaxed)).filter(|bytes| *bytes != UNMEASURED)
    }

    /// Records that a full compaction begins on a store of this size.
    pub fn begin_full_compaction(&self, bytes: u64) {
        self.smallest.store(bytes, Relaxed);
        self.compacting_znode_bytes.store(self.recent_znode_bytes.load(Relaxed), Relaxed);
    }

    pub fn finish_full_compaction(&self) {
        self.recent_znode_bytes.fetch_sub(self.compacting_znode_bytes.swap(0, Relaxed), Relaxed);
        self.excess.store(0, Relaxed);
    }

    /// Records that znode writes of about this size were applied.
    pub fn add_znode_writes(&self, bytes: u64) {
        self.recent_znode_bytes.fetch_add(bytes, Relaxed);
    }

    /// Returns the estimated bytes left below the quota, or `u64::MAX` if there is no limit.
    pub fn free(&self) -> u64 {
        self.limit().map_or(u64::MAX, |limit| limit.saturating_sub(self.used()))
    }

    /// Returns whether a request of this cost would leave less than a [`Quota::step`] to other clients.
    pub fn is_nearly_exhausted_by(&self, cost: u64, measure: impl FnOnce() -> u64) -> bool {
        let is_short = || self.free() < cost.saturating_add(self.step());
        // The estimate may be too high, so measure and check again.
        if is_short() {
            self.set_measured(measure());
        }
        is_short()
    }

    /// Returns whether a full compaction may free enough for this request and a [`Quota::step`] of further ones.
    pub fn may_gain_room_for(&self, cost: u64) -> bool {
        // At best, a compaction shrinks the store to its smallest recent size, or frees as much as the recent znode
        // writes added. Use the more optimistic of these estimates.
        let without_recent_znodes = self.used().saturating_sub(self.recent_znode_bytes.load(Relaxed));
        self.leaves_two_steps(self.smallest.load(Relaxed).min(without_recent_znodes), cost)
    }

    /// Returns whether a request would fit if all recent znode writes were overwrites, and counts it if so.
    ///
    /// Requests that are admitted this way may total a quarter of the quota per full compaction. The store's size
    /// cannot be the limit: a member that catches up may apply any number of overwrites before it reclaims them.
    pub fn admits_while_reclaiming(&self, cost: u64, measure: impl FnOnce() -> u64) -> bool {
        // A compaction that ends during the measurement lowers `recent_znode_bytes`, and applied writes raise it. The
        // size may be from before or after either, so use the larger value.
        let garbage_before = self.recent_znode_bytes.load(Relaxed);
        let size = measure();
        let garbage = garbage_before.max(self.recent_znode_bytes.load(Relaxed));

        if !self.leaves_two_steps(size.saturating_sub(garbage), cost) {
            return false;
        }
        let Some(limit) = self.limit() else { return false };
        let earlier_excess = self.excess.fetch_add(cost, Relaxed);
        earlier_excess < limit / EXCESS_DIVISOR
    }

    /// Returns whether a store of `size` would have more than two [`Quota::step`]s left after a request of this cost.
    ///
    /// One step is the margin at which [`Quota::is_nearly_exhausted_by`] asks for a full compaction. The other is room
    /// for further requests, without which the next compaction would be due at once.
    fn leaves_two_steps(&self, size: u64, cost: u64) -> bool {
        self.limit().is_some_and(|limit| size.saturating_add(cost) < limit - 2 * (limit / STEPS_PER_QUOTA))
    }

    /// Returns how much garbage justifies rewriting files of this total size.
    pub fn garbage_worth_rewriting(&self, bytes: u64) -> u64 {
        let usual = bytes / 4;
        // As free space runs out, less garbage suffices. The minimum keeps a full store from being rewritten for
        // nothing.
        let minimum = self.step() / 4;
        usual.min(self.free() / 2).max(minimum)
    }

    /// Whether a request of this cost fits, and counts it if so.
    pub fn admits(&self, cost: u64, measure: impl FnOnce() -> u64) -> bool {
        if cost == 0 {
            return true;
        }
        let Some(limit) = self.limit() else { return true };
        if self.used().saturating_add(cost) >= limit {
            self.set_measured(measure());
            if self.used().saturating_add(cost) >= limit {
                return false;
            }
        }
        self.admitted_cost.fetch_add(cost, Relaxed);
        true
    }

    /// Records that a request of this cost was refused, which raises the alarm.
    pub fn record_refusal(&self, cost: u64) {
        self.refused_cost.fetch_max(cost, Relaxed);
        self.unmet_cost.fetch_max(cost, Relaxed);
    }

    /// Returns the largest cost that was refused since the last call, if any was.
    pub fn take_refused_cost(&self) -> Option<u64> {
        Some(self.refused_cost.swap(0, Relaxed)).filter(|cost| *cost > 0)
    }

    /// Returns whether writes could resume after an alarm: the quota is not tight, and the refused request would fit.
    ///
    /// Only the measured size counts, because apply rejects the requests that are admitted during an alarm.
    pub fn has_room_to_resume(&self, refused_cost: u64) -> bool {
        let Some(limit) = self.limit() else { return true };
        // Without an upper bound, one request that can never fit would stop all others for good.
        let needed = refused_cost.clamp(limit / TIGHT_DIVISOR, limit / 2);
        self.measured.load(Relaxed) < limit - needed
    }

    /// Returns how many bytes of history a compaction should free, or `None` if the store has enough space.
    ///
    /// That is so while a quarter of the quota is free, and the refused requests would fit. A compaction aims
    /// for a twelfth more, so that the next one is not due at once.
    pub fn bytes_to_free(&self) -> Option<u64> {
        let (limit, size) = (self.limit()?, self.measured()?);
        let needed = self.unmet_cost.load(Relaxed).clamp(limit / 4, limit / 2);
        if size < limit - needed {
            self.unmet_cost.store(0, Relaxed);
            return None;
        }
        Some(size - (limit - needed) + limit / 12)
    }

    /// Estimates the store's size. Returns [`UNMEASURED`] before the first measurement.
    fn used(&self) -> u64 {
        self.measured.load(Relaxed).saturating_add(self.admitted_cost.load(Relaxed))
    }

    /// Returns whether the quota is nearly used up.
    pub fn is_tight(&self) -> bool {
        let Some(limit) = self.limit() else { return false };
        let used = self.used();
        used != UNMEASURED && used >= limit - limit / TIGHT_DIVISOR
    }

    /// Returns 1/64 of the quota. That much growth justifies another search for garbage, and it is also the unit of the
    /// margins that are kept below the quota.
    pub fn step(&self) -> u64 {
        self.limit().map_or(u64::MAX, |limit| limit / STEPS_PER_QUOTA)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_rejected_at_the_quota() {
        let quota = Quota::new(Some(1_000));
        assert!(!quota.is_tight() && !quota.admits(1, || 2_000), "a store may be over its quota at the start");
        quota.set_measured(0);
        assert!(quota.admits(999, || unreachable!("the queue has capacity")));
        assert!(!quota.admits(1, || 999), "like etcd, reject a write that would fill the quota");
        assert!(quota.admits(1, || 998));
        assert!(!quota.admits(1, || 999) && quota.admits(0, || unreachable!("it costs nothing")));
        quota.set_measured(100);
        assert!(quota.admits(400, || unreachable!()) && !quota.admits(500, || 600));
        assert!(quota.admits(500, || 100), "the new measurement shows free space");
        quota.set_measured(0);
        assert!(!quota.admits(u64::MAX, || 0));
        assert!(Quota::new(None).admits(u64::MAX, || unreachable!("nothing is measured")));
    }

    #[test]
    fn znode_writes_may_be_garbage_until_a_full_compaction_has_covered_them() {
        let quota = Quota::new(Some(1_000));
        let fits_at = |size| {
            quota.set_measured(size);
            quota.admits_while_reclaiming(1, || size)
        };
        assert!(!fits_at(1_000));

        quota.add_znode_writes(5_000);
        quota.begin_full_compaction(1_500);
        quota.add_znode_writes(200);
        assert!(!fits_at(6_200) && fits_at(6_000) && quota.may_gain_room_for(1));
        assert!(quota.admits_while_reclaiming(250, || 1_700) && !fits_at(1_700), "the excess is bounded");

        quota.finish_full_compaction();
        assert!(!fits_at(1_200) && fits_at(1_100) && quota.may_gain_room_for(1));
    }

    #[test]
    fn a_compaction_that_ends_around_a_measurement_causes_no_refusal() {
        let quota = Quota::new(Some(1_000));
        quota.add_znode_writes(500);
        quota.begin_full_compaction(1_200);
        let outdated_size = || {
            quota.finish_full_compaction();
            1_200
        };
        assert!(quota.admits_while_reclaiming(1, outdated_size));
        assert!(quota.admits_while_reclaiming(1, || 700));
    }

    #[test]
    fn history_has_to_go_above_three_quarters_or_for_a_refused_request() {
        let quota = Quota::new(Some(1_200));
        let to_free_at = |size| {
            quota.set_measured(size);
            quota.bytes_to_free()
        };
        assert_eq!([899, 900, 1_500].map(to_free_at), [None, Some(100), Some(700)]);

        quota.record_refusal(500);
        assert_eq!([800, 699, 800].map(to_free_at), [Some(200), None, None]);
        quota.set_cluster_limit(NonZeroI64::new(-1));
        assert_eq!(to_free_at(1_500), None);
    }

    #[test]
    fn the_clusters_quota_overrides_the_members() {
        let quota = Quota::new(Some(1_000));
        for (cluster, limit) in [(500, Some(500)), (2_000, Some(2_000)), (-1, None), (0, Some(1_000))] {
            quota.set_cluster_limit(NonZeroI64::new(cluster));
            assert_eq!(quota.limit(), limit);
        }
    }

    #[test]
    fn the_quota_is_tight_shortly_before_its_limit() {
        let quota = Quota::new(Some(800));
        quota.set_measured(699);
        assert!(!quota.is_tight());
        assert!(quota.admits(1, || unreachable!()));
        assert!(quota.is_tight() && quota.step() == 12);
        assert!(!Quota::new(None).is_tight());
    }
}
