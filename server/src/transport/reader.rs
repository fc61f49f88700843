//! Applies the size limit, the memory budget and grpc-go's errors to a body before tonic assembles its messages.
//!
//! For each message, the reader collects the length prefix, reserves that much of the clients' memory budget (a
//! *charge*), and only then passes the bytes on. The connection's *backlog* counts the bytes that only its client can
//! free, and the client's progress, so that a stalled connection can be closed.

use std::{
    future::poll_fn,
    io::Read,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use conclave_api::{Api, ConnectionState, RequestCharge, Shape, Status, no_decompressor};
use conclave_state::{
    error::Code,
    memory::{self, Backlog, Budget, Pending, UNCHARGED_BYTES},
};
use futures::future::LocalBoxFuture;
use http::HeaderMap;
use http_body::Body;

use super::{Incoming, codec::with_prefix};

/// A compression flag and the length in four bytes, big-endian (gRPC over HTTP/2, "Length-Prefixed-Message").
pub(super) const PREFIX_BYTES: usize = 5;

/// Passes a body on, never more than one message at a time.
pub(super) struct Reader {
    body: Incoming,
    body_ended: bool,
    max_bytes: usize,
    encoding: Option<String>,
    shape: Shape,
    /// The unread part of the last DATA frame.
    chunk: Bytes,
    /// The current message's prefix as the client sent it. It outlasts the state `Prefix`, because `finish_message`
    /// needs the compression flag, which is cleared in tonic's copy.
    prefix: [u8; PREFIX_BYTES],
    state: State,
    /// Messages are charged to this budget and counted in this connection's backlog. `None` disables both.
    account: Option<(Memory, ConnectionState)>,
    /// The charge of the message that is being read. Small messages have none.
    charge: Option<RequestCharge>,
    /// The error that ended reading. The codec keeps it here, because tonic does not report every error.
    pub(super) failure: Option<Status>,
}

/// The way to the memory budget.
#[derive(Clone)]
enum Memory {
    /// A message can wait for room.
    OfApi(Rc<Api>),
    /// For a bidirectional call, whose messages never wait.
    Direct(Budget),
}

/// Completes with a message's charge once the budget has room for it.
type Reservation = LocalBoxFuture<'static, Result<RequestCharge, Status>>;

/// When a message's payload may be read.
enum Admission {
    Now,
    After(Reservation),
}

enum State {
    Prefix {
        received: usize,
    },
    /// The prefix was read, and the message waits for memory.
    Waiting(Reservation),
    Payload {
        remaining: usize,
    },
    /// The call's only message was read, or was refused for lack of memory. As in grpc-go, further data is ignored.
    Draining {
        message_bytes: usize,
        /// Counts the message in the backlog while the call waits for the end of the body.
        in_backlog: Option<Pending>,
    },
}

impl Reader {
    pub(super) fn new(body: Incoming, max_bytes: usize, encoding: Option<String>, shape: Shape) -> Self {
        Self {
            body,
            body_ended: false,
            max_bytes,
            encoding,
            shape,
            chunk: Bytes::new(),
            prefix: [0; PREFIX_BYTES],
            state: State::Prefix { received: 0 },
            account: None,
            charge: None,
            failure: None,
        }
    }

    /// Charges each message to the memory budget, from its first byte until it is dropped.
    pub(super) fn charge_to(&mut self, api: &Rc<Api>, connection: &ConnectionState) {
        self.account = Some((Memory::OfApi(Rc::clone(api)), connection.clone()));
    }

    /// Like [`Self::charge_to`], for a bidirectional call to a front end, which has no `Api`.
    pub(super) fn charge_stream_to(&mut self, budget: Budget, backlog: Backlog) {
        self.account = Some((Memory::Direct(budget), ConnectionState::new(backlog)));
    }

    /// Returns the message, without a copy, if the first DATA frame is exactly one message that fits the budget.
    /// In that case it also discards the rest of the body. Otherwise the frame stays for [`Self::poll_data`].
    pub(super) async fn take_whole(&mut self) -> Result<Option<Bytes>, Status> {
        poll_fn(|cx| self.poll_chunk(cx)).await?;
        let Some((prefix, payload)) = self.chunk.split_first_chunk() else { return Ok(None) };
        self.prefix = *prefix;
        let length = payload.len();
        let is_one_message = self.announced_length() == length;
        if !is_one_message || length > self.max_bytes {
            return Ok(None);
        }
        let fits_budget = self.try_grow_charge(length);
        if !fits_budget {
            return Ok(None);
        }

        let mut payload = std::mem::take(&mut self.chunk);
        payload.advance(PREFIX_BYTES);
        let message = self.finish_message(payload)?;
        if !self.body.is_end_stream() {
            self.drain().await;
        }
        Ok(Some(message))
    }

    /// Polls for the next bytes for tonic. Once tonic has a whole message, it decodes that before it polls again. Our
    /// decoder (`codec`) then calls [`Self::finish_message`], which leaves the state `Payload`.
    ///
    /// A message passes through these states:
    ///
    /// 1. `Prefix` collects the five bytes, and returns them once the message is charged.
    /// 2. `Waiting` delays that return if the budget has no room yet.
    /// 3. `Payload` returns the message's bytes as they arrive.
    /// 4. `finish_message` goes back to `Prefix` if the client streams its requests, and on to `Draining` otherwise.
    pub(super) fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            if matches!(self.state, State::Prefix { .. } | State::Payload { .. }) {
                let has_data = ready!(self.poll_chunk(cx))?;
                if !has_data {
                    return Poll::Ready(self.check_end().map(|()| None));
                }
            }
            match self.state {
                State::Draining { .. } => return self.poll_drain(cx).map(|()| Ok(None)),
                State::Prefix { received } => {
                    let bytes = self.take(PREFIX_BYTES - received);
                    self.prefix[received..][..bytes.len()].copy_from_slice(&bytes);
                    if received + bytes.len() < PREFIX_BYTES {
                        self.state = State::Prefix { received: received + bytes.len() };
                        continue;
                    }
                    match self.admit()? {
                        Admission::Now => return Poll::Ready(Ok(Some(self.start_payload()))),
                        Admission::After(reservation) => self.state = State::Waiting(reservation),
                    }
                }
                State::Waiting(ref mut reservation) => match ready!(reservation.as_mut().poll(cx)) {
                    Ok(charge) => {
                        self.charge = Some(charge);
                        return Poll::Ready(Ok(Some(self.start_payload())));
                    }
                    Err(refusal) => {
                        self.state = State::Draining { message_bytes: 0, in_backlog: None };
                        return Poll::Ready(Err(refusal));
                    }
                },
                State::Payload { remaining } => {
                    let bytes = self.take(remaining);
                    self.state = State::Payload { remaining: remaining - bytes.len() };
                    if self.charge.is_some()
                        && let Some((_, connection)) = &self.account
                    {
                        connection.backlog().record_transfer(bytes.len());
                    }
                    return Poll::Ready(Ok(Some(bytes)));
                }
            }
        }
    }

    /// Checks the size of a message and charges it in full, because tonic allocates its buffer at once.
    fn admit(&mut self) -> Result<Admission, Status> {
        let length = self.announced_length();
        if length > self.max_bytes {
            let text = format!("grpc: received message larger than max ({length} vs. {})", self.max_bytes);
            return Err(Status::with(Code::ResourceExhausted, text));
        }

        // A bidirectional call fails at once if the budget is full, because waiting would delay the heartbeats that
        // follow this message on the same call.
        if self.shape == Shape::BidiStream {
            self.grow_charge(length)?;
            return Ok(Admission::Now);
        }

        // Other calls wait for room. Meanwhile their data stays unread, up to the stream's flow control window.
        let fits_budget = self.try_grow_charge(length);
        if !fits_budget && let Some((Memory::OfApi(api), connection)) = self.account.clone() {
            return Ok(Admission::After(Box::pin(async move {
                let mut charge = RequestCharge::new(api.memory(), connection.backlog());
                charge.reserve_in_window(&api, length).await.map(|()| charge)
            })));
        }
        Ok(Admission::Now)
    }

    /// Enters the state `Payload`, and returns the prefix for tonic. Its compression flag is cleared, because
    /// [`Self::finish_message`] decompresses the message instead of tonic.
    fn start_payload(&mut self) -> Bytes {
        self.state = State::Payload { remaining: self.announced_length() };
        with_prefix(self.announced_length(), &[])
    }

    /// Decompresses an assembled message and attaches its charge.
    pub(super) fn finish_message(&mut self, payload: Bytes) -> Result<Bytes, Status> {
        let [compression_flag, ..] = self.prefix;
        let message = self.decompress(compression_flag, payload)?;
        // Only the announced length is charged so far, and decompression may have made the message larger.
        self.grow_charge(message.len())?;
        self.state = match self.shape {
            Shape::BidiStream => State::Prefix { received: 0 },
            Shape::Unary | Shape::ServerStream => State::Draining { message_bytes: message.len(), in_backlog: None },
        };
        Ok(match self.charge.take() {
            Some(charge) => memory::attach(message, charge.complete()),
            None => message,
        })
    }

    /// Returns the length in the last prefix.
    pub(super) fn announced_length(&self) -> usize {
        let [_, length @ ..] = self.prefix;
        u32::from_be_bytes(length) as usize
    }

    /// Discards the rest of the body. Responding while the client is still sending resets the stream, and hyper closes a
    /// connection as abusive after a thousand such resets.
    pub(super) async fn drain(&mut self) {
        poll_fn(|cx| self.poll_drain(cx)).await;
    }

    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let drained = loop {
            self.chunk = Bytes::new();
            match self.poll_chunk(cx) {
                Poll::Ready(Ok(true)) => {}
                Poll::Ready(Ok(false) | Err(_)) => break Poll::Ready(()),
                Poll::Pending => break Poll::Pending,
            }
        };
        // The call holds its message in memory until the client ends the body. During that wait the message counts in
        // the backlog, so that a client that never ends it is detected as stalled.
        if let (State::Draining { message_bytes, in_backlog }, Some((_, connection))) = (&mut self.state, &self.account)
        {
            *in_backlog = drained.is_pending().then(|| connection.backlog().add(*message_bytes));
        }
        drained
    }

    /// Waits until `chunk` has data. Returns false at the end of the body.
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, Status>> {
        while self.chunk.is_empty() && !self.body_ended {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                None => self.body_ended = true,
                Some(Ok(frame)) => self.chunk = frame.into_data().unwrap_or_default(),
                // The stream was reset or the connection broke, so this status is never delivered.
                Some(Err(_)) => return Poll::Ready(Err(Status::new(Code::Canceled, "context canceled"))),
            }
        }
        Poll::Ready(Ok(!self.chunk.is_empty()))
    }

    /// Takes up to `bytes` from `chunk`. An empty remainder does not keep the frame's buffer alive.
    fn take(&mut self, bytes: usize) -> Bytes {
        if bytes < self.chunk.len() { self.chunk.split_to(bytes) } else { std::mem::take(&mut self.chunk) }
    }

    /// Raises the current message's charge to a total of `bytes`. Fails without waiting if the budget has no room.
    fn grow_charge(&mut self, bytes: usize) -> Result<(), Status> {
        self.charge_for(bytes).map_or(Ok(()), |charge| charge.grow_to(bytes))
    }

    /// As [`Self::grow_charge`], for a caller that can wait for memory. Returns false if it must.
    fn try_grow_charge(&mut self, bytes: usize) -> bool {
        self.charge_for(bytes).is_none_or(|charge| charge.try_grow_to(bytes).is_ok())
    }

    /// Returns the current message's charge, creating an empty one at first. `None` if a message of `bytes` needs none.
    fn charge_for(&mut self, bytes: usize) -> Option<&mut RequestCharge> {
        if bytes <= UNCHARGED_BYTES {
            return None;
        }
        let (memory, connection) = self.account.as_ref()?;
        let budget = match memory {
            Memory::OfApi(api) => api.memory(),
            Memory::Direct(budget) => budget,
        };
        Some(self.charge.get_or_insert_with(|| RequestCharge::new(budget, connection.backlog())))
    }

    fn decompress(&self, compression_flag: u8, message: Bytes) -> Result<Bytes, Status> {
        match compression_flag {
            0 => Ok(message),
            1 if self.encoding.as_deref() == Some("gzip") => inflate(&message, self.max_bytes),
            1 => Err(match self.encoding.as_deref() {
                None | Some("" | "identity") => {
                    Status::new(Code::Internal, "grpc: compressed flag set with identity or empty encoding")
                }
                Some(encoding) => no_decompressor(encoding),
            }),
            other => Err(Status::with(Code::Internal, format!("grpc: received unexpected payload format {other}"))),
        }
    }

    /// Returns grpc-go's error if the body must not end here.
    fn check_end(&self) -> Result<(), Status> {
        match (&self.state, self.shape) {
            (State::Prefix { received: 0 }, Shape::Unary) => Err(Status::new(Code::Unknown, "EOF")),
            (State::Prefix { received: 0 }, _) => Ok(()),
            (_, Shape::Unary) => Err(Status::new(Code::Unknown, "unexpected EOF")),
            _ => Err(Status::new(Code::Internal, "unexpected EOF")),
        }
    }
}

/// The compression that a request announces.
#[must_use]
pub fn encoding(headers: &HeaderMap) -> Option<String> {
    headers.get("grpc-encoding").and_then(|value| value.to_str().ok()).map(str::to_owned)
}

/// Inflates a gzip message, and stops one byte beyond `max`. The error texts are those of grpc-go.
fn inflate(message: &[u8], max: usize) -> Result<Bytes, Status> {
    let mut inflated = Vec::new();
    let mut decoder = flate2::bufread::MultiGzDecoder::new(message).take((max as u64).saturating_add(1));
    if let Err(error) = decoder.read_to_end(&mut inflated) {
        return Err(Status::with(Code::Internal, format!("grpc: failed to decompress the message: {error}")));
    }
    if inflated.len() > max {
        let text = format!("grpc: received message after decompression larger than max {max}");
        return Err(Status::with(Code::ResourceExhausted, text));
    }
    Ok(inflated.into_boxed_slice().into())
}
