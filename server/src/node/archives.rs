//! Archives that this member holds open for followers that need one, and the way of those that come to it.
//!
//! An archive is opened when raft asks for it, from the view that is published then, and is closed when the follower has
//! it, when nothing moved for [`STALL_MS`], or when this member stops leading. As long as it is open neither the history
//! that its view shows nor, within bounds, the log behind its index goes: a view does not protect history, and without
//! the log behind it the follower would need another archive at once. For the same reason the log behind an archive that
//! was delivered stays, within the same bounds, until its follower is level with this member: of what was written while
//! the archive was sent and put in there may be more than is kept for a follower that only trails.
//!
//! The order that protects history: an archive loads the published view under the lock under which the reclaim thread
//! asks how much may go. What it is allowed to drop is durably compacted, so any view that is loaded later is compacted
//! as far, and what an earlier one shows is known here until the last one who reads from it lets go.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use super::{
    core::Standing,
    drive::Rescue,
    log::{LogIo, RealIo},
    message::{Message, MessageKind},
    pace::{LEAST_RATE, Pace, Writes},
    pipe::{Giving, Taking},
    queue::Queue,
    raft_thread::Event,
    shared::Shared,
    staging::{Session, Staging, StagingFailed},
    thread::lock,
};
use crate::{
    engine::View,
    mvcc::Published,
    snapshot::{Archive, ArchiveMeta, CHUNK_BYTES, Sender, ToReceiver, ToSender, Verdict},
    state::Point,
    types::{ClusterId, LogIndex, MemberId, Revision, Term},
};

/// Archives open at once. Each takes a share of the disk and the network that the cluster needs for everything else;
/// with five members two followers may lag without its losing its quorum. Others wait.
const MAX_OPEN: usize = 2;
/// Backups at once. Each holds history back and reads all of the store; one schedule and one person are two.
const MAX_BACKUPS: usize = 2;
/// An archive of which no chunk was taken for so long is closed: a follower that starts again is back within this time
/// and goes on where it stood.
const STALL_MS: u64 = 60_000;

/// Who says nothing on a connection for so long, though it is there, does not come back: its disk hangs, or its thread.
/// The transfer lets go then of what it keeps from being dropped.
const PATIENCE: Duration = Duration::from_millis(STALL_MS);

/// See the top of this file. The lock is held for look-ups only.
pub struct Archives {
    inner: Mutex<Inner>,
    /// The log behind an archive is so long that it may be cut before the archive has arrived, which would be for nothing.
    pressed: AtomicBool,
    chunk_bytes: usize,
}

impl Default for Archives {
    fn default() -> Self {
        Self::in_chunks_of(CHUNK_BYTES)
    }
}

#[derive(Default)]
struct Inner {
    open: BTreeMap<MemberId, Open>,
    /// Followers that have an archive and not yet the log behind it. Of members only: an archive goes to nobody else.
    delivered: BTreeMap<MemberId, Delivered>,
    /// As of the last look.
    committed: LogIndex,
    /// Something was committed between the last two looks.
    written: bool,
    /// Of all archives that somebody still reads from, closed ones too.
    pins: Vec<Weak<Pin>>,
    /// Of backups: no follower goes on behind one, so they hold no log.
    backups: Vec<Weak<Pin>>,
    opened: u64,
}

/// What must stay while an archive is read from its view.
pub(super) struct Pin {
    index: LogIndex,
    compacted: Revision,
}

/// One archive on its way to a follower.
pub struct Outgoing {
    pub to: MemberId,
    /// In which this member leads.
    pub term: Term,
    sender: Sender,
    _pin: Arc<Pin>,
    number: u64,
}

/// While clients write, who sends rests for seven tenths of the time, as far as [`LEAST_RATE`] allows. The processors are theirs
/// anyway, for who sends and who receives give way (`thread::spawn_behind`). `make changes` measures it.
const REST: f32 = 2.5;

