//! Message queues between this member's threads and the server's `peer` module, which owns the connections.
//!
//! Each peer has one [`Outbox`] with two *lanes*, each a queue with its own connection, so that a heartbeat never waits
//! behind megabytes of entries. The Raft and log threads never wait for a peer: messages that a lane cannot take are
//! dropped and counted, and Raft resends as needed.
//!
//! - A disconnected lane accepts nothing.
//! - A full append lane rejects new entries, because entries after a lost one are useless.
//! - A full control lane drops its oldest messages, because a newer heartbeat supersedes an older one.
//!
//! After a loss, Raft is notified once that the member is unreachable, and falls back from pipelining to probing.
//! Proposals that a lane rejected, or still held on disconnect, were definitely not sent. They return to the driver as
//! if the leader had rejected them, and the driver retries them.
//!
//! Each snapshot transfer has its own connection. A *pipe* carries its chunks between this crate (`node`) and the task
//! in `peer` that owns the connection. A *hello* is the handshake message with which a peer connection begins.
//!
//! [`Transport::deliver`] queues up to `MAX_MESSAGES` incoming messages for the Raft thread. It drops all messages
//! while nothing reads that queue. The reader is Raft, or before that a *recovery*, in which a member with damaged data
//! fetches the state from the leader.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
};

use conclave_replica::raft::message::{Message, MessageKind};
use conclave_storage::{
    sync::lock,
    types::{LogIndex, MemberId},
};
use tokio::sync::{Notify, mpsc, watch};

use super::membership::{MemberList, MemberListPublisher};
use crate::{
    runtime::{
        event::{Event, MAX_MESSAGES},
        queue::Queue,
        stats::{Stats, Traffic},
    },
    snapshot::pipe::{ReceiverEnd, SenderEnd, WAITING_PIPES, pipe},
};

/// Maximum messages queued in a lane. Raft has at most 64 appends in flight per follower and a few dozen control
/// messages per round trip, so more indicates a stalled connection.
const MAX_WAITING: usize = 4_096;
/// Maximum bytes queued in a lane: Raft's window of 64 messages of 1 MiB. Below this limit a message of any size is
/// accepted, because Raft batches its entire window for a lagging follower.
const MAX_WAITING_BYTES: usize = 64 << 20;
/// The approximate memory that a queued message takes apart from entry data. Each of its entries counts as much again.
const OVERHEAD_BYTES: usize = 128;

/// The connection to a member that a message uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Small, urgent messages: votes, heartbeats, acknowledgements, reads and lease queries.
    Control,
    /// Entries sent by or forwarded to the leader. Empty appends also use this lane, because a reordered append would
    /// be rejected.
    Append,
}

impl Lane {
    pub const ALL: [Self; 2] = [Self::Control, Self::Append];

    fn of(kind: MessageKind) -> Self {
        match kind {
            MessageKind::Append | MessageKind::Propose | MessageKind::ProposeRejected => Self::Append,
            _ => Self::Control,
        }
    }
}

/// The messages queued for one member.
#[derive(Debug)]
pub struct Outbox {
    member: MemberId,
    pub traffic: Arc<Traffic>,
    lanes: [LaneState; 2],
}

#[derive(Debug, Default)]
struct LaneState {
    queue: Mutex<LaneQueue>,
    arrived: Notify,
}

#[derive(Debug, Default)]
struct LaneQueue {
    open: bool,
    messages: VecDeque<Message>,
    bytes: usize,
    /// A loss has been passed to `report_losses`, so further ones do not notify Raft. Cleared when the lane opens, and
    /// when its connection takes a message.
    loss_reported: bool,
}

impl LaneQueue {
    fn is_full(&self) -> bool {
        self.messages.len() >= MAX_WAITING || self.bytes >= MAX_WAITING_BYTES
    }

    fn take_all(&mut self) -> VecDeque<Message> {
        self.bytes = 0;
        std::mem::take(&mut self.messages)
    }
}

/// The messages that an operation dropped, and whether Raft must be notified.
#[derive(Debug, Default)]
struct Losses {
    count: usize,
    notify_raft: bool,
    /// The dropped messages that carry proposals, which return to the Raft driver.
    proposals: Vec<Message>,
}

impl Losses {
    fn add(&mut self, message: Message) {
        self.count += 1;
        if message.kind == MessageKind::Propose {
            self.proposals.push(message);
        }
    }
}

