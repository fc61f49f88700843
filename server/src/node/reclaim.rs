//! The reclaim thread: makes state durable in the background, and gives space back that is no longer needed.
//!
//! - When the raft log above the flushed applied index passes [`FLUSH_LOG_BYTES`], the engine is flushed. That bounds how
//!   much a restart applies again, also when nothing but failed transactions fills the log. Whoever wants it shorter sets
//!   a number of entries too.
//! - Soon after a compaction the engine is flushed too: history may go only below the *durable* compacted revision,
//!   because a crash takes the store back to its last flush while dropped files stay dropped. Then history is dropped,
//!   and what is left of it rewritten at a pace that can be chosen ([`super::history`]).
//! - So it is shortly before many leases run out on a leader: their end fills most of the memtables, and a flush in the midst of it
//!   would leave no core for clients.
//! - The log is cut below what is flushed, but for entries that followers may still ask for.
//! - When an operator asks for it (`Defragment`), or little of the quota is left and there may be garbage, everything is
//!   compacted, piece by piece, with a look at all the other work between two pieces.
//!
//! Readers of the past and lagging watchers are not waited for: they check the compacted revision before and after they
//! read, and compaction moved it, not this thread.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    history::{GivingBack, HistoryPace},
    log::{LogIo, LogOptions, LogReader},
    log_thread::CutBelow,
    shared::Shared,
};
use crate::{
    engine::{Engine, Piece},
    mutants::{self, Mutant},
    state::{Point, State},
    types::{LogIndex, Revision},
};

/// design.md, storage: what a restart has to apply again at most, but for what arrives during the flush.
const FLUSH_LOG_BYTES: u64 = 64 << 20;
/// Entries below the flushed index that are kept for followers which are a little behind: etcd's
/// `SnapshotCatchUpEntries`.
const KEEP_ENTRIES: u64 = 5_000;
/// How often the log's length is looked at.
const LOOK: Duration = Duration::from_secs(1);
/// Compactions that come close together share a flush. etcd's space comes back within a minute, and so must ours.
const AFTER_COMPACTION: Duration = Duration::from_secs(2);

pub(super) struct Reclaim<Io: LogIo> {
    shared: Arc<Shared>,
    engine: Engine,
    reader: LogReader<Io>,
    cut_below: Arc<CutBelow>,
    keep: KeepLog,
    history: GivingBack,
    /// The newest compaction that is known, and when the first one since the last flush was seen.
    compacted: Option<Revision>,
    pending_since: Option<Instant>,
    /// History below this is dropped.
    dropped: Revision,
    /// The disk had too little room when it was last looked.
    was_scarce: bool,
    /// Many leases were about to run out then.
    many_were_to_end: bool,
    squeeze: Squeeze,
}

/// The compaction of everything.
#[derive(Debug, Default)]
struct Squeeze {
    /// The number of the last request that is known.
    asked: u64,
    /// What is left of the one under way; it answers requests up to that number.
    under_way: Option<(Vec<Piece>, u64)>,
    /// Done for the requests up to this number.
    done: u64,
    /// What the store held after the last one.
    left: u64,
    /// History was compacted since the last one began.
    compacted: bool,
}

impl<Io: LogIo> Reclaim<Io> {
    pub(super) fn new(
        shared: Arc<Shared>,
        engine: Engine,
        reader: LogReader<Io>,
        cut_below: Arc<CutBelow>,
        keep: KeepLog,
        pace: HistoryPace,
    ) -> Self {
        Self {
            history: GivingBack::new(&engine, pace),
            shared,
            engine,
            reader,
            cut_below,
            keep,
            compacted: None,
            pending_since: None,
            dropped: Revision::NEVER,
            was_scarce: false,
            many_were_to_end: false,
            squeeze: Squeeze::default(),
        }
    }

    /// Runs until it is told to stop.
    pub(super) fn run(mut self) {
        self.resume();
        loop {
            let history = self.history.wait(self.shared.host.now()).unwrap_or(LOOK);
            let wait = if self.squeeze.under_way.is_some() { Duration::ZERO } else { history.min(LOOK) };
            if self.shared.reclaim.wait(wait, self.compacted, self.squeeze.asked).stop {
                return;
            }
            self.step();
        }
    }

    /// Drops the history and the log that the previous process flushed but did not get to drop.
    pub(super) fn resume(&mut self) {
        self.after_flush();
    }