/// What an answer of the follower means for the archive that is on its way to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heard {
    GoesOn,
    /// It has it (`true`), or will not get it. The archive is closed; raft is to be told.
    Over(bool),
    /// It was closed before, and raft was told then.
    Closed,
}

impl Outgoing {
    /// First on each connection.
    pub fn begin(&mut self) -> ToReceiver {
        self.sender.begin(self.term)
    }

    #[must_use]
    pub fn meta(&self) -> &ArchiveMeta {
        self.sender.meta()
    }

    /// What to send next; None until the next answer. `progress`: as of [`Archive::chunk_with`].
    pub fn next_chunk(&mut self, progress: &mut dyn FnMut(usize)) -> Option<ToReceiver> {
        self.sender.next_chunk(progress).map(ToReceiver::Chunk)
    }
}

/// What became of an archive that is closed because its follower has it.
struct Delivered {
    /// The follower has everything up to here.
    has: LogIndex,
    /// When that was heard of first or the follower last.
    heard_ms: u64,
}

struct Open {
    meta: ArchiveMeta,
    moved_ms: u64,
    /// Distinguishes it from an earlier one for the same follower.
    number: u64,
    /// Until raft sends it.
    idle: Option<(Sender, Arc<Pin>)>,
}

impl Archives {
    /// Chunks of another size than `snapshot::CHUNK_BYTES`, which receivers must have too: for the simulator.
    #[must_use]
    pub fn in_chunks_of(chunk_bytes: usize) -> Self {
        Self { inner: Mutex::default(), pressed: AtomicBool::new(false), chunk_bytes }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }

    /// Opens an archive of what is published now. None: the follower has one, too many are open, or the state is not
    /// one that can be handed on.
    pub fn open(&self, to: MemberId, cluster: ClusterId, published: &Published, now_ms: u64) -> Option<ArchiveMeta> {
        let mut inner = self.lock();
        if inner.open.contains_key(&to) || inner.live().count() >= MAX_OPEN {
            return None;
        }
        let view = published.load();
        let Point { index, term, revision, compacted, conf_state } = Point::of_view(&view.view)?;
        let meta = ArchiveMeta { cluster, index, term, revision, conf_state };
        let sender =
            Sender::new(Archive::new(view.view.clone(), meta.clone(), compacted).in_chunks_of(self.chunk_bytes));
        let pin = Arc::new(Pin { index, compacted });
        inner.pins.retain(|pin| pin.strong_count() > 0);
        inner.pins.push(Arc::downgrade(&pin));
        inner.opened += 1;
        let number = inner.opened;
        let open = Open { meta: meta.clone(), moved_ms: now_ms, number, idle: Some((sender, pin)) };
        inner.open.insert(to, open);
        Some(meta)
    }

    /// Opens an archive for a follower that has no raft to ask for one, unless one is on its way that is new enough, and
    /// hands it out to be carried. None: nothing is to be carried now. True: raft is to hear that the one it had is gone.
    #[must_use]
    pub fn rescue(
        &self,
        rescue: Rescue,
        term: Term,
        cluster: ClusterId,
        published: &Published,
        now_ms: u64,
    ) -> (Option<Outgoing>, bool) {
        let mut closed = false;
        let due = {
            let mut inner = self.lock();
            match inner.open.get(&rescue.to) {
                Some(open) if open.meta.index >= rescue.least => open.idle.is_some(),
                // Until there is a newer state to send, the old one is no worse than nothing.
                _ if published.load().applied < rescue.least => false,
                Some(_) => {
                    inner.open.remove(&rescue.to);
                    closed = true;
                    true
                }
                None => true,
            }
        };
        if !due {
            return (None, closed);
        }
        let _ = self.open(rescue.to, cluster, published, now_ms);
        let mut inner = self.lock();
        let Some(open) = inner.open.get_mut(&rescue.to) else { return (None, closed) };
        let idle = open.idle.take();
        let outgoing =
            idle.map(|(sender, pin)| Outgoing { to: rescue.to, term, sender, _pin: pin, number: open.number });
        (outgoing, closed)
    }

