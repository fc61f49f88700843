//! Decides what a proxy with a namespace does with each call that it does not serve itself.
//!
//! A call that is not listed here is refused, so a new method cannot reach keys outside the namespace.
//!
//! A *namespace* is a key prefix that clients do not see. A cluster-wide call is forwarded unchanged. Other listed calls
//! are *translated*: the prefix is added to the keys in each request, and stripped from those in each response.

use std::{
    cell::Cell,
    convert::Infallible,
    rc::Rc,
    task::{Poll, ready},
};

use bytes::Bytes;
use conclave_api::{Method, Shape, Status, ok_trailers};
use conclave_http2::Cancelled;
use conclave_state::error::Code;
use conclave_wire::{
    conclave::{admin::v1 as admin, v1},
    etcdserverpb as pb, v3electionpb as election, v3lockpb as lock,
};
use futures::{StreamExt, stream};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;

use super::{Proxy, calls::edit_message, clients::Account, namespace::Namespace, upstream::UpstreamBody};
use crate::transport::{self, Body, Incoming, Messages};

/// Changes one encoded message.
type Rewrite = Box<dyn Fn(&Namespace, Bytes) -> Result<Bytes, Status>>;

/// Returns a [`Rewrite`] that decodes the message as `M`, applies `change` and encodes it again.
fn rewrite<M: Message + Default>(change: impl Fn(&Namespace, &mut M) + 'static) -> Rewrite {
    Box::new(move |namespace, message| edit_message(message, |decoded: &mut M| change(namespace, decoded)))
}

fn unchanged() -> Rewrite {
    Box::new(|_, message| Ok(message))
}

/// Whether the call has no keys, or administers the whole cluster. As in etcd's proxy, permissions name full keys.
fn is_cluster_wide(method: Method) -> bool {
    let service = method.service();
    service.starts_with("grpc.")
        || matches!(service, "etcdserverpb.Auth" | "etcdserverpb.Cluster" | "etcdserverpb.Maintenance")
        || matches!(
            method,
            Method::Compact
                | Method::LeaseGrant
                | Method::LeaseRevoke
                | Method::LeaseLeases
                | Method::AdminProgress
                | Method::AdminCanRemove
                | Method::AdminCanStop
                | Method::AdminReplace
                | Method::AdminAddReadReplica
                | Method::AdminReadReplicas
                | Method::AdminInfo
                | Method::AdminUserOptions
                | Method::AdminDrain
                | Method::AdminCertificates
                | Method::AdminFinalizeUpgrade
                | Method::AdminSetStorageQuota
                | Method::AdminArchive
                | Method::AdminLog
                | Method::InspectOverview
                | Method::InspectRevisionTimes
                | Method::InspectRevisionAt
        )
}

/// Returns the changes to a method's requests and to its responses, in that order, or `None` if it is not supported.
fn rewrites(method: Method, max_request_bytes: u64) -> Option<(Rewrite, Rewrite)> {
    Some(match method {
        Method::LockSession => (
            rewrite(|namespace, request: &mut v1::LockSessionRequest| {
                // The member itself adds and strips `key_prefix` for every name and key on this stream.
                if let Some(v1::lock_session_request::Request::Start(start)) = &mut request.request {
                    namespace.prefix_name(&mut start.key_prefix);
                }
            }),
            rewrite(move |_, response: &mut v1::LockSessionResponse| {
                // This tells the client how large a request may be, and the proxy's limit may be the lower one.
                response.max_request_bytes = response.max_request_bytes.min(max_request_bytes);
            }),
        ),
        Method::LockAcquire => (
            rewrite(|namespace, request: &mut v1::AcquireRequest| {
                namespace.prefix_name(&mut request.name);
                // `left` lists the locks to release in the same transaction.
                request.left.iter_mut().for_each(|release| namespace.prefix_key(&mut release.key));
            }),
            rewrite(|namespace, response: &mut v1::AcquireResponse| namespace.strip(&mut response.key)),
        ),
        Method::LockRelease => {
            (rewrite(|namespace, request: &mut v1::ReleaseRequest| namespace.prefix_key(&mut request.key)), unchanged())
        }
        Method::PutNumbered => (
            rewrite(|namespace, request: &mut v1::PutNumberedRequest| namespace.prefix_key(&mut request.prefix)),
            rewrite(|namespace, response: &mut v1::PutNumberedResponse| namespace.strip(&mut response.key)),
        ),
        Method::RegistryReportAbsence => (
            rewrite(|namespace, request: &mut v1::ReportAbsenceRequest| namespace.prefix_key(&mut request.key)),
            unchanged(),
        ),
        Method::WatchMany => (
            rewrite(Namespace::prefix_watch_many),
            rewrite(|namespace, response: &mut pb::WatchResponse| namespace.strip_events(&mut response.events)),
        ),
        Method::Lock => (
            rewrite(|namespace, request: &mut lock::LockRequest| namespace.prefix_name(&mut request.name)),
            rewrite(|namespace, response: &mut lock::LockResponse| namespace.strip(&mut response.key)),
        ),
        Method::Unlock => (
            rewrite(|namespace, request: &mut lock::UnlockRequest| namespace.prefix_key(&mut request.key)),
            unchanged(),
        ),
        Method::Campaign => (
            rewrite(|namespace, request: &mut election::CampaignRequest| namespace.prefix_name(&mut request.name)),
            rewrite(|namespace, response: &mut election::CampaignResponse| {
                namespace.strip_leader(&mut response.leader)
            }),
        ),
        Method::Proclaim => (
            rewrite(|namespace, request: &mut election::ProclaimRequest| namespace.prefix_leader(&mut request.leader)),
            unchanged(),
        ),
        Method::Resign => (
            rewrite(|namespace, request: &mut election::ResignRequest| namespace.prefix_leader(&mut request.leader)),
            unchanged(),
        ),
        Method::Leader | Method::Observe => (
            rewrite(|namespace, request: &mut election::LeaderRequest| namespace.prefix_name(&mut request.name)),
            rewrite(|namespace, response: &mut election::LeaderResponse| namespace.strip_all(&mut response.kv)),
        ),
        Method::AdminHandOver => (rewrite(prefix_handover), unchanged()),
        Method::InspectTimeline => timeline_rewrites(),
        _ => return None,
    })
}