fn queued_bytes(message: &Message) -> usize {
    OVERHEAD_BYTES + message.entries.iter().map(|entry| OVERHEAD_BYTES + entry.data.len()).sum::<usize>()
}

impl Outbox {
    fn new(member: MemberId, traffic: Arc<Traffic>) -> Self {
        Self { member, traffic, lanes: Default::default() }
    }

    #[must_use]
    pub fn member(&self) -> MemberId {
        self.member
    }

    fn lane(&self, lane: Lane) -> &LaneState {
        &self.lanes[lane as usize]
    }

    fn queue(&self, lane: Lane) -> MutexGuard<'_, LaneQueue> {
        lock(&self.lane(lane).queue)
    }

    /// Marks the lane as connected, so that it accepts messages.
    pub fn open(&self, lane: Lane) {
        let mut queue = self.queue(lane);
        assert!(!queue.open, "a lane has one connection at a time");
        queue.open = true;
        queue.loss_reported = false;
        self.traffic.connected.fetch_add(1, Relaxed);
        if lane == Lane::Control {
            self.traffic.set_connected(true);
        }
    }

    /// Queues a message and reports any that were dropped.
    fn put(&self, message: Message) -> Losses {
        let lane = Lane::of(message.kind);
        let mut queue = self.queue(lane);
        let size = queued_bytes(&message);
        let mut lost = Losses::default();
        if !queue.open {
            lost.add(message);
        } else {
            while lane == Lane::Control && queue.is_full() {
                let oldest = queue.messages.pop_front().expect("a full queue is not empty");
                queue.bytes -= queued_bytes(&oldest);
                lost.add(oldest);
            }
            if queue.is_full() {
                lost.add(message);
            } else {
                queue.bytes += size;
                queue.messages.push_back(message);
            }
        }

        if lost.count > 0 {
            lost.notify_raft = !queue.loss_reported;
            queue.loss_reported = true;
        }
        drop(queue);
        self.lane(lane).arrived.notify_one();
        lost
    }

    /// Takes about `bytes` of messages from the lane. Returns false if it was empty.
    pub fn take(&self, lane: Lane, bytes: usize, into: &mut Vec<Message>) -> bool {
        let mut queue = self.queue(lane);
        let mut taken = 0;
        while taken < bytes {
            let Some(message) = queue.messages.pop_front() else { break };
            taken += queued_bytes(&message);
            into.push(message);
        }
        queue.bytes -= taken;
        if taken > 0 {
            queue.loss_reported = false;
        }
        taken > 0
    }

    /// Completes when [`Outbox::take`] may have messages to return.
    pub async fn arrived(&self, lane: Lane) {
        self.lane(lane).arrived.notified().await;
    }
}

#[derive(Debug)]
struct Inner {
    stats: Arc<Stats>,
    events: Arc<Queue<Event>>,
    outboxes: RwLock<BTreeMap<MemberId, Arc<Outbox>>>,
    /// Whether Raft, or a recovery before it, consumes `events`.
    running: AtomicBool,
    last_durable_index: AtomicU64,
    member_lists: Arc<MemberListPublisher>,
    /// Snapshots that this member sends. `node` opens these pipes, and `peer` reads them.
    outgoing: Pipes<ReceiverEnd>,
    /// Snapshots that this member receives. `peer` opens these pipes, and `node` reads them.
    incoming: Pipes<ReceiverEnd>,
}

/// A channel that passes pipes between `node` and `peer`.
#[derive(Debug)]
struct Pipes<End> {
    sender: mpsc::Sender<End>,
    /// `None` while the channel's only consumer holds the receiver.
    receiver: Mutex<Option<mpsc::Receiver<End>>>,
}

impl<End> Pipes<End> {
    fn new() -> Self {
        let (sender, receiver) = mpsc::channel(WAITING_PIPES);
        Self { sender, receiver: Mutex::new(Some(receiver)) }
    }

    fn put_back(&self, receiver: mpsc::Receiver<End>) {
        *lock(&self.receiver) = Some(receiver);
    }

    fn take_receiver(&self) -> Option<mpsc::Receiver<End>> {
        lock(&self.receiver).take()
    }
}

/// A handle to the queues described in the module documentation. Clones share them.
#[derive(Clone, Debug)]
pub struct Transport(Arc<Inner>);