    /// Opens what is published now for somebody outside. None: too many are open, or the state is not one that can be
    /// handed on.
    pub(super) fn backup(&self, published: &Published) -> Option<(View, Point, Arc<Pin>)> {
        let mut inner = self.lock();
        inner.backups.retain(|pin| pin.strong_count() > 0);
        if inner.backups.len() >= MAX_BACKUPS {
            return None;
        }
        let view = published.load();
        let point = Point::of_view(&view.view)?;
        let pin = Arc::new(Pin { index: point.index, compacted: point.compacted });
        inner.backups.push(Arc::downgrade(&pin));
        Some((view.view.clone(), point, pin))
    }

    /// Raft sends the archive: whoever gets it carries it to the follower. None: it is not open any more.
    #[must_use]
    pub fn send(&self, message: &Message) -> Option<Outgoing> {
        let mut inner = self.lock();
        let named = |open: &&mut Open| Some(&open.meta) == message.archive.as_ref();
        let open = inner.open.get_mut(&message.to).filter(named)?;
        let (sender, pin) = open.idle.take()?;
        Some(Outgoing { to: message.to, term: message.term, sender, _pin: pin, number: open.number })
    }

    /// False: it was closed meanwhile.
    fn moved(&self, outgoing: &Outgoing, now_ms: u64) -> bool {
        let mut inner = self.lock();
        let same = inner.open.get_mut(&outgoing.to).filter(|open| open.number == outgoing.number);
        same.map(|open| open.moved_ms = now_ms).is_some()
    }

    /// Takes an answer of the follower.
    #[must_use]
    pub fn hear(&self, outgoing: &mut Outgoing, answer: ToSender, now_ms: u64) -> Heard {
        match outgoing.sender.hear(answer) {
            Verdict::GoesOn if self.moved(outgoing, now_ms) => Heard::GoesOn,
            Verdict::GoesOn => Heard::Closed,
            over if self.close(outgoing, over == Verdict::Done, now_ms) => Heard::Over(over == Verdict::Done),
            _ => Heard::Closed,
        }
    }

    /// Whether it is worth another connection.
    #[must_use]
    pub fn is_open(&self, outgoing: &Outgoing) -> bool {
        self.lock().open.get(&outgoing.to).is_some_and(|open| open.number == outgoing.number)
    }

    /// False: it was closed before.
    fn close(&self, outgoing: &Outgoing, delivered: bool, now_ms: u64) -> bool {
        let mut inner = self.lock();
        let same = inner.open.get(&outgoing.to).is_some_and(|open| open.number == outgoing.number);
        if same && delivered {
            let delivered = Delivered { has: outgoing.meta().index, heard_ms: now_ms };
            inner.delivered.insert(outgoing.to, delivered);
        }
        same && inner.open.remove(&outgoing.to).is_some()
    }

    /// Closes what does not move, and everything if this member does not lead. Raft is to be told of each. `followers`:
    /// those that were heard of lately, and what each is known to hold. To be called again and again: a follower that has
    /// everything that was committed at the look before is level.
    #[must_use]
    pub fn look(&self, standing: &Standing, followers: &[(MemberId, LogIndex)], now_ms: u64) -> Vec<MemberId> {
        let mut inner = self.lock();
        let (leading, level) = (standing.leading, std::mem::replace(&mut inner.committed, standing.commit));
        inner.written = standing.commit > level;
        inner.delivered.retain(|member, delivered| {
            if let Some((_, matched)) = followers.iter().find(|(follower, _)| follower == member) {
                *delivered = Delivered { has: delivered.has.max(*matched), heard_ms: now_ms };
            }
            leading && delivered.has < level && now_ms < delivered.heard_ms + STALL_MS
        });
        let over = |open: &Open| !leading || now_ms >= open.moved_ms + STALL_MS;
        let closed: Vec<_> = inner.open.iter().filter(|(_, open)| over(open)).map(|(to, _)| *to).collect();
        closed.iter().for_each(|to| drop(inner.open.remove(to)));
        closed
    }

