//! *Essential* writes: the server's own writes that must succeed in a full store, such as a failed check or a released
//! lock. They are exempt from quotas and from the NOSPACE alarm.
//!
//! Even a write that only replaces a value adds to the store's history. So each member's registry has an *allowance* of
//! bytes that it may write during an alarm. [`Registry::is_essential`] lists the writes that continue beyond it.
//!
//! A *node* is a machine in Consul's catalog. It is stored as an [`Instance`] too, and its health affects the instances
//! that run on it. An *endpoint record* is the key from which clients read an instance's address.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use conclave_node::{ProposalResult, handle::Handle};
use conclave_state::{error::Error, mvcc::ReadView};
use conclave_wire::conclave::raft::v1::{Note, command::Kind};

use crate::{Change, Instance, NODES_LEVEL, Registry, system_caller};

/// How much one member writes during an alarm to keep health current.
const ALARM_ALLOWANCE_BYTES: usize = 64 << 20;
/// An estimate for the keys and the fixed fields that one change writes.
const CHANGE_OVERHEAD_BYTES: usize = 2 << 10;

/// Proposes a transaction or a lease grant. If there is no space for it, proposes it again, exempt from quotas and from
/// NOSPACE. The caller must bound what it writes in this way.
///
/// # Errors
/// Returns the command's error. Below feature level 4, that includes the lack of space.
pub async fn propose_essential(
    handle: &Handle,
    view: &ReadView,
    note: Option<Box<Note>>,
    command: Kind,
) -> Result<ProposalResult, Error> {
    let refusal = match handle.propose_noted(system_caller(view), note.clone(), command.clone(), Bytes::new()).await {
        Err(refusal @ (Error::NoSpace | Error::PrefixFull)) => refusal,
        outcome => return outcome,
    };

    let exempt = match command {
        Kind::Txn(txn) => Kind::EssentialTxn(txn),
        Kind::LeaseGrant(grant) => Kind::EssentialLeaseGrant(grant),
        _ => return Err(refusal),
    };
    match handle.propose_noted(system_caller(view), note, exempt, Bytes::new()).await {
        Err(Error::UpgradeNotFinalized) => Err(refusal),
        outcome => outcome,
    }
}

impl Registry {
    /// While the allowance lasts, a write is essential if it does not make a stored instance larger, or if it creates
    /// a node in maintenance, which takes the instances of that node out of service.
    ///
    /// Once the allowance is used up, it must also be one of two kinds: a write that takes the instance out of service,
    /// or one that applies a new health of its node. Restoring a deleted endpoint record is neither, because a client
    /// could delete the record any number of times.
    pub(crate) fn is_essential(&self, change: &Change, current: Option<&Instance>, next: &Instance) -> bool {
        let has_allowance = self.has_allowance();
        let Some(current) = current else { return has_allowance && next.is_node() && next.maintenance.is_some() };

        let leaves_service = current.health().is_healthy() && !next.health().is_healthy();
        let follows_node =
            matches!(change, Change::UpdateRecord) && current.published_node_health != next.published_node_health;
        next.text_bytes() <= current.text_bytes() && (has_allowance || leaves_service || follows_node)
    }

    /// Whether an instance that recovers is sure to be stored as healthy.
    pub(crate) fn can_store_recovery(&self, handle: &Handle) -> bool {
        handle.alarms().is_empty() || (self.has_allowance() && handle.agreed_versions().level >= NODES_LEVEL)
    }

    pub(crate) fn has_allowance(&self) -> bool {
        self.written_during_alarm.load(Relaxed) < ALARM_ALLOWANCE_BYTES
    }

    /// Counts a write during an alarm. A write without an alarm restores the whole allowance.
    pub(crate) fn charge_or_reset_allowance(&self, handle: &Handle, written_bytes: usize) {
        if handle.alarms().is_empty() {
            self.written_during_alarm.store(0, Relaxed);
        } else {
            self.written_during_alarm.fetch_add(CHANGE_OVERHEAD_BYTES + written_bytes, Relaxed);
        }
    }
}