    /// Flushes if that is due, and does one bounded part of the remaining work.
    pub(super) fn step(&mut self) {
        let (nudge, now) = (self.shared.reclaim.read(), self.shared.host.now());
        self.squeeze.asked = nudge.asked;
        if nudge.compacted != self.compacted {
            self.compacted = nudge.compacted;
            self.squeeze.compacted = true;
            self.pending_since.get_or_insert(now);
        }
        let (flushed, _) = State::persisted(&self.engine);
        let compaction_due = self.pending_since.is_some_and(|since| now - since >= AFTER_COMPACTION);
        let scarce = self.shared.space.is_scarce();
        // Once: it lets the log be cut, and what is flushed then is what a later flush need not find room for.
        let scarce_now = !std::mem::replace(&mut self.was_scarce, scarce) && scarce;
        let many_end = self.shared.keeper.many_end_soon(self.shared.now_ms());
        let room_wanted = !std::mem::replace(&mut self.many_were_to_end, many_end) && many_end && !scarce;
        let unflushed = self.shared.applied().0.saturating_sub(flushed.0);
        let log_is_long = self.reader.bytes_from(flushed.next()) >= FLUSH_LOG_BYTES;
        if compaction_due || scarce_now || room_wanted || log_is_long || unflushed >= self.keep.flush_entries {
            self.pending_since = None;
            let began = self.shared.host.now();
            self.engine.flush();
            self.shared.stats.flushes.record(self.shared.host.now() - began);
        }
        let hurry = self.was_scarce || self.shared.quota.is_tight();
        self.history.step(&self.engine, self.shared.host.now(), hurry);
        // The engine flushes by itself too, when its buffers are full.
        self.after_flush();
        self.squeeze();
        self.shared.quota.set_measured(self.engine.logical_bytes());
    }

    /// Begins, or does the next piece.
    fn squeeze(&mut self) {
        if let Some((pieces, asked)) = &mut self.squeeze.under_way {
            if let Some(piece) = pieces.pop() {
                self.engine.compact(&piece);
                return;
            }
            self.squeeze.done = *asked;
            self.squeeze.under_way = None;
            self.squeeze.left = self.engine.logical_bytes();
            self.shared.quota.set_measured(self.squeeze.left);
            self.shared.reclaim.squeezed(self.squeeze.done);
            tracing::info!(target: "conclave", bytes = self.squeeze.left, "compacted the whole store");
        }
        let quota = &self.shared.quota;
        let grown = || self.engine.logical_bytes() >= self.squeeze.left.saturating_add(quota.step());
        // Compacting takes room before it gives any: on a scarce disk it is done only if an operator asks for it.
        let by_itself = quota.is_tight() && !self.was_scarce && (self.squeeze.compacted || grown());
        let due = self.squeeze.asked > self.squeeze.done || by_itself;
        if due {
            self.squeeze.compacted = false;
            let pieces = self.engine.pieces();
            // What compaction let go goes with its files, so that the pieces need not read it.
            self.after_flush();
            self.history.forget();
            self.squeeze.under_way = Some((pieces, self.squeeze.asked));
        }
    }

    fn after_flush(&mut self) {
        let keep = if self.was_scarce { self.keep.on_a_full_disk() } else { self.keep };
        let archives = &self.shared.archives;
        let rest = |floor| self.history.dropped(&self.engine, floor);
        let flushed = drop_history(&self.engine, &|compacted| archives.floor(compacted), &mut self.dropped, rest);
        let needed = Needed { follower: self.shared.needed_from(), archive: archives.lowest() };
        let bytes_from = |index| self.reader.bytes_from(index);
        archives.press(keep.is_pressing(flushed, needed.archive, bytes_from));
        self.cut_below.set(keep.from(flushed, needed, bytes_from));
    }
}

/// Lets go what a crash now would not need: history up to the flushed compacted revision, where `dropped` is behind it.
/// Returns the index below which the log may be cut, `keep_entries` short of what is flushed.
pub fn give_back(engine: &Engine, keep_entries: u64, dropped: &mut Revision) -> LogIndex {
    let flushed = drop_history(engine, &|compacted| compacted, dropped, |floor| engine.rewrite_history(floor));
    LogIndex(flushed.0.saturating_sub(keep_entries))
}

/// Returns what is flushed. `floor` says how much may go of what is compacted.
fn drop_history(
    engine: &Engine,
    floor: &dyn Fn(Revision) -> Revision,
    dropped: &mut Revision,
    rest: impl FnOnce(Revision),
) -> LogIndex {
    let (flushed, compacted) = State::persisted(engine);
    let now = || Point::of_view(&engine.view()).map_or((flushed, compacted), |now| (now.index, now.compacted));
    let floor = floor(if mutants::is(Mutant::HistoryGoesEarly) { now().1 } else { compacted });
    if floor > *dropped {
        *dropped = floor;
        engine.drop_history(floor);
        rest(floor);
    }
    if mutants::is(Mutant::LogGoesEarly) { now().0 } else { flushed }
}

