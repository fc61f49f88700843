//! Retries a request until it succeeds, is rejected or times out.
//!
//! Each *attempt* goes to the member in use. If it fails, [`classify`] decides what a unary call does next:
//!
//! | Outcome | Next step |
//! |---|---|
//! | `Rejected` | Return the error |
//! | `Unauthenticated` | Log in again and retry, but with a password not twice in a row |
//! | `NotDone` | Retry at the next member |
//! | `Lost` | Retry at the next member if the caller's [`Repeat`] allows it, because the request may have been applied |
//!
//! A hung member would never fail an attempt. So each attempt races against [`Client::switch_when_unhealthy`], which
//! probes the member and stays pending while it is healthy. If the member is unhealthy and the request may be repeated,
//! the attempt is *abandoned* and counts as `Lost`. Behind a gRPC balancer, an overdue attempt is also sent again
//! while it waits (`failover::balancer`).
//!
//! *Invariants*: a write is applied at most once. All attempts carry the same idempotency key, which Conclave
//! deduplicates. With other servers, a write whose connection is lost returns [`Error::Unknown`] and is not retried.
//!
//! Attempts end at the call's deadline, and back off from [`FIRST_PAUSE`] to [`MAX_PAUSE`].

use std::{
    error::Error as _,
    future::{pending, ready},
    marker::PhantomData,
    pin::{Pin, pin},
    time::Duration,
};

use bytes::Bytes;
use conclave_proto::conclave::{
    admin::v1::{InfoRequest, InfoResponse},
    v1::EndReason,
};
use prost::Message;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::{
    Code, Request, Status, Streaming,
    client::Grpc,
    codegen::http::uri::PathAndQuery,
    metadata::{AsciiMetadataValue, BinaryMetadataValue},
    transport::Channel,
};
use tonic_prost::ProstCodec;

use crate::{
    Client,
    codec::EncodedRequestCodec,
    error::Error,
    failover::{CALL_COPY_DELAY, LastArrival, RecordingChannel},
    router::Link,
    status::LOGIN_OUTDATED,
    status::server_code,
};

/// Initial retry delay. Doubles up to `MAX_PAUSE`.
pub(crate) const FIRST_PAUSE: Duration = Duration::from_millis(10);
pub(crate) const MAX_PAUSE: Duration = Duration::from_millis(500);

pub(crate) const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
pub(crate) const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests";
const SERVER_STOPPED: &str = "etcdserver: server stopped";

/// How many retries of [`Client::deduplicates`] wait only [`FIRST_PAUSE`]. Later ones wait [`MAX_PAUSE`].
const QUICK_INFO_RETRIES: usize = 8;

/// Rates of 2 Mbit/s and 512 kbit/s, for [`upload_time`].
const SLOW_UPLOAD_BYTES_PER_MS: u64 = 250;
const SLOWEST_UPLOAD_BYTES_PER_MS: u64 = 64;

/// Capacity of a stream's send queue.
const SEND_QUEUE_CAPACITY: usize = 64;

/// Whether a request with an unknown outcome may be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// The request is read-only or idempotent.
    Yes,
    /// Like `Yes`, and sends an idempotency key, so that on Conclave a delayed attempt cannot undo a later write.
    YesWithKey,
    /// The request must not be applied twice. It has an idempotency key, and is retried only if the server honours
    /// that.
    IfDeduplicated,
    /// The request is not sent again, and the call fails with [`Error::Unknown`].
    No,
}

impl Repeat {
    fn new_idempotency_key(self) -> Option<BinaryMetadataValue> {
        let needs_key = matches!(self, Self::IfDeduplicated | Self::YesWithKey);
        needs_key.then(|| BinaryMetadataValue::from_bytes(&rand::random::<[u8; 16]>()))
    }
}

