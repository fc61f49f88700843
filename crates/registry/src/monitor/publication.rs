//! Publishes and withdraws the service record of a health check.
//!
//! A client stores a check's *definition* at `conclave/checks/SERVICE/ADDRESS`, with the record inside it. While the
//! check passes, the leader keeps a copy of that record at `SERVICE/ADDRESS`, on the definition's lease.
//!
//! Every write compares the revision of the check's definition, so a check that was changed or removed writes nothing.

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
    conclave::raft::v1::{LeaseRevoke, command::Kind},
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

/// The feature level needed to publish. Below it, a member that never withdraws records could become the leader.
const REQUIRED_LEVEL: u32 = 2;
const DEFAULT_WITHDRAW_AFTER_MS: u64 = 10_000;

/// How long a check may fail before its record is deleted (withdrawn), and before the check itself is (removed).
#[derive(Deserialize)]
struct Limits {
    withdraw_after_ms: Option<u64>,
    remove_after_ms: Option<u64>,
}

pub(super) struct Publication {
    definition: KeyValue,
    key: Bytes,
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
        Ok(Some(Self { definition: definition.clone(), key, record, limits }))
    }

    fn stored(&self, handle: &Handle) -> Option<KeyValue> {
        mvcc::get(&handle.read_view().view, &self.key)
    }

    pub(super) fn is_published(&self, handle: &Handle) -> bool {
        self.stored(handle).is_some()
    }

    pub(super) fn is_withdrawal_due(&self, failing_for: Duration) -> bool {
        let limit = Duration::from_millis(self.limits.withdraw_after_ms.unwrap_or(DEFAULT_WITHDRAW_AFTER_MS));
        failing_for >= limit || self.is_removal_due(failing_for)
    }

    pub(super) fn is_removal_due(&self, failing_for: Duration) -> bool {
        self.limits.remove_after_ms.is_some_and(|ms| failing_for >= Duration::from_millis(ms))
    }

    pub(super) async fn publish(&self, registry: &Registry, handle: &Handle) -> Result<(), Error> {
        // A record that is older than the definition may have the contents of a former definition.
        let is_up_to_date = self.stored(handle).is_some_and(|kv| kv.mod_revision > self.definition.mod_revision);
        if is_up_to_date {
            return Ok(());
        }
        if handle.agreed_versions().level < REQUIRED_LEVEL {
            return Err(Error::NotCapable);
        }

        let put = pb::PutRequest {
            key: self.key.clone(),
            value: self.record.clone(),
            lease: self.definition.lease,
            ..Default::default()
        };
        let command = self.guarded(None, Request::RequestPut(put));
        match propose(handle, command.clone()).await {
            // A recovered instance must return to service even in a full store, so retry as an essential write, which
            // is exempt from the quota. Each member has an *allowance*, a limited number of bytes, for such writes.
            //
            // The exemption is bounded, because each record needs a definition and a full store accepts no new ones.
            // A full prefix quota gets no exemption: definitions are under another prefix, so clients could add more.
            Err(Error::NoSpace) if registry.has_allowance() => {
                propose_essential(handle, &handle.read_view(), command).await?;
            }
            outcome => outcome?,
        }
        registry.charge_or_reset_allowance(handle, self.record.len());
        Ok(())
    }

    pub(super) async fn withdraw(&self, handle: &Handle) -> Result<(), Error> {
        // A record on another lease belongs to a live registration of the same address.
        let Some(published) = self.stored(handle).filter(|kv| kv.lease == self.definition.lease) else { return Ok(()) };
        // A healthy instance that was registered through the registry may have the same key. Its own record stays,
        // because the leader would only restore it. Any other value may name the address that has failed.
        let managed =
            InstanceKey::from_endpoint(&self.key).and_then(|key| store::registration(&handle.read_view(), &key));
        if managed
            .is_some_and(|instance| instance.health().is_healthy() && published.value == record::encode(&instance))
        {
            return Ok(());
        }
        propose(handle, self.guarded(Some(&published), delete(&self.key))).await
    }

    /// Deletes the check, and revokes its lease unless that has other keys.
    pub(super) async fn remove(&self, handle: &Handle) -> Result<(), Error> {
        let handle = handle.clone();
        let deletion = self.guarded(None, delete(&self.definition.key));
        let id = self.definition.lease;

        // This method runs in the check's task, which is aborted once the definition is deleted. A separate task
        // survives to revoke the lease.
        let removal = tokio::task::spawn_local(async move {
            propose(&handle, deletion).await?;
            let is_unused =
                id != 0 && lease::attached_keys(&handle.read_view().view, &[LeaseId(id)], &[], 1).is_empty();
            if is_unused { propose(&handle, Kind::LeaseRevoke(LeaseRevoke { id })).await } else { Ok(()) }
        });
        removal.await.unwrap_or(Err(Error::Stopped))
    }

    /// A transaction that runs `request` unless the definition or `unchanged` has changed.
    fn guarded(&self, unchanged: Option<&KeyValue>, request: Request) -> Kind {
        let compare = unchanged.into_iter().chain([&self.definition]);
        let compare =
            compare.map(|kv| is(&kv.key, CompareTarget::Mod, TargetUnion::ModRevision(kv.mod_revision))).collect();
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
