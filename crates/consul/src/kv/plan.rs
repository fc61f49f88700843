//! Evaluates a Consul transaction on a view of the store, and builds a *batch*: the etcd transaction that applies it.
//!
//! The operations run in order on in-memory copies of their keys ([`KeyState`]), and note how much of the stored state
//! they relied on ([`Dependence`]). `finish` turns the changed copies into writes and the dependences into compares, so
//! the batch fails if a concurrent write would have changed the outcome.
//!
//! A Consul key is stored as up to four *rows*, each an etcd key under the prefix of a [`Table`]:
//!
//! | Table | Row |
//! |---|---|
//! | `Values` | The value. Its revisions are the key's `CreateIndex` and `ModifyIndex` |
//! | `Meta` | The flags and the lock index, unless both are 0 |
//! | `Holders` | The session that has locked the key |
//! | `Held` | The same lock under `SESSION/KEY`, so that a session's keys can be found when it ends |
//!
//! A deletion leaves a *tombstone* in `DeletedKeys` or `DeletedTrees`, from which queries learn its revision.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_api::ReadMeter;
use conclave_registry::consul_records::{Entry, Meta, Session, Table, decode, encode};
use conclave_state::{
    auth::Access,
    mvcc::{self, Browse, ReadView},
};

use super::{
    batch::{Batch, Quotas, held_key},
    operation::{Failure, Operation, Transaction, Verb},
    permissions::Permissions,
    selection::{memory_bytes, read_tree},
};
use crate::session::id;

/// In a result, stands for the revision at which the batch commits.
pub(super) const COMMIT_INDEX: i64 = -1;
/// The revision that a compare sees for a row that does not exist.
const ABSENT: i64 = 0;
/// A key occurs about ten times in the compares and writes of a batch, and the batch must fit in one request.
const MAX_KEY_BYTES: usize = 32 << 10;
/// Bounds the rows of [`Table::Held`] that a recursive deletion removes. The others go when their session ends.
const MAX_HELD_ROW_BYTES: usize = 64 << 10;

/// The results, or each failure with the position of its operation.
pub(super) type Outcome = Result<Vec<Entry>, Vec<(usize, Failure)>>;

pub(super) struct Plan {
    pub(super) outcome: Outcome,
    /// `None` if nothing changes.
    pub(super) write: Option<(Batch, Quotas)>,
}

/// How much of a key's stored state the outcome depends on. Each includes the ones before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Dependence {
    /// The batch compares none of the key's rows, so other writers cannot starve a plain put or delete. `stored` may
    /// then be out of date when the batch commits. `KeyState::add_writes` explains why that is safe.
    Nothing,
    /// Its existence and its session.
    Holder,
    /// Also its flags and its lock index, which counts how often it was acquired.
    LockIndex,
    Everything,
}

/// A key that the transaction uses.
struct KeyState {
    /// The entry in the view.
    stored: Option<Entry>,
    /// The entry after the operations so far.
    current: Option<Entry>,
    dependence: Dependence,
    /// The batch must put or delete this key individually, according to `current`. A recursive deletion does not set
    /// this, because its range already covers the key.
    is_written: bool,
    /// An operation deleted the key, alone or with a tree, even if a later one has set it again. The batch has only the
    /// final put for such a key, so this tells `add_writes` that any earlier lock must still be removed.
    was_deleted: bool,
}

struct Planner<'a> {
    view: &'a ReadView,
    permissions: &'a Permissions,
    /// Charges the memory that planning uses. Its `hold` returns false once the read has exceeded a limit.
    meter: &'a mut ReadMeter,
    wants_results: bool,
    key_states: BTreeMap<&'a str, KeyState>,
    /// The prefixes of the recursive deletions so far. Later operations treat the stored keys under them as absent.
    deleted_trees: Vec<&'a str>,
    /// One of `deleted_trees` has stored keys, and `delete_tree` has added their deletion to `batch`. So `finish` must
    /// return the batch even if no key has `is_written` set.
    deletes_stored_tree: bool,
    /// The bytes counted towards [`MAX_HELD_ROW_BYTES`] so far.
    held_row_bytes: usize,
    /// Waived until an operation may add data.
    quotas: Quotas,
    batch: Batch,
    results: Vec<Entry>,
}

