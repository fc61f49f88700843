//! When each lease runs out, on the leader's monotonic clock. Pure: `now_ms` is handed in.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Grant, Standing, backlog::Backlog};
use crate::{
    mutants::{self, Mutant},
    types::{LeaseId, LogIndex},
};

/// A lease that ran out and is still there after this time is handed out again: the command that ends it may have been lost
/// on the way to the log. etcd waits as long.
pub(super) const RETRY_MS: u64 = 3_000;

/// While so many leases were handed out and their end was not seen, no others are, unless the pace is missed (`backlog`).
pub const FEW_HANDED_OUT: usize = 32;

/// So many leases with a key each fill a tenth of the default memtables when they end.
pub(super) const MANY: usize = 20_000;
/// Time enough to notice that and to flush.
const SOON_MS: u64 = 3_000;

/// What is left of a lease is noted once half of it went by since its last renewal, and each time that as much went by
/// again. A client that lives renews after a third, so its leases cost nothing. Not more often than each second, which is
/// the least that etcd's API can tell, nor more seldom than etcd does.
const NOTE_AFTER_MS: std::ops::RangeInclusive<u64> = 1_000..=300_000;
/// Clocks of two members run apart by less than this part of the time: ten times what quartz does at its worst.
const DRIFT: u64 = 1_000;

/// The leader's clockwork. On other members it is empty, and learns nothing.
///
/// It holds one entry a lease, whatever the number of renewals.
#[derive(Debug, Default)]
pub struct Expiry(Option<Deadlines>);

#[derive(Debug, Default)]
struct Deadlines {
    /// Beyond its TTL a lease lives so much longer, because its client counts from when it hears of a grant or renewal.
    grace_ms: u64,
    leases: BTreeMap<LeaseId, Lease>,
    /// When a lease runs out. One entry for each of `leases` that was not handed out.
    due: BTreeSet<(u64, LeaseId)>,
    /// When one that was handed out is handed out again.
    again: BTreeSet<(u64, LeaseId)>,
    backlog: Backlog,
    /// When what is left of a lease may have to be noted; it may have been renewed since. One entry for each of `leases`.
    notes: BTreeSet<(u64, LeaseId)>,
    /// Leases whose holder waits for the log to say that all is left of them.
    clears: BTreeSet<LeaseId>,
    /// Of the last note.
    number: u64,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    granted: LogIndex,
    ttl_ms: u64,
    deadline: u64,
    /// Its time in `due` or `again`.
    due: u64,
    /// Its time in `notes`.
    note: u64,
    /// Last renewed, or noted.
    since: u64,
    noted: Noted,
    handed_out: bool,
    /// The last stream by which its holder was heard of, if the lease is a session: see [`Expiry::held`].
    stream: u64,
    /// Until then its holder may rely on what it was told in an earlier leader's time, by a stream that this one has not heard of.
    relied_on: u64,
}

/// Whether the log says that less than all is left of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Noted {
    /// It does not, and nothing on its way does.
    No,
    /// It does, or will.
    Yes,
    /// The lease was renewed, so that must be taken back: by the note of this number, made at that time.
    TakenBack { number: u64, at: u64 },
}

/// What the log is to say of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Note {
    pub id: LeaseId,
    pub granted: LogIndex,
    /// None: all of it.
    pub left_ms: Option<i64>,
    pub number: u64,
}

impl Expiry {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// A new leader starts over: every lease gets what was noted as left of it, or its full TTL, and `extend_ms` on top,
    /// because clients could not renew while there was no leader. A lease of which nothing is noted may have been renewed
    /// just now; so may have a lease of which something is, but whoever renewed it was not told so. Many leases get more,
    /// none gets less. `grace_ms`: what a renewal adds to the TTL.
    pub fn promote(
        &mut self,
        leases: impl Iterator<Item = (LeaseId, Standing)>,
        now_ms: u64,
        extend_ms: u64,
        grace_ms: u64,
    ) {
        let latest = now_ms.saturating_add(extend_ms);
        let mut deadlines = Deadlines { grace_ms, ..Deadlines::default() };
        for (id, Standing { grant, left_ms }) in leases {
            let ttl_ms = millis(grant.ttl_ms);
            let whole = if mutants::is(Mutant::LeaseEarly) { 0 } else { ttl_ms };
            let left = left_ms.map_or(whole, millis).min(ttl_ms);
            // What went by was measured on another member's clock.
            let deadline = latest.saturating_add(left).saturating_add((ttl_ms - left) / DRIFT);
            let noted = if left_ms.is_some() { Noted::Yes } else { Noted::No };
            deadlines.begin(id, grant, deadline, now_ms, noted);
            deadlines.inherited(id, now_ms);
        }
        self.0 = Some(deadlines);
    }