/// What others need of the log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Needed {
    /// The oldest entry that a follower needs which is alive.
    pub follower: Option<LogIndex>,
    /// The lowest of the archives that are open, and of what followers have that got one and are not level yet: they go
    /// on behind it.
    pub archive: Option<LogIndex>,
}

/// How much of the log is kept below what is flushed, and when it is flushed.
#[derive(Clone, Copy, Debug)]
pub struct KeepLog {
    /// Always: for followers that come back soon.
    pub entries: u64,
    /// At most, for followers that trail.
    pub follower_entries: u64,
    /// At most, whoever needs it: who is further behind gets an archive.
    pub bytes: u64,
    /// A flush comes after so many entries, if it did not come before for other reasons.
    pub flush_entries: u64,
}

impl KeepLog {
    /// Entries: etcd's `SnapshotCatchUpEntries`. For followers as many as a follower should catch up with in ten seconds
    /// (100,000 of a kilobyte are sent within that). Bytes: four segments, which is what a member at rest may have in
    /// its log beside what a restart replays.
    pub const DEFAULT: Self =
        Self { entries: KEEP_ENTRIES, follower_entries: 100_000, bytes: 256 << 20, flush_entries: u64::MAX };

    /// No more than a segment for others: who is further behind gets an archive, which is better than no member.
    #[must_use]
    fn on_a_full_disk(self) -> Self {
        Self { bytes: self.bytes.min(LogOptions::SEGMENT_BYTES), ..self }
    }

    /// Whether half of the bytes that are kept lie behind an archive already: it must arrive before it is all of them.
    fn is_pressing(&self, flushed: LogIndex, archive: Option<LogIndex>, bytes_from: impl Fn(LogIndex) -> u64) -> bool {
        let behind = |archive: LogIndex| bytes_from(archive.next()).saturating_sub(bytes_from(flushed.next()));
        archive.is_some_and(|archive| behind(archive) > self.bytes / 2)
    }

    /// The index below which the log may be cut. `bytes_from` falls as the index rises.
    #[must_use]
    pub fn from(&self, flushed: LogIndex, needed: Needed, bytes_from: impl Fn(LogIndex) -> u64) -> LogIndex {
        let back = |entries: u64| LogIndex(flushed.0.saturating_sub(entries));
        let follower = needed.follower.map(|index| index.max(back(self.follower_entries)));
        let archive = needed.archive.map(LogIndex::next);
        let wanted = [follower, archive].into_iter().flatten().fold(back(self.entries), LogIndex::min);
        let above = bytes_from(flushed.next());
        // The lowest index from which the bytes fit.
        let (mut low, mut high) = (wanted.0, flushed.next().0);
        while low < high {
            let middle = low + (high - low) / 2;
            if bytes_from(LogIndex(middle)).saturating_sub(above) <= self.bytes {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        LogIndex(low.min(flushed.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEEP: KeepLog = KeepLog { entries: 10, follower_entries: 100, bytes: 5_000, flush_entries: u64::MAX };

    /// A log of 500 entries of 20 bytes.
    fn from(flushed: u64, follower: Option<u64>, archive: Option<u64>) -> u64 {
        let bytes_from = |index: LogIndex| 20 * (501 - index.0.min(501));
        let needed = Needed { follower: follower.map(LogIndex), archive: archive.map(LogIndex) };
        KEEP.from(LogIndex(flushed), needed, bytes_from).0
    }

    #[test]
    fn an_archive_hurries_before_the_log_is_cut_behind_it() {
        let bytes_from = |index: LogIndex| 20 * (501 - index.0.min(501));
        let pressing = |archive: Option<u64>| KEEP.is_pressing(LogIndex(400), archive.map(LogIndex), bytes_from);
        assert!(!pressing(None) && !pressing(Some(450)) && !pressing(Some(275)) && pressing(Some(274)));
    }

    #[test]
    fn the_log_is_kept_for_whom_it_helps() {
        assert_eq!(from(400, None, None), 390);
        assert_eq!(from(400, Some(398), None), 390, "a follower that is nearly there");
        assert_eq!(from(400, Some(330), None), 330, "one that trails");
        assert_eq!(from(400, Some(3), None), 300, "one that trails too far");
        assert_eq!(from(400, Some(330), Some(250)), 251, "who installs an archive goes on behind it");
        assert_eq!(from(400, None, Some(399)), 390);
        assert_eq!(from(400, None, Some(50)), 151, "bytes win: 250 entries of 20");
        assert_eq!((from(0, None, None), from(5, Some(1), None)), (0, 0));
        let large = |index: LogIndex| 20_000 * (501 - index.0.min(501));
        assert_eq!(KEEP.from(LogIndex(400), Needed::default(), large).0, 400, "over large entries too");
    }
}
