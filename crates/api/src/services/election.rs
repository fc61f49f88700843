//! The `v3electionpb.Election` service: elects and observes leaders.
//!
//! Each candidate has a key in the election's wait queue, and the oldest key is the leader's. To *proclaim* is to change its value.

use std::rc::Rc;

use bytes::Bytes;
use conclave_state::{error::Error, mvcc::KeyRange, state::Request};
use conclave_storage::types::Revision;
use conclave_wire::{
    etcdserverpb::ResponseHeader,
    mvccpb::{KeyValue, event::EventType},
    v3electionpb::{
        CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
        ResignRequest, ResignResponse,
    },
};

use crate::{
    Api,
    pipeline::{
        codec,
        metadata::Metadata,
        status::Status,
        streams::{Outgoing, Requests},
    },
    wait_queue::{
        acquire,
        errors::{etcd_status, retry_transient},
        options::{AcquireKind, AcquireOptions},
        reads,
        waiter_key::{self, WaiterKey},
        watcher::{EventFilter, InternalWatcher},
    },
};

/// As in etcd, success does not imply that the key still exists. A candidate whose lease expired while waiting finds
/// out when it proclaims.
pub(crate) async fn campaign(api: &Rc<Api>, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let CampaignRequest { name, lease, value } = codec::decode(message)?;
    let metadata = reads::authorize_queue(api, metadata, &name).await.map_err(etcd_status)?;
    let options = AcquireOptions {
        name: name.clone(),
        lease,
        value,
        kind: AcquireKind::Election,
        releases: Vec::new(),
        client_cleans_up: false,
    };
    let acquisition = acquire::enter_and_wait(api, metadata, options).await?;
    let WaiterKey { key, revision, lease, .. } = acquisition.waiter;
    let leader = LeaderKey { name, key, rev: revision.0, lease };
    Ok(codec::encode(&CampaignResponse { header: Some(acquisition.entered), leader: Some(leader) }))
}

pub(crate) async fn proclaim(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: ProclaimRequest = codec::decode(message)?;
    let leader = request.leader.ok_or(Error::LeaderNotGiven)?;
    // The client names the key with which it claims to lead. `proclaim` fails if that key is gone.
    let waiter = WaiterKey::resumed(api, &metadata, leader).await?;
    let header = waiter.proclaim(api, &metadata, request.value).await.map_err(etcd_status)?;
    Ok(codec::encode(&ProclaimResponse { header: Some(header) }))
}

/// Succeeds even if the caller is no longer the leader.
pub(crate) async fn resign(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: ResignRequest = codec::decode(message)?;
    let leader = request.leader.ok_or(Error::LeaderNotGiven)?;
    let header = waiter_key::resign(api, &metadata, &leader.key, Revision(leader.rev)).await.map_err(etcd_status)?;
    Ok(codec::encode(&ResignResponse { header: Some(header) }))
}

pub(crate) async fn leader(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: LeaderRequest = codec::decode(message)?;
    let view = reads::permit_queue_read(api, &metadata, &request.name).await.map_err(etcd_status)?;
    let header = api.header(view.position.revision, api.handle.status().term);
    let kv =
        reads::head(api, &metadata, view, &request.name).await.map_err(etcd_status)?.ok_or(Error::ElectionNoLeader)?;
    Ok(codec::encode(&LeaderResponse { header: Some(header), kv: Some(kv) }))
}

/// Streams each leader and its proclamations in order. A slow client may miss superseded values, but never the newest.
pub(crate) async fn observe(
    api: &Api,
    mut messages: Requests,
    metadata: &Metadata,
    out: &Outgoing,
) -> Result<(), Status> {
    let message = messages.next().await?.ok_or(Status::new(conclave_state::error::Code::Internal, "EOF"))?;
    let request: LeaderRequest = codec::decode_streamed(message)?;
    let metadata = &reads::authorize_queue(api, metadata.clone(), &request.name).await.map_err(etcd_status)?;
    let queue = waiter_key::prefix_range(&waiter_key::queue_prefix(&request.name));
    let read = Request::Range { key: &queue.key, range_end: &queue.range_end };
    let leaders = send_leaders(api, metadata, &request.name, &read, out);
    api.while_permitted(metadata, &read, leaders).await.map_err(etcd_status)
}

/// `read` is the access that observing the election needs.
async fn send_leaders(
    api: &Api,
    metadata: &Metadata,
    name: &Bytes,
    read: &Request<'_>,
    out: &Outgoing,
) -> Result<(), Error> {
    let send = async |header, kv| -> Result<(), Error> {
        // The value may be newer than the last check of `while_permitted`.
        api.check_access(metadata, read)?;
        out.send(codec::encode(&LeaderResponse { header: Some(header), kv: Some(kv) })).await;
        Ok(())
    };
    loop {
        let (header, kv) = wait_for_leader(api, metadata, name).await?;
        let key = kv.key.clone();
        let seen = Revision(header.revision);
        send(header, kv).await?;

        // Follow this leader's proclamations until its key is deleted. `next` returns `None` if events may have been
        // missed. In both cases, the outer loop looks up the leader again.
        let mut watcher = InternalWatcher::open(api, KeyRange::One(key), seen, EventFilter::Both)?;
        while let Some((header, event)) = watcher.next().await? {
            match event.kv {
                Some(kv) if event.r#type == EventType::Put as i32 => send(header, kv).await?,
                _ => break,
            }
        }
    }
}

/// Returns the current leader, or waits for the first one.
async fn wait_for_leader(api: &Api, metadata: &Metadata, name: &Bytes) -> Result<(ResponseHeader, KeyValue), Error> {
    loop {
        let check = async || {
            let view = api.handle.linearizable().await?;
            Ok((view.position.revision, reads::head(api, metadata, view, name).await?))
        };
        let (seen, head) = retry_transient(check).await?;
        if let Some(kv) = head {
            return Ok((api.header(seen, api.handle.status().term), kv));
        }

        // The queue is empty, so the next key in it is the leader's.
        let mut watcher = InternalWatcher::open(api, waiter_key::queue_range(name), seen, EventFilter::Puts)?;
        if let Some((header, event)) = watcher.next().await?
            && let Some(kv) = event.kv
        {
            return Ok((ResponseHeader { revision: kv.mod_revision, ..header }, kv));
        }
    }
}
