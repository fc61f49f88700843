//! Applies committed entries, normally in one engine write, publishes a new read view, and returns the results.
//!
//! The apply stage calls [`State::apply`] with each run of committed entries. Each entry goes through these steps:
//!
//! 1. Check that it is the next entry, and that this program supports it.
//! 2. Authorize its caller, if authentication is enabled.
//! 3. If it repeats the *idempotency key* of an earlier request, it is a retry: rebuild that response and stop here.
//! 4. Check the alarms, run the command, and record the outcome under the idempotency key.
//!
//! An entry that is too large for one write is stored in parts, each with a *resume point* from which the entry
//! continues after a crash.
//!
//! A `Writer` collects the writes of consecutive entries in a batch. A `Work` is one entry in progress on that writer.
//! The *idempotency window* holds the outcomes of the most recent requests that had an idempotency key.

use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use conclave_storage::{
    engine::{self, Engine, Key, MetaKey, Read},
    types::{LogIndex, Revision, Term},
};
use conclave_wire::{
    conclave::raft::v1::{self as entry, command::Kind},
    etcdserverpb as pb,
};

use super::{
    Applied, Committed, Decision, Effects, LEVEL, Properties, Reply, Stop, authorize,
    command::{self, EntryTerms},
    endings::{Collector, TrackedPrefixes},
    guard::check_idempotency_key,
    idempotency::{self, Fingerprint, Remembered, Slot, StoredResult},
    membership,
    meta::{LastApplied, ResumePoint},
    properties,
    query::header,
    reply::{Recipients, ReplyBudget},
    work::{FinishedEntry, Work},
    writer::{Limits, Writer},
};
use crate::{
    alarm::ActiveAlarms,
    auth,
    error::Error,
    members::{self, Member},
    mvcc::{Backfill, Published, ReadView},
    quotas::Prefixes,
};

/// Called with the index and term of each entry before it is applied, and with None afterwards.
pub type Observer = Box<dyn Fn(Option<(LogIndex, Term)>) + Send + Sync>;

/// The state machine over an engine.
pub struct State {
    pub(super) engine: Engine,
    limits: Limits,
    pub(super) last_applied: LastApplied,
    /// The resume point of an entry that a crash left partially written. That entry is applied next.
    pub(super) resume_point: Option<ResumePoint>,
    /// The active alarms, cached to avoid a read per entry.
    pub(super) alarms: ActiveAlarms,
    /// Whether authentication is enabled (cached).
    pub(super) is_auth_enabled: bool,
    /// The prefixes that have a quota (cached).
    pub(super) prefixes: Arc<Prefixes>,
    pub(super) published: Published,
    /// Adds missing entries to the local index for keys-only reads, a few with each batch.
    pub(super) backfill: Backfill,
    /// See [`State::set_watched`].
    watched: bool,
    /// See [`State::report_endings`].
    tracked_prefixes: Option<TrackedPrefixes>,
    recipients: Recipients,
    observer: Observer,
}

impl State {
    /// Opens the engine's state. A new store is at revision 1 with nothing applied.
    #[must_use]
    pub fn open(engine: Engine) -> Self {
        Self::open_with(engine, Limits::default())
    }

    pub(super) fn open_with(engine: Engine, limits: Limits) -> Self {
        let view = engine.view();
        let last_applied = match view.get(&Key::Meta(MetaKey::Applied)) {
            Some(value) => decode_last_applied(&value),
            None => LastApplied::fresh(),
        };
        let resume_point = view.get(&Key::Meta(MetaKey::Resume)).map(|value| {
            ResumePoint::decode(&value)
                .filter(|resume_point| resume_point.index == last_applied.index.next())
                .unwrap_or_else(|| {
                    engine::fatal(
                        "reading the resume point",
                        "the value is corrupt or does not belong to the next entry",
                    )
                })
        });

        let alarms = ActiveAlarms::read(&view);
        let is_auth_enabled = auth::status(&view).enabled;
        let prefixes = Arc::new(Prefixes::read(&view));
        let applied = last_applied.index;
        let position = last_applied.position;
        let published = Arc::new(ArcSwap::from_pointee(ReadView { applied, position, is_auth_enabled, view }));
        Self {
            engine,
            limits,
            last_applied,
            resume_point,
            alarms,
            is_auth_enabled,
            prefixes,
            published,
            backfill: Backfill::default(),
            watched: true,
            tracked_prefixes: None,
            recipients: Recipients::All,
            observer: Box::new(|_| {}),
        }
    }

    /// Sets whether watchers may need events. If not, all changes are reported as [`Events::TooMany`](super::Events),
    /// and later watchers read them from the change log.
    pub fn set_watched(&mut self, watched: bool) {
        self.watched = watched;
    }

