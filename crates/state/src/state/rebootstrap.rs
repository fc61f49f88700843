//! Converts a state into the initial state of a new cluster, with other members.
//!
//! [`record_action`] decides which tables the new cluster inherits. Its match is exhaustive, so a new table does not
//! compile until it is classified. [`State::rebootstrap`] also makes three changes within the inherited tables:
//!
//! - Every lease restarts with its full TTL.
//! - ZooKeeper sessions end, which deletes their ephemeral znodes, and the zxid moves to a later epoch.
//! - If the revision is [bumped](crate::bump), all history is compacted, so that old clients cannot resume from it. The
//!   large values that only this history refers to are then deleted, as after any compaction.

use std::sync::Arc;

use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Cursor, Engine, Family, Key, MetaKey, Read, View},
    types::{LeaseId, Revision},
};

use super::{apply::State, meta::LastApplied};
use crate::{
    alarm::ActiveAlarms,
    bump::{self, Bump},
    lease,
    members::{self, Configuration, Member},
    mvcc::{self, Position, ReadView},
    table::Table,
    version::{self, AgreedVersions},
    znode,
};

/// Bytes per engine batch, as in a snapshot install.
const BATCH_BYTES: usize = 2 << 20;
/// Leases scanned per batch.
const BATCH_LEASES: usize = 10_000;
/// Large values that the conversion itself deletes. The new cluster deletes the rest.
const MAX_RELEASED_VALUES: usize = 10_000;
/// A new cluster starts below this revision, which leaves half of the range for its own writes.
const REVISION_LIMIT: i64 = i64::MAX / 2;

/// How a record is treated when a new cluster is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordAction {
    /// Inherited by the new cluster.
    Kept,
    /// History, which is kept unless the revision is bumped.
    History,
    /// Dropped because it concerns the old members.
    Dropped,
    /// Rewritten for the new cluster.
    Replaced,
}

/// Returns how the record with this key is treated.
#[must_use]
pub fn record_action(key: &Key<'_>) -> RecordAction {
    match Table::of(key) {
        Table::Keys | Table::Leases | Table::Znodes => RecordAction::Kept,
        Table::History => RecordAction::History,
        // Retried requests still get their recorded outcome.
        Table::Outcomes => RecordAction::Kept,
        // Permissions and limits stay with the keys that they protect.
        Table::AuthStatus
        | Table::Users
        | Table::Roles
        | Table::DeletedUsers
        | Table::PrefixQuotas
        | Table::StorageQuota => RecordAction::Kept,
        // The list of removed members' IDs is not carried over, because the new cluster derives its own IDs.
        Table::Members | Table::Position => RecordAction::Replaced,
        // Keep the feature level, which the records may need. The etcd cluster version is negotiated again.
        Table::AgreedVersions => RecordAction::Replaced,
        // New members determine these again.
        Table::Alarms | Table::MemberVersions => RecordAction::Dropped,
        // Only the new cluster's own bump counts.
        Table::PendingBump => RecordAction::Replaced,
        // A resume point marks a partly applied entry, and `rebootstrap` accepts no such state.
        Table::ResumePoint => RecordAction::Dropped,
    }
}

/// The families with dropped or replaced records.
const REWRITTEN: [Family; 2] = [Family::Members, Family::Meta];

/// Bootstrap parameters of the new cluster.
#[derive(Clone, Debug)]
pub struct BootstrapParams {
    /// The initial members, all voters.
    pub members: Vec<Member>,
    /// Any bump but 0 compacts all history, because the skipped revisions have no events.
    pub bump: Bump,
}

/// Returns the new cluster's starting position, or `None` if the revision would be too large. `bump` must be the one
/// for the data's level ([`Bump::at_level`]).
#[must_use]
pub fn starting_position(before: Position, bump: Bump) -> Option<Position> {
    bumped(before, bump).filter(|position| position.revision.0 < REVISION_LIMIT)
}

/// Adds the bump. Returns `None` only on overflow.
fn bumped(before: Position, bump: Bump) -> Option<Position> {
    let amount = i64::try_from(bump.amount()).ok()?;
    let revision = Revision(before.revision.0.checked_add(amount)?);
    let compacted = if amount == 0 { before.compacted } else { revision };
    Some(Position { revision, compacted })
}

