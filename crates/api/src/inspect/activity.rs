//! Inspect.Activity: reports this member's busiest clients and key prefixes.
//!
//! The handler asks the watch stage for a *census*, the list of all current watchers, and combines it with the request
//! counts. Waiting for the census blocks, so that part runs on the reader pool.

use std::{
    sync::{Arc, mpsc},
    time::Duration,
};

use bytes::Bytes;
use conclave_state::{error::Error, watch::Input};
use conclave_wire::conclave::admin::v1 as pb;

use crate::{
    Api,
    pipeline::{codec, status::Status},
};

const CENSUS_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn report(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let _: pb::ActivityRequest = codec::decode(message)?;
    let (reply, census) = mpsc::sync_channel(1);
    if !api.handle.watch_inbox().send(Input::Census { reply }) {
        return Err(Error::RequestTooManyRequests.into());
    }
    let admission = Arc::clone(&api.admission);
    let header = Some(api.current_header());
    let report = api
        .readers
        .run(move || census.recv_timeout(CENSUS_TIMEOUT).map(|watchers| admission.activity.report(&watchers)));
    let report = report.await?.map_err(|_| Error::Timeout)?;
    Ok(codec::encode(&pb::ActivityResponse { header, ..report }))
}