pub(super) fn plan(view: &ReadView, permissions: &Permissions, txn: &Transaction, meter: &mut ReadMeter) -> Plan {
    let mut planner = Planner {
        view,
        permissions,
        meter,
        wants_results: txn.wants_results,
        key_states: BTreeMap::new(),
        deleted_trees: Vec::new(),
        deletes_stored_tree: false,
        held_row_bytes: 0,
        quotas: Quotas::Waived,
        batch: Batch::default(),
        results: Vec::new(),
    };

    // As in Consul, an operation that is not admitted keeps all others from being evaluated.
    let numbered = || txn.operations.iter().enumerate();
    let mut failures = Vec::new();
    for (at, operation) in numbered() {
        if let Err(failure) = planner.admit(operation) {
            failures.push((at, failure));
        }
    }
    if failures.is_empty() {
        for (at, operation) in numbered() {
            // If the meter refuses, the whole read is repeated or fails, and this plan is discarded.
            if planner.meter.hold(operation.key.len()) {
                failures.extend(planner.evaluate(operation).err().map(|failure| (at, failure)));
            }
        }
    }
    if failures.is_empty() { planner.finish() } else { Plan { outcome: Err(failures), write: None } }
}

fn ensure(condition: bool, otherwise: impl FnOnce() -> String) -> Result<(), Failure> {
    if condition { Ok(()) } else { Err(Failure::Unmet(otherwise())) }
}

impl<'a> Planner<'a> {
    /// Checks an operation's key and permission, and the lock delay of a key that it locks. For such a key, it also
    /// adds a compare that fails the batch if a lock delay begins.
    fn admit(&mut self, Operation { verb, key, .. }: &Operation) -> Result<(), Failure> {
        if key.is_empty() && *verb != Verb::DeleteTree {
            return Err(Failure::Invalid("Must provide key".to_owned()));
        }
        if key.len() > MAX_KEY_BYTES {
            return Err(Failure::Invalid(format!("the key is longer than {MAX_KEY_BYTES} bytes")));
        }

        let is_allowed = match verb {
            // The listing omits the keys that the caller may not read.
            Verb::GetTree => true,
            Verb::DeleteTree => self.permissions.allow_tree(Access::Write, key.as_bytes()),
            verb => self.permissions.allow_key(verb.access(), key.as_bytes()),
        };
        if !is_allowed {
            return Err(Failure::Denied);
        }

        // When a session ends, its keys cannot be locked again until its lock delay has passed.
        if matches!(verb, Verb::Lock(_)) {
            ensure(Table::Delays.get(self.view, key).is_none(), || {
                format!("failed to lock key {key:?} due to lock delay")
            })?;
            self.batch.require_modified_at(&Table::Delays.key(key), ABSENT);
        }
        Ok(())
    }

    fn evaluate(&mut self, operation: &'a Operation) -> Result<(), Failure> {
        let key = operation.key.as_str();
        let missing = |context: &str| Failure::Unmet(format!("{context}key {key:?} doesn't exist"));
        match &operation.verb {
            Verb::Set => self.set(operation),
            Verb::Cas(index) => {
                // Index 0 means that the key must not exist.
                let is_current = self.modify_index(key).unwrap_or(0) == i128::from(*index);
                ensure(is_current, || format!("failed to set key {key:?}, index is stale"))?;
                self.set(operation);
            }
            Verb::Lock(session) => self.lock(operation, session)?,
            Verb::Unlock(session) => self.unlock(operation, session)?,
            Verb::Delete => self.delete(key),
            Verb::DeleteCas(index) => {
                let is_current = self.modify_index(key).is_none_or(|current| current == i128::from(*index));
                ensure(is_current, || format!("failed to delete key {key:?}, index is stale"))?;
                self.delete(key);
            }
            Verb::DeleteTree => self.delete_tree(key),
            Verb::Get => {
                let entry = self.read(key).ok_or_else(|| missing(""))?;
                self.results.push(entry);
            }
            Verb::GetOrEmpty => {
                let entry = self.read(key).unwrap_or_else(|| Entry { key: key.to_owned().into(), ..Entry::default() });
                self.results.push(entry);
            }
            Verb::GetTree => self.get_tree(key),
            Verb::CheckIndex(index) => {
                let current = self.modify_index(key).ok_or_else(|| missing("failed to check index, "))?;
                let differs =
                    || format!("failed index check for key {key:?}, current modify index {current} != {index}");
                ensure(current == i128::from(*index), differs)?;
                self.add_result(key);
            }
            Verb::CheckSession(session) => {
                let entry = self.read(key).ok_or_else(|| missing("failed to check session, "))?;
                // An expired session's keys are released a little later. The check must already fail in between.
                let holder = entry.session.filter(|holder| self.observe_alive(holder)).unwrap_or_default();
                let differs =
                    || format!("failed session check for key {key:?}, current session {holder:?} != {session:?}");
                ensure(holder == *session, differs)?;
                self.add_result(key);
            }
            Verb::CheckNotExists => ensure(self.read(key).is_none(), || format!("key {key:?} exists"))?,
            Verb::Unknown(name) => return Err(Failure::Invalid(format!("unknown KV verb {name:?}"))),
        }
        Ok(())
    }

