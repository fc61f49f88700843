//! Decides whether the cluster's data came from its `bootstrap`.
//!
//! A resource that adopts existing disks records `restoreSkipped` in the same write as the adoption. Any other running
//! cluster was started from the `bootstrap` that it had then. An old status does not record an adoption, so its
//! `restored` is believed.

use crate::{
    manifest::bootstrap_hash,
    plan::{Observed, Stage},
    resource::ConclaveCluster,
};

/// Stands for the hash of a `bootstrap` that an old status calls restored, and that the spec no longer has.
const UNKNOWN_SOURCE: &str = "unknown";

pub(super) struct RestoreOutcome {
    pub(super) is_done: bool,
    pub(super) is_skipped: bool,
    /// Whether a user must decide about a skipped `bootstrap`. It stays `None` for one that an older operator has skipped,
    /// or that the adopted disks came from.
    pub(super) is_missed: Option<bool>,
    /// The hash of the `bootstrap` that was restored.
    pub(super) source: Option<String>,
}

pub(super) fn outcome(cluster: &ConclaveCluster, observed: &Observed) -> RestoreOutcome {
    let old = cluster.status.as_ref();
    let was_done = old.is_some_and(|status| status.restored);
    let was_skipped = old.is_some_and(|status| status.restore_skipped);
    let has_started = was_done || matches!(observed.status.stage, Stage::Running { .. });

    let requested = bootstrap_hash(cluster);
    let recorded = old.and_then(|status| status.restored_from.clone());
    let source = recorded
        .or_else(|| requested.clone().filter(|_| has_started && !was_skipped))
        .or_else(|| was_done.then(|| UNKNOWN_SOURCE.to_owned()));

    // A rollback may bring a removed `bootstrap` back, so the API server also accepts another one, which has no effect.
    let is_done = if requested.is_some() { requested == source } else { source.is_some() };
    let is_skipped = !is_done && (was_skipped || source.is_some());

    let was_judged = old.is_some_and(|status| status.restore_missed.is_some());
    let is_missed = if is_skipped && requested.is_some() {
        (was_judged || !was_skipped).then_some(true)
    } else {
        (was_judged || was_skipped).then_some(false)
    };
    RestoreOutcome { is_done, is_skipped, is_missed, source }
}
