//! Bounds the memory that the gRPC proxy holds for clients that do not read.
//!
//! Each call has an [`Account`] of the bytes that wait for its [`Client`], which is one connection. While all accounts
//! together hold at most [`MAX_HELD_BYTES`], a client may be as slow as it likes. Above that, the proxy closes stalled
//! connections, as a member does. That frees their buffers in every layer, and cancels their calls on the members.
//!
//! A message that the proxy decodes must be in memory as a whole. A client's large messages therefore take *turns*.

use std::{
    cell::{Cell, RefCell},
    cmp::Reverse,
    convert::Infallible,
    net::SocketAddr,
    pin::Pin,
    rc::{Rc, Weak},
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore, SemaphorePermit},
    time::sleep,
};

use crate::transport::Body;

const MAX_HELD_BYTES: usize = 128 << 20;
/// How long a client with one waiting call may make no progress. With more calls, it gets a share of this.
const MAX_STALL: Duration = Duration::from_secs(30);
/// A shorter stall never closes a connection.
const MIN_STALL: Duration = Duration::from_secs(1);
/// A client makes progress by reading this much for each waiting call. Heartbeats thus excuse no unread watches.
const PROGRESS_BYTES: usize = 4 << 10;
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A longer message needs a turn.
pub(super) const LARGE_MESSAGE_BYTES: usize = 64 << 10;
const TURNS_PER_CLIENT: usize = 8;
/// Further reads of a client wait in the proxy. Their responses would delay those of other clients on the same link.
const READS_PER_CLIENT: usize = 256;
/// The turns of the proxy's own calls, such as the watches that clients share.
const OWN_TURNS: usize = 64;
/// The transport gets a response in slices, and asks for the next when the client has made room for it.
const SLICE_BYTES: usize = 16 << 10;

/// The connections of a proxy's clients.
#[derive(Default)]
pub struct Clients {
    held_bytes: Rc<Cell<usize>>,
    connected: RefCell<Vec<Weak<Client>>>,
}

pub struct Client {
    address: Option<SocketAddr>,
    /// The bytes that all clients hold.
    total_bytes: Rc<Cell<usize>>,
    held_bytes: Cell<usize>,
    /// The calls that hold any bytes.
    waiting_calls: Cell<u32>,
    /// The slices that the transport has yet to send. Without any, the client waits for the proxy.
    unsent_slices: Cell<usize>,
    progressed_at: Cell<Instant>,
    /// The bytes that the client has read since `progressed_at`.
    read_bytes: Cell<usize>,
    turns: Arc<Semaphore>,
    reads: Semaphore,
    closing: Notify,
}

/// The state of a client at one moment.
#[derive(Clone, Copy)]
struct Load {
    held_bytes: usize,
    waiting_calls: u32,
    stalled_for: Duration,
}

impl Load {
    fn total_stall(&self) -> Duration {
        self.stalled_for * self.waiting_calls
    }
}

/// Returns the clients to close. They go in the order of their total stall, so that a slow reader is not closed while a
/// client with many unread calls still has its [`MIN_STALL`].
fn choose_stalled<T>(mut clients: Vec<(T, Load)>) -> Vec<T> {
    let mut held_bytes: usize = clients.iter().map(|(_, load)| load.held_bytes).sum();
    clients.sort_by_key(|(_, load)| Reverse(load.total_stall()));

    let mut chosen = Vec::new();
    for (client, load) in clients {
        if held_bytes <= MAX_HELD_BYTES || load.stalled_for < MIN_STALL || load.total_stall() < MAX_STALL {
            break;
        }
        held_bytes -= load.held_bytes;
        chosen.push(client);
    }
    chosen
}

impl Clients {
    pub fn add(&self, address: Option<SocketAddr>) -> Rc<Client> {
        let client = Client::new(address, Rc::clone(&self.held_bytes), TURNS_PER_CLIENT);
        let mut connected = self.connected.borrow_mut();
        if connected.len() == connected.capacity() {
            connected.retain(|client| client.strong_count() > 0);
        }
        connected.push(Rc::downgrade(&client));
        client
    }

