//! Publishes and withdraws the service record of a health check.
//!
//! A client stores a check's *definition* at `conclave/checks/SERVICE/ADDRESS`, with the record inside it. While the
//! check passes, the leader keeps a copy of that record at `SERVICE/ADDRESS`, on the definition's lease.
//!
//! If the check keeps failing, the leader *withdraws* the record by deleting that copy. Later it may *remove* the check
//! by deleting the definition. Every put and delete is conditional on the definition's revision, so a check that was
//! changed or removed meanwhile writes no key.

use std::time::Duration;

use bytes::Bytes;
use conclave_node::handle::Handle;
use conclave_state::{
    error::Error,
    lease, mvcc,
    session::requests::{is, ops},
};
use conclave_storage::types::LeaseId;
use conclave_wire::{
    conclave::{
        admin::v1::ending::Cause,
        raft::v1::{LeaseRevoke, command::Kind},
    },
    etcdserverpb::{
        self as pb,
        compare::{CompareTarget, TargetUnion},
        request_op::Request,
    },
    mvccpb::KeyValue,
};
use serde::Deserialize;

use crate::{
    CHECKS_PREFIX, InstanceKey, Registry, checked_record, is_reserved, probe::InvalidCheck, propose_essential, record,
    store, system_caller,
};

const DEFAULT_WITHDRAW_AFTER_MS: u64 = 10_000;

/// How long a check may fail before its record is deleted (withdrawn), and before the check itself is (removed).
#[derive(Deserialize)]
struct Limits {
    withdraw_after_ms: Option<u64>,
    remove_after_ms: Option<u64>,
}

/// The record that one version of a check's definition publishes.
pub(super) struct Publication {
    definition: KeyValue,
    /// `SERVICE/ADDRESS`.
    record_key: Bytes,
    record: Bytes,
    limits: Limits,
}

impl Publication {
    /// Returns `None` for a check that only renews its lease.
    pub(super) fn parse(definition: &KeyValue) -> Result<Option<Self>, InvalidCheck> {
        let Some(record) = checked_record(&definition.value) else {
            return if definition.lease == 0 { Err(InvalidCheck::NoRecordOrLease) } else { Ok(None) };
        };
        let key = definition.key.slice(CHECKS_PREFIX.len()..);
        if key.is_empty() || key.starts_with(CHECKS_PREFIX) || is_reserved(&key) {
            return Err(InvalidCheck::Key);
        }
        let limits = serde_json::from_slice(&definition.value)?;
        Ok(Some(Self { definition: definition.clone(), record_key: key, record, limits }))
    }

    fn stored_record(&self, handle: &Handle) -> Option<KeyValue> {
        mvcc::get(&handle.read_view().view, &self.record_key)
    }

    pub(super) fn is_published(&self, handle: &Handle) -> bool {
        self.stored_record(handle).is_some()
    }

    pub(super) fn is_withdrawal_due(&self, failing_for: Duration) -> bool {
        let limit = Duration::from_millis(self.limits.withdraw_after_ms.unwrap_or(DEFAULT_WITHDRAW_AFTER_MS));
        failing_for >= limit || self.is_removal_due(failing_for)
    }

    pub(super) fn is_removal_due(&self, failing_for: Duration) -> bool {
        self.limits.remove_after_ms.is_some_and(|ms| failing_for >= Duration::from_millis(ms))
    }

