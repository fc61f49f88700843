//! Tracks the deadlines of ZooKeeper sessions like those of leases.
//!
//! Each generation of a session counts as a new grant, so an expiry that is in flight does not end a session that has
//! resumed. Sessions get no checkpoints: as in ZooKeeper, a new leader restarts every timeout.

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
    let action = (!generations.is_empty()).then_some(Action::Expire(ZkExpire { generations }))?;
    Some(Kind::Zookeeper(ZkCommand { time_ms: 0, action: Some(action) }))
}