    /// Runs for as long as the proxy.
    pub async fn close_stalled(self: Rc<Self>) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if self.held_bytes.get() <= MAX_HELD_BYTES {
                continue;
            }

            let connected: Vec<_> = self.connected.borrow().iter().filter_map(Weak::upgrade).collect();
            for client in choose_stalled(connected.iter().map(|client| (client, client.load())).collect()) {
                client.closing.notify_one();
            }
        }
    }
}

impl Client {
    fn new(address: Option<SocketAddr>, total_bytes: Rc<Cell<usize>>, turns: usize) -> Rc<Self> {
        Rc::new(Self {
            address,
            total_bytes,
            held_bytes: Cell::new(0),
            waiting_calls: Cell::new(0),
            unsent_slices: Cell::new(0),
            progressed_at: Cell::new(Instant::now()),
            read_bytes: Cell::new(0),
            turns: Arc::new(Semaphore::new(turns)),
            reads: Semaphore::new(READS_PER_CLIENT),
            closing: Notify::new(),
        })
    }

    /// Returns the caller of the proxy's own calls. It always reads, so its bytes do not count.
    pub(super) fn proxy_itself() -> Rc<Self> {
        Self::new(None, Rc::default(), OWN_TURNS)
    }

    pub fn new_account(self: &Rc<Self>) -> Rc<Account> {
        Rc::new(Account { client: Rc::clone(self), held_bytes: Cell::new(0), turn: Cell::new(None) })
    }

    /// Completes when the connection must be closed.
    pub async fn stalled(&self) {
        self.closing.notified().await;
        tracing::warn!(
            target: "conclave",
            remote = self.address.map(|address| address.to_string()).unwrap_or_default(),
            held_bytes = self.held_bytes.get(),
            "closing a stalled client connection because client memory is exhausted"
        );
    }

    fn load(&self) -> Load {
        let has_unsent = self.unsent_slices.get() > 0;
        let stalled_for = if has_unsent { self.progressed_at.get().elapsed() } else { Duration::ZERO };
        Load { held_bytes: self.held_bytes.get(), waiting_calls: self.waiting_calls.get(), stalled_for }
    }

    fn record_unsent_slice(&self) {
        if self.unsent_slices.get() == 0 {
            self.record_progress();
        }
        self.unsent_slices.update(|slices| slices + 1);
    }

    fn record_slice_end(&self, read_bytes: usize) {
        self.unsent_slices.update(|slices| slices - 1);
        self.read_bytes.update(|bytes| bytes + read_bytes);
        if self.read_bytes.get() >= PROGRESS_BYTES * self.waiting_calls.get() as usize {
            self.record_progress();
        }
    }

    fn record_progress(&self) {
        self.progressed_at.set(Instant::now());
        self.read_bytes.set(0);
    }
}

/// The memory of one call. Dropping it releases all that it holds.
pub struct Account {
    client: Rc<Client>,
    held_bytes: Cell<usize>,
    turn: Cell<Option<OwnedSemaphorePermit>>,
}

impl Account {
    pub(super) fn hold(&self, bytes: usize) {
        self.set_held(self.held_bytes.get() + bytes);
    }

    pub(super) fn release(&self, bytes: usize) {
        self.set_held(self.held_bytes.get() - bytes);
    }

    fn set_held(&self, new: usize) {
        let old = self.held_bytes.replace(new);
        let client = &self.client;
        client.total_bytes.update(|bytes| bytes - old + new);
        client.held_bytes.update(|bytes| bytes - old + new);
        client.waiting_calls.update(|calls| calls - u32::from(old > 0) + u32::from(new > 0));
    }