fn prefix_handover(namespace: &Namespace, request: &mut admin::HandOverRequest) {
    namespace.prefix_key(&mut request.name);
}

fn timeline_rewrites() -> (Rewrite, Rewrite) {
    (
        rewrite(|namespace, request: &mut admin::TimelineRequest| {
            namespace.prefix_key(&mut request.name);
            request.only_stored_keys = true;
        }),
        rewrite(|namespace, response: &mut admin::TimelineResponse| {
            response.spans.iter_mut().for_each(|span| namespace.strip(&mut span.key));
        }),
    )
}

impl Proxy {
    /// Translates, forwards or refuses a call.
    pub(super) async fn call_in_namespace(&self, request: Request<Incoming>, account: Rc<Account>) -> Response<Body> {
        let (service, name) = request.uri().path().trim_start_matches('/').split_once('/').unwrap_or_default();
        let method = Method::ALL.iter().copied().find(|method| method.service() == service && method.name() == name);
        if method.is_some_and(is_cluster_wide) {
            return self.forward(request, account).await;
        }

        let found = method.and_then(|method| rewrites(method, self.options.max_send_bytes as u64));
        let Some((rewrite_request, rewrite_response)) = found else {
            let text = format!("{name} is not supported by the gRPC proxy with a namespace");
            return transport::rejection(&Status::with(Code::Unimplemented, text));
        };
        self.translate(request, rewrite_request, rewrite_response, account)
            .await
            .unwrap_or_else(|status| transport::rejection(&status))
    }

    /// Relays a call one message at a time. A unary call is treated as a stream of one message.
    async fn translate(
        &self,
        request: Request<Incoming>,
        rewrite_request: Rewrite,
        rewrite_response: Rewrite,
        account: Rc<Account>,
    ) -> Result<Response<Body>, Status> {
        let (parts, body) = request.into_parts();
        // An invalid request resets the upstream call. The client gets the cause instead of that reset.
        let invalid_request = Rc::new(Cell::new(None));
        let encoding = transport::encoding(&parts.headers);
        let requests = Messages::new(body, self.options.max_send_bytes, encoding, Shape::BidiStream).map({
            let namespace = self.namespace.clone();
            let invalid_request = Rc::clone(&invalid_request);
            move |message| match message.and_then(|message| rewrite_request(&namespace, message)) {
                Ok(message) => Ok(Frame::data(transport::in_frame(&message))),
                Err(status) => {
                    invalid_request.set(Some(status));
                    Err(Cancelled)
                }
            }
        });

        let body = UpstreamBody::Translated(requests.boxed_local());
        let response = self.upstream.send(parts.uri.path(), &parts.headers, body, account).await;
        let response = response.map_err(|status| invalid_request.take().unwrap_or(status))?;
        // An error in the headers means that the member failed the call at once, so there is no message to translate.
        if Status::read(response.headers()).is_some() {
            return Ok(response.map(Body::other));
        }

        let (head, body) = response.into_parts();
        let mut responses = body.messages(self.options.max_receive_bytes);
        let namespace = self.namespace.clone();
        let mut is_finished = false;
        let frames = stream::poll_fn(move |cx| {
            if is_finished {
                return Poll::Ready(None);
            }
            let response_error = match ready!(responses.poll_next_unpin(cx)).transpose() {
                Ok(Some(message)) => match rewrite_response(&namespace, message) {
                    Ok(message) => return Poll::Ready(Some(Frame::data(transport::in_frame(&message)))),
                    Err(status) => Some(status),
                },
                Ok(None) => None,
                Err(status) => Some(status),
            };

            // The call has ended. An invalid request comes first, because it also makes the response fail.
            is_finished = true;
            let trailers = match invalid_request.take().or(response_error) {
                Some(status) => status.trailers(),
                None => ok_trailers(),
            };
            Poll::Ready(Some(Frame::trailers(trailers)))
        });
        Ok(Response::from_parts(head, Body::other(StreamBody::new(frames.map(Ok::<_, Infallible>)))))
    }
}
