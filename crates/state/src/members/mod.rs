//! Maintains the replicated membership table and derives member and cluster IDs.
//!
//! A member is added with its peer URLs under a new ID ([`added_id`]). Its process asks the cluster for the ID of those
//! URLs and claims it for its data directory ([`Joined`]) before it runs Raft. It then publishes its name and client
//! URLs through the log. Until then both are empty, and clients see the member as unstarted.
//!
//! The initial members are also stored ([`initial_members`]). They appear in no log entry, and a member that replays the whole
//! log must start from them.
//!
//! Requests and authorization are in `state` and `api`, connections in `peer`, and raft-rs in `node`.
//!
//! # Invariants
//!
//! - IDs equal etcd's (`ids_match_etcd`, with values from etcd 3.7.1). Clients compare the IDs in headers, so the same
//!   flags must give the same IDs.
//! - A stored member reads back as written, and the encoding is stable (`member_encoding_is_stable`).
//! - Only apply modifies the table, in the batch of the entry that changes it.
//! - A removed ID is never reused: it stays in the table, marked as removed (`removed_ids_are_remembered`).
//! - A member added at run time is bound to the first data directory that claims it. Any other is permanently rejected
//!   (`state` script `members`).

mod configuration;
mod rules;
mod sets;
mod table;
#[cfg(test)]
mod tests;

use conclave_storage::types::{ClusterId, MemberId};
use sha1::{Digest, Sha1};

pub use configuration::{Change, Configuration};
pub use rules::{is_url_in_use, may_add_voter, may_promote, may_remove_voter};
pub use sets::{Members, Voters};
pub use table::{BootstrapMember, all, get, initial_members, is_removed, put, put_initial_members, remove, removed};

/// The feature level that introduced read replicas.
pub const READ_REPLICA_LEVEL: u32 = 3;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub id: MemberId,
    /// Empty until the member has started.
    pub name: String,
    pub peer_urls: Vec<String>,
    /// Empty until the member has started.
    pub client_urls: Vec<String>,
    pub learner: bool,
    /// A learner that serves clients and is never promoted.
    pub read_replica: bool,
    pub joined: Joined,
}

/// The data directory to which the cluster has bound a member, if any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Joined {
    /// An initial member, known to the others before the table existed.
    #[default]
    Initial,
    /// Added, but its ID has not been claimed yet.
    Unclaimed,
    /// Claimed by the data directory with this *incarnation*, the random number that identifies a directory.
    As(u64),
}

impl Member {
    /// Creates an initial member that has not started.
    #[must_use]
    pub fn initial(id: MemberId, peer_urls: Vec<String>) -> Self {
        Self {
            id,
            name: String::new(),
            peer_urls,
            client_urls: Vec::new(),
            learner: false,
            read_replica: false,
            joined: Joined::Initial,
        }
    }

    /// Returns the member's ID and peer URLs.
    #[must_use]
    pub fn address(&self) -> (MemberId, Vec<String>) {
        (self.id, self.peer_urls.clone())
    }

    /// Returns whether the member has a vote. One that was added as a voter gets it when it joins.
    #[must_use]
    pub fn votes(&self) -> bool {
        !self.learner && self.joined != Joined::Unclaimed
    }

    /// Returns whether the cluster's feature level must stay within what this member supports. Only a learner that has
    /// not joined is exempt: it is not applying the log, and gets no vote by joining.
    #[must_use]
    pub fn limits_level(&self) -> bool {
        !self.learner || self.joined != Joined::Unclaimed
    }

    /// Returns whether the member has published its name, which is etcd's definition of started.
    #[must_use]
    pub fn has_started(&self) -> bool {
        !self.name.is_empty()
    }
}

/// The id of a member of a new cluster: SHA-1 over its sorted peer URLs and the cluster token, first eight bytes.
#[must_use]
pub fn member_id(peer_urls: &[String], token: &str) -> MemberId {
    let mut urls: Vec<&str> = peer_urls.iter().map(String::as_str).collect();
    urls.sort_unstable();
    let mut hash = Sha1::new();
    for url in urls {
        hash.update(url);
    }
    hash.update(token);
    MemberId(first_eight(hash))
}

/// Returns the ID of a member added at run time. Like [`member_id`] with the request time as the token, so that the
/// same URLs get a different ID each time.
#[must_use]
pub fn added_id(peer_urls: &[String], unix_seconds: i64) -> MemberId {
    member_id(peer_urls, &unix_seconds.to_string())
}

/// The id of a cluster: SHA-1 over the sorted ids of its first members, first eight bytes.
#[must_use]
pub fn cluster_id(members: &[MemberId]) -> ClusterId {
    let mut ids = members.to_vec();
    ids.sort_unstable();
    let mut hash = Sha1::new();
    for id in ids {
        hash.update(id.0.to_be_bytes());
    }
    ClusterId(first_eight(hash))
}

fn first_eight(hash: Sha1) -> u64 {
    let digest = hash.finalize();
    u64::from_be_bytes(digest[..8].try_into().expect("a SHA-1 digest has twenty bytes"))
}