impl State {
    /// Durably converts the state into the initial state of a new cluster. Idempotent, and safe to repeat after a
    /// crash.
    ///
    /// # Panics
    /// Panics if no entry was applied, an entry is partly applied, or the revision is too large
    /// ([`starting_position`]).
    pub fn rebootstrap(&mut self, params: &BootstrapParams) {
        let is_fully_applied = self.resume_point.is_none() && self.last_applied.index.0 > 0;
        assert!(is_fully_applied, "a new cluster starts from a fully applied state");

        // If the store already has the new members, an earlier attempt has completed.
        let mut initial_members: Vec<_> = params.members.iter().map(Member::address).collect();
        initial_members.sort_unstable();
        // Compare only IDs, because a retry may have found different addresses.
        let ids = |initial_members: &[members::BootstrapMember]| {
            initial_members.iter().map(|(id, _)| *id).collect::<Vec<_>>()
        };
        let voters = ids(&initial_members);
        if ids(&members::initial_members(&self.engine.view())) == voters {
            return;
        }

        self.renew_leases();
        self.end_zookeeper_sessions();

        let view = self.engine.view();
        let level = version::cluster(&view).level;
        let bump = params.bump.at_level(level);
        // A recovery checks the limit before it applies the rest of its log, so the result may be slightly above it.
        let position = bumped(self.last_applied.position, bump).expect("checked by the caller");
        let conf_state = Configuration::of_voters(&voters).encode();
        let last_applied = LastApplied { position, conf_state, ..self.last_applied.clone() };

        let agreed = AgreedVersions { level, ..AgreedVersions::FIRST };
        let mut batch = Batch::new(view.clone());
        for family in REWRITTEN {
            delete_old_records(&view, family, &mut batch);
        }
        params.members.iter().for_each(|member| members::put(&mut batch, member));
        members::put_initial_members(&mut batch, &initial_members);
        version::put_cluster(&mut batch, &agreed);
        znode::mark_restored(&mut batch, bump);
        if bump == Bump::ToClock {
            bump::set_pending(&mut batch);
        }
        // Start to delete the large values that only the dropped history refers to.
        mvcc::release_values(&mut batch, self.last_applied.position.compacted, position.compacted, MAX_RELEASED_VALUES);
        batch.put(&Key::Meta(MetaKey::Applied), last_applied.encode());
        self.engine.write(batch);
        self.engine.flush();

        self.last_applied = last_applied;
        let view = self.engine.view();
        self.alarms = ActiveAlarms::read(&view);
        self.published.store(Arc::new(ReadView {
            applied: self.last_applied.index,
            position,
            is_auth_enabled: self.is_auth_enabled,
            view,
        }));
    }

    /// A session that survived could rely on locks and writes that the new cluster has lost.
    fn end_zookeeper_sessions(&self) {
        let mut writer = DirectWriter { engine: &self.engine, batch: Batch::new(self.engine.view()) };
        znode::end_all_sessions(&mut writer, &mut znode::Changes::default());
        if !writer.batch.is_empty() {
            self.engine.write(writer.batch);
        }
    }

    /// Resets all leases to their full TTL, because clients could not renew them while the cluster was down.
    fn renew_leases(&mut self) {
        let mut from = Vec::new();
        loop {
            let view = self.engine.view();
            let mut batch = Batch::new(view.clone());
            let mut cursor = view.scan(Family::Leases, &from, None);
            let mut scanned = 0;
            while cursor.valid() && scanned < BATCH_LEASES && batch.bytes() < BATCH_BYTES {
                if let Ok(Key::Lease(id)) = Key::decode(Family::Leases, cursor.key()) {
                    clear_checkpoint(&view, &mut batch, id);
                }
                scanned += 1;
                // Appending a zero byte gives the next possible key.
                from = [cursor.key(), &[0]].concat();
                cursor.next();
            }

            let done = !cursor.valid();
            drop(cursor);
            if !batch.is_empty() {
                self.engine.write(batch);
            }
            if done {
                return;
            }
        }
    }
}

/// Writes to the engine outside any log entry.
struct DirectWriter<'e> {
    engine: &'e Engine,
    batch: Batch,
}

impl znode::ChunkedWriter for DirectWriter<'_> {
    fn batch(&mut self) -> &mut Batch {
        &mut self.batch
    }

    fn write_if_full(&mut self) {
        if self.batch.bytes() >= BATCH_BYTES {
            let placeholder = Batch::new(self.engine.view());
            let full = std::mem::replace(&mut self.batch, placeholder);
            self.engine.write(full);
            // The next batch must see this write, which the placeholder's view does not.
            self.batch = Batch::new(self.engine.view());
        }
    }
}

/// Removes the lease's *checkpoint*, its stored remaining TTL. A lease without one starts with its full TTL.
fn clear_checkpoint(view: &View, batch: &mut Batch, id: LeaseId) {
    if let Some(stored) = lease::get_stored(view, id).filter(|stored| stored.remaining_ms.is_some()) {
        lease::put_checkpoint(batch, id, lease::StoredLease { remaining_ms: None, ..stored });
    }
}

/// Deletes a family's dropped and replaced records. These families hold a few hundred records.
fn delete_old_records(view: &View, family: Family, batch: &mut Batch) {
    let mut cursor: Cursor<'_> = view.scan(family, &[], None);
    while cursor.valid() {
        let key = Key::decode(family, cursor.key()).expect("a state that was opened has no other keys");
        if matches!(record_action(&key), RecordAction::Dropped | RecordAction::Replaced) {
            batch.delete(&key);
        }
        cursor.next();
    }
}

/// Decodes the feature level from the cluster version record in `meta`. A member that supports this level can read
/// every record of the store.
#[must_use]
pub fn level_of(value: &Bytes) -> Option<u32> {
    version::agreed_versions(value).map(|agreed| agreed.level)
}