    /// How much history may go, of what is durably compacted.
    #[must_use]
    pub fn floor(&self, compacted: Revision) -> Revision {
        let inner = self.lock();
        let backups = inner.backups.iter().filter_map(Weak::upgrade);
        inner.live().chain(backups).map(|pin| pin.compacted).fold(compacted, Revision::min)
    }

    /// From the reclaim thread, now and then.
    pub(super) fn press(&self, pressed: bool) {
        self.pressed.store(pressed, Relaxed);
    }

    fn is_pressed(&self) -> bool {
        self.pressed.load(Relaxed)
    }

    /// Whether a follower may take its time with putting an archive in: clients write whom it could disturb, and the log that it
    /// needs afterwards is kept for it and far from its bound.
    pub(super) fn may_rest(&self, follower: MemberId) -> bool {
        let inner = self.lock();
        inner.written && inner.delivered.contains_key(&follower) && !self.is_pressed()
    }

    /// The log behind this entry is needed.
    #[must_use]
    pub fn lowest(&self) -> Option<LogIndex> {
        let inner = self.lock();
        let delivered = inner.delivered.values().map(|delivered| delivered.has);
        inner.live().map(|pin| pin.index).chain(delivered).min()
    }
}

impl Inner {
    fn live(&self) -> impl Iterator<Item = Arc<Pin>> + '_ {
        self.pins.iter().filter_map(Weak::upgrade)
    }
}

/// The way of connections to archives, in both directions.
pub struct ArchiveDoor<I: LogIo = RealIo> {
    staging: Arc<Mutex<Staging<I>>>,
    shared: Arc<Shared>,
    events: Arc<Queue<Event>>,
}

impl<I: LogIo> fmt::Debug for ArchiveDoor<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ArchiveDoor").finish_non_exhaustive()
    }
}

impl<I: LogIo> ArchiveDoor<I> {
    pub(super) fn new(staging: Arc<Mutex<Staging<I>>>, shared: Arc<Shared>, events: Arc<Queue<Event>>) -> Self {
        Self { staging, shared, events }
    }

    /// Carries an archive over one connection. True: nothing more is to be done for it; false: the connection broke, and
    /// another one goes on.
    pub fn give(&self, outgoing: &mut Outgoing, pipe: &mut Giving) -> bool {
        let archives = &self.shared.archives;
        if !pipe.send(outgoing.begin()) {
            return !archives.is_open(outgoing);
        }
        let mut pace = Pace::new(REST).at_least(LEAST_RATE, CHUNK_BYTES);
        let mut writes = Writes::behind(self.shared.applied());
        while let Some(answer) = pipe.receive(PATIENCE) {
            // At an end that is slow the answer was waited for, here the chunks were made: both are the archive's time.
            // Where nobody writes nobody is disturbed.
            pace.rest(writes.have_ceased(self.shared.applied(), Instant::now()) || archives.is_pressed());
            if self.handle_response(outgoing, answer) != Heard::GoesOn {
                return true;
            }
            while let Some(chunk) = outgoing.next_chunk(&mut |bytes| pace.passed(bytes)) {
                if !pipe.send(chunk) {
                    return !archives.is_open(outgoing);
                }
            }
        }
        !archives.is_open(outgoing)
    }

    /// Handles a response of the follower, and notifies Raft when the transfer ends.
    pub fn handle_response(&self, outgoing: &mut Outgoing, response: ToSender) -> Heard {
        let heard = self.shared.archives.hear(outgoing, response, self.shared.now_ms());
        if let Heard::Over(ok) = heard {
            self.events.push(Event::ArchiveSent { to: outgoing.to, ok });
        }
        heard
    }