    /// Not leader any more: no deadlines, renewals refused.
    pub fn demote(&mut self) {
        self.0 = None;
    }

    /// Whether this member keeps the time, that is, leads.
    #[must_use]
    pub fn keeps_time(&self) -> bool {
        self.0.is_some()
    }

    pub fn granted(&mut self, id: LeaseId, grant: Grant, now_ms: u64) {
        if let Some(deadlines) = &mut self.0 {
            let deadline = now_ms.saturating_add(millis(grant.ttl_ms)).saturating_add(deadlines.grace_ms);
            deadlines.begin(id, grant, deadline, now_ms, Noted::No);
        }
    }

    /// Its grant, though it was applied only now, is an earlier leader's, who may have renewed it by any stream.
    pub fn inherited(&mut self, id: LeaseId, now_ms: u64) {
        if let Some(deadlines) = &mut self.0 {
            deadlines.inherited(id, now_ms);
        }
    }

    pub fn revoked(&mut self, id: LeaseId) {
        if let Some(deadlines) = &mut self.0 {
            deadlines.remove(id);
        }
    }

    /// The log says how much is left of the lease: less than all (`noted`), or all. `number`: of the note, if this leader
    /// made it; a note of an earlier one may be followed by others that this leader made, or took over with the table.
    ///
    /// A leader is promoted in front of what earlier ones left unapplied. When one of them took a note back, it may have
    /// told somebody since that the lease is renewed, and the table at the promotion still had the note: the lease gets
    /// its full time from here on.
    pub fn noted(&mut self, id: LeaseId, noted: bool, number: Option<u64>, now_ms: u64) {
        let Some(deadlines) = &mut self.0 else { return };
        let Some(&lease) = deadlines.leases.get(&id) else { return };
        if !noted && number.is_none() {
            let renewed = now_ms.saturating_add(lease.ttl_ms).saturating_add(deadlines.grace_ms);
            let deadline = lease.deadline.max(renewed);
            deadlines.set(id, Lease { deadline, due: deadline, handed_out: false, ..lease });
        }
        let Some(lease) = deadlines.leases.get_mut(&id) else { return };
        match lease.noted {
            Noted::No if noted => lease.noted = Noted::Yes,
            Noted::TakenBack { number: last, .. } if !noted && number == Some(last) => lease.noted = Noted::No,
            _ => {}
        }
    }

    /// Whether a renewal of this lease may be answered: no later leader will count from before it.
    #[must_use]
    pub fn is_settled(&self, id: LeaseId) -> bool {
        let lease = self.0.as_ref().and_then(|deadlines| deadlines.leases.get(&id));
        lease.is_none_or(|lease| lease.noted == Noted::No || mutants::is(Mutant::NoteStays))
    }

    /// New remaining TTL in ms (the full one); none: no such lease, or it ran out. To be answered once it is settled.
    pub fn renew(&mut self, id: LeaseId, now_ms: u64) -> Option<i64> {
        let deadlines = self.0.as_mut()?;
        let lease = *deadlines.leases.get(&id)?;
        if lease.deadline <= now_ms {
            // Its revocation may stand in the log already. Once it ran out it stays so, whoever asks.
            return None;
        }
        let take_back = match lease.noted {
            Noted::Yes if mutants::is(Mutant::NoteStays) => false,
            Noted::No => false,
            Noted::Yes => true,
            Noted::TakenBack { at, .. } => at.saturating_add(RETRY_MS) <= now_ms,
        };
        if take_back {
            deadlines.clears.insert(id);
        }
        // A new leader may have given it more than its TTL; a renewal never takes away.
        let renewed = now_ms.saturating_add(lease.ttl_ms).saturating_add(deadlines.grace_ms);
        let deadline = lease.deadline.max(renewed);
        deadlines.set(id, Lease { deadline, due: deadline, since: now_ms, ..lease });
        Some(signed(lease.ttl_ms))
    }

    /// The lease is a session, and its holder renewed it by this stream; later ones have higher numbers.
    pub fn held(&mut self, id: LeaseId, stream: u64) {
        if let Some(lease) = self.0.as_mut().and_then(|deadlines| deadlines.leases.get_mut(&id)) {
            lease.stream = lease.stream.max(stream);
        }
    }

    /// Whether the lease is there, and its holder was heard of neither by this stream nor by a later one.
    #[must_use]
    pub fn has_missed(&self, id: LeaseId, stream: u64) -> bool {
        self.0.as_ref().and_then(|deadlines| deadlines.leases.get(&id)).is_some_and(|lease| lease.stream < stream)
    }

