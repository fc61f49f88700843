//! Decides from a story which keys held a lock, and when. Pure.
//!
//! A grant has no log entry. A key holds its lock from the revision at which the last older key ended, or for a shared
//! key, the last older exclusive one. A gap or a summary can hide such an end.

use std::{cmp::Reverse, collections::BTreeMap};

use conclave_registry::consul_records::Table;
use conclave_state::session;
use conclave_storage::types::LeaseId;
use conclave_wire::conclave::admin::v1::{
    ClientIdentity, Moment, Span, TimelineRequest, TimelineResponse, gap::Reason, span::Kind,
};
use prost::Message;

use crate::{
    cause, gaps,
    hold::{Hold, Permission, Shape},
    marks::TOLERANCE_MS,
    story::{Story, revisions_of},
};

const MAX_SPANS: usize = 1_000;
const MAX_BYTES: usize = 1 << 20;
/// Stands for the end of a key that still exists.
const NEVER: Moment = Moment { revision: i64::MAX, time_ms: 0, member_time_ms: 0 };

/// Revisions in which keys may have ended without a record.
struct Hidden {
    lowest_token: i64,
    after: i64,
    until: i64,
}

/// A hold that is shown.
struct Tenure<'a> {
    hold: &'a Hold,
    kind: Kind,
    start: Moment,
    /// The revision by which it had surely begun, unless its kind says that it may have waited.
    latest_start: i64,
}

/// Returns whether an end is at `since_ms` or later, by either clock. An unknown time counts as recent.
pub(crate) fn is_since(end: Option<Moment>, since_ms: i64) -> bool {
    end.is_none_or(|end| end.time_ms == 0 || end.time_ms.max(end.member_time_ms) >= since_ms)
}

impl Story {
    /// Answers `request`, without the header. `is_current` is false if this member may be behind the cluster.
    #[must_use]
    pub fn tell(mut self, request: &TimelineRequest, is_root: bool, is_current: bool, now_ms: i64) -> TimelineResponse {
        self.holds.sort_by_key(|hold| (hold.token, hold.end_revision()));
        let mut tenures = if request.service { Vec::new() } else { self.of_queue(&request.name) };
        tenures.extend(self.of_single_keys(request));
        tenures.retain(|tenure| request.service || !self.only_waited(tenure.hold));
        tenures.retain(|tenure| is_since(tenure.hold.end, request.since_ms));
        if let Some(at) = &self.at {
            tenures.retain_mut(|tenure| revisions_of(at).is_some_and(|revisions| tenure.narrow_to(revisions)));
        }

        // The latest ends are kept.
        tenures.sort_by_key(|tenure| Reverse(tenure.hold.end_revision()));
        let limit = if request.limit == 0 { MAX_SPANS } else { MAX_SPANS.min(request.limit as usize) };
        let (mut spans, mut bytes, mut gaps) = (Vec::new(), 0, self.gaps.clone());
        for tenure in &tenures {
            if spans.len() == limit || bytes > MAX_BYTES {
                gaps.extend(tenure.hold.end.map(gaps::until));
                continue;
            }
            let span = tenure.span(is_root);
            bytes += span.encoded_len();
            spans.push(span);
        }
        let is_cut = spans.len() < tenures.len();
        spans.sort_by_key(|span| (span.start.map(|start| start.revision), span.token));

        gaps::merge(&mut gaps);
        let complete_since = gaps.first().filter(|gap| gaps::revisions(gap).0 == 0).and_then(|gap| gap.to);
        gaps.retain(|gap| gaps::revisions(gap).0 > 0 && is_since(gap.to, request.since_ms));
        if !is_current {
            gaps.push(gaps::new(
                self.latest,
                Moment { time_ms: now_ms, member_time_ms: 0, ..self.latest },
                Reason::CutOff,
            ));
        }
        for end in gaps.iter_mut().filter_map(|gap| gap.to.as_mut()).filter(|end| end.time_ms == 0) {
            // The gap lasts until now.
            end.time_ms = now_ms;
        }
        TimelineResponse {
            header: None,
            spans,
            truncated: is_cut || (self.truncated && self.at.is_none() && is_since(complete_since, request.since_ms)),
            complete_since,
            gaps: gaps.into_iter().map(gaps::with_text).collect(),
            now_ms,
            at: self.at.clone(),
        }
    }

    /// Returns whether `hold` is a summary of keys that one older key blocked throughout, such as failed try-locks.
    fn only_waited(&self, hold: &Hold) -> bool {
        let blocks = |older: &Hold| {
            let is_exclusive = older.shape() == Shape::Queued && !older.is_summary() && !session::is_shared(&older.key);
            is_exclusive && older.name == hold.name && older.end_revision() >= hold.end_revision()
        };
        let is_of_mutex = hold.is_summary() && hold.shape() == Shape::Queued && !hold.is_permit;
        is_of_mutex && self.holds.iter().take_while(|older| older.token < hold.token).any(blocks)
    }