    /// Makes each entry list the keys that it ends in [`Effects::endings`]. It has no effect on the state.
    pub fn report_endings(&mut self, tracked_prefixes: TrackedPrefixes) {
        self.tracked_prefixes = Some(tracked_prefixes);
    }

    pub fn set_observer(&mut self, observer: Observer) {
        self.observer = observer;
    }

    /// Selects the entries whose responses carry key-values. It has no effect on the state.
    pub fn set_recipients(&mut self, recipients: Recipients) {
        self.recipients = recipients;
    }

    #[must_use]
    pub fn read_view(&self) -> Arc<ReadView> {
        self.published.load_full()
    }

    /// Returns the shared handle to the latest read view.
    #[must_use]
    pub fn published(&self) -> Published {
        Arc::clone(&self.published)
    }

    #[must_use]
    pub fn applied(&self) -> (LogIndex, Term) {
        (self.last_applied.index, self.last_applied.term)
    }

    #[must_use]
    pub fn revision(&self) -> Revision {
        self.last_applied.position.revision
    }

    /// Raft's membership as of the applied index: opaque bytes of raft's ConfState, kept in the same value as `applied`.
    #[must_use]
    pub fn conf_state(&self) -> &[u8] {
        &self.last_applied.conf_state
    }

    /// Returns the entry that a crash left partially written. The published view must not serve requests until it is
    /// applied. The entry is committed, so Raft will deliver it again.
    #[must_use]
    pub fn unfinished(&self) -> Option<LogIndex> {
        self.resume_point.as_ref().map(|resume_point| resume_point.index)
    }

    /// Returns the store's size as the quota counts it.
    #[must_use]
    pub fn logical_bytes(&self) -> u64 {
        self.engine.logical_bytes()
    }

    /// First start only: writes initial members and ConfState, and makes them durable.
    pub fn bootstrap(&mut self, initial: &[Member], conf_state: Vec<u8>) {
        let fresh = self.last_applied == LastApplied::fresh() && self.resume_point.is_none();
        assert!(fresh, "only a fresh store is bootstrapped");
        self.last_applied.conf_state = conf_state.into();

        let mut writer = self.writer();
        for member in initial {
            members::put(&mut writer.batch, member);
        }
        let mut initial_members: Vec<_> = initial.iter().map(Member::address).collect();
        initial_members.sort_unstable();
        members::put_initial_members(&mut writer.batch, &initial_members);

        self.commit(&mut writer);
        self.engine.flush();
    }

    /// Applies committed entries in order and publishes the view. Uses one engine write unless they are too large.
    ///
    /// Entries at or below the applied index are skipped, because the log is replayed from the last flush after a
    /// crash.
    ///
    /// On `Err`, the member must stop. The offending entry has not changed the store.
    pub fn apply(&mut self, entries: Vec<Committed>) -> Result<Vec<Applied>, Stop> {
        let mut writer = self.writer();
        writer.endings = Collector::new(self.tracked_prefixes.clone());
        let mut results = Vec::with_capacity(entries.len());
        for committed in entries {
            if committed.index <= self.last_applied.index {
                continue;
            }
            check_order(self.last_applied.index, &committed)?;
            if writer.is_full() {
                self.commit(&mut writer);
            }

            (self.observer)(Some((committed.index, committed.term)));
            let applied = self.apply_one(&mut writer, committed);
            (self.observer)(None);
            results.push(applied?);
        }

        if !results.is_empty() {
            self.commit(&mut writer);
        }
        Ok(results)
    }

    /// Creates a writer on the published view, which is current because there is only one writer. A new view would take
    /// RocksDB's lock twice more per batch.
    fn writer(&self) -> Writer {
        Writer::new(
            self.engine.clone(),
            self.published.load().view.clone(),
            self.limits,
            self.watched,
            Arc::clone(&self.prefixes),
        )
    }

    /// Adds a step of the backfill to the batch, writes the batch and publishes the view. This precedes all responses,
    /// so clients read their own writes.
    fn commit(&mut self, writer: &mut Writer) {
        self.backfill.step(&self.engine, &mut writer.batch);
        writer.write(&self.last_applied);
        self.published.store(Arc::new(ReadView {
            applied: self.last_applied.index,
            position: self.last_applied.position,
            is_auth_enabled: self.is_auth_enabled,
            view: writer.view(),
        }));
    }

