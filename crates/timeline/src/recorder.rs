//! Turns the items of the feed into records. It reads no clock: each item has its time.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    ops::RangeInclusive,
    path::Path,
};

use conclave_node::timeline_feed::{AppliedEntry, Facts, Gap, GapCause, Item};
use conclave_registry::consul_records;
use conclave_state::state::EndedKey;
use conclave_wire::conclave::{
    admin::v1::{Moment, gap::Reason},
    raft::v1::Note,
};
use prost::Message;

use crate::{
    allowance::{Allowance, Rate},
    cause,
    hold::{Hold, Shape},
    live::{Live, Owner, Table},
    marks::{self, Mark},
    ring::{ALL, Ring, RingReader},
};

/// The single records of one name and class. The rest go into summaries.
const RECORDS: Rate = Rate { burst: 256, interval_ms: 10_000 };
/// Beyond this, revisions that are recorded together share a mark.
const MARKS: Rate = Rate { burst: 1_000, interval_ms: 10_000 };
/// The most time that a mark covers. It exceeds the usual time between two calls of [`Recorder::record`].
const MARK_MS: i64 = 1_500;
const LOG_LINES: Rate = Rate { burst: 30, interval_ms: 1_000 };
/// How often the store is asked whether a key was first in its queue.
const QUEUE_READS: Rate = Rate { burst: 100, interval_ms: 100 };
/// Further names have no limit until others become idle.
const MAX_LIMITED_NAMES: usize = 4_096;
/// A key that lives this long is a major one, and a summary covers at most this time.
const MINUTE_MS: i64 = 60_000;
/// After this time, an expiry is no longer put down to the restore with which the journal began.
const RESTORE_WINDOW_MS: i64 = 10 * MINUTE_MS;

/// Each class of a name has its own allowance, so that normal ends never displace an abnormal one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Minor,
    Major,
    Abnormal,
}

#[derive(Clone, PartialEq, Message)]
struct OpenSummary {
    #[prost(message, required, tag = "1")]
    hold: Hold,
    #[prost(bool, tag = "2")]
    is_minor: bool,
    /// When it got its first and its latest key, by this member's clock.
    #[prost(int64, tag = "3")]
    first_ms: i64,
    #[prost(int64, tag = "4")]
    latest_ms: i64,
}

impl OpenSummary {
    /// A pause closes a summary too, so that the holder that caused it gets a record of its own.
    fn is_due(&self, now_ms: i64) -> bool {
        (now_ms - self.first_ms).abs() >= MINUTE_MS || now_ms - self.latest_ms >= RECORDS.interval_ms
    }
}

/// The files as they were at one moment.
pub(crate) struct Readers {
    pub(crate) times: RingReader,
    pub(crate) major: RingReader,
    pub(crate) minor: RingReader,
    /// The summaries that are still growing, each with whether it is minor.
    pub(crate) summaries: Vec<(Hold, bool)>,
    /// The last revision that was recorded.
    pub(crate) latest: Moment,
}

/// Returns a lock key's [`Hold::was_unblocked`].
pub(crate) type QueueCheck<'a> = &'a dyn Fn(&Hold) -> Option<bool>;

pub(crate) struct Recorder {
    times: Ring,
    major: Ring,
    minor: Ring,
    live: Live,
    latest: Moment,
    /// Entries up to this revision were recorded before the files were opened, and are being replayed.
    replayed: i64,
    /// See [`Hold::settled`].
    settled: i64,
    unwritten_marks: Vec<Mark>,
    /// The first revision of the last of them.
    mark_began: Mark,
    /// A mark for each second of the last minute, and the last revision before them.
    recent: VecDeque<Mark>,
    minute_old: i64,
    /// The revision with which a restored or recovered cluster began, and until when expiries are put down to that.
    restored: Option<i64>,
    restore_ends_ms: i64,
    names: BTreeMap<Vec<u8>, Allowance>,
    marks: Allowance,
    queue_reads: Allowance,
    log_lines: Allowance,
    unlogged: u64,
}

impl Recorder {
    /// Opens the files in `dir`, which together stay below `bytes`. Writes nothing.
    pub(crate) fn open(dir: &Path, journal: u64, bytes: u64, restored: Option<i64>) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let sixteenth = bytes / 16;
        let times = Ring::open(dir, "times", journal, 3 * sixteenth)?;
        let mut major = Ring::open(dir, "major", journal, 6 * sixteenth)?;
        let mut minor = Ring::open(dir, "minor", journal, 5 * sixteenth)?;
        let live = Live::open(dir, journal, 2 * sixteenth)?;
        if !live.is_intact() {
            // The open summaries are lost.
            major.lose_tail();
            minor.lose_tail();
        }

