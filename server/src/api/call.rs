//! Dispatches HTTP/2 requests to method handlers, making the same checks as grpc-go in the same order.

use std::{
    pin::{Pin, pin},
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header::CONTENT_TYPE, request::Parts};

use super::{
    Api, Appetite, Body, Method, Shape, admin, alarm,
    audit::{Origin, Record},
    auth,
    body::Outgoing,
    cluster, downgrade, election, frame,
    frame::{Framed, Messages},
    health, kv, lease, lock, locks, maintenance,
    metadata::{self, Metadata, Tally},
    method, quotas, range,
    range::LargeRange,
    range_stream, session, snapshot,
    status::Status,
    watch,
};
use crate::{
    error::{Code, Error},
    node::BackupFormat,
    tls,
};

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// Returns whether the content type is gRPC. Any subtype is accepted and treated as protobuf.
#[must_use]
pub fn is_grpc(headers: &HeaderMap) -> bool {
    headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.as_bytes().strip_prefix(b"application/grpc"))
        .is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

/// Returns whether a request opens a watch stream. Watchers are counted per connection, so the caller must add the
/// connection's [`crate::watch::Crowd`] counter to the request's extensions.
#[must_use]
pub fn is_watch<B>(request: &Request<B>) -> bool {
    matches!(request.uri().path(), "/etcdserverpb.Watch/Watch" | "/conclave.v1.Watch/Watch")
}

/// Builds an `Unavailable` response, which makes the client try another member.
#[must_use]
pub fn unavailable(why: &str) -> Response<Body> {
    refusal(&Status::with(Code::Unavailable, format!("conclave: {why}")))
}

/// Builds the response for a failed call.
#[must_use]
pub fn refusal(status: &Status) -> Response<Body> {
    refuse(StatusCode::OK, status)
}

/// Builds a unary response from an encoded message.
#[must_use]
pub fn answer(message: &Bytes) -> Response<Body> {
    reply_with(Body::unary(Framed::from(frame::in_frame(message))))
}

/// Builds a streaming response. `body` must frame its messages and end with trailers.
#[must_use]
pub fn stream(body: Body) -> Response<Body> {
    reply_with(body)
}

/// The response to a unary call.
pub(super) enum Reply {
    Whole(Framed),
    /// One message that is read from the store while it is sent.
    Large(Box<LargeRange>),
}

impl From<Bytes> for Reply {
    fn from(message: Bytes) -> Self {
        Self::Whole(message.into())
    }
}

impl Api {
    /// Handles any request routed to gRPC, valid or not. `appetite` tracks the connection's in-flight writes.
    pub async fn call<B>(self: Rc<Self>, request: Request<B>, appetite: Option<Appetite>) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes> + Unpin + 'static,
    {
        let (parts, body) = request.into_parts();
        let (method, deadline) = match admit(&parts) {
            Ok(admitted) => admitted,
            Err((http, status)) => return refuse(http, &status),
        };
        let record = Record::begin(&self, method, &parts);
        let span = self
            .traces
            .as_ref()
            .and_then(|traces| traces.begin((method.service(), method.name()), &parts.headers, Origin::of(&parts)));
        super::counting::record_start(&self.calls, method, &parts.headers);
        let mut body = super::counting::CountedBody::new(body, &self.calls, method);
        let mut tally = Tally::start(&self.calls, method, record.clone(), span);
        let connection = appetite.clone().unwrap_or_default();
        let metadata = match self.welcome(method, &parts, record) {
            Ok(metadata) => Metadata { appetite, ..metadata },
            Err(status) => {
                tally.end(Err(&status));
                if method.shape() == Shape::Unary {
                    frame::pass_over(&mut body).await;
                }
                return refuse(StatusCode::OK, &status);
            }
        };
        let encoding = frame::encoding(&parts.headers);
        let streaming = method.shape() != Shape::Unary;
        let messages =
            Messages::new(body, self.max_message_bytes(), encoding, streaming).charged_to(&self, &connection);
        let out = || Outgoing::new(&self.memory, connection.backlog());
        if !streaming {
            let work = pin!(self.unary(method, messages, metadata));
            let reply = match within(deadline, work).await {
                Ok(Reply::Whole(reply)) => self.charge_reply(method, reply, connection.backlog()),
                Ok(Reply::Large(range)) => {
                    let api = Rc::clone(&self);
                    return reply_with(Body::streamed(tally, out(), |out| async move { range.send(&api, &out).await }));
                }
                Err(status) => Err(status),
            };
            return match reply {
                Ok(reply) => {
                    tally.sent(reply.len());
                    tally.end(Ok(()));
                    reply_with(Body::unary(reply))
                }
                Err(status) => {
                    tally.end(Err(&status));
                    refuse(StatusCode::OK, &status)
                }
            };
        }
        let response = reply_with(Rc::clone(&self).stream(method, messages, metadata, deadline, tally, out()));
        if method == Method::AdminArchive { super::lineage::attach(&self, response).await } else { response }
    }