    #[must_use]
    pub fn is_open(&self, outgoing: &Outgoing) -> bool {
        self.shared.archives.is_open(outgoing)
    }

    /// Takes what comes over one connection, until it ends or nothing more is wanted.
    ///
    /// # Errors
    /// Final: the member has to stop.
    pub fn take(&self, pipe: &mut Taking) -> Result<(), StagingFailed> {
        let from = pipe.member();
        receive(pipe, |incoming, frame| self.handle_frame(from, incoming, frame), || self.shared.is_stopping())
    }

    /// Handles a frame as [`Incoming::take`] does, and notifies Raft once the snapshot is staged.
    ///
    /// # Errors
    /// The member has to stop.
    pub fn handle_frame(
        &self,
        from: MemberId,
        incoming: &mut Incoming,
        frame: ToReceiver,
    ) -> Result<Option<ToSender>, StagingFailed> {
        let begin =
            |staging: &mut Staging<I>, meta: &ArchiveMeta, term| staging.begin(meta, term, self.shared.applied());
        let response = incoming.take(&mut lock(&self.staging), frame, begin)?;
        if response == Some(ToSender::Staged)
            && let Some((meta, term)) = incoming.archive()
        {
            self.events.push(Event::ArchiveStaged(snapshot_message(from, self.shared.identity.member, term, &meta)));
        }
        Ok(response)
    }
}

/// Responds to the frames of one connection until it ends, or until the snapshot is staged or rejected.
pub(super) fn receive(
    pipe: &mut Taking,
    handle_frame: impl Fn(&mut Incoming, ToReceiver) -> Result<Option<ToSender>, StagingFailed>,
    stopping: impl Fn() -> bool,
) -> Result<(), StagingFailed> {
    let mut incoming = Incoming::default();
    while !stopping() {
        let Some(frame) = pipe.receive(PATIENCE) else { break };
        match handle_frame(&mut incoming, frame)? {
            Some(answer) if pipe.send(answer) && matches!(answer, ToSender::Have(_)) => {}
            _ => break,
        }
    }
    Ok(())
}

/// One connection on which an archive comes.
#[derive(Default)]
pub struct Incoming {
    begun: Option<(Session, Term, ArchiveMeta)>,
}

impl Incoming {
    /// Takes a frame; `begin` decides whether the archive is wanted. None: the frame makes no sense here, and the
    /// connection is of no more use. Whoever hears [`ToSender::Staged`] acts upon [`Incoming::archive`] before the answer
    /// leaves.
    ///
    /// # Errors
    /// Final.
    pub fn take<I: LogIo>(
        &mut self,
        staging: &mut Staging<I>,
        frame: ToReceiver,
        begin: impl FnOnce(&mut Staging<I>, &ArchiveMeta, Term) -> Result<(Session, ToSender), StagingFailed>,
    ) -> Result<Option<ToSender>, StagingFailed> {
        Ok(match (frame, &self.begun) {
            (ToReceiver::Begin { meta, term }, None) => {
                let (session, answer) = begin(staging, &meta, term)?;
                self.begun = Some((session, term, meta));
                Some(answer)
            }
            (ToReceiver::Chunk(chunk), Some((session, ..))) => Some(staging.chunk(*session, &chunk)?),
            (ToReceiver::Begin { .. }, Some(_)) | (ToReceiver::Chunk(_), None) => None,
        })
    }

    /// Which archive comes, and the term of the leader that sends it.
    #[must_use]
    pub fn archive(&self) -> Option<(ArchiveMeta, Term)> {
        self.begun.as_ref().map(|(_, term, meta)| (meta.clone(), *term))
    }
}

/// Raft's message for an archive that is staged here, as the leader of `term` sent it.
#[must_use]
pub fn snapshot_message(from: MemberId, to: MemberId, term: Term, archive: &ArchiveMeta) -> Message {
    let message = Message::new(MessageKind::Snapshot, from, to, term);
    Message { archive: Some(archive.clone()), ..message }
}