impl Client {
    /// Makes a unary call with the client's default deadline.
    pub(crate) async fn call<T, R>(&self, path: &'static str, repeat: Repeat, message: T) -> Result<R, Error>
    where
        T: Message + 'static,
        R: Message + Default + 'static,
    {
        self.call_until(path, repeat, message, Instant::now() + self.options().deadline).await
    }

    pub(crate) async fn call_until<T, R>(
        &self,
        path: &'static str,
        repeat: Repeat,
        message: T,
        until: Instant,
    ) -> Result<R, Error>
    where
        T: Message + 'static,
        R: Message + Default + 'static,
    {
        self.call_noting_retry(path, repeat, message, until, None, &mut false).await
    }

    /// Makes a unary call with retries. Sets `retried` if it sends the request again while an attempt's outcome is
    /// unknown. The caller must then assume that this attempt was applied, or still will be. `end_reason` says why the
    /// request deletes keys.
    pub(crate) async fn call_noting_retry<T: Message + 'static, R: Message + Default + 'static>(
        &self,
        path: &'static str,
        repeat: Repeat,
        message: T,
        until: Instant,
        end_reason: Option<&EndReason>,
        retried: &mut bool,
    ) -> Result<R, Error> {
        let encoded = self.encode_in_namespace(message);
        let idempotency_key = repeat.new_idempotency_key();
        let mut pause = FIRST_PAUSE;
        let mut has_renewed_token = false;
        let upload_time = upload_time(encoded.len(), until);
        loop {
            let link = self.link(until).await?;
            let request = || self.keyed_request(encoded.clone(), idempotency_key.as_ref(), end_reason);
            let last_arrival = LastArrival::now();
            let send = || begin_unary(last_arrival.recording(link.channel.clone()), path, request());
            let may_copy = async {
                tokio::time::sleep(upload_time).await;
                self.until_repeatable(if is_maintenance(path) { Repeat::No } else { repeat }, until).await;
                *retried = true;
            };

            let response = async { link.first_response(CALL_COPY_DELAY, may_copy, send).await?.finish().await };
            let attempt = unavailable_on(self.until_abandoned(&link, upload_time, repeat, until), response);
            let status = match self.within_deadline(until, &last_arrival, pin!(attempt)).await {
                Some(Ok(mut response)) => {
                    self.namespace.strip_from(&mut response);
                    return Ok(response);
                }
                Some(Err(status)) => status,
                None => {
                    // The member may be hung, and a short deadline passes before a probe could show that.
                    self.disconnect(&link);
                    return Err(Error::Deadline);
                }
            };

            tracing::debug!(path, endpoint = self.endpoint(link.index), %status, "an attempt failed");
            match classify(&status) {
                AttemptOutcome::Rejected => return Err(Error::rejected(&status)),
                // Behind a balancer, one member may have accepted the token that another refuses.
                AttemptOutcome::Unauthenticated if has_renewed_token && self.has_token_from_file() => {}
                AttemptOutcome::Unauthenticated if has_renewed_token => return Err(Error::rejected(&status)),
                AttemptOutcome::Unauthenticated => {
                    self.forget_token();
                    has_renewed_token = true;
                    continue;
                }
                AttemptOutcome::Lost if !self.may_repeat_after(&status, repeat, until).await => {
                    self.switch_member(&link, &status);
                    return Err(Error::Unknown(status.message().to_owned()));
                }
                AttemptOutcome::Lost => {
                    *retried = true;
                    self.switch_member(&link, &status);
                }
                AttemptOutcome::NotDone => self.switch_member(&link, &status),
            }

            // The next member may have restarted, and so forgotten even the new token.
            has_renewed_token = false;
            if timeout_at(until, tokio::time::sleep(pause)).await.is_err() {
                return Err(Error::Deadline);
            }
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }

    fn encode_in_namespace(&self, mut message: impl Message + 'static) -> Bytes {
        self.namespace.add_to(&mut message);
        message.encode_to_vec().into()
    }

    /// Runs `attempt` up to `until`. With `finish_downloads`, a response that has begun fails only if it stalls.
    async fn within_deadline<F: Future>(
        &self,
        until: Instant,
        last_arrival: &LastArrival,
        mut attempt: Pin<&mut F>,
    ) -> Option<F::Output> {
        let sent = last_arrival.time();
        let timely = timeout_at(until, attempt.as_mut()).await.ok();
        if timely.is_some() || !self.options().finishes_downloads || last_arrival.time() == sent {
            return timely;
        }

        tokio::select! {
            biased;
            outcome = attempt => Some(outcome),
            () = last_arrival.silence(self.options().deadline) => None,
        }
    }

    /// Completes when an attempt on `link` should be given up for one at another member.
    async fn until_abandoned(&self, link: &Link, upload_time: Duration, repeat: Repeat, until: Instant) {
        if !upload_time.is_zero() {
            tokio::time::sleep(upload_time).await;
        }
        self.switch_when_unhealthy(link).await;
        self.until_repeatable(repeat, until).await;
    }

    /// Never completes for a request that must not be sent again, because only its member can tell the outcome.
    async fn until_repeatable(&self, repeat: Repeat, until: Instant) {
        if !Box::pin(self.may_repeat(repeat, until)).await {
            pending::<()>().await;
        }
    }

    async fn may_repeat_after(&self, status: &Status, repeat: Repeat, until: Instant) -> bool {
        if self.may_repeat(repeat, until).await {
            return true;
        }

        // Unlike etcd, a drained or stopping Conclave member gives this answer before it starts on a request.
        status.message() == SERVER_STOPPED && self.deduplicates(until).await
    }

    async fn may_repeat(&self, repeat: Repeat, until: Instant) -> bool {
        match repeat {
            Repeat::Yes | Repeat::YesWithKey => true,
            Repeat::IfDeduplicated => self.deduplicates(until).await,
            Repeat::No => false,
        }
    }

    /// Wraps a message with auth and tracing metadata.
    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = self.token() {
            request.metadata_mut().insert("token", token);
        }
        // Skip a trace parent that is not a valid header value.
        let parent = self.options().trace.0.as_ref().and_then(|parent| parent());
        if let Some(Ok(parent)) = parent.map(AsciiMetadataValue::try_from) {
            request.metadata_mut().insert("traceparent", parent);
        }
        request
    }

    fn keyed_request<T>(
        &self,
        message: T,
        idempotency_key: Option<&BinaryMetadataValue>,
        end_reason: Option<&EndReason>,
    ) -> Request<T> {
        let mut request = self.request(message);
        if let Some(reason) = end_reason {
            let reason = BinaryMetadataValue::from_bytes(&reason.encode_to_vec());
            request.metadata_mut().insert_bin("conclave-end-reason-bin", reason);
        }
        if let Some(idempotency_key) = idempotency_key {
            request.metadata_mut().insert_bin("conclave-idempotency-key-bin", idempotency_key.clone());
        }
        request
    }

    /// Returns whether the servers deduplicate writes. They are asked when a write first needs a retry, and the answer
    /// is cached. If no member answers by `until`, this returns false and caches nothing.
    async fn deduplicates(&self, until: Instant) -> bool {
        if let Some(known) = self.shared.deduplicates.get() {
            return *known;
        }

        // Only Conclave deduplicates, and only Conclave has the method `Admin/Info`.
        // The pauses never run out, so only an answer or the deadline ends the loop.
        let pauses = [FIRST_PAUSE; QUICK_INFO_RETRIES].into_iter().chain(std::iter::repeat(MAX_PAUSE));
        for pause in pauses {
            let Ok(link) = self.link(until).await else { return false };
            let request = || self.request(InfoRequest {});
            let info = repeatable_unary::<_, InfoResponse>(&link, "/conclave.admin.v1.Admin/Info", request);
            match timeout_at(until, unavailable_on(self.switch_when_unhealthy(&link), info)).await {
                Err(_) => return false,
                Ok(Err(status)) if matches!(classify(&status), AttemptOutcome::Lost | AttemptOutcome::NotDone) => {
                    self.switch_member(&link, &status);
                }
                Ok(response) => {
                    // Even a permission error shows that the server implements the method.
                    let is_conclave = !matches!(&response, Err(status) if status.code() == Code::Unimplemented);
                    return *self.shared.deduplicates.get_or_init(|| is_conclave);
                }
            }
            tokio::time::sleep(pause).await;
        }
        false
    }
}

/// Returns how long a request may take to reach its member. A relay can hide its progress by buffering it, and a probe
/// would wait behind it. The slowest links get at most half of the call's time, so that it can still fail over.
fn upload_time(bytes: usize, until: Instant) -> Duration {
    let time_at = |bytes_per_ms| Duration::from_millis(bytes as u64 / bytes_per_ms);
    let half = until.saturating_duration_since(Instant::now()) / 2;
    half.clamp(time_at(SLOW_UPLOAD_BYTES_PER_MS), time_at(SLOWEST_UPLOAD_BYTES_PER_MS))
}

/// Such a call is expected to be slow, and its copies would burden all members at once.
fn is_maintenance(path: &str) -> bool {
    matches!(path.rsplit('/').next(), Some("Compact" | "Defragment" | "HashKV"))
}

/// The responses of a stream.
pub(crate) struct Responses<R> {
    pub(crate) messages: Streaming<R>,
    pub(crate) last_arrival: LastArrival,
}

/// Creates a bounded request stream that starts with `first`.
pub(crate) fn messages<T>(first: T) -> (ReceiverStream<T>, mpsc::Sender<T>) {
    let (out, queue) = mpsc::channel(SEND_QUEUE_CAPACITY);
    out.try_send(first).expect("the queue is empty");
    (ReceiverStream::new(queue), out)
}

impl Client {
    /// Opens a stream on a reachable member that has a leader.
    ///
    /// Each attempt consumes its request stream, so `begin` is called for each. It returns the requests, and the sender
    /// that adds to them, or `()` if there is none. The result has the responses, sender and link of the attempt that
    /// succeeded.
    pub(crate) async fn stream<M, K, R>(
        &self,
        path: &'static str,
        begin: impl Fn() -> (M, K),
    ) -> Result<(Responses<R>, K, Link), Error>
    where
        M: Stream<Item: Message + 'static> + Send + 'static,
        R: Message + Default + 'static,
    {
        let until = Instant::now() + self.options().deadline;
        loop {
            let link = self.link(until).await?;
            let open = || async {
                let (messages, sender) = begin();
                Ok((self.stream_at(&link, path, messages).await?, sender))
            };
            let opening = Box::pin(link.first_response(CALL_COPY_DELAY, ready(()), open));
            let opened = timeout_at(until, unavailable_on(self.switch_when_unhealthy(&link), opening)).await;
            let status = match opened {
                Err(_) => return Err(Error::Deadline),
                Ok(Ok((responses, sender))) => return Ok((responses, sender, link)),
                Ok(Err(status)) => status,
            };

            match classify(&status) {
                AttemptOutcome::Rejected => return Err(Error::rejected(&status)),
                AttemptOutcome::Unauthenticated => self.renew_token(&status)?,
                AttemptOutcome::NotDone | AttemptOutcome::Lost => self.switch_member(&link, &status),
            }
            if timeout_at(until, tokio::time::sleep(FIRST_PAUSE)).await.is_err() {
                return Err(Error::Deadline);
            }
        }
    }

