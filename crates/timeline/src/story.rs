//! Collects the holds of one name, and completes them from another member's.

use std::{cmp::Reverse, collections::BTreeMap};

use conclave_registry::consul_records::Table;
use conclave_wire::conclave::admin::v1::{
    Gap, Moment, RevisionChoice, TimelineRequest, ending::Cause, gap::Reason, revision_choice::Outcome,
};
use prost::Message;

use crate::{
    gaps,
    hold::{Hold, HoldHead, Shape},
    marks,
    recorder::Readers,
    ring::{Found, RingReader},
    spans::is_since,
};

/// Limits the encoded size of the ended holds in a story. The latest are kept.
const MAX_BYTES: usize = 1 << 20;
/// Two members' clocks agree if they differ by at most this. It allows for the time between their answers.
const MAX_CLOCK_DIFFERENCE_MS: u64 = 5_000;

/// A member's records of a name. It is also the body of `/members/timeline` on the peer port.
#[derive(Clone, PartialEq, Message)]
pub struct Story {
    /// Those of the name and of the names below it, whose keys also block its lock.
    #[prost(message, repeated, tag = "1")]
    pub holds: Vec<Hold>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) gaps: Vec<Gap>,
    /// The revision up to which the story goes.
    #[prost(message, required, tag = "3")]
    pub(crate) latest: Moment,
    /// The revision of the requested time.
    #[prost(message, optional, tag = "4")]
    pub at: Option<RevisionChoice>,
    /// Earlier holds were left out.
    #[prost(bool, tag = "5")]
    pub(crate) truncated: bool,
    /// The member's clock when it chose `at`.
    #[prost(int64, tag = "6")]
    pub(crate) now_ms: i64,
}

/// Returns the lowest and the highest revision that a time can mean, and whether a span must include both of them.
pub(crate) fn revisions_of(at: &RevisionChoice) -> Option<(i64, i64, bool)> {
    match &at.gap {
        Some(gap) => Some((gaps::revisions(gap).0, gaps::revisions(gap).1, true)),
        None => Some((at.candidates.first()?.revision, at.candidates.last()?.revision, false)),
    }
}

impl Story {
    /// Reads the holds that ended up to `revision`, and adds those that `exist` then.
    pub(crate) fn read(
        readers: Readers,
        name: &[u8],
        at: Option<RevisionChoice>,
        revision: i64,
        exist: Vec<Hold>,
    ) -> Self {
        let consul_name = Table::Values.key(name);
        let is_within =
            |found: &[u8], name: &[u8]| found.strip_prefix(name).is_some_and(|rest| matches!(rest, [] | [b'/', ..]));
        let is_relevant = |found: &[u8]| is_within(found, name) || is_within(found, &consul_name[..]);
        let max_token = at.as_ref().and_then(revisions_of).map_or(revision, |(_, highest, _)| highest);
        // A summary counts from its first end.
        let is_in_time = |hold: &Hold| {
            hold.token <= max_token && hold.start.or(hold.end).is_some_and(|first_end| first_end.revision <= revision)
        };

        let mut story = Self { at, ..Self::default() };
        let mut bytes = 0;
        for ring in [readers.major, readers.minor] {
            let mut head = HoldHead::default();
            ring.scan(|found| match found {
                Found::Record(record) => {
                    head.clear();
                    if head.merge(record).is_ok() && is_relevant(&head.name) {
                        story.holds.extend(Hold::decode(record).ok().filter(is_in_time));
                        bytes += record.len();
                        if bytes > 4 * MAX_BYTES {
                            bytes = story.drop_earliest(MAX_BYTES);
                        }
                    }
                }
                Found::MissingUntil(to) => {
                    let from = Moment { revision: head.settled, ..Moment::default() };
                    story.gaps.push(gaps::new(from, to, Reason::Disk));
                }
            });
        }
        let summaries = readers.summaries.into_iter().map(|(hold, _)| hold);
        story.holds.extend(summaries.filter(|hold| is_relevant(&hold.name) && is_in_time(hold)));
        story.drop_earliest(MAX_BYTES);

        // After a crash, a key may have been recorded twice. The first record has its owner, and the sort is stable.
        story.holds.sort_by(|a, b| (a.identity(), a.end_revision()).cmp(&(b.identity(), b.end_revision())));
        story
            .holds
            .dedup_by(|next, hold| next.identity() == hold.identity() && next.end_revision() == hold.end_revision());
        story.holds.extend(exist);

        story.latest = Moment { revision, ..Moment::default() };
        story.add_times(readers.times, readers.latest);
        story
    }