    /// Writes the record, unless it was already written after the definition.
    pub(super) async fn publish(&self, registry: &Registry, handle: &Handle) -> Result<(), Error> {
        // A record that is older than the definition may have the contents of a former definition.
        let is_up_to_date = self.stored_record(handle).is_some_and(|kv| kv.mod_revision > self.definition.mod_revision);
        if is_up_to_date {
            return Ok(());
        }

        let put = pb::PutRequest {
            key: self.record_key.clone(),
            value: self.record.clone(),
            lease: self.definition.lease,
            ..Default::default()
        };
        let command = self.txn_if_unchanged(None, Request::RequestPut(put));
        match propose(handle, command.clone()).await {
            // A recovered instance must return to service even in a full store, so retry as an essential write, which
            // is exempt from the quota. Each member has an *allowance*, a limited number of bytes, for such writes.
            //
            // The exemption is bounded, because each record needs a definition and a full store accepts no new ones.
            // A full prefix quota gets no exemption: definitions are under another prefix, so clients could add more.
            Err(Error::NoSpace) if registry.has_allowance() => {
                propose_essential(handle, &handle.read_view(), None, command).await?;
            }
            outcome => outcome?,
        }
        // The write counts against the allowance only during an alarm.
        registry.charge_or_reset_allowance(handle, self.record.len());
        Ok(())
    }

    /// Deletes the record, unless another registration owns it. `reason` is that of the last failed probe.
    pub(super) async fn withdraw(&self, handle: &Handle, reason: &str) -> Result<(), Error> {
        // A record on another lease belongs to a live registration of the same address.
        let Some(published) = self.stored_record(handle).filter(|kv| kv.lease == self.definition.lease) else {
            return Ok(());
        };

        // A *managed* instance, one registered through the Registry API, may publish under the same key. If it is
        // healthy and the stored value is its record, the leader would only restore a deleted key. Any other value may
        // name the address that has failed, and must go.
        let managed =
            InstanceKey::from_endpoint(&self.record_key).and_then(|key| store::registration(&handle.read_view(), &key));
        let belongs_to_healthy_instance = managed
            .is_some_and(|instance| instance.health().is_healthy() && published.value == record::encode(&instance));
        if belongs_to_healthy_instance {
            return Ok(());
        }

        let deletion = self.txn_if_unchanged(Some(&published), delete(&self.record_key));
        let note = handle.ending_note(Cause::FailedCheck, reason);
        handle.propose_noted(system_caller(&handle.read_view()), note, deletion, Bytes::new()).await.map(drop)
    }

    /// Deletes the check, and revokes its lease unless that has other keys.
    pub(super) async fn remove(&self, handle: &Handle) -> Result<(), Error> {
        let handle = handle.clone();
        let deletion = self.txn_if_unchanged(None, delete(&self.definition.key));
        let id = self.definition.lease;

        // This method runs in the check's task, which is aborted once the definition is deleted. A separate task
        // survives to revoke the lease.
        let removal = tokio::task::spawn_local(async move {
            propose(&handle, deletion).await?;
            let has_lease = id != 0;
            let max_keys = 1;
            let is_unused =
                has_lease && lease::attached_keys(&handle.read_view().view, &[LeaseId(id)], &[], max_keys).is_empty();
            if is_unused { propose(&handle, Kind::LeaseRevoke(LeaseRevoke { id })).await } else { Ok(()) }
        });
        removal.await.unwrap_or(Err(Error::Stopped))
    }

    /// Builds a transaction that runs `request` only if the definition, and `record` if given, are still as they were
    /// read.
    fn txn_if_unchanged(&self, record: Option<&KeyValue>, request: Request) -> Kind {
        let is_unchanged = |kv: &KeyValue| is(&kv.key, CompareTarget::Mod, TargetUnion::ModRevision(kv.mod_revision));
        let compare = record.into_iter().chain([&self.definition]).map(is_unchanged).collect();
        Kind::Txn(pb::TxnRequest { compare, success: ops([request]), failure: Vec::new() })
    }
}

fn delete(key: &Bytes) -> Request {
    Request::RequestDeleteRange(pb::DeleteRangeRequest { key: key.clone(), ..Default::default() })
}

async fn propose(handle: &Handle, command: Kind) -> Result<(), Error> {
    let caller = system_caller(&handle.read_view());
    handle.propose_for(caller, command, Bytes::new()).await.map(drop)
}