    /// Opens a stream on `link`.
    pub(crate) async fn stream_at<M, R>(
        &self,
        link: &Link,
        path: &'static str,
        messages: M,
    ) -> Result<Responses<R>, Status>
    where
        M: Stream<Item: Message + 'static> + Send + 'static,
        R: Message + Default + 'static,
    {
        let last_arrival = LastArrival::now();
        let channel = last_arrival.recording(link.channel.clone());
        let mut grpc = Grpc::new(channel).max_decoding_message_size(usize::MAX);
        grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let mut request = self.request(messages);
        // Makes a partitioned member close the stream instead of stalling.
        request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
        let response = grpc.streaming(request, PathAndQuery::from_static(path), ProstCodec::default()).await?;
        Ok(Responses { messages: response.into_inner(), last_arrival })
    }
}

/// Runs one attempt, and fails it as unavailable if `abandon` completes first.
pub(crate) async fn unavailable_on<T>(
    abandon: impl Future<Output = ()>,
    response: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    tokio::select! {
        biased;
        response = response => response,
        () = abandon => Err(Status::unavailable("the member does not respond or has no leader")),
    }
}

/// Sends one request and returns its response, without retries.
pub(crate) async fn unary<T, R>(channel: Channel, path: &'static str, request: Request<T>) -> Result<R, Status>
where
    T: Message + 'static,
    R: Message + Default + 'static,
{
    let request = request.map(|message| message.encode_to_vec().into());
    begin_unary(LastArrival::now().recording(channel), path, request).await?.finish().await
}

/// Like [`unary`], for a small request that may be sent again if a balancer has picked a silent member.
pub(crate) async fn repeatable_unary<T, R>(
    link: &Link,
    path: &'static str,
    request: impl Fn() -> Request<T>,
) -> Result<R, Status>
where
    T: Message + 'static,
    R: Message + Default + 'static,
{
    Box::pin(link.first_response(CALL_COPY_DELAY, ready(()), || unary(link.channel.clone(), path, request()))).await
}

/// A response that has begun to arrive.
enum Arriving<R> {
    Complete(R),
    Headers(Box<Streaming<R>>),
}

impl<R> Arriving<R> {
    async fn finish(self) -> Result<R, Status> {
        match self {
            Self::Complete(response) => Ok(response),
            Self::Headers(mut body) => {
                let response =
                    body.message().await?.ok_or_else(|| Status::unavailable("the response has no message"))?;
                body.trailers().await?;
                Ok(response)
            }
        }
    }
}

/// Sends one request, and waits until its member responds. A lease renewal is a streaming method, which this uses for a
/// single exchange.
async fn begin_unary<R: Message + Default + 'static>(
    channel: RecordingChannel,
    path: &'static str,
    request: Request<Bytes>,
) -> Result<Arriving<R>, Status> {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(usize::MAX);
    grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
    let codec = EncodedRequestCodec(PhantomData);
    if path == KEEP_ALIVE {
        // etcd's proxy drops a renewal if its request stream ends before the response.
        let (metadata, extensions, message) = request.into_parts();
        let (messages, _keeps_stream_open) = messages(message);
        let request = Request::from_parts(metadata, extensions, messages);
        let mut responses =
            Box::pin(grpc.streaming(request, PathAndQuery::from_static(path), codec)).await?.into_inner();
        return responses
            .message()
            .await?
            .map(Arriving::Complete)
            .ok_or_else(|| Status::unavailable("the stream ended"));
    }
    let response = grpc.server_streaming(request, PathAndQuery::from_static(path), codec).await?;
    Ok(Arriving::Headers(Box::new(response.into_inner())))
}

/// The outcome of a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptOutcome {
    /// The server refused the request, and would refuse a retry too.
    Rejected,
    /// The token expired or permissions changed.
    Unauthenticated,
    /// The request was not applied and can be retried on another member.
    NotDone,
    /// The outcome is unknown.
    Lost,
}

