//! Decides whether the state of a cluster keeps its backups from starting.

use crate::{
    observe,
    plan::{RestorePhase, Restoring, Stage},
    resource::ConclaveCluster,
};

/// Why no backup may start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pause {
    Hibernated,
    /// A backup Pod could hold the location's claim, or prune the backup that is being restored.
    Restoring,
    /// A backup would be the newest one, so the next attempt would restore the data that the user wants to replace.
    RestoreMissed,
}

impl Pause {
    /// `is_harmless` says that the backup ends by itself and prunes nothing. Such a backup may start while a restore waits
    /// for its approval, so that the restore can be undone.
    pub(crate) fn of(cluster: &ConclaveCluster, is_harmless: bool) -> Option<Self> {
        if cluster.spec.hibernate {
            return Some(Self::Hibernated);
        }
        let has_bootstrap = cluster.spec.bootstrap.is_some();
        if has_bootstrap && cluster.status.as_ref().is_some_and(|status| status.restore_missed == Some(true)) {
            return Some(Self::RestoreMissed);
        }

        match observe::status(cluster).ok()?.stage {
            Stage::Restoring(Restoring { phase: RestorePhase::Prepared, .. }) if is_harmless => None,
            Stage::Restoring(_) => Some(Self::Restoring),
            // The operator has not decided yet whether the restore is skipped.
            Stage::New if has_bootstrap => Some(Self::Restoring),
            _ => None,
        }
    }

    pub(crate) const fn message(self) -> &'static str {
        match self {
            Self::Hibernated => "the cluster is hibernated",
            Self::Restoring => "the cluster is being restored",
            Self::RestoreMissed => "no backup starts until the cluster's skipped `bootstrap` is removed",
        }
    }
}