    /// Returns the gaps, and the summaries that pass `filter`.
    fn hidden(&self, filter: impl Fn(&Hold) -> bool) -> Vec<Hidden> {
        let gaps = self.gaps.iter().map(gaps::revisions).map(|(after, until)| Hidden { lowest_token: 0, after, until });
        let summaries = self.holds.iter().filter(|hold| hold.is_summary() && filter(hold)).map(|summary| Hidden {
            lowest_token: summary.token,
            after: summary.start.unwrap_or_default().revision - 1,
            until: summary.end_revision(),
        });
        gaps.chain(summaries).collect()
    }

    /// Returns the holders of the lock `name`. Every key below the name blocks it, whatever its shape.
    fn of_queue(&self, name: &[u8]) -> Vec<Tenure<'_>> {
        let prefix = [name, b"/"].concat();
        let is_queued = |hold: &Hold| hold.shape() != Shape::Consul && hold.key.starts_with(&prefix);
        let queue: Vec<_> = self.holds.iter().filter(|hold| is_queued(hold) && !hold.is_summary()).collect();
        let hidden = self.hidden(is_queued);

        // If a key surely held the lock alone, all older ones had ended before it did.
        let mut cleared = vec![i64::MAX; queue.len() + 1];
        for (at, hold) in queue.iter().enumerate().rev() {
            let held_alone = hold.was_unblocked == Some(true) && !session::is_shared(&hold.key);
            cleared[at] = cleared[at + 1].min(if held_alone { hold.end_revision() } else { i64::MAX });
        }

        let mut tenures = Vec::new();
        let (mut last_end, mut last_exclusive_end) = (Moment::default(), Moment::default());
        for (hold, cleared) in queue.into_iter().zip(cleared) {
            let is_shared = session::is_shared(&hold.key);
            if hold.shape() == Shape::Queued && hold.name == name {
                let unblocked = if is_shared { last_exclusive_end } else { last_end };
                tenures.extend(Tenure::of_lock_key(hold, unblocked, &hidden, cleared));
            }
            last_end = later(last_end, hold.end.unwrap_or(NEVER));
            if !is_shared {
                last_exclusive_end = later(last_exclusive_end, hold.end.unwrap_or(NEVER));
            }
        }
        tenures
    }

    /// Returns the instances, the summaries, and the keys that are locks by themselves.
    fn of_single_keys(&self, request: &TimelineRequest) -> Vec<Tenure<'_>> {
        let mut tenures = Vec::new();
        // By key and token: the end of the previous holder. By key and lease: the start under a spare key.
        let (mut previous_ends, mut spare_starts) = (BTreeMap::new(), BTreeMap::new());
        let hidden = self.hidden(|summary| summary.shape() != Shape::Queued && single_kind(summary, request).is_some());
        let holds = self.holds.iter().filter_map(|hold| Some((hold, single_kind(hold, request)?)));
        let leased_keys: BTreeMap<_, _> =
            self.holds.iter().map(|hold| ((&hold.key[..], hold.lease), hold.token)).collect();

        for (hold, kind) in holds {
            let created = hold.start.unwrap_or_default();
            if kind == Kind::Summary {
                tenures.push(Tenure { hold, kind, start: created, latest_start: created.revision });
                continue;
            }
            let previous_end = previous_ends.insert((&hold.key, hold.token), hold.end.unwrap_or(NEVER));
            let start = spare_starts.remove(&(&hold.key[..], hold.lease)).or(previous_end).unwrap_or(created);

            // An instance that moves from its spare key to its main key has not left.
            let main_key = hold.key.strip_suffix(format!("#{:x}", hold.lease).as_bytes()).map(|key| (key, hold.lease));
            let is_move =
                |main: &_| leased_keys.get(main).is_some_and(|put| (hold.token..hold.end_revision()).contains(put));
            if let Some(main_key) = main_key.filter(is_move) {
                spare_starts.insert(main_key, start);
                continue;
            }

            // The key may have passed to this holder with any unrecorded write up to its last one.
            let rewrites =
                hidden.iter().filter(|hidden| hidden.lowest_token <= hold.token && hidden.after < hold.modified);
            let latest_start = rewrites.map(|hidden| hidden.until.min(hold.modified)).fold(start.revision, i64::max);
            tenures.push(Tenure { hold, kind, start, latest_start });
        }
        tenures
    }
}

fn later(a: Moment, b: Moment) -> Moment {
    if b.revision > a.revision { b } else { a }
}

