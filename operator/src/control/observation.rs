//! Observes one cluster.

use std::time::SystemTime;

use crate::{
    certificates::credentials,
    members::{MemberResponses, UnreachableSince, query_members},
    observe::{self, Objects},
    plan::{Observed, RestorePhase, Restoring, Stage},
    resource::Unreadable,
};

/// One observation of a cluster: its Kubernetes objects, its members' responses, and the planner input derived from
/// both.
pub struct Observation {
    pub objects: Objects,
    pub responses: MemberResponses,
    pub observed: Observed,
}

impl Observation {
    /// Queries the members at `urls`. Inside Kubernetes, these are [`Objects::urls`].
    ///
    /// # Errors
    /// Fails if the state cannot be interpreted.
    pub async fn query(
        urls: Vec<String>,
        objects: Objects,
        unreachable: &mut UnreachableSince,
    ) -> Result<Self, Unreadable> {
        // A member that has lost its quorum makes each query time out, which would prolong the outage of a restore.
        let is_stopping = matches!(
            observe::status(&objects.cluster)?.stage,
            Stage::Restoring(Restoring { phase: RestorePhase::Stopping, .. })
        );
        let urls = if is_stopping { Vec::new() } else { urls };

        let responses = query_members(urls, credentials(&objects, now_s()).as_ref()).await;
        let now_s = now_s();
        unreachable.record(now_s, &responses);
        let observed = objects.observed(now_s, &responses, unreachable)?;
        Ok(Self { objects, responses, observed })
    }
}

/// Returns the Unix time in seconds.
pub(super) fn now_s() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |time| time.as_secs())
}