    /// Runs the checks that etcd's interceptors make before a handler.
    fn welcome(&self, method: Method, parts: &Parts, record: Option<Rc<Record>>) -> Result<Metadata, Status> {
        let certified = parts.extensions.get().and_then(tls::Shown::user).map(str::to_owned);
        let crowd = parts.extensions.get().cloned();
        let metadata = Metadata { certified, crowd, record, ..Metadata::read(&parts.headers)? };
        if let Some(record) = &metadata.record {
            record.shown(&metadata);
        }
        if let Some(encoding) = parts.headers.get("grpc-encoding")
            && !matches!(encoding.as_bytes(), b"" | b"identity" | b"gzip")
        {
            return Err(frame::no_decompressor(&String::from_utf8_lossy(encoding.as_bytes())));
        }
        let status = self.handle.status();
        // A learner allows serializable reads, so Range is checked after decoding.
        let own = matches!(method, Method::AdminInfo | Method::AdminDrain | Method::AdminCertificates);
        if status.learner
            && !own
            && !matches!(method, Method::Status | Method::Range | Method::Snapshot | Method::AdminArchive)
        {
            return Err(Error::NotSupportedForLearner.into());
        }
        // Clients treat this error as a member shutting down, and try another.
        if self.handle.is_draining() && !own && method != Method::Status {
            return Err(Error::Stopped.into());
        }
        if metadata.require_leader && status.leader.is_none() {
            return Err(Error::NoLeader.into());
        }
        Ok(metadata)
    }

    async fn unary<B>(
        self: &Rc<Self>,
        method: Method,
        mut messages: Messages<B>,
        mut metadata: Metadata,
    ) -> Result<Reply, Status>
    where
        B: http_body::Body<Data = Bytes> + Unpin,
    {
        let message = messages.only().await?;
        self.calls.received(message.len());
        self.calls.methods[method as usize].messages_received.add(1);
        if let Some(record) = &metadata.record {
            record.heard(&message);
        }
        self.enter(method, &mut metadata).await?;
        match method {
            Method::Range => range::range(self, message, metadata).await,
            Method::Put => kv::put(self, message, metadata).await.map(Reply::from),
            Method::DeleteRange => kv::delete_range(self, message, metadata).await.map(Reply::from),
            Method::Txn => kv::txn(self, message, metadata).await.map(Reply::Whole),
            Method::LeaseTimeToLive => Box::pin(lease::time_to_live(self, message, metadata)).await.map(Reply::Whole),
            Method::LeaseLeases => Box::pin(lease::leases(self, message, metadata)).await.map(Reply::Whole),
            // Boxed, so that rare methods do not enlarge the future of frequent ones.
            rare => Box::pin(self.rare(rare, message, metadata)).await.map(Reply::from),
        }
    }

    async fn rare(self: &Rc<Self>, method: Method, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
        match method {
            Method::Compact => kv::compact(self, message, metadata).await,
            Method::LeaseGrant => lease::grant(self, message, metadata).await,
            Method::LeaseRevoke => lease::revoke(self, message, metadata).await,
            Method::Status => maintenance::status(self, message),
            Method::Alarm => alarm::alarm(self, message, metadata).await,
            Method::Defragment => maintenance::defragment(self, message).await,
            Method::Hash => maintenance::hash(self, message).await,
            Method::Downgrade => downgrade::downgrade(self, message, metadata).await,
            Method::HashKv => maintenance::hash_kv(self, message).await,
            Method::MoveLeader => maintenance::move_leader(self, message).await,
            Method::MemberList => cluster::member_list(self, message).await,
            Method::MemberAdd => cluster::member_add(self, message, metadata).await,
            Method::MemberRemove => cluster::member_remove(self, message, metadata).await,
            Method::MemberUpdate => cluster::member_update(self, message, metadata).await,
            Method::MemberPromote => cluster::member_promote(self, message, metadata).await,
            Method::AdminProgress => admin::progress(self, message),
            Method::AdminCanRemove => admin::can_remove(self, message),
            Method::AdminCanStop => admin::can_stop(self, message),
            Method::AdminReplace => admin::replace(self, message, metadata).await,
            Method::AdminInfo => admin::info(self, message),
            Method::AdminDrain => admin::drain(self, message).await,
            Method::AdminCertificates => admin::certificates(self, message),
            Method::AdminSetQuota => quotas::set(self, message, metadata).await,
            Method::AdminQuotas => quotas::list(self, message).await,
            Method::AdminLog => snapshot::log(self, message).await,
            Method::PutNumbered => kv::put_numbered(self, message, metadata).await,
            Method::LockAcquire => locks::acquire(self, message, metadata).await,
            Method::LockRelease => locks::release(self, message, metadata).await,
            Method::Lock => lock::lock(self, message, metadata).await,
            Method::Unlock => lock::unlock(self, message, metadata).await,
            Method::Campaign => election::campaign(self, message, metadata).await,
            Method::Proclaim => election::proclaim(self, message, metadata).await,
            Method::Leader => election::leader(self, message, metadata).await,
            Method::Resign => election::resign(self, message, metadata).await,
            Method::HealthCheck => health::check(self, message),
            Method::HealthList => health::list(self, message),
            other => auth::call(self, other, message, metadata).await,
        }
    }

