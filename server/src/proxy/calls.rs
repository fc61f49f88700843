//! Dispatches the proxy's gRPC calls.
//!
//! [`Proxy::call`] gets every gRPC request of a client, and handles it in one of these ways:
//!
//! - Watch and lease keep-alive streams are served from streams to the members that many clients share.
//! - `MemberList` returns the proxies instead of the members, so that clients keep using a proxy. This needs
//!   [`Options::advertised`].
//! - Key-value calls are decoded, because reads may be cached and writes make cached responses outdated.
//! - Other calls are forwarded to a member.
//!
//! A proxy may have a *namespace*, a key prefix that its clients do not see. It then adds the prefix to the keys in
//! requests, strips it from those in responses, and refuses the calls for which it cannot do so.

use std::{cell::Cell, convert::Infallible, rc::Rc};

use bytes::{Bytes, BytesMut};
use conclave_api::{Shape, Status, ok_trailers};
use conclave_state::error::Code;
use conclave_wire::etcdserverpb::{self as pb, request_op::Request as Operation};
use http::{HeaderMap, Request, Response, request::Parts};
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;

use super::{
    cache::{Range, ResponseCache},
    caller::CallerKey,
    clients::{Account, LARGE_MESSAGE_BYTES},
    feeds::{self, Feeds},
    namespace::Namespace,
    registry::Registry,
    renewals::{self, KeepAliveBody, Renewals},
    stream::WatchBody,
    upstream::{Upstream, UpstreamBody},
};
use crate::transport::{self, Body, Incoming, Messages};

/// Proxy settings.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The prefix added to all client keys.
    pub namespace: String,
    /// Maximum size of a client's message, which the proxy sends on to a member.
    pub max_send_bytes: usize,
    /// Maximum size of a member's message.
    pub max_receive_bytes: usize,
    /// The proxy's address in the member list. If empty, the real members are listed.
    pub advertised: String,
    /// The key prefix under which proxies register, and the registration TTL in seconds.
    pub registry: Option<(String, i64)>,
    /// Never send a connection an older revision than it has seen.
    pub ordered: bool,
}

/// The highest revision that a connection has seen.
#[derive(Clone, Debug, Default)]
pub struct HighestRevision(Rc<Cell<i64>>);

impl HighestRevision {
    pub(super) fn revision(&self) -> i64 {
        self.0.get()
    }

    pub(super) fn observe(&self, revision: i64) {
        self.0.set(self.0.get().max(revision));
    }
}

/// Decodes only the header of a KV response.
#[derive(Clone, PartialEq, prost::Message)]
struct HeaderOnly {
    #[prost(message, optional, tag = "1")]
    header: Option<pb::ResponseHeader>,
}

/// Returns the revision in a response's header, or 0 if it has none.
fn revision_of(message: &Bytes) -> i64 {
    HeaderOnly::decode(message.clone()).ok().and_then(|response| response.header).map_or(0, |header| header.revision)
}

/// A single-threaded gRPC proxy.
pub struct Proxy {
    pub(super) options: Options,
    pub(super) upstream: Rc<Upstream>,
    pub(super) namespace: Namespace,
    pub(super) cache: ResponseCache,
    /// The watchers on members, which clients' watchers share.
    pub(super) feeds: Rc<Feeds>,
    pub(super) renewals: Renewals,
    pub(super) registry: Option<Registry>,
}

const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";
const DELETE_RANGE: &str = "/etcdserverpb.KV/DeleteRange";
const TXN: &str = "/etcdserverpb.KV/Txn";
const TIME_TO_LIVE: &str = "/etcdserverpb.Lease/LeaseTimeToLive";
const MEMBER_LIST: &str = "/etcdserverpb.Cluster/MemberList";

impl Proxy {
    /// The proxy must be created and used within a `LocalSet`.
    #[must_use]
    pub fn new(upstream: Upstream, options: Options) -> Rc<Self> {
        let upstream = Rc::new(upstream);
        let namespace = Namespace(options.namespace.clone().into());
        let feeds = Rc::new(Feeds::new(Rc::clone(&upstream), namespace.clone()));
        let renewals = Renewals::new(Rc::clone(&upstream));
        let registry = options.registry.clone().map(|(prefix, ttl)| Registry::new(prefix, ttl, &options.advertised));
        let cache = ResponseCache::default();
        Rc::new(Self { options, upstream, namespace, cache, feeds, renewals, registry })
    }

    /// Ends watch streams, which would otherwise stay open forever.
    pub fn stop(&self) {
        self.feeds.stop();
    }

