//! The members of an etcd cluster, from one member's database, WAL and `.snap` file.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use conclave_storage::types::MemberId;

use super::{EtcdFile, InvalidFile, ReadAt, V2Snapshot, Wal, schema, wal};
use crate::members::{self, Member};

// etcd's `ConfChangeType`.
const ADD_VOTER: i32 = 0;
const REMOVE: i32 = 1;
const UPDATE: i32 = 2;
const ADD_LEARNER: i32 = 3;

#[derive(prost::Message)]
struct ConfChange {
    #[prost(int32, tag = "2")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    member: u64,
    /// The member in JSON. A promotion has no peer URLs.
    #[prost(bytes = "bytes", tag = "4")]
    context: Bytes,
}

/// The membership at the end of the WAL.
pub struct Membership {
    pub members: Vec<Member>,
    pub removed: BTreeSet<MemberId>,
    /// The voters before each change that may be uncommitted, followed by the final voters. Any of these sets may be
    /// the one in force, so a group of members is certain to be a quorum only if it has a majority of every set.
    pub voter_sets: Vec<BTreeSet<MemberId>>,
}

impl Membership {
    /// Starts with the database's members, corrects them with Raft's configuration at the same index, and then applies
    /// the changes that only the WAL has. `base` is the snapshot that [`V2Snapshot::is_base_of`] accepts, or the default.
    ///
    /// # Errors
    /// If a member record or a membership change cannot be read.
    pub fn read(database: &EtcdFile<impl ReadAt>, wal: &Wal, base: &V2Snapshot) -> Result<Self, InvalidFile> {
        let mut membership =
            Self { members: database.members()?, removed: database.removed_members()?, voter_sets: Vec::new() };
        if let Some(is_learner_by_id) = raft_roles(wal, base)? {
            // After a restore by etcd 3.4, the database lists the old cluster, and gains a new member only when that
            // member first starts.
            for member in &base.members {
                if membership.members.iter().all(|known| known.id != member.id) {
                    membership.members.push(member.clone());
                }
            }
            membership.members.retain(|member| is_learner_by_id.contains_key(&member.id.0));
            membership.members.iter_mut().for_each(|member| member.learner = is_learner_by_id[&member.id.0]);
            membership.removed.retain(|id| membership.members.iter().all(|member| member.id != *id));
        }

        for entry in wal.tail().filter(|entry| entry.is_membership_change()) {
            if entry.index > wal.hard_state.commit {
                membership.record_voters();
            }
            membership.apply(&wal::decode(&entry.data)?)?;
        }
        membership.record_voters();
        Ok(membership)
    }

    fn record_voters(&mut self) {
        self.voter_sets.push(self.members.iter().filter(|member| !member.learner).map(|member| member.id).collect());
    }

    /// Applies a change, unless etcd would reject it.
    fn apply(&mut self, change: &ConfChange) -> Result<(), InvalidFile> {
        let id = MemberId(change.member);
        let position = self.members.iter().position(|member| member.id == id);
        if change.kind == REMOVE {
            if let Some(at) = position {
                self.members.remove(at);
                self.removed.insert(id);
            }
            return Ok(());
        }

        let schema::Member { name, peer_urls, .. } = serde_json::from_slice(&change.context)
            .map_err(|error| InvalidFile::Damaged(format!("a membership change cannot be read: {error}")))?;
        if self.removed.contains(&id) || members::is_url_in_use(&self.members, id, &peer_urls) {
            return Ok(());
        }

        match (change.kind, position) {
            (UPDATE, Some(at)) => self.members[at].peer_urls = peer_urls,
            // A promotion.
            (ADD_VOTER, Some(at)) if peer_urls.is_empty() => self.members[at].learner = false,
            (ADD_VOTER | ADD_LEARNER, None) if !peer_urls.is_empty() => {
                self.members.push(Member {
                    name,
                    learner: change.kind == ADD_LEARNER,
                    ..Member::initial(id, peer_urls)
                });
            }
            _ => {}
        }
        Ok(())
    }
}

/// Whether each member is a learner according to Raft, as of the database's index. `None` if no file says.
///
/// Before 3.6, etcd read its members from the v2 store, and its database can list former members and promoted learners.
fn raft_roles(wal: &Wal, base: &V2Snapshot) -> Result<Option<BTreeMap<u64, bool>>, InvalidFile> {
    let Some(snapshot) = &wal.snapshot else { return Ok(None) };
    // Before 3.5, only the `.snap` file lists a snapshot's members.
    let conf_state = snapshot.conf_state.as_ref().or(base.conf_state.as_ref());
    // A snapshot at index 0 needs no list, because all changes follow it.
    if snapshot.index != 0 && conf_state.is_none() {
        return Ok(None);
    }

    let mut is_learner_by_id = BTreeMap::new();
    if let Some(state) = conf_state {
        is_learner_by_id
            .extend(state.voters.iter().map(|id| (*id, false)).chain(state.learners.iter().map(|id| (*id, true))));
    }

    // Up to the database's index, `Wal` keeps only membership changes.
    for entry in wal.entries.iter().filter(|entry| entry.index > snapshot.index && entry.index <= wal.applied) {
        let ConfChange { kind, member, .. } = wal::decode(&entry.data)?;
        match kind {
            ADD_VOTER => _ = is_learner_by_id.insert(member, false),
            ADD_LEARNER => _ = is_learner_by_id.entry(member).or_insert(true),
            REMOVE => _ = is_learner_by_id.remove(&member),
            _ => {}
        }
    }
    Ok(Some(is_learner_by_id))
}
