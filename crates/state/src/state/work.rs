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

use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Key, MetaKey},
    types::{LeaseId, LogIndex, Revision, Sub},
};
use conclave_wire::{etcdserverpb as pb, mvccpb::KeyValue};

use super::{
    Effects, Events, LeaseEffect, Reconfigured,
    event_buffer::EventBuffer,
    meta::{LastApplied, Outcome, ResumePoint},
    spans::Spans,
    writer::Writer,
};
use crate::{
    auth::Issued,
    lease,
    mvcc::{self, Change, Changes, Deleted, KeyRange, Position},
    quotas::Prefixes,
    znode,
};

/// Why an entry's command runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    First,
    /// A crash interrupted the entry. The operations before `interrupted_op` are fully written.
    AfterCrash {
        interrupted_op: u64,
    },
    /// A client repeated a request whose operations are all done. Only the response is built.
    Retry,
}

/// Whether an operation has yet to be executed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OpStatus {
    Due,
    /// An earlier attempt executed it. It writes nothing now, and its response carries no key-values.
    AlreadyDone,
}

impl OpStatus {
    pub(super) fn is_due(self) -> bool {
        self == Self::Due
    }
}

/// The result of one delete operation.
pub(super) struct DeleteResult {
    pub(super) count: u64,
    /// If the request asked for them, the deleted key-values that fit the response's budget.
    pub(super) prev_kvs: Vec<KeyValue>,
}

