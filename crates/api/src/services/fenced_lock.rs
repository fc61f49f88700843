//! `conclave.v1.Lock`: locks with fencing tokens, which share their wait queues with etcd clients.
//!
//! A *session* is a lease. The client gives each acquisition a nonzero number, its *place*, so that one session can
//! have several keys in a lock's queue. The fencing token is the create revision of the key. In a request, `now` asks
//! not to wait, and `left` lists earlier keys to release in the same transaction.

use std::rc::Rc;

use bytes::Bytes;
use conclave_state::{
    error::Error,
    session::{Rule, WaitMode},
};
use conclave_wire::conclave::v1::{AcquireRequest, AcquireResponse, ReleaseRequest, ReleaseResponse};

use crate::{
    Api,
    pipeline::{codec, metadata::Metadata, status::Status},
    wait_queue::{
        acquire,
        options::{AcquireKind, AcquireOptions},
        reads, waiter_key,
    },
};

pub(crate) async fn acquire(api: &Rc<Api>, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let AcquireRequest { name, session, place: number, value, holders, shared, now, left: releases } =
        codec::decode(message)?;
    if session == 0 {
        return Err(Error::LeaseNotFound.into());
    }
    if number == 0 {
        return Err(Error::NotAPlace.into());
    }
    let metadata = reads::authorize_queue(api, metadata, &name).await?;
    let rule = if shared { Rule::Shared } else { Rule::Holders(holders.max(1) as usize) };
    let wait_mode = if now { WaitMode::None } else { WaitMode::WhileKeyExists };
    let options = AcquireOptions {
        name,
        lease: session,
        value,
        kind: AcquireKind::NumberedLock { number, rule, wait_mode },
        releases,
        client_cleans_up: metadata.client_cleans_up,
    };
    let acquisition = acquire::enter_and_wait(api, metadata, options).await?;
    let token = acquisition.waiter.revision.0;
    Ok(codec::encode(&AcquireResponse { header: Some(acquisition.reached), key: acquisition.waiter.key, token }))
}

pub(crate) async fn release(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let release: ReleaseRequest = codec::decode(message)?;
    let reply = waiter_key::release(api, &metadata, &release).await?;
    Ok(codec::encode(&ReleaseResponse { header: reply.header, released: reply.succeeded }))
}
