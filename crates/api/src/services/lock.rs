//! `v3lockpb.Lock`: mutexes held by leases.

use std::rc::Rc;

use bytes::Bytes;
use conclave_state::state::{self, Request};
use conclave_wire::{
    conclave::raft::v1::command,
    etcdserverpb as pb,
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse},
};

use super::kv::response_with_header;
use crate::{
    Api,
    pipeline::{codec, metadata::Metadata, status::Status},
    wait_queue::{
        acquire,
        errors::etcd_status,
        options::{AcquireKind, AcquireOptions},
        reads,
    },
};

pub(crate) async fn lock(api: &Rc<Api>, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: LockRequest = codec::decode(message)?;
    let metadata = reads::authorize_queue(api, metadata, &request.name).await.map_err(etcd_status)?;
    let options = AcquireOptions {
        name: request.name,
        lease: request.lease,
        value: Bytes::new(),
        kind: AcquireKind::EtcdLock,
        releases: Vec::new(),
        client_cleans_up: false,
    };
    let acquisition = acquire::enter_and_wait(api, metadata, options).await?;
    Ok(codec::encode(&LockResponse { header: Some(acquisition.reached), key: acquisition.waiter.key }))
}

/// Deletes the key without checking its holder or that it is a lock, as etcd does.
pub(crate) async fn unlock(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: UnlockRequest = codec::decode(message)?;
    let delete = pb::DeleteRangeRequest { key: request.key, ..Default::default() };
    state::check_delete_range(&delete).map_err(etcd_status)?;
    let caller = api.permit(&metadata, &Request::DeleteRange(&delete)).await.map_err(etcd_status)?;
    let command = command::Kind::DeleteRange(delete);
    let response = api.propose_write(&metadata, caller, command, Bytes::new()).await.map_err(etcd_status)?;
    Ok(codec::encode(&UnlockResponse { header: response_with_header!(api, response, DeleteRange).header }))
}