    /// Returns the key's state, which is read on first use, and raises its dependence.
    fn key_state(&mut self, key: &'a str, dependence: Dependence) -> &mut KeyState {
        let was_deleted = self.is_in_deleted_tree(key.as_bytes());
        let state = self.key_states.entry(key).or_insert_with(|| {
            let stored = Entry::read(self.view, key.as_bytes());
            self.meter.hold(stored.as_ref().map_or(0, memory_bytes));
            KeyState {
                current: if was_deleted { None } else { stored.clone() },
                stored,
                dependence,
                is_written: false,
                was_deleted,
            }
        });
        state.dependence = state.dependence.max(dependence);
        state
    }

    fn is_in_deleted_tree(&self, key: &[u8]) -> bool {
        self.deleted_trees.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
    }

    fn read(&mut self, key: &'a str) -> Option<Entry> {
        self.key_state(key, Dependence::Everything).current.clone()
    }

    /// The wide type holds both [`COMMIT_INDEX`] and any index that a client can send.
    fn modify_index(&mut self, key: &'a str) -> Option<i128> {
        self.read(key).map(|entry| entry.modify_index.into())
    }

    /// Adds a key to the results, without its value.
    ///
    /// `Dependence::Holder` suffices after a write, whose result takes only the create index and the session from the
    /// stored key. The other fields are those that the batch writes. A check or a skipped write reports more of the
    /// stored key, but has already raised the dependence to `Everything`.
    fn add_result(&mut self, key: &'a str) {
        if self.wants_results {
            let entry = self.key_state(key, Dependence::Holder).current.clone();
            self.results.extend(entry.map(|entry| Entry { value: Bytes::new(), ..entry }));
        }
    }

    /// Returns whether the session is valid, and adds a compare that fails the batch if that changes.
    fn observe_alive(&mut self, session: &str) -> bool {
        let revision = Table::Alive.get(self.view, session).map_or(ABSENT, |alive| alive.mod_revision);
        self.batch.require_modified_at(&Table::Alive.key(session), revision);
        revision != ABSENT
    }

    /// Checks that a session is given, and that the caller may use it.
    fn check_owner(&self, session: &str) -> Result<(), Failure> {
        if session.is_empty() {
            return Err(Failure::Invalid("missing session".to_owned()));
        }
        // Under Consul's rules, a lock needs only the right to write its key.
        let is_foreign = self.permissions.limited_user().is_some()
            && self.permissions.rules().is_none()
            && Session::read(self.view, session).is_some_and(|session| !self.permissions.allow_session(&session));
        if is_foreign { Err(Failure::Denied) } else { Ok(()) }
    }

    /// As in Consul, a plain write keeps the session and resets the lock index.
    ///
    /// Copying the session needs no compare. The copy only makes `add_writes` see an unchanged holder and leave the
    /// lock's rows alone, so whichever session holds the key at the commit keeps it. If the copy is also used to skip
    /// the write or to fill a result, `write` or `add_result` raises the dependence.
    fn set(&mut self, operation: &'a Operation) {
        let state = self.key_state(&operation.key, Dependence::Nothing);
        let session = state.current.as_ref().and_then(|entry| entry.session.clone());
        self.quotas = Quotas::Enforced;
        self.write(operation, /* lock_index */ 0, session);
    }