    fn stream<B>(
        self: Rc<Self>,
        method: Method,
        messages: Messages<B>,
        mut metadata: Metadata,
        deadline: Option<Duration>,
        tally: Tally,
        out: Outgoing,
    ) -> Body
    where
        B: http_body::Body<Data = Bytes> + Unpin + 'static,
    {
        Body::streamed(tally, out, |out| async move {
            let stopping = stopping(self.signals.clone(), metadata.require_leader);
            let work = pin!(async {
                self.enter(method, &mut metadata).await?;
                match method {
                    Method::Watch => watch::watch(&self, messages, &metadata, &out, watch::of_etcd).await,
                    Method::WatchMany => watch::watch(&self, messages, &metadata, &out, watch::of_many).await,
                    Method::LeaseKeepAlive => lease::keep_alive(&self, messages, &metadata, &out).await,
                    Method::SessionHold => session::hold(&self, messages, &metadata, &out).await,
                    Method::RangeStream => range_stream::range_stream(&self, messages, &metadata, &out).await,
                    Method::Snapshot => snapshot::stream(&self, BackupFormat::Etcd, messages, &out).await,
                    Method::AdminArchive => snapshot::stream(&self, BackupFormat::Archive, messages, &out).await,
                    Method::Observe => election::observe(&self, messages, &metadata, &out).await,
                    Method::Reflection | Method::ReflectionAlpha => super::reflection::serve(messages, &out).await,
                    Method::HealthWatch => health::watch(&self, messages, &out).await,
                    other => Err(Status::not_built(&format!("{}/{}", other.service(), other.name()))),
                }
            });
            tokio::select! {
                biased;
                outcome = within(deadline, work) => outcome,
                status = stopping => Err(status),
                status = self.diverged() => Err(status),
            }
        })
    }
}

/// Completes when the member stops or, with `require_leader`, has been without a leader for too long.
async fn stopping(signals: super::Signals, require_leader: bool) -> Status {
    let super::Signals { mut leader_lost, mut stopping } = signals;
    tokio::select! {
        biased;
        // A dropped sender means that the member has stopped.
        _ = stopping.wait_for(|stopping| *stopping) => Error::Stopped.into(),
        _ = leader_lost.wait_for(|lost| *lost), if require_leader => Error::NoLeader.into(),
    }
}

/// Runs `work` with an optional deadline. The caller pins it, because passing it by value would duplicate its space in
/// the enclosing future.
async fn within<T>(
    deadline: Option<Duration>,
    work: Pin<&mut impl Future<Output = Result<T, Status>>>,
) -> Result<T, Status> {
    match deadline {
        None => work.await,
        // The timer is armed only when the work does not end at its first poll.
        Some(deadline) => tokio::time::timeout(deadline, work)
            .await
            .unwrap_or(Err(Status::new(Code::DeadlineExceeded, "context deadline exceeded"))),
    }
}

type Refusal = (StatusCode, Status);

/// grpc-go's checks of a request's headers, with the HTTP status that goes with each.
fn admit(parts: &Parts) -> Result<(Method, Option<Duration>), Refusal> {
    if !is_grpc(&parts.headers) {
        let given = parts.headers.get(CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
        let text = format!("invalid gRPC request content-type {:?}", String::from_utf8_lossy(given));
        return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, Status::with(Code::InvalidArgument, text)));
    }
    let deadline = match parts.headers.get("grpc-timeout") {
        None => None,
        Some(value) => {
            let value = String::from_utf8_lossy(value.as_bytes());
            Some(metadata::timeout(&value).map_err(|why| {
                (StatusCode::BAD_REQUEST, Status::with(Code::Internal, format!("malformed grpc-timeout: {why}")))
            })?)
        }
    };
    if parts.method != http::Method::POST {
        let text = format!("Received a HEADERS frame with :method {:?} which should be POST", parts.method.as_str());
        return Err((StatusCode::METHOD_NOT_ALLOWED, Status::with(Code::Internal, text)));
    }
    let method = method::lookup(parts.uri.path()).map_err(|status| (StatusCode::OK, status))?;
    Ok((method, deadline))
}

pub(super) fn reply_with(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    response
}

/// Builds a trailers-only response, whose status is in its headers.
fn refuse(http: StatusCode, status: &Status) -> Response<Body> {
    let mut response = reply_with(Body::empty());
    *response.status_mut() = http;
    status.write(response.headers_mut());
    response
}