/// Decides what a failure means for the request. The order of the arms matters: several failures that are known to have
/// had no effect also have the code `Unavailable`, which otherwise leaves the outcome open.
pub(crate) fn classify(status: &Status) -> AttemptOutcome {
    match (server_code(status), status.message()) {
        (Code::Unauthenticated, _) | (_, "etcdserver: revision of auth store is old" | LOGIN_OUTDATED) => {
            AttemptOutcome::Unauthenticated
        }
        (_, TOO_MANY_REQUESTS | "etcdserver: no leader") => AttemptOutcome::NotDone,
        (_, "etcdserver: rpc not supported for learner") => AttemptOutcome::NotDone,
        _ if has_no_connection(status) => AttemptOutcome::NotDone,
        // This includes `SERVER_STOPPED`, which etcd also returns for a write that it has already proposed.
        (Code::Unavailable, _) => AttemptOutcome::Lost,
        _ if is_broken(status) => AttemptOutcome::Lost,
        _ => AttemptOutcome::Rejected,
    }
}

/// Returns whether the status is a transport failure rather than a server response.
pub(crate) fn is_broken(status: &Status) -> bool {
    // Only a status that was made from a local error has a source. tonic uses `OutOfRange` for a message that is too
    // large, which is no fault of the connection.
    status.source().is_some() && status.code() != Code::OutOfRange
}