    fn lock(&mut self, operation: &'a Operation, session: &str) -> Result<(), Failure> {
        self.check_owner(session)?;
        id::check(session).map_err(|error| Failure::Invalid(error.to_string()))?;
        if !self.observe_alive(session) {
            return Err(Failure::Invalid(format!("invalid session {session:?}")));
        }

        let key = &operation.key;
        let entry = self.key_state(key, Dependence::LockIndex).current.clone().unwrap_or_default();
        let is_available = entry.session.as_ref().is_none_or(|holder| holder == session);
        ensure(is_available, || format!("failed to lock key {key:?}, lock is already held"))?;

        self.quotas = Quotas::Enforced;
        let is_new_holder = entry.session.is_none();
        let lock_index = entry.meta.lock_index.saturating_add(u64::from(is_new_holder));
        self.write(operation, lock_index, Some(session.to_owned()));
        Ok(())
    }

    fn unlock(&mut self, operation: &'a Operation, session: &str) -> Result<(), Failure> {
        self.check_owner(session)?;
        let key = &operation.key;
        let entry = self.key_state(key, Dependence::LockIndex).current.clone().unwrap_or_default();
        let not_held = || format!("failed to unlock key {key:?}, lock isn't held, or is held by another session");
        ensure(entry.session.as_deref() == Some(session), not_held)?;
        ensure(self.observe_alive(session), not_held)?;

        if operation.value.len() > entry.value.len() {
            self.quotas = Quotas::Enforced;
        }
        self.write(operation, entry.meta.lock_index, /* session */ None);
        Ok(())
    }

    fn write(&mut self, Operation { key, value, flags, .. }: &'a Operation, lock_index: u64, session: Option<String>) {
        let meta = Meta { flags: *flags, lock_index };
        let state = self.key_state(key, Dependence::Nothing);
        let is_identical = |entry: &Entry| entry.meta == meta && entry.session == session && entry.value == *value;
        if state.current.as_ref().is_some_and(is_identical) {
            // Skipping the write keeps `ModifyIndex`, and is right only while the key stays as it is.
            state.dependence = Dependence::Everything;
        } else {
            state.is_written = true;
            state.current = Some(Entry {
                key: key.clone().into(),
                value: value.clone(),
                meta,
                session,
                // Even if this transaction has deleted the key, the batch only overwrites the stored row, which keeps
                // its create revision. The result must report the index that later reads will see.
                create_index: state.stored.as_ref().map_or(COMMIT_INDEX, |stored| stored.create_index),
                modify_index: COMMIT_INDEX,
            });
        }
        self.add_result(key);
    }

    /// Deleting an existing key needs no compare: the batch removes its value and its lock, whatever they are by then.
    fn delete(&mut self, key: &'a str) {
        let state = self.key_state(key, Dependence::Nothing);
        let existed = state.current.take().is_some();
        if existed {
            state.is_written = true;
            state.was_deleted = true;
        } else {
            // Skipping the deletion is right only while the key stays absent.
            state.dependence = Dependence::Everything;
        }
    }

    fn delete_tree(&mut self, prefix: &'a str) {
        for (_, state) in self.key_states.iter_mut().filter(|(key, _)| key.starts_with(prefix)) {
            state.current = None;
            state.was_deleted = true;
        }
        self.deleted_trees.push(prefix);

        let view = self.view;
        let mut is_empty = true;
        mvcc::browse(&view.view, &[Table::Values.range(prefix)], &mut |_| {
            is_empty = false;
            Browse::Stop
        });
        if is_empty {
            // A tombstone would raise the index that queries report for the prefix, and take space without freeing any.
            self.batch.require_no_put_since(view, &Table::Values.key(prefix));
            return;
        }

        self.deletes_stored_tree = true;
        self.batch.delete_tree(prefix.as_bytes());

        // `Table::Held` is ordered by session, so the rows for these keys are no range and must be deleted one by one.
        mvcc::browse(&view.view, &[Table::Holders.range(prefix)], &mut |holder| {
            let key = Table::Holders.name(holder.key);
            if let Some(session) = Table::Holders.get(view, key).and_then(|row| decode::<String>(&row.value)) {
                self.batch.delete(held_key(&session, key));
            }
            self.held_row_bytes += holder.key.len() + holder.value_bytes;
            if self.held_row_bytes < MAX_HELD_ROW_BYTES { Browse::Next } else { Browse::Stop }
        });
    }

