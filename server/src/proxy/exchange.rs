//! Carries one call between the gRPC proxy and a member.
//!
//! One task sends the request. Another copies the response to the call's *inbox* as it arrives, where it counts towards
//! the call's [`Account`]. The member may send more only as the inbox is read, so an unread call holds one window.
//!
//! A response that ends without a status was cut, and ends here with `Unavailable`.

use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    future::poll_fn,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker, ready},
};

use bytes::{Buf, Bytes};
use conclave_api::{CONNECTION_WINDOW, Status};
use conclave_state::error::Code;
use futures::{
    StreamExt,
    stream::{self, LocalBoxStream},
};
use h2::{FlowControl, Reason, RecvStream, SendStream, client::ResponseFuture};
use http::{HeaderMap, Response, StatusCode};
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use tokio::{sync::OwnedSemaphorePermit, task::JoinSet, time::timeout};

use super::{
    clients::{Account, LARGE_MESSAGE_BYTES},
    link::{CONGESTION_TIME, Link, MAX_CALLS, STREAM_WINDOW, Slot},
    upstream::UpstreamBody,
};

const GRPC_STATUS: &str = "grpc-status";
/// A compression flag and the length in four bytes.
const PREFIX_BYTES: usize = 5;
/// If no call of a link has sent more than this, their requests cannot fill the member's window.
const HARMLESS_REQUEST_BYTES: usize = (CONNECTION_WINDOW / 2 / MAX_CALLS) as usize;

const BLOCKS_OTHERS: Status =
    Status::new(Code::Unavailable, "conclave: the proxy ended a call that sent requests without reading the responses");

fn cut(reason: impl std::fmt::Display) -> Status {
    Status::with(Code::Unavailable, format!("conclave: the proxy lost the member's response: {reason}"))
}

struct Inbox {
    /// One buffer, because each of h2's small frames would keep a large one alive.
    unread: RefCell<Vec<u8>>,
    /// The trailers, once the response has ended. They always hold a status.
    trailers: RefCell<Option<HeaderMap>>,
    reader: Cell<Option<Waker>>,
    account: Rc<Account>,
}

impl Inbox {
    fn push(&self, data: &[u8]) {
        self.unread.borrow_mut().extend_from_slice(data);
        self.account.hold(data.len());
        self.wake_reader();
    }

    /// Only the first end counts.
    fn end(&self, trailers: HeaderMap) {
        self.trailers.borrow_mut().get_or_insert(trailers);
        self.wake_reader();
    }

    fn wake_reader(&self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }

    fn is_full(&self) -> bool {
        self.unread.borrow().len() >= STREAM_WINDOW as usize
    }
}

/// Sends the body of a call that has started in `slot`, and waits for the response's headers.
pub(super) async fn run(
    slot: Slot,
    (response, request): (ResponseFuture, SendStream<Bytes>),
    body: UpstreamBody,
    account: Rc<Account>,
) -> Result<Response<Responses>, Status> {
    let inbox =
        Rc::new(Inbox { unread: RefCell::default(), trailers: RefCell::default(), reader: Cell::new(None), account });
    let mut tasks = JoinSet::new();
    tasks.spawn_local(send(request, body, slot.link(), Rc::clone(&inbox)));

    let (head, mut stream) = response.await.map_err(cut)?.into_parts();
    let window = stream.flow_control().clone();
    // A call that fails at once has its status in the headers, and no trailers.
    let is_finished = head.headers.contains_key(GRPC_STATUS);
    if is_finished {
        inbox.end(head.headers.clone());
    } else if head.status == StatusCode::OK {
        tasks.spawn_local(receive(stream, Rc::clone(&inbox)));
    } else {
        return Err(cut(format_args!("HTTP status {}", head.status)));
    }

    let responses = Responses { inbox, window, rest: Bytes::new(), is_finished, _tasks: tasks, _slot: slot };
    Ok(Response::from_parts(head, responses))
}

/// Sends the request. Ends the call if its unread requests may be blocking the link.
///
/// A member reads no requests of a call whose responses it cannot send. They then occupy the window that all calls of
/// the link share.
async fn send(mut stream: SendStream<Bytes>, body: UpstreamBody, link: Rc<Link>, inbox: Rc<Inbox>) {
    let sent_bytes = Cell::new(0);
    let blocks_others = async {
        loop {
            link.congested().await;
            if inbox.is_full() && sent_bytes.get() > HARMLESS_REQUEST_BYTES {
                return;
            }
        }
    };
    tokio::select! {
        () = blocks_others => {
            tracing::warn!(target: "conclave", "ending a call that sends requests without reading the responses");
            inbox.end(BLOCKS_OTHERS.trailers());
        }
        Err(conclave_http2::Cancelled) = send_body(&mut stream, body, &link, &sent_bytes) => {}
    }
    stream.send_reset(Reason::CANCEL);
}

/// Fails if the body does. If the stream fails instead, its response has the cause.
async fn send_body(
    stream: &mut SendStream<Bytes>,
    mut body: UpstreamBody,
    link: &Link,
    sent_bytes: &Cell<usize>,
) -> Result<(), conclave_http2::Cancelled> {
    loop {
        let frame = body.frame().await.transpose()?;
        let is_last = frame.is_none() || body.is_end_stream();
        let data = frame.and_then(|frame| frame.into_data().ok()).unwrap_or_default();
        if !data.is_empty() {
            wait_for_window(stream, link).await;
        }

        sent_bytes.update(|bytes| bytes + data.len());
        if stream.send_data(data, is_last).is_err() || is_last {
            return Ok(());
        }
    }
}