    /// Dates the starts of holds and of gaps, and adds the gaps that the marks know.
    fn add_times(&mut self, times: RingReader, recorded: Moment) {
        let singles = self.holds.iter_mut().filter(|hold| !hold.is_summary());
        let starts = singles.map(|hold| hold.start.insert(Moment { revision: hold.token, ..Moment::default() }));
        let gap_starts = self.gaps.iter_mut().filter_map(|gap| gap.from.as_mut()).filter(|from| from.time_ms == 0);
        let undated: Vec<_> = starts.chain(gap_starts).chain([&mut self.latest]).collect();

        let mut moments: BTreeMap<_, _> = undated.iter().map(|moment| (moment.revision, **moment)).collect();
        let missed = marks::date(times, &mut moments);
        for moment in undated {
            *moment = moments.get(&moment.revision).copied().unwrap_or(*moment);
        }

        self.gaps.extend(missed);
        self.gaps.push(gaps::new(recorded, self.latest, Reason::Disk));
        gaps::merge(&mut self.gaps);
    }

    /// Drops the holds that ended first until the rest fit into `max_bytes`. Returns the size of the rest.
    fn drop_earliest(&mut self, max_bytes: usize) -> usize {
        self.holds.sort_by_key(|hold| (Reverse(hold.end_revision()), hold.end.is_none().then_some(hold.token)));
        let mut bytes = 0;
        let first_dropped = self.holds.iter().position(|hold| {
            // A field's tag and length take up to four bytes.
            bytes += hold.encoded_len() + 4;
            bytes > max_bytes
        });
        let Some(first_dropped) = first_dropped else { return bytes };

        self.gaps.push(gaps::until(self.holds[first_dropped].end.unwrap_or(self.latest)));
        gaps::merge(&mut self.gaps);
        self.holds.truncate(first_dropped);
        self.truncated = true;
        max_bytes
    }

    /// Encodes the story for another member, without its earliest holds if they would exceed `max_bytes`.
    #[must_use]
    pub fn encode_within(mut self, max_bytes: usize) -> Vec<u8> {
        self.drop_earliest(max_bytes);
        self.encode_to_vec()
    }

    /// Returns whether another member might add to the answer to `request`.
    #[must_use]
    pub fn has_blanks(&self, request: &TimelineRequest) -> bool {
        let is_asked_for = |end: Option<Moment>| is_since(end, request.since_ms);
        // Revision 1 is the empty store.
        let has_gap = self.gaps.iter().any(|gap| gaps::revisions(gap).1 > 1 && is_asked_for(gap.to));
        let has_owner = |hold: &Hold| !hold.is_summary() && (hold.lease != 0 || hold.shape() == Shape::Consul);
        let is_blank = |hold: &Hold| hold.client.is_none() || hold.start.is_some_and(|start| start.time_ms == 0);
        has_gap
            || self.is_ambiguous()
            || self.holds.iter().any(|hold| has_owner(hold) && is_blank(hold) && is_asked_for(hold.end))
    }

    #[must_use]
    pub fn is_ambiguous(&self) -> bool {
        self.at.as_ref().is_some_and(|at| at.outcome() == Outcome::Ambiguous)
    }