    /// Handles a gRPC call. `seen` belongs to its connection.
    pub async fn call(
        self: Rc<Self>,
        request: Request<Incoming>,
        seen: HighestRevision,
        account: Rc<Account>,
    ) -> Response<Body> {
        let path = request.uri().path();
        let is_kv = matches!(path, RANGE | PUT | DELETE_RANGE | TXN);
        let returns_lease_keys = !self.namespace.is_empty() && path == TIME_TO_LIVE;

        if path == feeds::WATCH_PATH {
            let (parts, body) = request.into_parts();
            let feeds = Rc::clone(&self.feeds);
            let namespace = self.namespace.clone();
            let (caller, encoding) = (CallerKey::of(&parts.headers), transport::encoding(&parts.headers));
            let watches = WatchBody::new(feeds, namespace, caller, body, encoding, account);
            return transport::stream(Body::other(watches.for_client(&parts.headers)));
        }
        if path == renewals::KEEP_ALIVE_PATH {
            let (parts, body) = request.into_parts();
            return transport::stream(Body::other(KeepAliveBody::new(
                body,
                transport::encoding(&parts.headers),
                self.renewals.stream_for(&CallerKey::of(&parts.headers)),
            )));
        }
        if path == MEMBER_LIST && !self.options.advertised.is_empty() {
            return respond(self.members().await);
        }
        if is_kv || returns_lease_keys {
            let (parts, body) = request.into_parts();
            return respond(self.intercept(&parts, body, &seen, account).await);
        }
        if self.namespace.is_empty() {
            self.forward(request, account).await
        } else {
            self.call_in_namespace(request, account).await
        }
    }

    /// Forwards the request and response unchanged.
    pub(super) async fn forward(&self, request: Request<Incoming>, account: Rc<Account>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        match self.upstream.send(parts.uri.path(), &parts.headers, UpstreamBody::Passed(body), account).await {
            Ok(response) => response.map(Body::other),
            Err(status) => transport::rejection(&status),
        }
    }

    /// Handles a unary call that concerns the cache or the namespace.
    async fn intercept(
        &self,
        parts: &Parts,
        body: Incoming,
        seen: &HighestRevision,
        account: Rc<Account>,
    ) -> Result<Bytes, Status> {
        let encoding = transport::encoding(&parts.headers);
        let mut messages = Messages::new(body, self.options.max_send_bytes, encoding, Shape::Unary);
        let message = messages.next().await?.ok_or(Status::new(Code::Unknown, "EOF"))?;
        let path = parts.uri.path();
        if path == RANGE {
            return self.range(&parts.headers, conclave_api::decode(message)?, seen, account).await;
        }

        let message = self.add_namespace(path, message)?;
        let written = written_ranges(path, &message)?;
        let is_read_only_txn = path == TXN && written.is_empty();
        let reply = if is_read_only_txn {
            self.read(path, &parts.headers, message, seen, account).await
        } else {
            self.send_request(path, &parts.headers, message, account).await
        };

        // A failed write may still have been applied, so it invalidates cached responses too.
        let revision = reply.as_ref().ok().map(revision_of);
        self.cache.record_write(written, revision);
        seen.observe(revision.unwrap_or_default());
        self.strip_namespace(path, reply?)
    }

    pub(super) async fn send_request(
        &self,
        path: &str,
        headers: &HeaderMap,
        message: Bytes,
        account: Rc<Account>,
    ) -> Result<Bytes, Status> {
        self.upstream.unary(path, headers, message, self.options.max_receive_bytes, account).await
    }

    /// Makes a read-only call. With [`Options::ordered`], the response's revision is at least the highest that the
    /// connection had seen before this call.
    async fn read(
        &self,
        path: &str,
        headers: &HeaderMap,
        message: Bytes,
        seen: &HighestRevision,
        account: Rc<Account>,
    ) -> Result<Bytes, Status> {
        let min_revision = seen.revision();
        let _reading = account.begin_read().await;
        // Members are chosen round-robin, so each retry goes to another one.
        for _ in 0..self.upstream.count().max(1) {
            let reply = self.send_request(path, headers, message.clone(), Rc::clone(&account)).await?;
            if !self.options.ordered || revision_of(&reply) >= min_revision {
                return Ok(reply);
            }
        }
        Err(Status::new(Code::Unavailable, "conclave: no member has reached the revision that this client has seen"))
    }