    fn apply_one(&mut self, writer: &mut Writer, committed: Committed) -> Result<Applied, Stop> {
        let Committed { index, term, entry, membership: is_conf_change } = committed;
        let revision_before = self.last_applied.position.revision;
        // Members compare each entry's digest (`entry_digest`). An entry resumed after a crash repeats only some of
        // its writes, so it gets none.
        let is_resumed = self.resume_point.is_some();
        let digest_before = writer.digest();
        let mut applied = Applied {
            index,
            request: None,
            proposed_unix_ms: 0,
            note: None,
            reply: Ok(Reply::Done),
            revision: revision_before,
            effects: Effects::default(),
            digest: None,
        };

        if let Some(entry) = entry {
            let (header, command) = check_supported(index, entry)?;
            applied.request = header.request_id;
            // Some commands are valid only if they commit in the term in which they were proposed.
            let terms = EntryTerms { proposed: Term(header.proposer_term), committed: term };
            writer.level = header.required_level;
            writer.reply_budget = self.recipients.budget(header.request_id, writer.earlier_reply_bytes);
            writer.endings.begin_entry(header.note.as_deref(), is_resumed);
            self.run_command(writer, &mut applied, &command, terms, &header, is_conf_change);
            applied.proposed_unix_ms = header.wall_clock_ms;
            applied.note = header.note;

            // An exceeded reply limit replaces the response only now, after `run_command` has stored the outcome for
            // retries. The limit is this member's own and must not reach the state.
            match writer.reply_budget.take().map_or(Ok(0), ReplyBudget::finish) {
                Ok(bytes) => writer.earlier_reply_bytes += bytes,
                Err(error) => applied.reply = Err(error),
            }
        } else if is_conf_change {
            // Raft's own empty change ends a joint configuration.
            let mut work = Work::begin(writer, &self.last_applied, index).with_conf_change(true);
            membership::leave_joint_configuration(&mut work);
            applied.effects = work.finish().effects;
        }

        if is_conf_change {
            // Raft waits for the result of every conf change entry, even a rejected one.
            let conf_state = &self.last_applied.conf_state;
            let effect = applied.effects.reconfigured.get_or_insert_with(|| membership::unchanged(conf_state));
            self.last_applied.conf_state = effect.conf_state.clone();
        }
        self.last_applied.index = index;
        self.last_applied.term = term;

        if !is_resumed {
            // Exclude a compaction's writes, because it rewrites less when resumed after a crash.
            let is_compaction = applied.effects.compacted.is_some();
            let writes_digest = if is_compaction { 0 } else { writer.digest().wrapping_sub(digest_before) };
            applied.digest = Some(entry_digest(writes_digest, &self.last_applied));
        }
        Ok(applied)
    }

    /// Authorizes, deduplicates and applies an entry's command, and stores the result in `applied`.
    ///
    /// This consumes `self.resume_point`. A resumed entry is not mistaken for a retry of itself, because its
    /// idempotency key is stored only with its last part.
    fn run_command(
        &mut self,
        writer: &mut Writer,
        applied: &mut Applied,
        command: &entry::Command,
        terms: EntryTerms,
        header: &entry::Header,
        is_conf_change: bool,
    ) {
        let kind = command.kind.as_ref().expect("an entry is admitted only with a command");
        let idempotency_key = &header.idempotency_key;
        if let Err(error) = check_idempotency_key(idempotency_key) {
            applied.reply = Err(error);
            return;
        }

        let resume_point = self.resume_point.take();
        // Authorize before the idempotency lookup, which could leak another caller's response. A partially written
        // entry was authorized before its first write.
        if self.is_auth_enabled
            && resume_point.is_none()
            && let Err(error) = authorize_entry(&writer.batch, header, kind)
        {
            applied.reply = Err(error);
            return;
        }

        // A used idempotency key marks a retry. A free one gets the outcome at the end.
        let slot = if idempotency_key.is_empty() { None } else { Some(idempotency::find(&writer.batch, header)) };
        let free_key = match slot {
            Some(Slot::Used(remembered)) => {
                applied.revision = remembered.revision;
                applied.reply = rebuild_response(writer, &self.last_applied, remembered, command, terms);
                return;
            }
            Some(Slot::Free(key)) => Some(key),
            None => None,
        };

        // Alarm rejections are not recorded in the idempotency window, so a retry can succeed. A resumed entry passed
        // this check before the crash, and no other entry has run since that could have raised an alarm.
        if let Err(error) = properties::check_alarms(self.alarms, kind) {
            assert!(resume_point.is_none(), "a partly written entry was admitted");
            applied.reply = Err(error);
            return;
        }

        let mut work = match resume_point {
            Some(resume_point) => Work::resume(writer, &self.last_applied, resume_point),
            None => Work::begin(writer, &self.last_applied, applied.index).with_conf_change(is_conf_change),
        };
        work.no_space = self.alarms.no_space;
        applied.reply = command::apply(&mut work, kind, terms);
        assert!(applied.reply.is_ok() || !work.has_tracked_changes(), "a failed command changes nothing");
        let FinishedEntry { position, effects, outcome } = work.finish();

        self.refresh_cached_tables(&writer.batch, kind);
        writer.prefixes = Arc::clone(&self.prefixes);
        self.last_applied.position = position;
        applied.revision = position.revision;
        applied.effects = effects;

        if let Some(key) = free_key {
            let result = applied.reply.as_ref().map(|_| StoredResult::Complete(outcome)).map_err(|error| *error);
            let fingerprint = Fingerprint::of(header, command);
            let remembered = Remembered { index: applied.index, revision: applied.revision, fingerprint, result };
            self.last_applied.window.remember(&mut writer.batch, &key, &remembered, self.limits.window_keys);
        }
    }