        let mut latest = Moment::default();
        marks::scan(times.reader(ALL, latest), |mark| latest = mark.moment());
        Ok(Self {
            times,
            major,
            minor,
            live,
            latest,
            replayed: latest.revision,
            settled: 0,
            unwritten_marks: Vec::new(),
            mark_began: Mark::default(),
            recent: VecDeque::new(),
            minute_old: latest.revision,
            restored,
            restore_ends_ms: 0,
            names: BTreeMap::new(),
            marks: Allowance::default(),
            queue_reads: Allowance::default(),
            log_lines: Allowance::default(),
            unlogged: 0,
        })
    }

    pub(crate) fn times(&self, revisions: RangeInclusive<i64>) -> RingReader {
        self.times.reader(revisions, self.latest)
    }

    pub(crate) fn readers(&self) -> Readers {
        let summaries = self.live.list::<OpenSummary>(Table::Summaries).into_iter();
        Readers {
            times: self.times(ALL),
            major: self.major.reader(ALL, self.latest),
            minor: self.minor.reader(ALL, self.latest),
            summaries: summaries.map(|(_, summary)| (summary.hold, summary.is_minor)).collect(),
            latest: self.latest,
        }
    }

    /// Adds the client of a key, and whether it is a semaphore's. Returns its owner.
    pub(crate) fn identify(&self, hold: &mut Hold) -> Owner {
        let key = match hold.shape() {
            Shape::Consul => Table::Sessions.key(hold.session.as_bytes()),
            _ => Table::Leases.key_of_ids(&[hold.lease]),
        };
        let is_known = |owner: &Owner| owner.known_until.is_none_or(|until| hold.modified <= until);
        let owner = self.live.get(&key).filter(is_known).unwrap_or_default();
        hold.client.clone_from(&owner.client);
        hold.is_permit = self.live.get::<Owner>(&Table::Permits.key_of_ids(&[hold.lease, hold.token])).is_some();
        owner
    }

    /// Records the items. `lost` has the revision and the time of the last earlier one, if that was not recorded. After
    /// an error, open the files again.
    pub(crate) fn record(&mut self, lost: Option<(i64, i64)>, items: Vec<Item>, check: QueueCheck) -> io::Result<()> {
        self.major.prepare(self.latest)?;
        self.minor.prepare(self.latest)?;
        let summaries = self.live.list::<OpenSummary>(Table::Summaries);
        let first_ends = summaries.iter().filter_map(|(_, summary)| summary.hold.start);
        self.settled = first_ends.map(|end| end.revision - 1).fold(self.latest.revision, i64::min);

        let before = self.latest;
        if let Some((revision, time_ms)) = lost {
            self.live.begin_gap(self.latest.revision);
            self.add_mark(Mark::of_gap(self.latest.revision, revision, Reason::Disk, time_ms));
        }
        for item in items {
            match item {
                Item::Entry(entry) => self.add_entry(&entry, check)?,
                Item::Gap(gap) => self.add_gap(&gap),
                Item::Resumed { lease, granted, client } => {
                    // A known owner stays, so that all members judge a later deletion alike.
                    let key = Table::Leases.key_of_ids(&[lease.0]);
                    if self.live.get::<Owner>(&key).is_none_or(|owner| owner.granted < granted.0) {
                        self.live.set(key, &Owner { client: Some(*client), granted: granted.0, ..Owner::default() });
                    }
                }
            }
        }
        self.commit(before)
    }

    fn commit(&mut self, mut previous: Moment) -> io::Result<()> {
        if let Some(now_ms) = self.unwritten_marks.last().map(|mark| mark.member_ms) {
            self.names.retain(|_, allowance| allowance.is_in_use(&RECORDS, now_ms));
            for (key, summary) in self.live.list::<OpenSummary>(Table::Summaries) {
                if summary.is_due(now_ms) {
                    self.close_summary(key, summary)?;
                }
            }
        }

        self.major.sync()?;
        self.minor.sync()?;
        self.live.sync()?;
        // Marks need no sync. Without them, their revisions are replayed or become a gap.
        for mark in std::mem::take(&mut self.unwritten_marks) {
            self.times.append(&mark, previous)?;
            previous = mark.moment();
        }
        self.times.flush()
    }

    fn add_gap(&mut self, gap: &Gap) {
        let (latest, through) = (self.latest.revision, gap.through.0);
        let (reason, may_hide_grants) = match gap.cause {
            GapCause::Start => (Reason::Missed, through > latest),
            GapCause::Snapshot => (Reason::Missed, through >= latest),
            GapCause::Overflow => (Reason::Overload, through >= latest),
            GapCause::IncompleteEntry => (Reason::Overload, false),
        };
        if gap.cause == GapCause::Start && self.restored == Some(through) {
            self.restore_ends_ms = gap.applied_unix_ms + RESTORE_WINDOW_MS;
        }
        if may_hide_grants {
            self.live.begin_gap(latest);
        }

        self.add_mark(Mark::of_gap(latest, through, reason, gap.applied_unix_ms));
        // The keys from the gap may be of any age.
        self.minute_old = self.minute_old.max(through);
    }

    fn add_mark(&mut self, mark: Mark) {
        if mark.revision <= self.latest.revision {
            return;
        }
        self.latest = mark.moment();

        let is_old = |old: &mut Mark| (mark.member_ms - old.member_ms).abs() >= MINUTE_MS;
        while let Some(old) = self.recent.pop_front_if(is_old) {
            self.minute_old = self.minute_old.max(old.revision);
        }
        match self.recent.back_mut() {
            Some(last) if last.member_ms / 1_000 >= mark.member_ms / 1_000 => last.revision = mark.revision,
            _ => self.recent.push_back(mark),
        }

        // A member that catches up applies minutes of the proposers' time at once.
        let is_close = !mark.is_gap()
            && (0..MARK_MS).contains(&(mark.member_ms - self.mark_began.member_ms))
            && mark.latest_ms() - self.mark_began.latest_ms() < MARK_MS;
        if let Some(last) = self.unwritten_marks.last_mut().filter(|last| is_close && !last.is_gap())
            && !self.marks.take(&MARKS, mark.member_ms)
        {
            last.absorb(&mark);
        } else {
            self.mark_began = mark;
            self.unwritten_marks.push(mark);
        }
    }

    fn add_entry(&mut self, entry: &AppliedEntry, check: QueueCheck) -> io::Result<()> {
        let revision = entry.revision.0;
        let mark = Mark::new(self.latest.revision, revision, entry.proposed_unix_ms, entry.applied_unix_ms);
        self.add_mark(mark);

        // A grant makes no revision, so the leases of the last recorded revision are always replayed.
        let Some(facts) = entry.facts.as_deref().filter(|_| revision >= self.replayed) else { return Ok(()) };
        if revision > self.replayed {
            self.add_endings(facts, &mark, check)?;
        }
        self.update_owners(entry, facts);
        Ok(())
    }

    fn update_owners(&mut self, entry: &AppliedEntry, facts: &Facts) {
        for lease in facts.revoked.iter().chain(&facts.granted) {
            self.live.remove(Table::Leases.key_of_ids(&[lease.0]));
        }
        let Some(note) = &facts.note else { return };

        let owner = Owner { client: note.client.clone(), granted: entry.index.0, ..Owner::default() };
        let leases = facts.granted.iter().map(|lease| Table::Leases.key_of_ids(&[lease.0]));
        let session = (!note.consul_session.is_empty()).then(|| Table::Sessions.key(note.consul_session.as_bytes()));
        for key in leases.chain(session).filter(|_| owner.client.is_some()) {
            self.live.set(key, &owner);
        }
        if note.semaphore_lease != 0 {
            self.live.set(Table::Permits.key_of_ids(&[note.semaphore_lease, entry.revision.0]), &Owner::default());
        }
    }

    fn add_endings(&mut self, facts: &Facts, mark: &Mark, check: QueueCheck) -> io::Result<()> {
        let note = facts.note.as_deref();
        let sessions = |table: consul_records::Table| {
            let key_of = move |ended: &EndedKey| Some(Table::Sessions.key(ended.key.strip_prefix(table.prefix())?));
            facts
                .endings
                .iter()
                .filter(|ended| !ended.is_replaced)
                .filter_map(move |ended| Some((key_of(ended)?, ended)))
        };

        for (key, alive) in sessions(consul_records::Table::Alive) {
            let owner: Owner = self.live.get(&key).unwrap_or_default();
            let ending = cause::of(alive, note, owner.client.as_ref(), self.is_from_restore(alive, mark));
            self.live.set(key, &Owner { ending: Some(ending), known_until: None, ..owner });
        }
        for ended in &facts.endings {
            self.add_ending(ended, note, mark, check)?;
        }
        sessions(consul_records::Table::Sessions).for_each(|(key, _)| self.live.remove(key));
        Ok(())
    }

    fn is_from_restore(&self, ended: &EndedKey, mark: &Mark) -> bool {
        mark.member_ms < self.restore_ends_ms && self.restored.is_some_and(|began| ended.modified.0 <= began)
    }

    fn add_ending(&mut self, ended: &EndedKey, note: Option<&Note>, mark: &Mark, check: QueueCheck) -> io::Result<()> {
        let Some(hold) = Hold::of_key(&ended.key, &ended.value, ended.lease, ended.is_endpoint) else { return Ok(()) };
        let mut hold = Hold { token: ended.created.0, modified: ended.modified.0, end: Some(mark.moment()), ..hold };
        let owner = self.identify(&mut hold);
        self.live.remove(Table::Permits.key_of_ids(&[hold.lease, hold.token]));
        let is_from_restore = self.is_from_restore(ended, mark);
        let ending = owner.ending.unwrap_or_else(|| cause::of(ended, note, owner.client.as_ref(), is_from_restore));

        let mut class = match hold.shape() {
            Shape::Leased => Class::Minor,
            _ if cause::is_abnormal(&ending) => Class::Abnormal,
            Shape::Instance => Class::Major,
            _ if hold.token <= self.minute_old => Class::Major,
            _ => Class::Minor,
        };
        hold.ending = Some(ending);

        // Other records decide this too, but any gap or overwritten record would leave it in doubt.
        if class != Class::Minor && hold.shape() == Shape::Queued && self.queue_reads.take(&QUEUE_READS, mark.member_ms)
        {
            hold.was_unblocked = check(&hold);
            if hold.was_unblocked == Some(false) && !hold.is_permit {
                class = Class::Minor;
            }
        }
        if class == Class::Abnormal {
            self.log(&hold, mark.member_ms);
        }
        self.add_hold(hold, class, mark.member_ms)
    }

    fn log(&mut self, hold: &Hold, now_ms: i64) {
        if !self.log_lines.take(&LOG_LINES, now_ms) {
            self.unlogged += 1;
            return;
        }
        let client = hold.client.clone().unwrap_or_default();
        let text = |text: &str| text.escape_debug().to_string();
        tracing::info!(
            target: "conclave",
            key = text(&String::from_utf8_lossy(&hold.key)),
            token = hold.token,
            host = text(&client.host),
            pid = client.pid,
            cause = text(&cause::for_reader(hold.ending.clone().unwrap_or_default(), true).text),
            unlogged_before = std::mem::take(&mut self.unlogged),
            "the key of a lock or an instance ended abnormally"
        );
    }

    /// Writes a record of its own, or counts it in its name's summary.
    fn add_hold(&mut self, hold: Hold, class: Class, now_ms: i64) -> io::Result<()> {
        let key = Table::Summaries.key(&[&[class as u8, hold.shape as u8], &hold.name[..]].concat());
        match self.live.get::<OpenSummary>(&key) {
            Some(summary) if summary.is_due(now_ms) => self.close_summary(key.clone(), summary)?,
            Some(OpenSummary { hold: so_far, is_minor, first_ms, .. }) => {
                let token = so_far.token.min(hold.token);
                let is_permit = so_far.is_permit || hold.is_permit;
                let hold = Hold { token, is_permit, end: hold.end, changes: so_far.changes + 1, ..so_far };
                self.live.set(key, &OpenSummary { hold, is_minor, first_ms, latest_ms: now_ms });
                return Ok(());
            }
            None => {}
        }

        let is_minor = class == Class::Minor;
        let is_limited = self.names.len() < MAX_LIMITED_NAMES || self.names.contains_key(&key);
        if is_limited && !self.names.entry(key.clone()).or_default().take(&RECORDS, now_ms) {
            let hold = Hold { start: hold.end, changes: 1, client: None, was_unblocked: None, ..hold.clone() };
            if self.live.set(key, &OpenSummary { hold, is_minor, first_ms: now_ms, latest_ms: now_ms }) {
                return Ok(());
            }
        }
        self.write(hold, is_minor)
    }

    fn close_summary(&mut self, key: Vec<u8>, summary: OpenSummary) -> io::Result<()> {
        self.live.remove(key);
        self.write(summary.hold, summary.is_minor)
    }

    fn write(&mut self, hold: Hold, is_minor: bool) -> io::Result<()> {
        let ring = if is_minor { &mut self.minor } else { &mut self.major };
        ring.append(&Hold { settled: self.settled, ..hold }, self.latest)
    }
}