    async fn range(
        &self,
        headers: &HeaderMap,
        mut request: pb::RangeRequest,
        seen: &HighestRevision,
        account: Rc<Account>,
    ) -> Result<Bytes, Status> {
        self.namespace.prefix_range(&mut request.key, &mut request.range_end);
        let message = Bytes::from(request.encode_to_vec());

        // A linearizable read bypasses the cache, but its response is stored for serializable ones.
        // Both kinds therefore use the cache key of the serializable request.
        let serializable = request.serializable;
        request.serializable = true;
        let caller = CallerKey::of(headers);
        let cache_key = (!caller.has_token()).then(|| (caller, Bytes::from(request.encode_to_vec())));
        let range = Range(request.key, request.range_end);
        if serializable && let Some(response) = cache_key.as_ref().and_then(|key| self.cache.get(key, seen)) {
            return Ok(response);
        }

        let reply = self.read(RANGE, headers, message, seen, account).await?;
        let revision = revision_of(&reply);
        seen.observe(revision);
        let reply = self.strip_namespace(RANGE, reply)?;
        // A write through this proxy may have completed during the read. `put` compares the revisions, and does not
        // store a response that the write has made outdated.
        if let Some(key) = cache_key {
            self.cache.put(key, range, reply.clone(), revision);
        }
        Ok(reply)
    }

    /// Adds the namespace to a request.
    fn add_namespace(&self, path: &str, message: Bytes) -> Result<Bytes, Status> {
        if self.namespace.is_empty() {
            return Ok(message);
        }
        Ok(match path {
            PUT => edit_message(message, |put| self.namespace.prefix_put(put))?,
            DELETE_RANGE => edit_message(message, |delete: &mut pb::DeleteRangeRequest| {
                self.namespace.prefix_range(&mut delete.key, &mut delete.range_end);
            })?,
            TXN => edit_message(message, |txn| self.namespace.prefix_transaction(txn))?,
            _ => message,
        })
    }

    /// Strips the namespace from a response.
    fn strip_namespace(&self, path: &str, message: Bytes) -> Result<Bytes, Status> {
        if self.namespace.is_empty() {
            return Ok(message);
        }
        let namespace = &self.namespace;
        Ok(match path {
            RANGE => edit_message(message, |range: &mut pb::RangeResponse| namespace.strip_all(&mut range.kvs))?,
            PUT => edit_message(message, |put: &mut pb::PutResponse| namespace.strip_all(&mut put.prev_kv))?,
            DELETE_RANGE => {
                edit_message(message, |delete: &mut pb::DeleteRangeResponse| namespace.strip_all(&mut delete.prev_kvs))?
            }
            TXN => edit_message(message, |txn| namespace.strip_transaction(txn))?,
            TIME_TO_LIVE => edit_message(message, |lease: &mut pb::LeaseTimeToLiveResponse| {
                namespace.strip_lease_keys(&mut lease.keys)
            })?,
            _ => message,
        })
    }
}

/// Returns the key ranges that a call may write.
fn written_ranges(path: &str, message: &Bytes) -> Result<Vec<Range>, Status> {
    let mut ranges = Vec::new();
    match path {
        PUT => ranges.push(Range(conclave_api::decode::<pb::PutRequest>(message.clone())?.key, Bytes::new())),
        DELETE_RANGE => {
            let delete: pb::DeleteRangeRequest = conclave_api::decode(message.clone())?;
            ranges.push(Range(delete.key, delete.range_end));
        }
        TXN => add_written_ranges(conclave_api::decode(message.clone())?, &mut ranges),
        _ => {}
    }
    Ok(ranges)
}

fn add_written_ranges(txn: pb::TxnRequest, ranges: &mut Vec<Range>) {
    for operation in txn.success.into_iter().chain(txn.failure) {
        match operation.request {
            Some(Operation::RequestPut(put)) => ranges.push(Range(put.key, Bytes::new())),
            Some(Operation::RequestDeleteRange(delete)) => ranges.push(Range(delete.key, delete.range_end)),
            Some(Operation::RequestTxn(txn)) => add_written_ranges(txn, ranges),
            Some(Operation::RequestRange(_)) | None => {}
        }
    }
}

/// Decodes, modifies and re-encodes a message.
pub(super) fn edit_message<M: Message + Default>(message: Bytes, change: impl FnOnce(&mut M)) -> Result<Bytes, Status> {
    let mut decoded: M = conclave_api::decode(message)?;
    change(&mut decoded);
    Ok(decoded.encode_to_vec().into())
}

fn respond(outcome: Result<Bytes, Status>) -> Response<Body> {
    match outcome {
        // The calls that get one cached response must not each hold a copy of it.
        Ok(message) if message.len() > LARGE_MESSAGE_BYTES => {
            let mut prefix = BytesMut::new();
            transport::put_prefix(&mut prefix, message.len());
            let frames = [Frame::data(prefix.freeze()), Frame::data(message), Frame::trailers(ok_trailers())];
            transport::stream(Body::other(StreamBody::new(futures::stream::iter(frames.map(Ok::<_, Infallible>)))))
        }
        Ok(message) => transport::respond(&message),
        Err(status) => transport::rejection(&status),
    }
}