    /// Reads again whichever cached table the command may have changed.
    fn refresh_cached_tables(&mut self, read: &impl Read, kind: &Kind) {
        match kind {
            Kind::Alarm(_) => self.alarms = ActiveAlarms::read(read),
            Kind::AuthEnable(_) | Kind::AuthDisable(_) => self.is_auth_enabled = auth::status(read).enabled,
            Kind::QuotaSet(_) => self.prefixes = Arc::new(Prefixes::read(read)),
            _ => {}
        }
    }
}

/// Returns a checksum of an entry's writes and the position after it. Members that disagree on it have diverged.
fn entry_digest(writes_digest: u32, after: &LastApplied) -> u32 {
    let at = after.position;
    let position = [after.index.0.to_le_bytes(), at.revision.0.to_le_bytes(), at.compacted.0.to_le_bytes()];
    crc32c::crc32c_append(writes_digest, position.as_flattened())
}

/// Checks that the entry's caller is authorized in the current state.
fn authorize_entry(read: &impl Read, header: &entry::Header, kind: &Kind) -> Decision {
    let caller = header.caller.as_ref();
    authorize(read, caller, &Properties::of(kind).permission)
}

/// Rebuilds the response to a request that was already applied. Changes nothing.
fn rebuild_response(
    writer: &mut Writer,
    last_applied: &LastApplied,
    remembered: Remembered,
    command: &entry::Command,
    terms: EntryTerms,
) -> Result<Reply, Error> {
    if !remembered.is_for(command) {
        return Err(Error::IdempotencyKeyReused);
    }
    match remembered.result? {
        StoredResult::Complete(outcome) => {
            // This `Work` treats every operation as already done, so the command only builds its response.
            let mut work = Work::rebuild_response(writer, last_applied, remembered.index, remembered.revision, outcome);
            let kind = command.kind.as_ref().expect("an entry is admitted only with a command");
            command::apply(&mut work, kind, terms)
        }
        // The outcome was too large to store, so the retry learns only which branch ran.
        StoredResult::BranchOnly(succeeded) => {
            let header = header(remembered.revision);
            Ok(Reply::Txn(pb::TxnResponse { header, succeeded, responses: Vec::new() }))
        }
    }
}

/// Rejects a gap or regression in the log, which would make this member diverge silently.
fn check_order(applied: LogIndex, committed: &Committed) -> Result<(), Stop> {
    if committed.index != applied.next() {
        return Err(Stop::Hole { applied, index: committed.index });
    }
    Ok(())
}

/// Checks that this version supports the entry's feature level and command.
fn check_supported(index: LogIndex, entry: entry::Entry) -> Result<(entry::Header, entry::Command), Stop> {
    let header = entry.header.unwrap_or_default();
    if header.required_level > LEVEL {
        return Err(Stop::Level { index, required: header.required_level });
    }
    match entry.command {
        Some(command) if command.kind.is_some() => Ok((header, command)),
        _ => Err(Stop::UnknownCommand { index }),
    }
}

impl State {
    /// Returns the durable applied index and compacted revision. The log may be truncated, and history dropped, only
    /// below these.
    #[must_use]
    pub fn persisted(engine: &Engine) -> (LogIndex, Revision) {
        let last_applied =
            engine.persisted(MetaKey::Applied).map_or_else(LastApplied::fresh, |value| decode_last_applied(&value));
        (last_applied.index, last_applied.position.compacted)
    }
}

fn decode_last_applied(value: &Bytes) -> LastApplied {
    LastApplied::decode(value).unwrap_or_else(|| {
        engine::fatal("reading the applied index", "the value is corrupt, or was written by a newer version")
    })
}
