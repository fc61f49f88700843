//! `conclave.v1.Lock`: locks with fencing tokens, which share their wait queues with etcd clients.

use std::rc::Rc;

use bytes::Bytes;
use conclave_proto::conclave::v1::{AcquireRequest, AcquireResponse, ReleaseRequest, ReleaseResponse};
use conclave_state::{
    error::Error,
    session::{Patience, Rule},
};

use crate::{
    Api,
    pipeline::{codec, metadata::Metadata, status::Status},
    wait_queue::{
        acquire::{self, For, Wish},
        waiter_key,
    },
};

pub(crate) async fn acquire(api: &Rc<Api>, message: Bytes, who: Metadata) -> Result<Bytes, Status> {
    let AcquireRequest { name, session, place: number, value, holders, shared, now, left } = codec::decode(message)?;
    if session == 0 {
        return Err(Error::LeaseNotFound.into());
    }
    if number == 0 {
        return Err(Error::NotAPlace.into());
    }
    let who = waiter_key::begin(api, who, &name).await?;
    let rule = if shared { Rule::Shared } else { Rule::Holders(holders.max(1) as usize) };
    let patience = if now { Patience::None } else { Patience::WhileThere };
    let wish = Wish {
        name,
        lease: session,
        value,
        of: For::Place { number, rule, patience },
        left,
        client_cleans_up: who.client_cleans_up,
    };
    let turn = acquire::stand(api, who, wish).await?;
    let token = turn.place.revision.0;
    Ok(codec::encode(&AcquireResponse { header: Some(turn.reached), key: turn.place.key, token }))
}

pub(crate) async fn release(api: &Api, message: Bytes, who: Metadata) -> Result<Bytes, Status> {
    let left: ReleaseRequest = codec::decode(message)?;
    let reply = waiter_key::release(api, &who, &left).await?;
    Ok(codec::encode(&ReleaseResponse { header: reply.header, released: reply.succeeded }))
}