    /// The stream broke by which the holder of a session was heard of: no more than `left_ms` is left, if the holder does not come by
    /// another one.
    ///
    /// It counts only if this leader heard of the holder by that stream last: by a later one it lives. A later one that only an earlier
    /// leader heard of may be relied on for one TTL of this leader's time; before that is over the lease does not end.
    pub fn hasten(&mut self, id: LeaseId, stream: u64, left_ms: u64, now_ms: u64) {
        let Some(deadlines) = &mut self.0 else { return };
        let Some(&lease) = deadlines.leases.get(&id) else { return };
        let deadline = now_ms.saturating_add(left_ms).max(lease.relied_on);
        if stream > 0 && lease.stream == stream && deadline < lease.deadline {
            deadlines.set(id, Lease { deadline, due: deadline, ..lease });
        }
    }

    /// (remaining ms, granted ms); the remaining time is 0 when it ran out and is not revoked yet.
    #[must_use]
    pub fn remaining(&self, id: LeaseId, now_ms: u64) -> Option<(i64, i64)> {
        let lease = self.0.as_ref()?.leases.get(&id)?;
        // Never more than was granted, though a new leader may have added to it.
        let left = lease.deadline.saturating_sub(now_ms).min(lease.ttl_ms);
        Some((signed(left), signed(lease.ttl_ms)))
    }

    /// At most `max` leases that ran out and were not handed out within the last [`RETRY_MS`], oldest first, each with
    /// the log index of its grant; no new ones while too many are on their way ([`FEW_HANDED_OUT`]).
    pub fn take_expired(&mut self, now_ms: u64, max: usize) -> Vec<(LeaseId, LogIndex)> {
        let Some(deadlines) = &mut self.0 else { return Vec::new() };
        let (mut taken, is_free) = (Vec::new(), deadlines.backlog.has_room(deadlines.again.len(), now_ms));
        while taken.len() < max
            && let Some((due, id)) = deadlines.next(is_free)
            && due <= now_ms
        {
            let lease = deadlines.leases[&id];
            assert!(lease.deadline <= due, "a lease is looked at before its deadline");
            deadlines.set(id, Lease { due: now_ms + RETRY_MS, handed_out: true, ..lease });
            taken.push((id, lease.granted));
        }
        taken
    }

    /// Those of the next command: [`Expiry::take_expired`], as many as keep the pace.
    pub fn take_piece(&mut self, now_ms: u64) -> Vec<(LeaseId, LogIndex)> {
        let taken = self.take_expired(now_ms, self.0.as_ref().map_or(0, |deadlines| deadlines.backlog.piece(now_ms)));
        let more_wait = self.has_due(now_ms);
        if let Some(deadlines) = &mut self.0 {
            deadlines.backlog.took(taken.len(), more_wait, now_ms);
        }
        taken
    }

    /// To apply the end of so many took so long.
    pub fn ending_took(&mut self, leases: usize, time: Duration) {
        if let Some(deadlines) = &mut self.0 {
            deadlines.backlog.applied(leases, time);
        }
    }

    /// Whether a lease waits to be handed out.
    #[must_use]
    pub fn has_due(&self, now_ms: u64) -> bool {
        self.next_due_ms().is_some_and(|due| due <= now_ms)
    }

    /// Whether many leases are about to run out, as far as the last of them tells: its holder has let half of its time pass.
    #[must_use]
    pub fn many_end_soon(&self, now_ms: u64) -> bool {
        let Some(deadlines) = self.0.as_ref().filter(|deadlines| deadlines.due.len() >= MANY) else { return false };
        let mut soon = deadlines.due.iter().take_while(|(due, _)| due.saturating_sub(now_ms) <= SOON_MS);
        soon.nth(MANY - 1).is_some_and(|(due, id)| *due > now_ms && deadlines.leases[id].noted == Noted::Yes)
    }

    /// At most `awaited` notes for which somebody waits, and `others` that are due.
    pub fn take_notes(&mut self, now_ms: u64, awaited: usize, others: usize) -> Vec<Note> {
        let Some(deadlines) = &mut self.0 else { return Vec::new() };
        let mut notes = Vec::new();
        while notes.len() < awaited
            && let Some(id) = deadlines.clears.pop_first()
        {
            notes.extend(deadlines.take_back(id, now_ms));
        }
        // Each lease that is looked at is put back for later; so many looks are enough for a lease a look and nothing else.
        for _ in 0..others {
            let Some(&(_, id)) = deadlines.notes.first().filter(|(at, _)| *at <= now_ms) else { break };
            notes.extend(deadlines.note(id, now_ms));
        }
        notes
    }

