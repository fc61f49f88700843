//! The context of an entry being applied: its batch, its revision, and its resume point if it spans several batches.
//!
//! Each call to `State::apply` has one [`Writer`], which collects the writes of all its entries in a batch. Each entry
//! gets a [`Work`], through which its command changes keys and records side effects. A `Work` starts in one of three
//! ways:
//!
//! - [`Work::begin`] applies a new entry.
//! - [`Work::resume`] finishes an entry after a crash. An entry that overflows the batch, such as a delete of a million
//!   keys, is written in parts. Each part includes a *resume point*, which records how far the entry has come.
//! - [`Work::rebuild_response`] answers a retry of a request that was already applied, and writes nothing.
//!
//! The command runs the same code in all three cases. It asks [`Work::begin_op`] whether each operation is still *due*,
//! that is, has yet to be executed.

use std::sync::Arc;

use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Engine, Key, MetaKey, View},
    mutants::{self, Mutant},
    types::{LeaseId, LogIndex, Revision, Sub},
};
use conclave_wire::{etcdserverpb as pb, mvccpb::KeyValue};

use super::{
    Effects, Events, LeaseEffect, Reconfigured,
    meta::{LastApplied, Outcome, ResumePoint},
    reply::ReplyBudget,
    spans::Spans,
};
use crate::{
    auth::Issued,
    lease,
    mvcc::{self, Change, Changes, Deleted, KeyRange, Position},
    quotas::Prefixes,
    znode,
};

/// Limits the watch events that one call to `State::apply` keeps in memory. Once the limit is reached, the remaining
/// entries keep no events, and watchers read their changes from the change log.
const MAX_CALL_EVENT_BYTES: usize = 32 << 20;

/// Memory limits. Only tests override the defaults.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Size at which a batch is written. 16 MiB is ten maximum-size requests, or 0.1 s of disk time.
    pub(super) batch_bytes: usize,
    /// Maximum event bytes held per revision. Beyond it, watchers read the change log.
    pub(super) events_bytes: usize,
    /// How many idempotency keys are remembered to recognize retries. Must be equal on all members.
    pub(super) window_keys: u64,
    /// How many large values one entry may delete after a compaction. Must be equal on all members.
    pub(super) released_values: usize,
    /// Writes per `apply` call before a simulated crash.
    #[cfg(test)]
    pub(super) dies_after: Option<u32>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            batch_bytes: 16 << 20,
            events_bytes: 16 << 20,
            window_keys: super::WINDOW_KEYS,
            released_values: 10_000,
            #[cfg(test)]
            dies_after: None,
        }
    }
}

/// Fills one batch after another.
pub(super) struct Writer {
    engine: Engine,
    pub(super) batch: Batch,
    /// The view underlying `batch`.
    view: View,
    limits: Limits,
    watched: bool,
    /// A checksum of the batches already written. Members compare checksums to detect that they have diverged.
    digest: u32,
    /// The prefixes that have a quota, as of the last entry.
    pub(super) prefixes: Arc<Prefixes>,
    /// The feature level that the current entry requires.
    pub(super) level: u32,
    /// For the response to the current entry. None: no client of this member waits for it.
    pub(super) reply: Option<ReplyBudget>,
    /// The memory held by the responses to the earlier entries of this call to `State::apply`.
    pub(super) reply_bytes: usize,
    /// The memory held by the watch events of those entries.
    event_bytes: usize,
}

impl Writer {
    /// `view` must be the latest view. `watched` means that watchers may need events.
    pub(super) fn new(engine: Engine, view: View, limits: Limits, watched: bool, prefixes: Arc<Prefixes>) -> Self {
        Self {
            batch: Batch::new(view.clone()),
            engine,
            view,
            limits,
            watched,
            digest: 0,
            prefixes,
            level: 1,
            reply: None,
            reply_bytes: 0,
            event_bytes: 0,
        }
    }

    /// Returns the digest of all writes so far.
    pub(super) fn digest(&self) -> u32 {
        self.digest.wrapping_add(self.batch.digest())
    }

    pub(super) fn is_full(&self) -> bool {
        self.batch.bytes() >= self.limits.batch_bytes
    }

