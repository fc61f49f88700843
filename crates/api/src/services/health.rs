//! The gRPC health service. Only the whole server (the empty service name) has a status. It reports serving, except
//! while the member catches up or sheds its sessions, and during a defragmentation with etcd's
//! `StopGRPCServiceOnDefrag` feature gate.

use std::sync::Arc;

use bytes::Bytes;
use conclave_state::error::Code;
use conclave_wire::grpc::health::v1::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
    health_check_response::ServingStatus,
};
use futures::future::OptionFuture;
use tokio::sync::watch::{Receiver, Sender};

use crate::{
    Api,
    pipeline::{
        codec,
        status::Status,
        streams::{Outgoing, Requests},
    },
};

/// Counts, across all runtimes, the calls that mark the server as not serving. Holds `None` if the feature gate is off.
#[derive(Clone, Default)]
pub struct Busy(Option<Arc<Sender<usize>>>);

/// Marks the server as not serving until dropped.
pub(crate) struct NotServingGuard(Arc<Sender<usize>>);

impl Busy {
    /// `reported` is whether the `StopGRPCServiceOnDefrag` feature gate is on.
    #[must_use]
    pub fn new(reported: bool) -> Self {
        Self(reported.then(|| Arc::new(Sender::new(0))))
    }

    pub(crate) fn begin(&self) -> Option<NotServingGuard> {
        let busy = self.0.as_ref()?;
        busy.send_modify(|calls| *calls += 1);
        Some(NotServingGuard(Arc::clone(busy)))
    }
}

impl Drop for NotServingGuard {
    fn drop(&mut self) {
        self.0.send_modify(|calls| *calls -= 1);
    }
}

fn status(api: &Api) -> ServingStatus {
    let is_busy = api.busy.0.as_ref().is_some_and(|busy| *busy.borrow() > 0);
    let readiness = api.handle.readiness().get();
    if is_busy || readiness.is_catching_up || readiness.sheds_sessions() {
        ServingStatus::NotServing
    } else {
        ServingStatus::Serving
    }
}

pub(crate) fn check(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let request: HealthCheckRequest = codec::decode(message)?;
    if !request.service.is_empty() {
        return Err(Status::new(Code::NotFound, "unknown service"));
    }
    Ok(response(status(api)))
}

pub(crate) fn list(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let _: HealthListRequest = codec::decode(message)?;
    let serving = HealthCheckResponse { status: status(api) as i32 };
    Ok(codec::encode(&HealthListResponse { statuses: [(String::new(), serving)].into() }))
}

/// Sends the status immediately and on each change, until the member stops.
pub(crate) async fn watch(api: &Api, mut messages: Requests, out: &Outgoing) -> Result<(), Status> {
    let request: HealthCheckRequest = codec::decode_streamed(messages.only().await?)?;
    if !request.service.is_empty() {
        out.send(response(ServingStatus::ServiceUnknown)).await;
        return std::future::pending().await;
    }

    let gate = api.handle.readiness();
    let mut busy = api.busy.0.as_ref().map(|busy| busy.subscribe());
    let mut reported = None;
    loop {
        let readiness = gate.get();
        let current = status(api);
        if reported.replace(current) != Some(current) {
            out.send(response(current)).await;
        }
        tokio::select! {
            () = gate.wait_for(|now| now != readiness) => {}
            Some(Ok(())) = OptionFuture::from(busy.as_mut().map(Receiver::changed)) => {}
        }
    }
}

fn response(status: ServingStatus) -> Bytes {
    codec::encode(&HealthCheckResponse { status: status as i32 })
}