/// An entry being applied.
///
/// An entry is a list of operations: a transaction's in execution order, or a single one for other commands.
pub(super) struct Work<'w> {
    writer: &'w mut Writer,
    /// The position after the previous entry. A batch that ends within this entry stores it as the applied position.
    last_applied: &'w LastApplied,
    index: LogIndex,
    attempt: Attempt,
    /// The revision that the entry's changes belong to. For a retry, the revision of the original response.
    revision: Revision,
    /// The next sub-revision, which is also the number of changes so far.
    sub: Sub,
    /// The index of the current operation.
    op: u64,
    /// Ranges that this entry has emptied. Later deletes skip them instead of stepping over their tombstones again.
    emptied: Spans,
    /// Whether the store has a part of this entry, and a resume point.
    is_partly_written: bool,
    /// The branch that each transaction took and the number of keys that each delete removed. This is stored with a
    /// resume point or an idempotency key, because it cannot be computed again once the keys have changed.
    pub(super) outcome: Outcome,
    /// The index of the next delete operation's count in `outcome.deleted`. Every delete advances it:
    ///
    /// - A new delete appends a count.
    /// - A delete that a crash interrupted adds to its stored count, which is the last one.
    /// - A delete that is already done only reads its count ([`Work::skip_done_delete`]).
    next_delete: usize,
    events: EventBuffer,
    pub(super) leases: Vec<LeaseEffect>,
    pub(super) compacted: Option<Revision>,
    /// The revision to which the entry skips, without changing a key.
    pub(super) bumped_to: Option<Revision>,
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
        let events = writer.new_event_buffer();
        Self {
            writer,
            last_applied,
            index,
            revision: last_applied.position.revision.next(),
            sub: Sub(0),
            op: 0,
            attempt: Attempt::First,
            next_delete: 0,
            emptied: Spans::default(),
            is_partly_written: false,
            outcome: Outcome::default(),
            events,
            leases: Vec::new(),
            compacted: None,
            bumped_to: None,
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
        // Events from before the crash are no longer in memory, so the list is complete only if no key had changed.
        let events =
            if writer.watched && resume_point.sub.0 == 0 { EventBuffer::empty() } else { EventBuffer::Disabled };
        Self {
            sub: resume_point.sub,
            attempt: Attempt::AfterCrash { interrupted_op: resume_point.op },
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
        Self { attempt: Attempt::Retry, revision, outcome, ..Self::begin(writer, last_applied, index) }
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

    /// Returns the feature level that the entry requires.
    pub(super) fn level(&self) -> u32 {
        self.writer.level
    }

    pub(super) fn read(&self) -> &Batch {
        &self.writer.batch
    }

    /// The key prefixes that have a quota.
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
    pub(super) fn position(&self) -> Position {
        let has_own_revision = self.has_changed_keys() || self.attempt == Attempt::Retry;
        let revision = if has_own_revision { self.revision } else { self.last_applied.position.revision };
        Position { revision, ..self.last_applied.position }
    }

    /// Returns whether the entry is neither resumed nor a retry, and no batch with a part of it is written yet.
    pub(super) fn is_first_attempt(&self) -> bool {
        self.attempt == Attempt::First && !self.is_partly_written
    }

    /// Starts the next operation. [`Work::end_op`] must follow before another starts, even if this one is already done.
    ///
    /// Writes the batch first if earlier operations have filled it.
    pub(super) fn begin_op(&mut self) -> OpStatus {
        let status = match self.attempt {
            Attempt::Retry => OpStatus::AlreadyDone,
            Attempt::AfterCrash { interrupted_op } if self.op < interrupted_op => OpStatus::AlreadyDone,
            Attempt::First | Attempt::AfterCrash { .. } => OpStatus::Due,
        };
        // The first operation needs no check, because `State::apply` writes the batch between entries if it is full.
        if status.is_due() && self.op > 0 {
            self.write_if_full();
        }
        status
    }

    pub(super) fn end_op(&mut self) {
        self.op += 1;
    }

    /// Charges a key-value to the response. Returns false if it does not fit, or if no client waits for the response.
    pub(super) fn charge_reply(&mut self, kv: &KeyValue) -> bool {
        self.writer.reply_budget.as_mut().is_some_and(|budget| budget.charge(kv_bytes(kv)))
    }

    /// Reads a range for the response. None: no client waits for it, or it is over its budget.
    pub(super) fn range(&mut self, r: &pb::RangeRequest) -> Option<pb::RangeResponse> {
        let at = self.position();
        let reply = self.writer.reply_budget.as_mut()?.range(&self.writer.batch, at, r);
        reply.expect("options and revision were checked before the first write")
    }

    /// Deletes the next large values that only history below `compacted` refers to.
    pub(super) fn release_values(&mut self, compacted: Revision) {
        let max = self.writer.limits.released_values;
        mvcc::release_values(&mut self.writer.batch, self.last_applied.position.compacted, compacted, max);
    }

    /// Returns a writer for the revision's next changes. Afterwards, pass its `count()`, which is the next
    /// sub-revision, and its events to [`Work::record_changes`].
    ///
    /// Loading a large value that a change replaces costs an extra read. That is done only for a watcher's event, for a
    /// client that asked for `prev_kv`, or for prefix quotas, which need the old size.
    fn changes(&mut self, prev_kv: bool) -> Changes<'_> {
        debug_assert!(
            match self.attempt {
                Attempt::First => true,
                Attempt::AfterCrash { interrupted_op } => self.op >= interrupted_op,
                Attempt::Retry => false,
            },
            "an operation that is already done changes no key"
        );
        let client_wants_values = prev_kv && self.writer.reply_budget.is_some();
        let has_prefix_quotas = !self.writer.prefixes.is_empty();
        Changes::new(&mut self.writer.batch, self.revision, self.sub)
            .collecting(self.events.is_collecting())
            .separating_large_values(self.writer.level >= mvcc::LARGE_VALUE_LEVEL)
            .returning_values(client_wants_values || has_prefix_quotas)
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

        // A later delete of this entry must not skip the new key.
        self.emptied.remove(key);
        let old_bytes = before.as_ref().map(kv_bytes);
        let new_bytes = Some(key.len() + value.len());
        self.writer.prefixes.changed(&mut self.writer.batch, key, old_bytes, new_bytes);

        if let Some(before) = &before {
            self.writer.endings.replaced(before, value, lease);
        }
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

    /// Executes a delete operation, and records its count in the outcome.
    ///
    /// An interrupted delete starts again at the beginning of its range. The keys that it deleted before the crash are
    /// gone, so none is counted twice, and the resume point needs no key.
    pub(super) fn delete(&mut self, range: &KeyRange, prev_kv: bool) -> DeleteResult {
        let this_delete = self.next_delete;
        self.next_delete += 1;
        let was_interrupted = this_delete < self.outcome.deleted.len();
        if !was_interrupted {
            self.outcome.deleted.push(0);
        }
        assert_eq!(self.next_delete, self.outcome.deleted.len(), "only the last delete can be half done");

        let mut prev_kvs = Vec::new();
        let mut step = self.delete_step(range, prev_kv);
        loop {
            // Count each step at once, so that a resume point includes it.
            self.outcome.deleted[this_delete] += step.kvs.len() as u64;
            for kv in step.kvs {
                let is_returned = if prev_kv { self.charge_reply(&kv) } else { false };
                if is_returned {
                    prev_kvs.push(kv);
                }
            }

            let Some(rest) = step.rest else {
                self.emptied.insert_unless_single_key(range);
                return DeleteResult { count: self.outcome.deleted[this_delete], prev_kvs };
            };
            self.write_if_full();
            step = self.delete_step(&rest, prev_kv);
        }
    }

    /// Passes over a delete that an earlier attempt executed, and returns its recorded count.
    pub(super) fn skip_done_delete(&mut self) -> DeleteResult {
        let count = *self.outcome.deleted.get(self.next_delete).expect("each delete that was done was counted");
        self.next_delete += 1;
        DeleteResult { count, prev_kvs: Vec::new() }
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
        self.remove_from_leases_and_quotas(&step.kvs);
        step
    }

    /// Deletes leased keys, which must all exist.
    pub(super) fn delete_leased(&mut self, leased: &[(LeaseId, Bytes)]) {
        let keys: Vec<_> = leased.iter().map(|(_, key)| key).collect();
        let prev_kv = false;
        let mut deleted = 0;
        while deleted < leased.len() {
            let mut changes = self.changes(prev_kv);
            // This may delete only the first few keys, because it stops at a limit of bytes.
            let kvs = changes.delete_each(&keys[deleted..]);
            let next_sub = changes.count();
            let events = changes.take();
            self.written.deletes += next_sub.0 - self.sub.0;
            self.record_changes(next_sub, events);
            self.remove_from_leases_and_quotas(&kvs);

            for ((id, _), kv) in leased[deleted..].iter().zip(&kvs) {
                assert_eq!(kv.lease, id.0, "a key attached to a lease does not refer to that lease");
            }
            deleted += kvs.len();
            self.write_if_full();
        }
    }

    fn remove_from_leases_and_quotas(&mut self, deleted: &[KeyValue]) {
        for kv in deleted {
            self.writer.prefixes.changed(&mut self.writer.batch, &kv.key, Some(kv_bytes(kv)), None);
            self.writer.endings.deleted(kv);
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

        debug_assert!(self.attempt != Attempt::Retry, "a retry stores no resume point");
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
        self.writer.event_bytes += self.events.bytes();

        let position = Position {
            revision: self.bumped_to.unwrap_or(self.position().revision),
            compacted: self.compacted.unwrap_or(self.last_applied.position.compacted),
        };
        let events = if self.has_changed_keys() {
            self.events.into_events()
        } else if self.bumped_to.is_some() {
            // The watch hub must learn the new revision, and skips to it as after a snapshot.
            Events::TooMany
        } else {
            Events::None
        };
        let effects = Effects {
            events,
            leases: self.leases,
            endings: self.writer.endings.take(),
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

    fn has_changed_keys(&self) -> bool {
        self.sub.0 > 0
    }

    /// Whether the entry is known to have changed the state, for the assertion that a failed command has not.
    ///
    /// Direct writes to [`Work::batch`] are not tracked. `znodes` and `issued` need no check, because a command sets
    /// them only when it can no longer fail.
    pub(super) fn has_tracked_changes(&self) -> bool {
        self.has_changed_keys()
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

fn kv_bytes(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len()
}
