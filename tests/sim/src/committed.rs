//! The committed history: the entries applied on any member, in order, with their effects in the model.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use conclave_state::{
    lease::Grant,
    members::Member,
    mvcc::{Change, KeyRange, Position},
    state::BootstrapParams,
};
use conclave_storage::types::{LeaseId, LogIndex, MemberId, Revision};
use conclave_wire::{conclave::raft::v1 as entry, mvccpb::KeyValue};
use prost::Message as _;

use super::{
    model::{Expected, Model},
    observation::{Decided, Slot, WatchOptions},
    permissions::AuthModel,
    table::{Config, Table},
    zookeeper::TreeModel,
};

/// One committed entry.
#[derive(Clone, Debug)]
pub struct True {
    pub slot: Slot,
    pub entry: Option<entry::Entry>,
    pub expected: Expected,
    /// The store's position and leases after the entry.
    pub position: Position,
    pub leases: Vec<(LeaseId, Grant)>,
    /// The keys that were attached to the leases it ends.
    pub attached: Vec<Bytes>,
    /// The membership after the entry.
    pub table: Arc<Table>,
    /// Type and member of each active alarm.
    pub alarms: BTreeSet<(i32, u64)>,
    /// The permissions after the entry.
    pub auth: Arc<AuthModel>,
}

impl True {
    pub(super) fn command(&self) -> Option<&entry::command::Kind> {
        self.entry.as_ref()?.command.as_ref()?.kind.as_ref()
    }

    pub(super) fn proposer(&self) -> Option<MemberId> {
        Some(MemberId(self.entry.as_ref()?.header.as_ref()?.request_id.as_ref()?.member))
    }

    /// Returns the user that the entry was proposed for.
    pub(super) fn caller(&self) -> Option<&entry::Caller> {
        self.entry.as_ref()?.header.as_ref()?.caller.as_ref()
    }
}

#[derive(Clone, Debug, Default)]
pub struct CommittedHistory {
    log: Vec<True>,
    model: Model,
    changes: BTreeMap<Revision, Vec<Change>>,
    /// Each configuration that there was, with the entry that made it.
    configs: Vec<(LogIndex, Config)>,
}

impl CommittedHistory {
    #[must_use]
    pub fn new() -> Self {
        Self { model: Model::new(), ..Self::default() }
    }

    /// Records the initial members.
    pub fn found(&mut self, initial_members: &[Member]) {
        self.model.found(initial_members);
        self.configs = vec![(LogIndex(0), self.model.table().config.clone())];
    }

    /// Continues the history in a new cluster, whose first state replaces the one after the last entry.
    pub(super) fn rebootstrap(&mut self, params: &BootstrapParams) {
        self.model.rebootstrap(params);
        self.configs = vec![(LogIndex(0), self.model.table().config.clone())];

        let last = self.log.last_mut().expect("the former cluster has committed entries");
        last.position = self.model.position();
        last.table = self.model.table();
        last.alarms = self.model.alarms();
    }

    /// # Errors
    /// If the entry is not the next one, or not readable.
    pub fn decide(&mut self, decided: &Decided) -> Result<(), String> {
        if decided.slot.index != self.applied().next() {
            return Err(format!("entry {} was applied after {}", decided.slot.index, self.applied()));
        }
        let entry = match &decided.data {
            data if data.is_empty() => None,
            data => Some(entry::Entry::decode(data.clone()).map_err(|error| error.to_string())?),
        };
        let attached = self.attached(&decided.ended());
        let nothing = |reply, revision| Expected {
            reply,
            changes: Vec::new(),
            revision,
            created_revision: false,
            repeated: false,
        };
        let expected = match &entry {
            Some(entry) => self.model.apply(entry, decided.slot),
            None if decided.slot.change => {
                self.model.leave();
                nothing(Ok(conclave_state::state::Reply::Done), self.model.position().revision)
            }
            None => nothing(Ok(conclave_state::state::Reply::Done), self.model.position().revision),
        };
        if !expected.changes.is_empty() {
            self.changes.insert(expected.revision, expected.changes.clone());
        }
        let (position, leases) = (self.model.position(), self.model.leases());
        if self.configs.last().is_some_and(|(_, last)| *last != self.model.table().config) {
            self.configs.push((decided.slot.index, self.model.table().config.clone()));
        }
        let (table, alarms, auth) = (self.model.table(), self.model.alarms(), self.model.auth_model());
        self.log.push(True { slot: decided.slot, entry, expected, position, leases, attached, table, alarms, auth });
        Ok(())
    }

    fn attached(&self, leases: &[LeaseId]) -> Vec<Bytes> {
        if leases.is_empty() {
            return Vec::new();
        }
        let all_keys = KeyRange::From(Bytes::from_static(b"\0"));
        let now = self.model.read(&all_keys, self.model.position().revision);
        now.into_iter().filter(|kv| leases.contains(&LeaseId(kv.lease))).map(|kv| kv.key).collect()
    }

    /// The last index that was applied anywhere.
    #[must_use]
    pub fn applied(&self) -> LogIndex {
        LogIndex(self.log.len() as u64)
    }

    #[must_use]
    pub fn at(&self, index: LogIndex) -> Option<&True> {
        self.log.get(usize::try_from(index.0.checked_sub(1)?).ok()?)
    }

    #[must_use]
    pub fn last(&self) -> Option<&True> {
        self.log.last()
    }

    #[must_use]
    pub fn position(&self) -> Position {
        self.model.position()
    }

    /// Returns the current membership.
    #[must_use]
    pub fn table(&self) -> Arc<Table> {
        self.model.table()
    }

    pub(super) fn zookeeper(&self) -> &TreeModel {
        &self.model.zookeeper
    }

    /// Returns the current permissions.
    #[must_use]
    pub fn auth(&self) -> Arc<AuthModel> {
        self.model.auth_model()
    }

    /// Returns whether callers of the peer port need proof after this entry: with authentication, from level 6 on.
    #[must_use]
    pub fn is_guarded(&self, index: LogIndex) -> bool {
        self.at(index).is_some_and(|known| known.auth.enabled && known.table.agreed.level >= 6)
    }

    /// Returns the configuration after an entry, and the previous one. The entry commits under one of them, because a
    /// change takes effect on apply and the next is proposed only then.
    ///
    /// # Panics
    /// If no cluster was bootstrapped.
    #[must_use]
    pub fn configs(&self, index: LogIndex) -> (&Config, &Config) {
        let upto =
            self.configs.iter().rposition(|(created, _)| *created <= index).expect("the cluster was bootstrapped");
        (&self.configs[upto].1, &self.configs[upto.saturating_sub(1)].1)
    }

    /// The range as it was at `revision`, compacted or not.
    #[must_use]
    pub fn read(&self, range: &KeyRange, revision: Revision) -> Vec<KeyValue> {
        self.model.read(range, revision)
    }

    /// Returns the changes that a watcher must receive, starting at `from`.
    pub fn expected_events<'a>(
        &'a self,
        options: &'a WatchOptions,
        from: Revision,
    ) -> impl Iterator<Item = (Revision, Vec<&'a Change>)> {
        self.changes.range(from..).filter_map(move |(revision, changes)| {
            let wanted: Vec<_> = changes.iter().filter(|change| options.is_for(change)).collect();
            (!wanted.is_empty()).then_some((*revision, wanted))
        })
    }

    /// Returns a key's change at a revision.
    #[must_use]
    pub fn change(&self, revision: Revision, key: &[u8]) -> Option<&Change> {
        self.changes.get(&revision)?.iter().find(|change| change.kv.key == key)
    }
}
