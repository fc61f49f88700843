//! Holds calls back while the member must not answer from its state. This comes before authorization, because
//! permissions are part of that state.
//!
//! A member is not ready while its state is wrong or too old, or during the replay after a start. In the replay, it
//! first applies its own log (`Running`), and may then need entries from a leader (`NeedsLeader`). The node's readiness
//! *gate* publishes this state, and is open while there is no obstacle.

use std::time::Duration;

use conclave_node::runtime::readiness::Readiness;
use conclave_replica::raft::driver::Replay;
use conclave_state::error::{Code, Error};

use super::{metadata::Metadata, status::Status};
use crate::{Api, Method};

/// Long enough for an election, so that most clients of a restarting member see only a delay.
const MAX_WAIT: Duration = Duration::from_secs(4);

/// This is not etcd's `no leader`, on which its Go client gives up a lease instead of trying another member.
const CUT_OFF: &str = "the member has no leader: it is cut off from the cluster";

/// Returns whether a member that sheds its sessions refuses the call, and ends it if it is open.
///
/// etcd's clients do not repeat a lock request. As in etcd, theirs waits for a leader unless it asks otherwise.
pub(crate) fn is_shed(method: Method, metadata: &Metadata) -> bool {
    match method {
        Method::SessionHold | Method::LockSession | Method::LockAcquire => true,
        Method::Lock | Method::Campaign => metadata.require_leader || metadata.moves_on_drain(),
        _ => false,
    }
}

/// Returns the reason why `method` cannot be served now, if there is one.
fn obstacle(readiness: Readiness, method: Method) -> Option<&'static str> {
    let exempt = match method {
        // Administrators and the Kubernetes operator need these to diagnose a cluster that has lost its quorum.
        Method::Status | Method::AdminInfo | Method::InspectOverview => readiness.replay != Replay::Running,
        // After the replay, alarms can be listed and cleared even on a member whose state is wrong or too old.
        Method::Alarm => readiness.replay == Replay::Done && !readiness.is_disk_stalled,
        // These need no disk, and show what is wrong with the member.
        Method::MemberList | Method::AdminReadReplicas | Method::HealthCheck | Method::HealthList => {
            return Readiness { is_disk_stalled: false, ..readiness }.obstacle();
        }
        _ => false,
    };
    if exempt { None } else { readiness.obstacle() }
}

fn unavailable(reason: &str) -> Status {
    Status::with(Code::Unavailable, format!("conclave: {reason}"))
}

impl Api {
    /// Fails at once if the member must not answer from its state.
    ///
    /// As an exception, the registry can allow lookups on a member that only waits for a leader after a crash.
    pub(crate) fn check_ready(&self) -> Result<(), Status> {
        let gate = self.handle.readiness();
        let obstacle = if gate.is_open() || self.registry.serves_without_leader(&self.handle) {
            None
        } else {
            gate.get().obstacle()
        };
        obstacle.map_or(Ok(()), |reason| Err(unavailable(reason)))
    }

    /// Completes when the member shuts down.
    pub(crate) async fn stopping(&self) {
        // A dropped sender means that the member has stopped.
        let _ = self.signals.stopping.clone().wait_for(|stopping| *stopping).await;
    }

    /// Completes when open streams have to end because this member's state is wrong or too old.
    pub(crate) async fn turns_clients_away(&self) -> Status {
        let gate = self.handle.readiness();
        gate.wait_for(Readiness::turns_clients_away).await;
        unavailable(gate.get().obstacle().unwrap_or("the member was not ready"))
    }

    /// Completes when clients that need the leader should move to another member.
    pub(crate) async fn sheds_sessions(&self) -> Status {
        let gate = self.handle.readiness();
        gate.wait_for(Readiness::sheds_sessions).await;
        unavailable(gate.get().obstacle().unwrap_or(CUT_OFF))
    }

    /// Waits up to [`MAX_WAIT`] until `method` can be served. Fails sooner if the member stops, or if its state is
    /// wrong or too old, so that the client tries another member.
    pub(crate) async fn wait_until_ready(&self, method: Method) -> Result<(), Status> {
        let gate = self.handle.readiness();
        let mut stopping = self.signals.stopping.clone();
        let decided =
            gate.wait_for(|readiness| obstacle(readiness, method).is_none() || readiness.turns_clients_away());
        tokio::select! {
            biased;
            _ = tokio::time::timeout(MAX_WAIT, decided) => {}
            Ok(_) = stopping.wait_for(|stopping| *stopping) => return Err(Error::Stopped.into()),
        }
        obstacle(gate.get(), method).map_or(Ok(()), |reason| Err(unavailable(reason)))
    }
}