/// Also returns if the stream fails.
async fn wait_for_window(stream: &mut SendStream<Bytes>, link: &Link) {
    stream.reserve_capacity(1);
    while stream.capacity() == 0 {
        match timeout(CONGESTION_TIME, poll_fn(|cx| stream.poll_capacity(cx))).await {
            Ok(Some(Ok(_))) => {}
            Ok(Some(Err(_)) | None) => return,
            Err(_) => link.report_congestion(),
        }
    }
}

async fn receive(mut stream: RecvStream, inbox: Rc<Inbox>) {
    let receiving = async {
        while let Some(data) = stream.data().await {
            inbox.push(&data?);
        }
        stream.trailers().await
    };
    let outcome = receiving.await;
    inbox.end(match outcome {
        Ok(Some(trailers)) if trailers.contains_key(GRPC_STATUS) => trailers,
        Ok(_) => cut("it has no status").trailers(),
        Err(error) => cut(error).trailers(),
    });
}

/// The body of a member's response. Dropping it cancels the call.
pub(super) struct Responses {
    inbox: Rc<Inbox>,
    window: FlowControl,
    /// Bytes that were taken from the inbox, and belong to the next message.
    rest: Bytes,
    /// The status has been passed on.
    is_finished: bool,
    _tasks: JoinSet<()>,
    _slot: Slot,
}

impl Responses {
    /// Returns the messages, each of up to `max_bytes` bytes. If the call fails, the last item is its status.
    pub(super) fn messages(self, max_bytes: usize) -> LocalBoxStream<'static, Result<Bytes, Status>> {
        let next = move |mut responses: Self| async move {
            let message = responses.next_message(max_bytes).await?;
            Ok(message.map(|(message, _turn)| (message, responses)))
        };
        stream::try_unfold(self, next).boxed_local()
    }

    /// Returns the message of a unary call. A large one keeps its turn until the client has it.
    pub(super) async fn only_message(mut self, max_bytes: usize) -> Result<Bytes, Status> {
        let (message, turn) = self.next_message(max_bytes).await?.ok_or_else(|| cut("it has no message"))?;
        self.inbox.account.keep_turn(turn);

        // The status follows the message.
        while poll_fn(|cx| self.poll_data(cx)).await.is_some() {}
        self.outcome().map(|()| message)
    }

    async fn next_message(
        &mut self,
        max_bytes: usize,
    ) -> Result<Option<(Bytes, Option<OwnedSemaphorePermit>)>, Status> {
        if !self.has_more().await {
            return self.outcome().map(|()| None);
        }

        let mut prefix = self.take(PREFIX_BYTES).await?;
        let is_compressed = prefix.get_u8() != 0;
        let length = prefix.get_u32() as usize;
        if is_compressed {
            return Err(Status::new(Code::Internal, "grpc: compressed flag set with identity or empty encoding"));
        }
        if length > max_bytes {
            let text = format!("grpc: received message larger than max ({length} vs. {max_bytes})");
            return Err(Status::with(Code::ResourceExhausted, text));
        }

        // A message that waits for its turn counts too, because the member holds it meanwhile.
        let account = Rc::clone(&self.inbox.account);
        account.hold(length);
        let turn = if length > LARGE_MESSAGE_BYTES { Some(account.wait_for_turn().await) } else { None };
        let message = self.take(length).await;
        account.release(length);
        Ok(Some((message?, turn)))
    }

    async fn take(&mut self, length: usize) -> Result<Bytes, Status> {
        if self.rest.len() > length {
            return Ok(self.rest.split_to(length));
        }

        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            if !self.has_more().await {
                self.outcome()?;
                return Err(cut("it ends within a message"));
            }
            let wanted = self.rest.len().min(length - bytes.len());
            bytes.extend_from_slice(&self.rest.split_to(wanted));
        }
        Ok(bytes.into())
    }

    /// Waits until `rest` has data. Returns false at the end of the response.
    async fn has_more(&mut self) -> bool {
        if self.rest.is_empty() {
            // Even an empty slice can keep its buffer alive.
            self.rest = Bytes::new();
            self.rest = poll_fn(|cx| self.poll_data(cx)).await.unwrap_or_default();
        }
        !self.rest.is_empty()
    }

    /// Empties the inbox, and lets the member fill it again. Returns `None` at the end of the response.
    fn poll_data(&mut self, cx: &Context<'_>) -> Poll<Option<Bytes>> {
        let data = self.inbox.unread.take();
        if !data.is_empty() {
            self.inbox.account.release(data.len());
            // This fails only if the stream has failed, and needs no more window.
            let _ = self.window.release_capacity(data.len());
            return Poll::Ready(Some(data.into()));
        }
        if self.inbox.trailers.borrow().is_some() {
            return Poll::Ready(None);
        }

        self.inbox.reader.set(Some(cx.waker().clone()));
        Poll::Pending
    }

    /// Returns how a response ended that was read to its end.
    fn outcome(&self) -> Result<(), Status> {
        self.inbox.trailers.borrow().as_ref().and_then(Status::read).map_or(Ok(()), Err)
    }
}

impl Body for Responses {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.is_finished {
            return Poll::Ready(None);
        }
        let frame = match ready!(self.poll_data(cx)) {
            Some(data) => Frame::data(data),
            None => {
                self.is_finished = true;
                Frame::trailers(self.inbox.trailers.take().unwrap_or_default())
            }
        };
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.is_finished
    }
}
