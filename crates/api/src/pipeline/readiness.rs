//! Holds calls back while the member must not answer from its state. This comes before authorization, because
//! permissions are part of that state.
//!
//! A member is not ready while its state is wrong or too old, after its removal, or during the replay after a start. In
//! the replay, it first applies its own log (`Running`), and may then need entries from a leader (`NeedsLeader`). The
//! node's readiness *gate* publishes this state, and is open while there is no obstacle.

use std::time::Duration;

use conclave_node::{handle::Handle, runtime::readiness::Readiness};
use conclave_replica::raft::driver::Replay;
use conclave_state::error::{Code, Error};
use tokio::{sync::Mutex, time::sleep};

use super::{metadata::Metadata, status::Status};
use crate::{Api, Method, Shape};

/// Long enough for an election, so that most clients of a restarting member see only a delay.
const MAX_WAIT: Duration = Duration::from_secs(4);
/// The wait of a call that etcd's Go client will repeat on its next endpoint.
const REPEATED_WAIT: Duration = Duration::from_secs(1);
/// The same on a member that is cut off. If the client has no other endpoint, its 100 attempts still outlast
/// [`MAX_WAIT`].
const REPEATED_WAIT_IF_CUT_OFF: Duration = Duration::from_millis(50);

/// etcd's Go client takes this text to mean that a write was never sent, and repeats it (`isSafeRetryMutableRPC`). So it
/// must never answer a call whose handler has run. HTTP/2's `REFUSED_STREAM` would be repeated only once, possibly here.
const NOT_ADMITTED: Status = Status::new(Code::Unavailable, "there is no connection available");

/// How long a client that arrives at a shedding member keeps its connection, at least.
const MIN_STAY: Duration = Duration::from_millis(200);
/// The time between the dismissals of two such clients.
const DISMISSAL_INTERVAL: Duration = Duration::from_millis(20);
/// Held for each [`DISMISSAL_INTERVAL`]. All threads share it.
static DISMISSAL_TURN: Mutex<()> = Mutex::const_new(());

/// This is not etcd's `no leader`, on which its Go client gives up a lease instead of trying another member.
const CUT_OFF: &str = "the member has no leader: it is cut off from the cluster";

/// Returns whether a member that sheds its sessions refuses the call, and ends it if it is open.
///
/// etcd's clients do not repeat a lock request. As in etcd, theirs waits for a leader unless it asks otherwise.
pub(crate) fn is_shed(method: Method, metadata: &Metadata) -> bool {
    match method {
        Method::LockSession | Method::LockAcquire => true,
        Method::Lock | Method::Campaign => metadata.require_leader || metadata.moves_on_drain(),
        _ => false,
    }
}

/// Returns whether this member leads, or can send to the leader. It may hear the leader long before that.
#[must_use]
pub fn reaches_leader(handle: &Handle) -> bool {
    let status = handle.status();
    status.leader.is_some_and(|leader| leader == status.member || handle.connected_for(leader).is_some())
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
    pub(crate) async fn until_streams_must_end(&self) -> Status {
        let gate = self.handle.readiness();
        gate.wait_for(Readiness::turns_clients_away).await;
        unavailable(gate.get().obstacle().unwrap_or("the member was not ready"))
    }

    /// Completes when clients that need the leader should move to another member.
    pub(crate) async fn until_sessions_must_move(&self) -> Status {
        let gate = self.handle.readiness();
        gate.wait_for(Readiness::sheds_sessions).await;
        unavailable(gate.get().obstacle().unwrap_or(CUT_OFF))
    }

    /// Completes when a client that has just made its first call should be told to dial again. Behind an address that
    /// several members share, it may then reach one that can serve.
    pub async fn until_goaway_is_due(&self) {
        let gate = self.handle.readiness();
        if gate.get().sheds_sessions() {
            // Without a quorum, every client comes back at once. Taking turns bounds the rate of their handshakes.
            sleep(MIN_STAY).await;
            let _turn = DISMISSAL_TURN.lock().await;
            if gate.get().sheds_sessions() {
                sleep(DISMISSAL_INTERVAL).await;
            }
        }
        gate.wait_for(Readiness::sheds_sessions).await;
    }

    /// Waits up to [`MAX_WAIT`] until `method` can be served. Fails sooner if the member stops, or if its state is
    /// wrong or too old, so that the client tries another member.
    pub(crate) async fn wait_until_ready(&self, method: Method, metadata: &Metadata) -> Result<(), Status> {
        let gate = self.handle.readiness();
        // Conclave's Go package builds on etcd's client, but chooses the next member by itself.
        let is_repeated =
            metadata.is_from_etcd_go_client && method.shape() == Shape::Unary && !metadata.moves_on_drain();
        let max_wait = match method {
            Method::HealthCheck | Method::HealthList => Duration::ZERO,
            _ if is_repeated && gate.get().is_cut_off => REPEATED_WAIT_IF_CUT_OFF,
            _ if is_repeated => REPEATED_WAIT,
            _ => MAX_WAIT,
        };

        let mut stopping = self.signals.stopping.clone();
        let decided =
            gate.wait_for(|readiness| obstacle(readiness, method).is_none() || readiness.turns_clients_away());
        tokio::select! {
            biased;
            _ = tokio::time::timeout(max_wait, decided) => {}
            Ok(_) = stopping.wait_for(|stopping| *stopping) => return Err(Error::Stopped.into()),
        }

        let Some(reason) = obstacle(gate.get(), method) else { return Ok(()) };
        // These name the reason: the client repeats the reads after any `Unavailable`, and should not repeat a probe.
        let names_reason = matches!(
            method,
            Method::Range
                | Method::Status
                | Method::MemberList
                | Method::Alarm
                | Method::HashKv
                | Method::HealthCheck
                | Method::HealthList
        );
        Err(if is_repeated && !names_reason { NOT_ADMITTED } else { unavailable(reason) })
    }
}