/// Returns whether the request was never sent because connecting failed.
fn has_no_connection(status: &Status) -> bool {
    let mut causes = std::iter::successors(status.source(), |cause| (*cause).source());
    causes.any(|cause| cause.is::<tonic::ConnectError>())
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    };

    use bytes::BytesMut;
    use conclave_proto::etcdserverpb as pb;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;
    use crate::{Options, txn};

    /// The HTTP/2 server preface.
    const EMPTY_SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];

    #[test]
    fn a_request_is_part_of_its_callers_trace() {
        let parent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let endpoints = || vec![crate::Endpoint::parse("http://a:1").expect("an endpoint")];
        let options = || crate::Options::new(["http://a:1"]);
        let runtime = || crate::background::runtime().expect("a thread");
        let traced = Client::new(options().trace(move || Some(parent.to_owned())), endpoints(), runtime()).request(());
        assert_eq!(traced.metadata().get("traceparent").map(|value| value.as_bytes()), Some(parent.as_bytes()));
        for trace in [None, Some("\n")] {
            let client = Client::new(options().trace(move || trace.map(str::to_owned)), endpoints(), runtime());
            assert!(client.request(()).metadata().get("traceparent").is_none(), "{trace:?}");
        }
    }

    /// The caller would otherwise take a write for refused that may still be applied.
    #[test]
    fn an_open_outcome_stays_open_behind_etcds_proxy() {
        for text in ["leader changed", "request timed out", "request timed out, possibly due to connection lost"] {
            assert_eq!(classify(&Status::unknown(format!("etcdserver: {text}"))), AttemptOutcome::Lost, "{text}");
        }
        assert_eq!(classify(&Status::unknown("etcdserver: key is not provided")), AttemptOutcome::Rejected);
    }

    #[test]
    fn a_stopping_member_leaves_the_outcome_open() {
        assert_eq!(classify(&Status::unavailable(SERVER_STOPPED)), AttemptOutcome::Lost);
    }

    /// Otherwise, writes to etcd would return [`Error::Unknown`] after each server restart.
    #[test]
    fn an_unsent_write_is_retried() {
        let rejected = tonic::ConnectError("connection refused".into());
        assert_eq!(classify(&Status::from_error(rejected.into())), AttemptOutcome::NotDone);
        let reset = std::io::Error::from(std::io::ErrorKind::ConnectionReset);
        assert_eq!(classify(&Status::from_error(reset.into())), AttemptOutcome::Lost);
        assert_eq!(classify(&Status::unavailable("etcdserver: request timed out")), AttemptOutcome::Lost);
    }

    /// Guards against a bug seen in jetcd, which retried transactions that etcd had applied.
    #[tokio::test]
    async fn a_write_with_an_unknown_outcome_is_not_retried() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let endpoint = format!("http://{}", listener.local_addr().expect("an address"));
        let writes_received = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&writes_received);
        // Receives a write and disconnects without responding.
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let mut received = BytesMut::new();
                client.write_all(&EMPTY_SETTINGS).await.expect("the client is connected");
                while !received.windows(5).any(|bytes| bytes == b"money") {
                    assert_ne!(
                        client.read_buf(&mut received).await.expect("the client is connected"),
                        0,
                        "nothing was sent"
                    );
                }
                counter.fetch_add(1, Relaxed);
            }
        });
        let client = Options::new([endpoint]).deadline(Duration::from_secs(1)).connect().await.expect("a connection");
        client.shared.deduplicates.set(false).expect("this is the first request");
        let pay = pb::TxnRequest { success: vec![txn::put("money", "10")], ..Default::default() };
        let response = client.txn(pay).await;
        assert!(matches!(response, Err(Error::Unknown(_))), "{response:?}");
        assert_eq!(writes_received.load(Relaxed), 1);
    }
}
