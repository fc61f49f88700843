//! The `v3electionpb.Election` service: elects and observes leaders.

use std::rc::Rc;

use bytes::Bytes;
use conclave_proto::{
    etcdserverpb::ResponseHeader,
    mvccpb::{KeyValue, event::EventType},
    v3electionpb::{
        CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
        ResignRequest, ResignResponse,
    },
};
use conclave_state::{error::Error, mvcc::KeyRange};
use conclave_storage::types::Revision;

use crate::{
    Api,
    pipeline::{
        codec,
        metadata::Metadata,
        status::Status,
        streams::{Outgoing, Requests},
    },
    wait_queue::{
        acquire::{self, For, Wish},
        waiter_key::{self, Place, patiently, raw},
        watcher::{Lookout, Of},
    },
};

/// As in etcd, success does not imply that the key still exists. A candidate whose lease expired while waiting finds
/// out when it proclaims.
pub(crate) async fn campaign(api: &Rc<Api>, message: Bytes, who: Metadata) -> Result<Bytes, Status> {
    let CampaignRequest { name, lease, value } = codec::decode(message)?;
    let who = waiter_key::begin(api, who, &name).await.map_err(raw)?;
    let wish = Wish { name: name.clone(), lease, value, of: For::Office, left: Vec::new(), client_cleans_up: false };
    let turn = acquire::stand(api, who, wish).await?;
    let Place { key, revision, lease, .. } = turn.place;
    let leader = LeaderKey { name, key, rev: revision.0, lease };
    Ok(codec::encode(&CampaignResponse { header: Some(turn.entered), leader: Some(leader) }))
}

pub(crate) async fn proclaim(api: &Api, message: Bytes, who: Metadata) -> Result<Bytes, Status> {
    let request: ProclaimRequest = codec::decode(message)?;
    let leader = request.leader.ok_or(Error::LeaderNotGiven)?;
    let place = Place::resumed(api, &who, leader).await?;
    let header = place.proclaim(api, &who, request.value).await.map_err(raw)?;
    Ok(codec::encode(&ProclaimResponse { header: Some(header) }))
}

/// Succeeds even if the caller is no longer the leader.
pub(crate) async fn resign(api: &Api, message: Bytes, who: Metadata) -> Result<Bytes, Status> {
    let request: ResignRequest = codec::decode(message)?;
    let leader = request.leader.ok_or(Error::LeaderNotGiven)?;
    let header = waiter_key::resign(api, &who, &leader.key, Revision(leader.rev)).await.map_err(raw)?;
    Ok(codec::encode(&ResignResponse { header: Some(header) }))
}

pub(crate) async fn leader(api: &Api, message: Bytes, who: Metadata) -> Result<Bytes, Status> {
    let request: LeaderRequest = codec::decode(message)?;
    let view = api.handle.linearizable().await.map_err(raw)?;
    let header = api.header(view.position.revision, api.handle.status().term);
    let kv = waiter_key::head(api, &who, view, &request.name).await.map_err(raw)?.ok_or(Error::ElectionNoLeader)?;
    Ok(codec::encode(&LeaderResponse { header: Some(header), kv: Some(kv) }))
}

/// Streams each leader and its proclamations in order. A slow client may miss superseded values, but never the newest.
pub(crate) async fn observe(api: &Api, mut messages: Requests, who: &Metadata, out: &Outgoing) -> Result<(), Status> {
    let message = messages.next().await?.ok_or(Status::new(conclave_state::error::Code::Internal, "EOF"))?;
    let request: LeaderRequest = codec::decode_streamed(message)?;
    let who = &waiter_key::begin(api, who.clone(), &request.name).await.map_err(raw)?;
    loop {
        let (header, kv) = elected(api, who, &request.name).await.map_err(raw)?;
        let (key, seen) = (kv.key.clone(), Revision(header.revision));
        tell(out, header, kv).await;
        let mut lookout = Lookout::open(api, KeyRange::One(key), seen, Of::Both).map_err(raw)?;
        while let Some((header, event)) = lookout.next().await.map_err(raw)? {
            match event.kv {
                Some(kv) if event.r#type == EventType::Put as i32 => tell(out, header, kv).await,
                _ => break,
            }
        }
    }
}

async fn tell(out: &Outgoing, header: ResponseHeader, kv: KeyValue) {
    out.send(codec::encode(&LeaderResponse { header: Some(header), kv: Some(kv) })).await;
}

/// Returns the current leader, or waits for the first one.
async fn elected(api: &Api, who: &Metadata, name: &Bytes) -> Result<(ResponseHeader, KeyValue), Error> {
    loop {
        let look = async || {
            let view = api.handle.linearizable().await?;
            Ok((view.position.revision, waiter_key::head(api, who, view, name).await?))
        };
        let (seen, head) = patiently(look).await?;
        if let Some(kv) = head {
            return Ok((api.header(seen, api.handle.status().term), kv));
        }
        let mut lookout = Lookout::open(api, waiter_key::line(name), seen, Of::Puts)?;
        if let Some((header, event)) = lookout.next().await?
            && let Some(kv) = event.kv
        {
            return Ok((ResponseHeader { revision: kv.mod_revision, ..header }, kv));
        }
    }
}
