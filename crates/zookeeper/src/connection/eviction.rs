//! Keeps clients that never log in from using up `--zookeeper-max-sessions`.
//!
//! ZooKeeper's handshake opens a session before the client can authenticate. A client is *unverified* until it has
//! shown valid credentials. A handshake that finds no free session calls [`make_room`], and an unverified connection
//! that closes calls [`release`].
//!
//! A legitimate client that reconnects is also unverified until it logs in again. Ending its session would delete its
//! ephemeral znodes, and so release its locks. A session with ephemeral znodes is therefore never evicted.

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
    // The close is proposed as write number 1 of this connection, which `generation` identifies. So the state machine
    // ignores it if the client has meanwhile logged in and written, or moved to another connection.
    let Ok(closing) = worker.handle.zk_close(Order { session, generation, sequence: 1 }) else { return false };
    matches!(closing.await, Ok(WriteOutcome::Applied { .. }))
}