    /// Writes the batch with the state's position, and starts a new batch.
    pub(super) fn write(&mut self, last_applied: &LastApplied) {
        #[cfg(test)]
        self.die_on_request();
        self.digest = self.digest();
        // Planted defect for tests: the changes are written before the applied index.
        if mutants::is(Mutant::AppliedOutsideBatch) {
            self.engine.write(std::mem::replace(&mut self.batch, Batch::new(self.view.clone())));
        }

        self.batch.put(&Key::Meta(MetaKey::Applied), last_applied.encode());
        let full = std::mem::replace(&mut self.batch, Batch::new(self.view.clone()));
        self.engine.write(full);

        // The empty batch that replaced `full` reads from the view before the write. Start again on a current view.
        self.view = self.engine.view();
        self.batch = Batch::new(self.view.clone());
    }

    #[cfg(test)]
    fn die_on_request(&mut self) {
        if let Some(remaining) = &mut self.limits.dies_after {
            assert!(*remaining > 0, "the process dies here");
            *remaining -= 1;
        }
    }

    /// The store after the last write.
    pub(super) fn view(&self) -> View {
        self.view.clone()
    }
}

/// An entry being applied.
///
/// An entry is a list of operations: a transaction's in execution order, or a single one for other commands. Operations
/// before `first_due_op` are already done, either before a crash or, for a retry, by the original request. They write nothing,
/// and their responses carry no key-values.
pub(super) struct Work<'w> {
    writer: &'w mut Writer,
    /// The position after the previous entry, which partial batches store.
    last_applied: &'w LastApplied,
    index: LogIndex,
    /// The revision that the first change makes.
    revision: Revision,
    /// The next sub-revision, which is also the number of changes so far.
    sub: Sub,
    /// The index of the current operation.
    op: u64,
    first_due_op: u64,
    /// The index of the next delete operation in `outcome.deleted`.
    next_delete: usize,
    /// Ranges that this entry has emptied. Later deletes skip them instead of stepping over their tombstones again.
    emptied: Spans,
    /// Whether the store has a part of this entry, and a resume point.
    is_partly_written: bool,
    /// The branch that each transaction took and the number of keys that each delete removed. This is stored with a
    /// resume point or an idempotency key, because it cannot be computed again once the keys have changed.
    pub(super) outcome: Outcome,
    events: RevisionChanges,
    pub(super) leases: Vec<LeaseEffect>,
    pub(super) compacted: Option<Revision>,
    /// Whether this is a Raft conf change entry.
    is_conf_change: bool,
    pub(super) members_changed: bool,
    pub(super) storage_quota_changed: bool,
    /// The authentication token that this entry issued.
    pub(super) issued: Option<Issued>,
    /// Counts of this entry's puts and deletes.
    written: super::Written,
    /// The effect on Raft's configuration. `members_changed` refers to the member table instead.
    pub(super) reconfigured: Option<Reconfigured>,
    pub(super) znodes: Option<Box<znode::Changes>>,
    /// The NOSPACE alarm is active.
    pub(super) no_space: bool,
}

impl<'w> Work<'w> {
    /// An entry that is applied for the first time.
    pub(super) fn begin(writer: &'w mut Writer, last_applied: &'w LastApplied, index: LogIndex) -> Self {
        let events = RevisionChanges::when_watched(writer.watched && writer.event_bytes < MAX_CALL_EVENT_BYTES);
        Self {
            writer,
            last_applied,
            index,
            revision: last_applied.position.revision.next(),
            sub: Sub(0),
            op: 0,
            first_due_op: 0,
            next_delete: 0,
            emptied: Spans::default(),
            is_partly_written: false,
            outcome: Outcome::default(),
            events,
            leases: Vec::new(),
            compacted: None,
            is_conf_change: false,
            members_changed: false,
            storage_quota_changed: false,
            issued: None,
            written: super::Written::default(),
            reconfigured: None,
            znodes: None,
            no_space: false,
        }
    }

    /// Resumes an entry that a crash left partially written.
    pub(super) fn resume(writer: &'w mut Writer, last_applied: &'w LastApplied, resume_point: ResumePoint) -> Self {
        assert_eq!(
            resume_point.revision,
            last_applied.position.revision.next(),
            "an entry applied in chunks creates the next revision"
        );
        // Events from before the crash are no longer in memory.
        let events = RevisionChanges::when_watched(writer.watched && resume_point.sub.0 == 0);
        Self {
            sub: resume_point.sub,
            first_due_op: resume_point.op,
            is_partly_written: true,
            outcome: resume_point.outcome,
            events,
            ..Self::begin(writer, last_applied, resume_point.index)
        }
    }