    /// Returns the choice of `other`, unless its clock disagrees or it lacks revisions that the time could mean.
    fn choice_of<'a>(&self, other: &'a Self) -> Option<&'a RevisionChoice> {
        let highest = self.at.as_ref().and_then(revisions_of).map_or(self.latest.revision, |(_, highest, _)| highest);
        let agrees = self.now_ms.abs_diff(other.now_ms) <= MAX_CLOCK_DIFFERENCE_MS;
        other.at.as_ref().filter(|at| agrees && other.latest.revision >= highest && !at.candidates.is_empty())
    }

    /// Resolves a time that is ambiguous only because this member was catching up. `asked` members sent `others`.
    ///
    /// A member with a wrong clock has no doubt about the entries that it proposed, so two must find a revision if
    /// there are two.
    pub fn settle_time(&mut self, others: &[Self], asked: usize) {
        let candidates = self.at.as_ref().filter(|_| self.is_ambiguous()).and_then(revisions_of);
        let Some((lowest, highest, _)) = candidates else { return };
        let is_found = |at: &&RevisionChoice| {
            at.outcome() == Outcome::Found && at.candidates.iter().all(|one| (lowest..=highest).contains(&one.revision))
        };
        let found: Vec<_> = others.iter().filter_map(|other| self.choice_of(other)).filter(is_found).collect();
        if found.len() >= asked.clamp(1, 2) {
            self.at = found.into_iter().min_by_key(|at| revisions_of(at)).cloned();
        }
    }

    /// Adds the facts that only `other` has.
    pub fn complete_from(&mut self, mut other: Self) {
        let is_lost = |at: &RevisionChoice| matches!(at.outcome(), Outcome::InGap | Outcome::TooOld);
        if let Some(choice) = self.choice_of(&other).filter(|_| self.at.as_ref().is_some_and(is_lost)) {
            self.at = Some(choice.clone());
        }

        let is_missed = |hold: &Hold| {
            let first_end = if hold.is_summary() { hold.start } else { hold.end };
            let is_in = |(from, to)| hold.end_revision() > from && first_end.is_some_and(|end| end.revision <= to);
            self.gaps.iter().map(gaps::revisions).any(is_in)
        };
        self.holds.sort_by(|a, b| a.identity().cmp(&b.identity()));
        let mut missed = Vec::new();
        for theirs in other.holds {
            let first = self.holds.partition_point(|ours| ours.identity() < theirs.identity());
            let mut same_key = self.holds[first..].iter_mut().take_while(|ours| ours.identity() == theirs.identity());
            // A key can return to a lease. Of one that still exists, the other member may have seen a later end.
            let is_same = |ours: &&mut Hold| {
                ours.end_revision().min(self.latest.revision + 1) == theirs.end_revision().min(self.latest.revision + 1)
            };
            match same_key.find(|ours| ours.is_summary() || is_same(ours)) {
                Some(ours) => complete_hold(ours, theirs),
                None if is_missed(&theirs) => missed.push(theirs),
                None => {}
            }
        }
        self.holds.extend(missed);

        // Their holds begin up to the requested time by their own clock, which may be an earlier revision.
        let highest = |at: &Option<RevisionChoice>| at.as_ref().and_then(revisions_of).map(|(_, highest, _)| highest);
        if highest(&other.at).is_none_or(|theirs| highest(&self.at).is_some_and(|ours| ours <= theirs)) {
            other.gaps.push(gaps::new(other.latest, self.latest, Reason::Unknown));
            self.gaps = gaps::intersect(&self.gaps, &other.gaps);
        }
    }
}

fn complete_hold(ours: &mut Hold, theirs: Hold) {
    if ours.is_summary() {
        return;
    }
    let is_unknown = ours.ending.as_ref().is_some_and(|ending| ending.cause() == Cause::Unknown);
    if is_unknown && theirs.ending.as_ref().is_some_and(|ending| ending.cause() != Cause::Unknown) {
        ours.ending = theirs.ending;
    }
    if ours.start.is_none_or(|start| start.time_ms == 0) {
        ours.start = theirs.start;
    }
    ours.client = ours.client.take().or(theirs.client);
    ours.is_permit |= theirs.is_permit;
    if ours.end.is_some() {
        ours.was_unblocked = ours.was_unblocked.or(theirs.was_unblocked);
    }
}