/// Returns how a hold is shown, unless it is in a lock's queue or does not belong to the requested name.
fn single_kind(hold: &Hold, request: &TimelineRequest) -> Option<Kind> {
    let kind = match hold.shape() {
        Shape::Consul if !request.service => {
            match hold.key.strip_prefix(Table::Values.prefix())?.strip_prefix(&request.name[..])? {
                // `consul lock NAME` locks the second.
                b"" | b"/.lock" => Kind::Holder,
                [b'/', contender @ ..] if contender == hold.session.as_bytes() => Kind::HolderOrWaiter,
                _ => return None,
            }
        }
        _ if hold.name != request.name => return None,
        // A candidate of an election can have a value like an endpoint record.
        Shape::Instance if !request.service && session::lock_prefix(&hold.key, LeaseId(hold.lease)).is_some() => {
            Kind::HolderOrWaiter
        }
        Shape::Instance => Kind::Instance,
        Shape::Queued if request.service || hold.is_summary() => Kind::Instance,
        Shape::Leased if !request.service => Kind::Holder,
        Shape::Queued | Shape::Leased | Shape::Consul => return None,
    };
    Some(if hold.is_summary() { Kind::Summary } else { kind })
}

impl<'a> Tenure<'a> {
    /// Returns `None` if the key only waited. The last known key that blocked it ended at `unblocked`, and all older
    /// keys are known to have ended before the revision `cleared`.
    fn of_lock_key(hold: &'a Hold, unblocked: Moment, hidden: &[Hidden], cleared: i64) -> Option<Self> {
        let created = hold.start.unwrap_or_default();
        let start = if hold.is_permit { created } else { later(created, unblocked) };
        if !hold.is_permit && (start.revision >= hold.end_revision() || hold.was_unblocked == Some(false)) {
            return None;
        }

        let cleared = if hold.was_unblocked == Some(true) { cleared.min(hold.end_revision()) } else { cleared };
        let blockers = hidden.iter().filter(|hidden| hidden.lowest_token < hold.token && hidden.after + 1 < cleared);
        let latest_start = blockers.map(|hidden| hidden.until.min(cleared - 1)).fold(unblocked.revision, i64::max);
        let latest_start = latest_start.max(start.revision);

        let kind = if latest_start >= hold.end_revision() || (hold.is_permit && latest_start > start.revision) {
            Kind::HolderOrWaiter
        } else if session::is_shared(&hold.key) {
            Kind::SharedHolder
        } else {
            Kind::Holder
        };
        Some(Self { hold, kind, start, latest_start })
    }

    /// Returns whether the tenure includes the revisions that a time can mean. If it may have begun only afterwards,
    /// its kind is changed to say so.
    fn narrow_to(&mut self, (lowest, highest, needs_both): (i64, i64, bool)) -> bool {
        let (begun_by, ends_after) = if needs_both { (lowest, highest) } else { (highest, lowest) };
        let start = if self.kind == Kind::Summary { self.hold.token } else { self.start.revision };
        if self.latest_start > begun_by && matches!(self.kind, Kind::Holder | Kind::SharedHolder) {
            self.kind = Kind::HolderOrWaiter;
        }
        start <= begun_by && self.hold.end_revision() > ends_after
    }

    fn span(&self, is_root: bool) -> Span {
        let Self { hold, kind, mut start, latest_start } = *self;
        // The start is dated to the second, and the end exactly.
        if let Some(end) = hold.end.filter(|end| (1..=TOLERANCE_MS).contains(&(start.time_ms - end.time_ms))) {
            start.time_ms = end.time_ms;
        }
        let span = Span { kind: kind.into(), start: Some(start), end: hold.end, ..Span::default() };
        if kind == Kind::Summary {
            return Span { changes: hold.changes, ..span };
        }

        let (key, id) = match hold.permission() {
            _ if hold.shape() == Shape::Consul => (Table::Values.name(&hold.key), hold.session.clone()),
            Permission::Service(prefix) | Permission::Queue(prefix) if kind == Kind::Instance => {
                (&hold.key[..], String::from_utf8_lossy(&hold.key[prefix.len()..]).into_owned())
            }
            _ => (&hold.key[..], String::new()),
        };
        let for_reader = |client| if is_root { client } else { ClientIdentity { address: String::new(), ..client } };
        Span {
            key: key.to_vec().into(),
            token: hold.token,
            lease: hold.lease,
            id,
            may_start_later: latest_start > start.revision && !hold.is_permit,
            ending: hold.ending.clone().map(|ending| cause::for_reader(ending, is_root)),
            client: hold.client.clone().map(for_reader),
            ..span
        }
    }
}