    /// Rebuilds the response of a request already applied at `revision`, without executing it.
    pub(super) fn rebuild_response(
        writer: &'w mut Writer,
        last_applied: &'w LastApplied,
        index: LogIndex,
        revision: Revision,
        outcome: Outcome,
    ) -> Self {
        // The response must carry the original `revision`, which `at` reports only after a change. So pretend that one
        // change was made. With the highest `first_due_op`, no operation is executed.
        Self { revision, sub: Sub(1), first_due_op: u64::MAX, outcome, ..Self::begin(writer, last_applied, index) }
    }

    pub(super) fn with_conf_change(self, is_conf_change: bool) -> Self {
        Self { is_conf_change, ..self }
    }

    pub(super) fn is_conf_change(&self) -> bool {
        self.is_conf_change
    }

    /// Returns Raft's membership as of the previous entry.
    pub(super) fn conf_state(&self) -> &[u8] {
        &self.last_applied.conf_state
    }

    pub(super) fn index(&self) -> LogIndex {
        self.index
    }

    pub(super) fn read(&self) -> &Batch {
        &self.writer.batch
    }

    pub(super) fn prefixes(&self) -> &Prefixes {
        &self.writer.prefixes
    }

    /// The revision that this entry makes, if it changes a key.
    pub(super) fn next_revision(&self) -> Revision {
        self.revision
    }

    pub(super) fn batch(&mut self) -> &mut Batch {
        &mut self.writer.batch
    }

    /// Returns the position that the next operation sees, including earlier operations' changes.
    pub(super) fn at(&self) -> Position {
        let revision = if self.sub.0 > 0 { self.revision } else { self.last_applied.position.revision };
        Position { revision, ..self.last_applied.position }
    }

    /// Returns whether no part of this entry was applied before.
    pub(super) fn is_first_attempt(&self) -> bool {
        self.first_due_op == 0 && !self.is_partly_written
    }

    /// Returns whether the next operation must be executed. Pair with [`Work::end_op`].
    pub(super) fn begin_op(&mut self) -> bool {
        let due = self.op >= self.first_due_op;
        // The first operation needs no check, because `State::apply` writes the batch between entries if it is full.
        if due && self.op > 0 {
            self.write_if_full();
        }
        due
    }

    pub(super) fn end_op(&mut self) {
        self.op += 1;
    }

    /// Charges a key-value to the response. Returns false if it does not fit, or if no client waits for the response.
    pub(super) fn charge_reply(&mut self, kv: &KeyValue) -> bool {
        self.writer.reply.as_mut().is_some_and(|budget| budget.charge(kv_bytes(kv)))
    }

    /// Reads a range for the response. None: no client waits for it, or it is over its budget.
    pub(super) fn range(&mut self, r: &pb::RangeRequest) -> Option<pb::RangeResponse> {
        let at = self.at();
        let reply = self.writer.reply.as_mut()?.range(&self.writer.batch, at, r);
        reply.expect("options and revision were checked before the first write")
    }

    /// Deletes the next large values that only history below `compacted` refers to.
    pub(super) fn release_values(&mut self, compacted: Revision) {
        let max = self.writer.limits.released_values;
        mvcc::release_values(&mut self.writer.batch, self.last_applied.position.compacted, compacted, max);
    }