    /// When the next lease is due, so that whoever waits need not look before.
    #[must_use]
    pub fn next_due_ms(&self) -> Option<u64> {
        let deadlines = self.0.as_ref()?;
        [&deadlines.due, &deadlines.again].into_iter().filter_map(|set| set.first()).map(|(due, _)| *due).min()
    }

    /// Ids by remaining time, least first.
    #[must_use]
    pub fn list(&self) -> Vec<LeaseId> {
        let Some(deadlines) = &self.0 else { return Vec::new() };
        let mut ids: Vec<_> = deadlines.leases.iter().map(|(id, lease)| (lease.deadline, *id)).collect();
        ids.sort_unstable();
        ids.into_iter().map(|(_, id)| id).collect()
    }
}

impl Deadlines {
    fn begin(&mut self, id: LeaseId, grant: Grant, deadline: u64, now_ms: u64, noted: Noted) {
        let ttl_ms = millis(grant.ttl_ms);
        let note = now_ms.saturating_add(note_after(ttl_ms));
        let handed_out = false;
        self.remove(id);
        let granted = grant.index;
        let (due, since, stream, relied_on) = (deadline, now_ms, 0, 0);
        self.set(id, Lease { granted, ttl_ms, deadline, due, note, since, noted, handed_out, stream, relied_on });
    }

    fn inherited(&mut self, id: LeaseId, now_ms: u64) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.relied_on = now_ms.saturating_add(lease.ttl_ms).saturating_add(lease.ttl_ms / DRIFT);
        }
    }

    /// The lease to hand out next. One that was handed out before has its place among those on their way already, so what
    /// was lost there comes again however many wait.
    fn next(&self, is_free: bool) -> Option<(u64, LeaseId)> {
        let waits = self.due.first().filter(|_| is_free);
        [waits, self.again.first()].into_iter().flatten().min().copied()
    }

    fn set(&mut self, id: LeaseId, lease: Lease) {
        let before = self.leases.insert(id, lease);
        if let Some(before) = before {
            self.forget_due(id, before);
        }
        if before.is_none_or(|before| before.note != lease.note) {
            if let Some(before) = before {
                self.notes.remove(&(before.note, id));
            }
            self.notes.insert((lease.note, id));
        }
        let due = if lease.handed_out { &mut self.again } else { &mut self.due };
        due.insert((lease.due, id));
    }

    fn forget_due(&mut self, id: LeaseId, lease: Lease) {
        let due = if lease.handed_out { &mut self.again } else { &mut self.due };
        due.remove(&(lease.due, id));
    }

    fn remove(&mut self, id: LeaseId) {
        if let Some(before) = self.leases.remove(&id) {
            self.forget_due(id, before);
            self.notes.remove(&(before.note, id));
            self.clears.remove(&id);
        }
    }

    fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    /// The log is to say that all is left of a lease that was renewed.
    fn take_back(&mut self, id: LeaseId, now_ms: u64) -> Option<Note> {
        let lease = *self.leases.get(&id)?;
        let number = self.next_number();
        self.set(id, Lease { noted: Noted::TakenBack { number, at: now_ms }, ..lease });
        Some(Note { id, granted: lease.granted, left_ms: None, number })
    }

    /// The lease is looked at; there is nothing to note if it was renewed, ran out, or is being taken back.
    fn note(&mut self, id: LeaseId, now_ms: u64) -> Option<Note> {
        let lease = self.leases[&id];
        let after = note_after(lease.ttl_ms);
        let due = lease.since.saturating_add(after);
        let left = lease.deadline.saturating_sub(now_ms);
        let waits = self.clears.contains(&id) || matches!(lease.noted, Noted::TakenBack { .. });
        if due > now_ms || left == 0 || left >= lease.ttl_ms || waits {
            let note = if due > now_ms { due } else { now_ms.saturating_add(after) };
            self.set(id, Lease { note, ..lease });
            return None;
        }
        let number = self.next_number();
        let note = now_ms.saturating_add(after);
        self.set(id, Lease { note, since: now_ms, noted: Noted::Yes, ..lease });
        Some(Note { id, granted: lease.granted, left_ms: Some(signed(left)), number })
    }
}

fn note_after(ttl_ms: u64) -> u64 {
    (ttl_ms / 2).clamp(*NOTE_AFTER_MS.start(), *NOTE_AFTER_MS.end())
}

fn millis(ttl_ms: i64) -> u64 {
    u64::try_from(ttl_ms).unwrap_or(0)
}

fn signed(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}
