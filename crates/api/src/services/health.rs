//! The gRPC health service. Only the whole server (the empty service name) has a status. It reports serving, except
//! during a defragmentation with etcd's `StopGRPCServiceOnDefrag` feature gate enabled. Calls are still handled then.

use std::sync::Arc;

use bytes::Bytes;
use conclave_state::error::Code;
use conclave_wire::grpc::health::v1::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
    health_check_response::ServingStatus,
};
use tokio::sync::watch::Sender;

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

    fn status(&self) -> ServingStatus {
        let is_busy = self.0.as_ref().is_some_and(|busy| *busy.borrow() > 0);
        if is_busy { ServingStatus::NotServing } else { ServingStatus::Serving }
    }
}

impl Drop for NotServingGuard {
    fn drop(&mut self) {
        self.0.send_modify(|calls| *calls -= 1);
    }
}

pub(crate) fn check(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let request: HealthCheckRequest = codec::decode(message)?;
    if !request.service.is_empty() {
        return Err(Status::new(Code::NotFound, "unknown service"));
    }
    Ok(response(api.busy.status()))
}

pub(crate) fn list(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let _: HealthListRequest = codec::decode(message)?;
    let serving = HealthCheckResponse { status: api.busy.status() as i32 };
    Ok(codec::encode(&HealthListResponse { statuses: [(String::new(), serving)].into() }))
}

/// Sends the status immediately and on each change, until the member stops.
pub(crate) async fn watch(api: &Api, mut messages: Requests, out: &Outgoing) -> Result<(), Status> {
    let request: HealthCheckRequest = codec::decode_streamed(messages.only().await?)?;
    if !request.service.is_empty() {
        out.send(response(ServingStatus::ServiceUnknown)).await;
        return std::future::pending().await;
    }
    let Some(busy) = &api.busy.0 else {
        out.send(response(ServingStatus::Serving)).await;
        return std::future::pending().await;
    };

    let mut changes = busy.subscribe();
    loop {
        let reported = api.busy.status();
        out.send(response(reported)).await;
        // The sender lives as long as this member's services.
        while api.busy.status() == reported && changes.changed().await.is_ok() {}
    }
}

fn response(status: ServingStatus) -> Bytes {
    codec::encode(&HealthCheckResponse { status: status as i32 })
}
