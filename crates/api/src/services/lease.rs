//! Leases: grant, revoke, time to live, list.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use bytes::Bytes;
use conclave_state::{
    error::Error,
    lease,
    memory::{Budget, Pool},
    mvcc::ReadView,
    state::{self, Request},
};
use conclave_storage::types::LeaseId;
use conclave_wire::{
    conclave::{
        raft::v1::{Caller, LeaseGrant, LeaseRevoke, Note, command},
        v1::ClientProcess,
    },
    etcdserverpb as pb,
};

use super::kv::response_with_header;
use crate::{
    Api,
    pipeline::{
        codec::{self, Encoded},
        metadata::Metadata,
        note,
        status::Status,
    },
    policy::{
        anonymous::is_anonymous,
        authz::Consistency,
        budget::{BuildError, UNKNOWN_REPLY_BYTES},
    },
};

/// The lease ID with which a grant leaves the choice to the server.
const ANY_ID: i64 = 0;

/// Grants a lease. The pipeline has already authorized the call and set `metadata.caller`.
pub(crate) async fn grant(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::LeaseGrantRequest = codec::decode(message)?;
    // A grant counts as one of the connection's in-flight writes, but has no payload bytes to charge.
    let _in_flight = metadata.admit_write(api, 0)?;
    Ok(codec::encode(
        &grant_clamped(api, &metadata, request, metadata.caller.clone(), metadata.idempotency.clone()).await?,
    ))
}

/// Grants a lease of `ttl` seconds for a request that needs one but names none.
pub(crate) async fn grant_any(api: &Api, metadata: &Metadata, ttl: i64) -> Result<i64, Error> {
    let caller = api.permit(metadata, &Request::AnyUser).await?;
    Ok(grant_clamped(api, metadata, pb::LeaseGrantRequest { ttl, id: ANY_ID }, caller, Bytes::new()).await?.id)
}

/// Grants the lease of a new session. `metadata` must have its caller.
pub(crate) async fn grant_for_session(
    api: &Api,
    metadata: &Metadata,
    process: Option<&ClientProcess>,
    ttl_ms: i64,
) -> Result<LeaseId, Error> {
    let note = api.handle.note(|| Note { client: Some(note::session_owner(metadata, process)), ..Note::default() });
    Ok(LeaseId(grant_ms(api, ANY_ID, ttl_ms, metadata.caller.clone(), note, Bytes::new()).await?.id))
}

/// Grants a lease whose TTL is in seconds, after raising it to the minimum for the election timeout.
async fn grant_clamped(
    api: &Api,
    metadata: &Metadata,
    request: pb::LeaseGrantRequest,
    caller: Option<Caller>,
    idempotency: Bytes,
) -> Result<pb::LeaseGrantResponse, Error> {
    let election_ms = u64::try_from(api.limits.election_timeout.as_millis()).expect("election timeouts are below 50 s");
    let note = api.handle.note(|| note::of_request(metadata, caller.as_ref()));
    grant_ms(api, request.id, lease::clamp_ttl(request.ttl, election_ms)?, caller, note, idempotency).await
}

async fn grant_ms(
    api: &Api,
    id: i64,
    ttl_ms: i64,
    caller: Option<Caller>,
    note: Option<Box<Note>>,
    idempotency: Bytes,
) -> Result<pb::LeaseGrantResponse, Error> {
    // In-flight grants are not counted, so the limit can be exceeded by the maximum number of in-flight writes.
    if api.handle.stats().leases.load(Relaxed) >= api.limits.max_leases {
        return Err(Error::TooManyLeases);
    }
    // The ID is chosen before proposing, so that all members grant the same one.
    let id = match id {
        ANY_ID if idempotency.is_empty() => random_positive_id(api),
        // A retry must ask for the same ID, so derive it from the idempotency key. The anonymous user is left out,
        // because the retry may reach a member without one.
        ANY_ID => state::lease_id_for(caller.as_ref().filter(|caller| !is_anonymous(caller)), &idempotency).0,
        id => id,
    };
    let command = command::Kind::LeaseGrant(LeaseGrant { id, ttl_ms });
    let response = api.handle.propose_noted(caller, note, command, idempotency).await?;
    Ok(response_with_header!(api, response, LeaseGrant))
}

fn random_positive_id(api: &Api) -> i64 {
    loop {
        let id = api.handle.random().cast_signed() & i64::MAX;
        if id != 0 {
            return id;
        }
    }
}

pub(crate) async fn revoke(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::LeaseRevokeRequest = codec::decode(message)?;
    Ok(codec::encode(&revoke_by_id(api, &metadata, LeaseId(request.id)).await?))
}

/// Revokes a lease and deletes its keys.
pub(crate) async fn revoke_by_id(
    api: &Api,
    metadata: &Metadata,
    id: LeaseId,
) -> Result<pb::LeaseRevokeResponse, Error> {
    let caller = api.permit(metadata, &Request::WriteLease(id)).await?;
    let command = command::Kind::LeaseRevoke(LeaseRevoke { id: id.0 });
    let response = api.propose_write(metadata, caller, command, metadata.idempotency.clone()).await?;
    Ok(response_with_header!(api, response, LeaseRevoke))
}