    fn get_tree(&mut self, prefix: &str) {
        // The listing stays true unless a key is put or deleted. A deletion puts a tombstone, maybe for a shorter prefix.
        for rows in [Table::Values.key(prefix), Table::DeletedKeys.key(prefix), Table::DeletedTrees.key("")] {
            self.batch.require_no_put_since(self.view, &rows);
        }

        // The key states, which have this transaction's changes, replace the stored entries.
        let mut entries = read_tree(self.view, prefix.as_bytes(), self.permissions, self.meter).entries;
        let has_state = |key: &[u8]| str::from_utf8(key).is_ok_and(|key| self.key_states.contains_key(key));
        entries.retain(|entry| !has_state(&entry.key) && !self.is_in_deleted_tree(&entry.key));
        let is_listed = |entry: &Entry| {
            entry.key.starts_with(prefix.as_bytes()) && self.permissions.allow_key(Access::Read, &entry.key)
        };
        entries.extend(self.key_states.values().filter_map(|state| state.current.clone()).filter(is_listed));
        entries.sort_by(|a, b| a.key.cmp(&b.key));
        self.results.append(&mut entries);
    }

    fn finish(mut self) -> Plan {
        if !self.deletes_stored_tree && !self.key_states.values().any(|state| state.is_written) {
            return Plan { outcome: Ok(self.results), write: None };
        }

        for (key, state) in self.key_states {
            state.add_compares(self.view, key.as_bytes(), &mut self.batch);
            if state.is_written {
                state.add_writes(key.as_bytes(), &mut self.batch);
            }
        }
        Plan { outcome: Ok(self.results), write: Some((self.batch, self.quotas)) }
    }
}

impl KeyState {
    fn add_compares(&self, view: &ReadView, key: &[u8], batch: &mut Batch) {
        match (self.dependence, &self.stored) {
            (Dependence::Nothing, _) => {}
            (_, None) => batch.require_modified_at(&Table::Values.key(key), ABSENT),
            // The other rows change only together with the value, so its revision covers them too.
            (Dependence::Everything, Some(stored)) => {
                batch.require_modified_at(&Table::Values.key(key), stored.modify_index)
            }
            // `Holder` or `LockIndex`: the value may change, but the key must not be deleted or change its holder.
            (dependence, Some(stored)) => {
                batch.require_created_at(&Table::Values.key(key), stored.create_index);
                batch.require_unchanged(view, Table::Holders, key);
                if dependence == Dependence::LockIndex {
                    batch.require_unchanged(view, Table::Meta, key);
                }
            }
        }
    }

    /// Adds the writes that turn the stored key into `current`.
    ///
    /// With `Dependence::Nothing`, another session may have locked the key since the view, so `former_holder` may be
    /// wrong. Only plain puts and deletions have that dependence. A put alone touches no row of the lock. A deletion
    /// removes the row in `Holders` whichever session it names, and misses only the new holder's row in `Held`. That
    /// leftover is harmless: a session that ends checks who holds each key before releasing it (`session::ending`).
    fn add_writes(self, key: &[u8], batch: &mut Batch) {
        // A lock is stored twice: by key in `Table::Holders`, and by session in `Table::Held`.
        // Remove the old lock and add the new one. In a batch, a later write of a row replaces an earlier one.
        let former_holder = self.stored.as_ref().and_then(|entry| entry.session.as_deref());
        let holder = self.current.as_ref().and_then(|entry| entry.session.as_deref());
        if self.was_deleted || holder != former_holder {
            batch.delete(Table::Holders.key(key));
            if let Some(session) = former_holder {
                batch.delete(held_key(session, key));
            }
            if let Some(session) = holder {
                batch.put(Table::Holders.key(key), encode(&session));
                batch.mark(held_key(session, key), /* lease */ 0);
            }
        }

        let Some(entry) = self.current else { return batch.delete_entry(key) };
        batch.put(Table::Values.key(key), entry.value);
        if entry.meta == Meta::default() {
            batch.delete(Table::Meta.key(key));
        } else {
            batch.put(Table::Meta.key(key), encode(&entry.meta));
        }
    }
}
