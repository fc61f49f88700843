//! A reference state machine that never crashes and applies each entry once. It provides each entry's outcome and the
//! expected final store.

use bytes::Bytes;
use conclave_node::stages::apply::decode;
use conclave_replica::{log::LogEntry, raft::core::unwrap_change};
use conclave_state::{
    alarm, auth,
    error::Error,
    members::{self, Configuration, Member},
    mvcc::{self, Change, HashKv, KeyRange, Position, Query},
    state::{Applied, Events, Reply, State},
    version,
};
use conclave_storage::{
    engine::{Engine, Read},
    types::{MemberId, Revision},
};
use conclave_wire::mvccpb::KeyValue;
use prost::Message as _;

use super::{
    observation::{Decided, Observation, Outcome, Restored, digest},
    table::Config,
};

/// No member has this id.
pub const ORACLE: MemberId = MemberId(0);

pub struct Oracle {
    pub state: State,
}

impl Oracle {
    pub fn new(members: &[Member], conf_state: Vec<u8>) -> Self {
        Self::with_engine(Engine::memory(), members, conf_state)
    }

    pub(super) fn with_engine(engine: Engine, members: &[Member], conf_state: Vec<u8>) -> Self {
        let mut state = State::open(engine);
        state.bootstrap(members, conf_state);
        Self { state }
    }

    pub fn apply(&mut self, entry: &LogEntry) -> Applied {
        let mut done = self.state.apply(vec![decode(entry.clone())]).expect("members applied it too");
        done.pop().expect("one entry, one outcome")
    }

    /// Describes the last applied entry for the checker. Combines a member's outcome with the changes from the oracle
    /// (`memory`), which always collects them.
    pub fn decided(
        &self,
        entry: &LogEntry,
        applied: &Applied,
        memory: &Applied,
        clocks: Vec<(MemberId, u64)>,
    ) -> Decided {
        let slot = super::member::slot(entry);
        let ours = || unwrap_change(&entry.data).expect("it was applied").unwrap_or_default();
        let changes = match &memory.effects.events {
            Events::None => Vec::new(),
            Events::Changes(changes) => changes.to_vec(),
            Events::TooMany => panic!("checked requests are small"),
        };
        Decided {
            slot,
            data: if slot.change { ours() } else { entry.data.clone() },
            reply: applied.reply.clone(),
            revision: applied.revision,
            changes,
            config: applied.effects.reconfigured.as_ref().map(|effect| config(&effect.conf_state)),
            level: version::cluster(&self.state.read_view().view).level,
            clocks,
        }
    }
}

/// Hashes everything that a client, watcher or peer could observe.
pub fn outcome(applied: &Applied) -> Outcome {
    let mut out = Vec::new();
    out.extend(applied.revision.0.to_le_bytes());
    match &applied.reply {
        Err(error) => out.extend(error.text().as_bytes()),
        Ok(Reply::Done) => out.push(1),
        Ok(Reply::Authenticated(index)) => out.extend(index.0.to_le_bytes()),
        Ok(Reply::Members(members)) => out.extend(format!("{members:?}").as_bytes()),
        Ok(Reply::ZooKeeper(reply)) => out.extend(format!("{reply:?} {:?}", applied.effects.znodes).as_bytes()),
        Ok(Reply::Put(reply)) => reply.encode(&mut out).expect("memory"),
        Ok(Reply::DeleteRange(reply)) => reply.encode(&mut out).expect("memory"),
        Ok(Reply::Txn(reply)) => reply.encode(&mut out).expect("memory"),
        Ok(Reply::Compact(reply)) => reply.encode(&mut out).expect("memory"),
        Ok(Reply::LeaseGrant(reply)) => reply.encode(&mut out).expect("memory"),
        Ok(Reply::LeaseRevoke(reply)) => reply.encode(&mut out).expect("memory"),
        Ok(Reply::Expired(ids)) => out.extend(format!("{ids:?}").as_bytes()),
        Ok(Reply::Alarm(reply)) => reply.encode(&mut out).expect("memory"),
    }
    // The digest that members compare. No simulated entry is large enough to lack one.
    out.extend(applied.digest.unwrap_or_default().to_le_bytes());
    let effects = &applied.effects;
    out.extend(format!("{:?} {:?}", effects.leases, effects.compacted).as_bytes());
    out.extend(format!("{} {:?} {:?}", effects.members_changed, effects.reconfigured, effects.issued).as_bytes());
    let changes = match &applied.effects.events {
        Events::None => Some(digest(&[])),
        Events::Changes(changes) => Some(changes_digest(changes)),
        Events::TooMany => None,
    };
    Outcome { rest: digest(&out), changes }
}

fn changes_digest(changes: &[Change]) -> u32 {
    let mut out = Vec::new();
    for change in changes {
        out.extend(change.sub.0.to_le_bytes());
        change.kv.encode(&mut out).expect("memory");
        out.push(u8::from(change.prev.is_some()));
        if let Some(prev) = &change.prev {
            prev.encode(&mut out).expect("memory");
        }
    }
    digest(&out)
}

pub fn all_keys() -> KeyRange {
    KeyRange::From(Bytes::from_static(b"\0"))
}

/// Returns a store's contents at its current revision.
pub fn contents(member: MemberId, state: &State) -> Restored {
    let view = state.read_view();
    let auth = auth::status(&view.view);
    let kvs = collect(&view.view, view.position, all_keys(), Revision(0)).expect("the current revision");
    Restored {
        member,
        applied: view.applied,
        position: view.position,
        kvs,
        leases: conclave_state::lease::all(&view.view),
        members: members::all(&view.view).into_list(),
        removed: members::removed(&view.view),
        config: config(state.conf_state()),
        agreed: version::cluster(&view.view),
        auth: (auth.enabled, auth.revision),
        alarms: alarm::all(&view.view).into_iter().map(|alarm| (alarm.kind.0, alarm.member.0)).collect(),
    }
}

/// Hashes a store's uncompacted history.
///
/// # Panics
/// If any of it is missing, or if references and large values do not match.
pub(super) fn hashed(member: MemberId, state: &State) -> Observation {
    let view = state.read_view();
    mvcc::check_large_values(&view.view, view.position.compacted).expect("references and large values match");
    let hash = mvcc::hash_published(&state.published(), Revision(0));
    let (HashKv { hash, compacted, revision }, _) = hash.expect("nothing is compacted meanwhile");
    Observation::Hashed { member, revision, compacted, hash }
}

/// Decodes a stored Raft configuration.
pub(super) fn config(stored: &[u8]) -> Config {
    let stored = Configuration::decode(stored).expect("the stored configuration is valid");
    let (voters, learners) = (stored.voters().clone(), stored.learners().clone());
    Config { voters, learners, outgoing: stored.outgoing().clone() }
}

pub(super) fn collect(
    read: &impl Read,
    at: Position,
    range: KeyRange,
    revision: Revision,
) -> Result<Vec<KeyValue>, Error> {
    let mut kvs = Vec::new();
    let query = Query { revision, ..Query::all(range) };
    mvcc::range(read, at, &query, &mut |version| {
        kvs.push(KeyValue {
            key: Bytes::copy_from_slice(version.key),
            value: Bytes::copy_from_slice(version.value),
            create_revision: version.create.0,
            mod_revision: version.modified.0,
            version: version.version,
            lease: version.lease.0,
        });
    })?;
    Ok(kvs)
}