pub(crate) async fn time_to_live(api: &Api, message: Bytes, metadata: Metadata) -> Result<Encoded, Status> {
    let request: pb::LeaseTimeToLiveRequest = codec::decode(message)?;
    let id = LeaseId(request.id);
    let requested = if request.keys { Request::ReadLease(id) } else { Request::AnyUser };
    api.permit(&metadata, &requested).await?;
    let lease = api.handle.lease_remaining(id).await?;
    // Listing the keys needs a linearizable view. Authorize again in that view, because keys that the caller may not
    // read could have been attached since the check above.
    let consistency = if request.keys { Consistency::Linearizable } else { Consistency::Serializable };
    let view = api.permit_read(&metadata, consistency, &requested).await?;

    let mut response = pb::LeaseTimeToLiveResponse {
        header: Some(api.header(view.position.revision, api.handle.status().term)),
        id: request.id,
        // etcd's value for a lease that does not exist.
        ttl: -1,
        ..Default::default()
    };
    if let Some(lease) = lease {
        response.ttl = lease.remaining_ms / 1000;
        response.granted_ttl = lease.granted_ms / 1000;
        if request.keys {
            return api
                .build_on_reader_pool(UNKNOWN_REPLY_BYTES, move |memory| with_keys(response.clone(), &view, memory))
                .await;
        }
    }
    Ok(codec::encode(&response).into())
}

/// Adds the lease's keys to the response, and encodes it. Each key is charged to `memory` twice as it is read, because
/// the list and its encoding briefly exist together. Only the encoding stays charged.
fn with_keys(
    mut response: pb::LeaseTimeToLiveResponse,
    view: &ReadView,
    memory: &Budget,
) -> Result<Encoded, BuildError> {
    const KEYS_PER_READ: usize = 32;
    let mut charge = memory.empty(Pool::Replies);
    let mut from = Vec::new();
    loop {
        let keys = lease::attached_keys(&view.view, &[LeaseId(response.id)], &from, KEYS_PER_READ);
        let Some((_, last)) = keys.last() else { break };
        // Continue at the smallest key after `last`.
        from = [&last[..], &[0]].concat();

        let key_bytes: usize = keys.iter().map(|(_, key)| size_of::<Bytes>() + key.len()).sum();
        charge.grow_to(charge.bytes() + 2 * key_bytes)?;
        response.keys.extend(keys.into_iter().map(|(_, key)| key));
    }
    let reply = codec::encode(&response);
    codec::check_length(reply.len())?;
    charge.set(reply.len());
    Ok(Encoded::from(reply).with_charge(Some(charge)))
}

pub(crate) async fn leases(api: &Api, message: Bytes, metadata: Metadata) -> Result<Encoded, Status> {
    let _: pb::LeaseLeasesRequest = codec::decode(message)?;
    let caller = api.permit(&metadata, &Request::AnyUser).await?;
    let view = api.handle.linearizable().await?;
    if view.is_auth_enabled {
        let view = Arc::clone(&view);
        // This check reads the keys of all leases, so it runs on a reader thread.
        let checked = move || state::authorize(&view.view, caller.as_ref(), &Request::ReadLeases);
        api.readers.run(checked).await??;
    }

    let handle = api.handle.clone();
    let header = Some(api.current_header());
    // The lists of IDs are built inside the closure, so that a call holds no large list while it waits to run.
    api.build_on_reader_pool(UNKNOWN_REPLY_BYTES, move |memory| {
        // Only the leader knows which lease expires first; etcd's followers list them in no order.
        let by_expiry = handle.leases_by_time().unwrap_or_default();
        let ids = in_expiry_order(by_expiry, lease::all(&view.view).into_iter().map(|(id, _)| id).collect());
        let leases = ids.into_iter().map(|id| pb::LeaseStatus { id: id.0 }).collect();
        let reply = codec::encode(&pb::LeaseLeasesResponse { header, leases });
        codec::check_length(reply.len())?;
        let charge = memory.charge(Pool::Replies, reply.len())?;
        Ok(Encoded::from(reply).with_charge(Some(charge)))
    })
    .await
}

/// Returns exactly the leases in `existing`: first those that `by_expiry` lists, in its order, and then the rest by ID.
///
/// `existing` comes from a view of the store, and `by_expiry` from the leader's lease timers. They can differ, because
/// the timers see grants and revocations slightly later than readers and watchers do.
fn in_expiry_order(by_expiry: Vec<LeaseId>, mut existing: BTreeSet<LeaseId>) -> Vec<LeaseId> {
    let mut ids: Vec<_> = by_expiry.into_iter().filter(|id| existing.remove(id)).collect();
    ids.extend(existing);
    ids
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The timers have seen neither the revocation of lease 100 nor the grant of lease 2.
    #[test]
    fn only_leases_in_the_read_view_are_listed() {
        let ids = |ids: &[i64]| ids.iter().copied().map(LeaseId).collect::<Vec<_>>();
        let existing = ids(&[1, 2, 3]).into_iter().collect();
        assert_eq!(in_expiry_order(ids(&[3, 100, 1]), existing), ids(&[3, 1, 2]));
    }
}