    pub(super) async fn begin_read(&self) -> SemaphorePermit<'_> {
        self.client.reads.acquire().await.expect("the semaphore is never closed")
    }

    pub(super) async fn wait_for_turn(&self) -> OwnedSemaphorePermit {
        // A call that is repeated must not wait while it holds its earlier turn.
        self.keep_turn(None);
        Arc::clone(&self.client.turns).acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Keeps a turn until the call ends.
    pub(super) fn keep_turn(&self, turn: Option<OwnedSemaphorePermit>) {
        self.turn.set(turn);
    }

    /// Counts the response's frames until they are sent, and records the client's progress.
    pub fn meter(self: Rc<Self>, body: Body) -> Body {
        Body::other(Metered { body, account: self, rest: Bytes::new(), frame_bytes: 0, unsent_bytes: None })
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.set_held(0);
    }
}

struct Metered {
    body: Body,
    account: Rc<Account>,
    /// The rest of the body's last frame, and that frame's whole length.
    rest: Bytes,
    frame_bytes: usize,
    /// The length of the slice that the transport has.
    unsent_bytes: Option<usize>,
}

impl http_body::Body for Metered {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Self { body, account, rest, frame_bytes, unsent_bytes } = self.get_mut();
        if let Some(bytes) = unsent_bytes.take() {
            account.client.record_slice_end(bytes);
        }

        if rest.is_empty() {
            account.release(std::mem::take(frame_bytes));
            let Some(Ok(frame)) = ready!(Pin::new(body).poll_frame(cx)) else { return Poll::Ready(None) };
            match frame.into_data() {
                Ok(data) => *rest = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
            *frame_bytes = rest.len();
            account.hold(rest.len());
        }

        let slice = if rest.len() > SLICE_BYTES { rest.split_to(SLICE_BYTES) } else { std::mem::take(rest) };
        *unsent_bytes = Some(slice.len());
        account.client.record_unsent_slice();
        Poll::Ready(Some(Ok(Frame::data(slice))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let unread = self.body.size_hint().exact();
        unread.map_or_else(SizeHint::default, |bytes| SizeHint::with_exact(bytes + self.rest.len() as u64))
    }
}

impl Drop for Metered {
    fn drop(&mut self) {
        if self.unsent_bytes.is_some() {
            self.account.client.record_slice_end(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use http_body::Body as _;

    use super::*;

    fn load(held_mib: usize, waiting_calls: u32, stalled_ms: u64) -> Load {
        Load { held_bytes: held_mib << 20, waiting_calls, stalled_for: Duration::from_millis(stalled_ms) }
    }

    #[test]
    fn only_stalled_clients_are_closed_and_only_until_the_rest_fit() {
        let slow = ("slow", load(3, 12, 5_000));
        for (others, expected) in [
            (vec![("frozen", load(120, 480, 3_600_000))], vec![]),
            (vec![("just frozen", load(500, 2_000, 300))], vec![]),
            (vec![("frozen", load(500, 2_000, 1_000))], vec!["frozen"]),
            (vec![("older", load(100, 400, 9_000)), ("newer", load(100, 400, 2_000))], vec!["older"]),
            (vec![("one call", load(900, 1, 70_000))], vec!["one call"]),
        ] {
            assert_eq!(choose_stalled([vec![slow], others].concat()), expected);
        }
        assert!(choose_stalled(vec![("one call", load(900, 1, 29_000))]).is_empty());
    }

    #[test]
    fn heartbeats_do_not_hide_unread_calls() {
        let client = Clients::default().add(None);
        let poll = |body: &mut Body| Pin::new(body).poll_frame(&mut Context::from_waker(Waker::noop())).is_ready();
        let respond = |bytes| client.new_account().meter(Body::full(vec![0; bytes]));
        let mut unread = [(); 3].map(|()| respond(10 * SLICE_BYTES));
        assert!(unread.iter_mut().all(poll));
        let stalled_since = client.progressed_at.get();

        let mut heartbeat = respond(20);
        assert!(poll(&mut heartbeat) && poll(&mut heartbeat));
        assert_eq!((client.progressed_at.get(), client.load().waiting_calls), (stalled_since, 3));

        assert!(poll(&mut unread[0]));
        assert_eq!(client.read_bytes.get(), 0, "a slice counts as progress");

        drop(unread);
        assert_eq!((client.total_bytes.get(), client.load().stalled_for), (0, Duration::ZERO));
    }
}
