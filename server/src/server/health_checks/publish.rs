//! Publishes and withdraws the service record of a health check.
//!
//! Every write compares the revision of the check's definition, so a check that was changed or removed writes nothing.

use std::time::Duration;

use bytes::Bytes;
use conclave_node::handle::Handle;
use conclave_registry::{CHECKS_PREFIX, checked_record, system_caller};
use conclave_state::{
    error::Error,
    lease, mvcc,
    session::requests::{is, ops},
    version,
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

/// A leader of an older level would never withdraw the record.
const REQUIRED_LEVEL: u32 = 2;
const DEFAULT_WITHDRAW_AFTER_MS: u64 = 10_000;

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
    pub(super) fn parse(definition: &KeyValue) -> Result<Option<Self>, String> {
        let Some(record) = checked_record(&definition.value) else {
            return if definition.lease == 0 {
                Err("the check has neither a record nor a lease".to_owned())
            } else {
                Ok(None)
            };
        };
        let key = definition.key.slice(CHECKS_PREFIX.len()..);
        if key.is_empty() || key.starts_with(CHECKS_PREFIX) {
            return Err("the check's key must be conclave/checks/SERVICE/ADDRESS".to_owned());
        }
        let limits = serde_json::from_slice(&definition.value).map_err(|error| error.to_string())?;
        Ok(Some(Self { definition: definition.clone(), key, record, limits }))
    }

    pub(super) async fn passed(&self, handle: &Handle) -> Result<(), Error> {
        let current = mvcc::get(&handle.read_view().view, &self.key);
        if current.is_some_and(|kv| kv.mod_revision > self.definition.mod_revision) {
            return Ok(());
        }
        if version::cluster(&handle.read_view().view).level < REQUIRED_LEVEL {
            return Err(Error::NotCapable);
        }
        let (key, value, lease) = (self.key.clone(), self.record.clone(), self.definition.lease);
        self.write(handle, None, Request::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() })).await
    }

    pub(super) async fn failed(&self, handle: &Handle, failing_for: Duration) -> Result<(), Error> {
        let reached = |ms| failing_for >= Duration::from_millis(ms);
        let delete = |key: &Bytes| {
            Request::RequestDeleteRange(pb::DeleteRangeRequest { key: key.clone(), ..Default::default() })
        };
        let (id, remove) = (self.definition.lease, self.limits.remove_after_ms.is_some_and(reached));
        // A record on another lease belongs to a live registration of the same address.
        let published = mvcc::get(&handle.read_view().view, &self.key).filter(|kv| kv.lease == id);
        if published.is_some()
            && (remove || reached(self.limits.withdraw_after_ms.unwrap_or(DEFAULT_WITHDRAW_AFTER_MS)))
        {
            self.write(handle, published.as_ref(), delete(&self.key)).await?;
        }
        if remove {
            self.write(handle, None, delete(&self.definition.key)).await?;
            if id != 0 && lease::held(&handle.read_view().view, &[LeaseId(id)], &[], 1).is_empty() {
                propose(handle, Kind::LeaseRevoke(LeaseRevoke { id })).await?;
            }
        }
        Ok(())
    }

    async fn write(&self, handle: &Handle, unchanged: Option<&KeyValue>, request: Request) -> Result<(), Error> {
        let compare = unchanged.into_iter().chain([&self.definition]);
        let compare =
            compare.map(|kv| is(&kv.key, CompareTarget::Mod, TargetUnion::ModRevision(kv.mod_revision))).collect();
        propose(handle, Kind::Txn(pb::TxnRequest { compare, success: ops([request]), failure: Vec::new() })).await
    }
}

async fn propose(handle: &Handle, command: Kind) -> Result<(), Error> {
    let caller = system_caller(&handle.read_view());
    handle.propose_for(caller, command, Bytes::new()).await.map(drop)
}