impl Transport {
    pub(crate) fn new(last: LogIndex, member_list: MemberList) -> Self {
        Self(Arc::new(Inner {
            stats: Arc::default(),
            events: Arc::new(Queue::new()),
            outboxes: RwLock::default(),
            running: AtomicBool::new(false),
            last_durable_index: AtomicU64::new(last.0),
            member_lists: Arc::new(MemberListPublisher::new(member_list)),
            outgoing: Pipes::new(),
            incoming: Pipes::new(),
        }))
    }

    pub(crate) fn stats(&self) -> &Arc<Stats> {
        &self.0.stats
    }

    pub(crate) fn events(&self) -> &Arc<Queue<Event>> {
        &self.0.events
    }

    pub(crate) fn member_lists(&self) -> &Arc<MemberListPublisher> {
        &self.0.member_lists
    }

    /// Subscribes to the current membership and its changes.
    #[must_use]
    pub fn member_list(&self) -> watch::Receiver<MemberList> {
        self.0.member_lists.follow()
    }

    /// Removes the outbox of a member that is no longer dialed.
    pub fn forget(&self, member: MemberId) {
        self.0.outboxes.write().unwrap_or_else(PoisonError::into_inner).remove(&member);
    }

    /// Starts delivering messages to Raft or to a recovery.
    pub(crate) fn set_running(&self) {
        self.0.running.store(true, Release);
    }

    /// Stops delivery between a recovery and the start of Raft, and drops unread messages.
    pub(crate) fn pause(&self) {
        self.0.running.store(false, Release);
        let _ = self.0.events.take(&mut Vec::new(), Some(std::time::Duration::ZERO));
    }

    /// Records the last durable index. Called by the log thread.
    pub(crate) fn set_last_durable_index(&self, last: LogIndex) {
        self.0.last_durable_index.store(last.0, Relaxed);
    }

    /// Returns the last durable log index, which this member advertises in a hello.
    #[must_use]
    pub fn last(&self) -> LogIndex {
        LogIndex(self.0.last_durable_index.load(Relaxed))
    }

    /// Returns a member's outbox, creating it on first use.
    #[must_use]
    pub fn outbox(&self, member: MemberId) -> Arc<Outbox> {
        let mut outboxes = self.0.outboxes.write().unwrap_or_else(PoisonError::into_inner);
        let new_outbox = || Arc::new(Outbox::new(member, self.0.stats.traffic_with(member)));
        Arc::clone(outboxes.entry(member).or_insert_with(new_outbox))
    }

    /// Returns whether control messages can be sent to the member now.
    pub(crate) fn is_connected_to(&self, member: MemberId) -> bool {
        let outboxes = self.0.outboxes.read().unwrap_or_else(PoisonError::into_inner);
        outboxes.get(&member).is_some_and(|outbox| outbox.queue(Lane::Control).open)
    }

    pub(crate) fn send(&self, messages: Vec<Message>) {
        if messages.is_empty() {
            return;
        }
        let outboxes = self.0.outboxes.read().unwrap_or_else(PoisonError::into_inner);
        for message in messages {
            match outboxes.get(&message.to) {
                Some(outbox) => {
                    let lost = outbox.put(message);
                    self.report_losses(outbox, lost);
                }
                None => Stats::add(&self.0.stats.messages_dropped, 1),
            }
        }
    }

    /// Marks the lane as disconnected and drops its queued messages.
    pub fn close(&self, outbox: &Outbox, lane: Lane) {
        let lost = {
            let mut queue = outbox.queue(lane);
            assert!(queue.open, "only an open lane is closed");
            queue.open = false;
            let mut lost = Losses { notify_raft: !queue.loss_reported, ..Losses::default() };
            queue.loss_reported = true;
            queue.take_all().into_iter().for_each(|message| lost.add(message));
            lost
        };
        outbox.traffic.connected.fetch_sub(1, Relaxed);
        if lane == Lane::Control {
            outbox.traffic.set_connected(false);
        }
        Stats::add(&outbox.traffic.disconnects, 1);
        self.report_losses(outbox, lost);
    }

    /// Counts the losses and tells Raft. The notice that the member is unreachable is dropped if Raft's queue is full.
    /// Unsent proposals bypass that limit, because only their return shows the driver that they never left this member.
    fn report_losses(&self, outbox: &Outbox, lost: Losses) {
        if lost.count > 0 {
            Stats::add(&self.0.stats.messages_dropped, lost.count as u64);
            Stats::add(&outbox.traffic.send_failures, lost.count as u64);
        }
        if lost.notify_raft && self.0.running.load(Acquire) {
            self.0.events.offer(Event::Unreachable(outbox.member), MAX_MESSAGES);
        }
        for message in lost.proposals {
            self.0.events.push(Event::Unsent(message));
        }
    }

