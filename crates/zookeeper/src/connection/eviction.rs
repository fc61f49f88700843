//! Ends the sessions of unverified clients when sessions are scarce, because the protocol opens them before authentication.
//!
//! A client that resumes its session is unverified for a moment too. So a session with ephemeral znodes is never evicted.

use conclave_state::znode::{Attached, Order, WriteOutcome};

use crate::Worker;

/// The connections that one handshake tries to evict.
const MAX_CANDIDATES: usize = 8;

/// Ends the session of one of this member's unverified connections, oldest first. Returns whether it did.
pub(super) async fn make_room(worker: &Worker) -> bool {
    for _ in 0..MAX_CANDIDATES {
        let Some(session) = worker.frontend.registry.take_oldest_unverified() else { break };
        if evict(worker, session).await {
            return true;
        }
    }
    false
}

/// Ends the session that an unverified connection has left, if more than half of all sessions are in use.
pub(super) async fn release(worker: &Worker, session: Attached) {
    if worker.frontend.registry.tree().summary().sessions > worker.options().max_sessions / 2 {
        evict(worker, session).await;
    }
}

/// Returns whether the session was ended. If not, its timeout still applies.
async fn evict(worker: &Worker, Attached { session, generation, .. }: Attached) -> bool {
    if !worker.requires_credentials() || !worker.frontend.registry.tree().ephemerals(session).is_empty() {
        return false;
    }
    // As the connection's first write, this has no effect if the session has written or moved in the meantime.
    let Ok(closing) = worker.handle.zk_close(Order { session, generation, sequence: 1 }) else { return false };
    matches!(closing.await, Ok(WriteOutcome::Applied { .. }))
}