    /// Returns a writer for the revision's next changes. Pass its count and events to [`Work::record_changes`] afterwards.
    ///
    /// Loading a large value that a change replaces costs an extra read. That is done only for a watcher's event, for a
    /// client that asked for `prev_kv`, or for prefix quotas, which need the old size.
    fn changes(&mut self, prev_kv: bool) -> Changes<'_> {
        Changes::new(&mut self.writer.batch, self.revision, self.sub)
            .collecting(matches!(self.events, RevisionChanges::Held { .. }))
            .separating_large_values(self.writer.level >= mvcc::LARGE_VALUE_LEVEL)
            .returning_values((prev_kv && self.writer.reply.is_some()) || !self.writer.prefixes.is_empty())
    }

    /// Advances the sub-revision past the changes that were just written, and keeps their events.
    fn record_changes(&mut self, next_sub: Sub, events: Vec<Change>) {
        self.sub = next_sub;
        self.events.add(events, self.writer.limits.events_bytes);
    }

    /// Puts a key and moves it from its old lease to the new one. With `prev_kv`, returns the previous key-value if the
    /// response has a budget for it.
    pub(super) fn put(&mut self, key: &Bytes, value: &Bytes, lease: LeaseId, prev_kv: bool) -> Option<KeyValue> {
        self.written.puts += 1;
        self.written.put_bytes += (key.len() + value.len()) as u64;

        let mut changes = self.changes(prev_kv);
        let before = changes.put(key, value, lease);
        let next_sub = changes.count();
        let events = changes.take();
        self.record_changes(next_sub, events);

        self.emptied.remove(key);
        self.writer.prefixes.changed(
            &mut self.writer.batch,
            key,
            before.as_ref().map(kv_bytes),
            Some(key.len() + value.len()),
        );

        let old_lease = before.as_ref().map_or(LeaseId::NONE, |before| LeaseId(before.lease));
        if old_lease != lease {
            if old_lease != LeaseId::NONE {
                lease::detach(&mut self.writer.batch, old_lease, key);
            }
            if lease != LeaseId::NONE {
                lease::attach(&mut self.writer.batch, lease, key);
            }
        }

        if prev_kv { before.filter(|kv| self.charge_reply(kv)) } else { None }
    }

    /// One delete operation: all keys of the range, with the count kept in the outcome. Returns the count, and with
    /// `prev_kv` the deleted key-values that the response has a budget for.
    pub(super) fn delete(&mut self, range: &KeyRange, prev_kv: bool) -> (u64, Vec<KeyValue>) {
        let mut prev_kvs = Vec::new();
        self.begin_delete_count();

        let mut step = self.delete_step(range, prev_kv);
        loop {
            let count = self.outcome.deleted.last_mut().expect("this delete is counted");
            *count += step.kvs.len() as u64;
            let so_far = *count;
            prev_kvs.extend(step.kvs.into_iter().filter(|kv| prev_kv && self.charge_reply(kv)));

            let Some(rest) = step.rest else {
                self.emptied.insert_unless_single_key(range);
                return (so_far, prev_kvs);
            };
            self.write_if_full();
            step = self.delete_step(&rest, prev_kv);
        }
    }

    /// Returns the recorded count of the next delete, which was already executed.
    pub(super) fn recorded_delete_count(&mut self) -> u64 {
        let deleted =
            self.outcome.deleted.get(self.next_delete).copied().expect("each delete that was done was counted");
        self.next_delete += 1;
        deleted
    }

    /// Adds a count for the current delete, unless it has one from before a crash.
    fn begin_delete_count(&mut self) {
        if self.next_delete == self.outcome.deleted.len() {
            self.outcome.deleted.push(0);
        }
        self.next_delete += 1;
        assert_eq!(self.next_delete, self.outcome.deleted.len(), "only the last delete can be half done");
    }

    /// Deletes one step's worth of keys from the range and detaches them from their leases.
    fn delete_step(&mut self, range: &KeyRange, prev_kv: bool) -> Deleted {
        // Moved out for a moment, because `changes` borrows all of `self`.
        let emptied = std::mem::take(&mut self.emptied);
        let mut changes = self.changes(prev_kv);
        let step = changes.delete_parts(range, emptied.gaps(range));
        let next_sub = changes.count();
        let events = changes.take();
        self.emptied = emptied;

        self.written.deletes += next_sub.0 - self.sub.0;
        self.record_changes(next_sub, events);
        self.detach(&step.kvs);
        step
    }

    /// Deletes leased keys, which must all exist.
    pub(super) fn delete_leased(&mut self, leased: &[(LeaseId, Bytes)]) {
        let keys: Vec<_> = leased.iter().map(|(_, key)| key).collect();
        let prev_kv = false;
        let mut rest = leased;
        while !rest.is_empty() {
            let mut changes = self.changes(prev_kv);
            // This may delete only the first few keys, because it stops at a limit of bytes.
            let kvs = changes.delete_each(&keys[keys.len() - rest.len()..]);
            let next_sub = changes.count();
            let events = changes.take();
            self.written.deletes += next_sub.0 - self.sub.0;
            self.record_changes(next_sub, events);
            self.detach(&kvs);

            for ((id, _), kv) in rest.iter().zip(&kvs) {
                assert_eq!(kv.lease, id.0, "a key attached to a lease does not refer to that lease");
            }
            rest = &rest[kvs.len()..];
            self.write_if_full();
        }
    }

    /// Removes deleted keys from their leases and quotas.
    fn detach(&mut self, deleted: &[KeyValue]) {
        for kv in deleted {
            self.writer.prefixes.changed(&mut self.writer.batch, &kv.key, Some(kv_bytes(kv)), None);
        }
        for kv in deleted.iter().filter(|kv| kv.lease != 0) {
            lease::detach(&mut self.writer.batch, LeaseId(kv.lease), &kv.key);
        }
    }

    /// Writes the batch with a resume point if it is full.
    ///
    /// A crash can then leave a partial entry, but no request sees it: readers keep the previous view, and a restart
    /// finishes the entry before serving.
    pub(super) fn write_if_full(&mut self) {
        if !self.writer.is_full() {
            return;
        }

        let resume_point = ResumePoint {
            index: self.index,
            revision: self.last_applied.position.revision.next(),
            sub: self.sub,
            op: self.op,
            outcome: self.outcome.clone(),
        };
        self.writer.batch.put(&Key::Meta(MetaKey::Resume), resume_point.encode());
        self.writer.write(self.last_applied);
        self.is_partly_written = true;
    }

    /// Completes the entry and returns its effects and the new position.
    pub(super) fn finish(self) -> FinishedEntry {
        if self.is_partly_written {
            self.writer.batch.delete(&Key::Meta(MetaKey::Resume));
        }
        if let RevisionChanges::Held { bytes, .. } = self.events {
            self.writer.event_bytes += bytes;
        }

        let position =
            Position { compacted: self.compacted.unwrap_or(self.last_applied.position.compacted), ..self.at() };
        let effects = Effects {
            events: if self.sub.0 > 0 { self.events.into() } else { Events::None },
            leases: self.leases,
            compacted: self.compacted,
            members_changed: self.members_changed,
            storage_quota_changed: self.storage_quota_changed,
            issued: self.issued,
            written: self.written,
            reconfigured: self.reconfigured,
            znodes: self.znodes,
        };
        FinishedEntry { position, effects, outcome: self.outcome }
    }

    /// Whether anything was changed.
    pub(super) fn has_changed(&self) -> bool {
        self.sub.0 > 0
            || self.is_partly_written
            || self.compacted.is_some()
            || !self.leases.is_empty()
            || self.members_changed
            || self.storage_quota_changed
            || self.reconfigured.is_some()
    }
}