    /// Queues a peer's messages for Raft. Messages that do not fit are dropped and counted; the sender resends them.
    pub fn deliver(&self, messages: Vec<Message>) {
        let all = messages.len();
        let taken = if self.0.running.load(Acquire) {
            let events = &self.0.events;
            // If the Raft thread is asleep, this thread processes the messages itself instead of waking it.
            events.with_inline_steps(|| events.offer_all(messages.into_iter().map(Event::Message), MAX_MESSAGES))
        } else {
            0
        };
        if taken < all {
            Stats::add(&self.0.stats.messages_dropped, (all - taken) as u64);
        }
    }

    /// Reports that no process is listening at the member's address.
    pub fn connection_refused(&self, member: MemberId) {
        if self.0.running.load(Acquire) {
            self.0.events.offer(Event::ConnectionRefused(member), MAX_MESSAGES);
        }
    }

    /// Reports that a connection had stalled. Call this before delivering the messages that waited in it.
    pub fn connection_resumed(&self) {
        if self.0.running.load(Acquire) {
            self.0.events.offer(Event::ConnectionResumed, MAX_MESSAGES);
        }
    }

    /// Reports the last log index that a member advertised in its hello.
    pub fn peer_log_ends_at(&self, member: MemberId, last: LogIndex) {
        if self.0.running.load(Acquire) {
            self.0.events.offer(Event::PeerOffers { member, last }, MAX_MESSAGES);
        }
    }

    /// Opens a pipe on which `node` sends a snapshot to a member. Connection failures appear only on use. Returns
    /// `None` if too many pipes are pending.
    #[must_use]
    pub fn open_pipe(&self, to: MemberId) -> Option<SenderEnd> {
        let (sender_end, receiver_end) = pipe(to);
        self.0.outgoing.sender.try_send(receiver_end).ok()?;
        Some(sender_end)
    }

    /// Gives `peer` the pipes that `node` opens. Only the first caller gets the receiver.
    #[must_use]
    pub fn opened_pipes(&self) -> Option<mpsc::Receiver<ReceiverEnd>> {
        self.0.outgoing.take_receiver()
    }

    /// Creates a pipe for an admitted member that connected to send a snapshot. Returns `None` if `node` cannot accept
    /// it.
    #[must_use]
    pub fn accept_pipe(&self, from: MemberId) -> Option<SenderEnd> {
        let (sender_end, receiver_end) = pipe(from);
        if !self.0.running.load(Acquire) {
            return None;
        }
        self.0.incoming.sender.try_send(receiver_end).ok()?;
        Some(sender_end)
    }

    /// Gives `node` the pipes of incoming snapshots. Returns `None` while an earlier caller holds the receiver.
    #[must_use]
    pub fn accepted_pipes(&self) -> Option<mpsc::Receiver<ReceiverEnd>> {
        self.0.incoming.take_receiver()
    }

    /// Hands the receiver back for the next caller of `accepted_pipes`.
    pub(crate) fn return_pipes(&self, pipes: mpsc::Receiver<ReceiverEnd>) {
        self.0.incoming.put_back(pipes);
    }
}

/// Lets the tests of `peer` stand in for Raft.
#[cfg(any(test, feature = "testing"))]
impl Transport {
    pub fn in_test(last: LogIndex) -> Self {
        let transport = Self::new(last, MemberList::default());
        transport.set_running();
        transport
    }

    pub fn set_member_list(&self, member_list: MemberList) {
        self.0.member_lists.set(member_list);
    }

    pub fn put(&self, messages: Vec<Message>) {
        self.send(messages);
    }

    /// Drains the received events and returns them as text.
    pub fn drain_events(&self) -> Vec<String> {
        let mut events = Vec::new();
        let _ = self.0.events.take(&mut events, Some(std::time::Duration::from_millis(5)));
        let describe = |event| match event {
            Event::Message(message) => format!("{:?} {} from {}", message.kind, message.index, message.from),
            Event::Unreachable(member) => format!("{member} is unreachable"),
            Event::ConnectionRefused(member) => format!("{member} is missed"),
            Event::PeerOffers { member, last } => format!("{member} offers {last}"),
            other => format!("{other:?}"),
        };
        events.into_iter().map(describe).collect()
    }
}
