//! Tracks the deadlines of ZooKeeper sessions like those of leases.
//!
//! The leader's `Lessor` keeps the sessions in a second [`Expiry`], the type that holds lease deadlines. The functions
//! here translate between the two: a session's ID serves as the lease ID, and its timeout as the TTL.
//!
//! A session gets a new *generation* each time its client attaches to it. The generation takes the place of the log
//! index that identifies a lease's grant. Suppose that the leader proposes to expire generation 3, but the client's
//! reconnect is applied first. The expiry then names an old generation, and does not end the resumed session.
//!
//! A session's remaining time is never recorded in the log: as in ZooKeeper, a new leader restarts every timeout.

use std::collections::BTreeMap;

use conclave_state::{
    lease::{EXPIRY_BATCH, Expiry, Grant, StoredLease},
    znode::{Attached, SessionChange},
};
use conclave_storage::types::{LeaseId, LogIndex};
use conclave_wire::conclave::raft::v1::{ZkCommand, ZkExpire, command::Kind, zk_command::Action};

pub(super) fn as_lease(attached: Attached) -> (LeaseId, StoredLease) {
    let grant = Grant { ttl_ms: attached.timeout_ms.into(), index: LogIndex(attached.generation) };
    (LeaseId(attached.session), StoredLease { grant, remaining_ms: None })
}

/// Updates the deadlines after a change of a session was applied.
pub(super) fn follow(expiry: &mut Expiry, change: SessionChange, now_ms: u64) {
    match change {
        SessionChange::Attached(attached) => {
            let (id, lease) = as_lease(attached);
            expiry.granted(id, lease.grant, now_ms);
        }
        SessionChange::Ended { session, .. } => expiry.revoked(LeaseId(session)),
    }
}

/// Returns the command that ends the next batch of expired sessions.
pub(super) fn take_expired(expiry: &mut Expiry, now_ms: u64) -> Option<Kind> {
    let expired = expiry.take_expired(now_ms, EXPIRY_BATCH).into_iter();
    let generations: BTreeMap<_, _> = expired.map(|(id, generation)| (id.0, generation.0)).collect();
    if generations.is_empty() {
        return None;
    }

    let action = Action::Expire(ZkExpire { generations });
    Some(Kind::Zookeeper(ZkCommand { time_ms: 0, action: Some(action) }))
}