impl znode::ChunkedWriter for Work<'_> {
    fn batch(&mut self) -> &mut Batch {
        Work::batch(self)
    }

    fn write_if_full(&mut self) {
        Work::write_if_full(self);
    }
}

pub(super) struct FinishedEntry {
    pub(super) position: Position,
    pub(super) effects: Effects,
    pub(super) outcome: Outcome,
}

/// The changes of one revision, kept only while they fit and may be watched.
enum RevisionChanges {
    Held {
        changes: Vec<Change>,
        bytes: usize,
    },
    /// The changes exceed a memory limit, were partly made before a crash, or had no watcher. A watcher that needs them
    /// reads the change log.
    NotHeld,
}

impl RevisionChanges {
    fn when_watched(watched: bool) -> Self {
        if watched { Self::Held { changes: Vec::new(), bytes: 0 } } else { Self::NotHeld }
    }

    fn add(&mut self, more: Vec<Change>, max_bytes: usize) {
        let Self::Held { changes, bytes } = self else { return };
        *bytes += more.iter().map(change_bytes).sum::<usize>();
        if *bytes > max_bytes {
            *self = Self::NotHeld;
        } else if changes.is_empty() {
            *changes = more;
        } else {
            changes.extend(more);
        }
    }
}

impl From<RevisionChanges> for Events {
    fn from(buffered: RevisionChanges) -> Self {
        match buffered {
            RevisionChanges::Held { changes, .. } if changes.is_empty() => Self::None,
            RevisionChanges::Held { changes, .. } => Self::Changes(changes.into()),
            RevisionChanges::NotHeld => Self::TooMany,
        }
    }
}

fn kv_bytes(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len()
}

/// Returns a change's approximate size in memory.
fn change_bytes(change: &Change) -> usize {
    let held_bytes = |kv: &KeyValue| size_of::<KeyValue>() + kv_bytes(kv);
    held_bytes(&change.kv) + change.prev.as_ref().map_or(0, held_bytes)
}
