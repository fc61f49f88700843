//! The `known-peers` file, which records each peer's incarnation. It has a first line `conclave-known-peers FORMAT
//! CRC32C`, then JSON.
//!
//! An *incarnation* is a random number that identifies one data directory.
//!
//! A member that returns with a different incarnation has lost its data directory, including its votes and
//! acknowledgements. Each peer durably records the incarnation before accepting any of those, so every peer that could
//! be misled detects the loss.
//!
//! The file also holds two facts that keep a cluster from being created twice (`peers::bootstrap`): the *cohort*, which
//! lists the members that created the cluster with their incarnations, and whether this member saw an existing cluster
//! before it first ran.
//!
//! While the peer port is guarded, the file holds the newest [`Roster`] too. A member whose store is behind or lost
//! learns from it that callers need proof, and where the members are.
//!
//! It also lists the addresses that members have left, so that outdated flags do not lead to them (`peers::trust`).

use std::{collections::BTreeMap, io};

use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, MemberId},
};
use serde::{Deserialize, Serialize};

use super::{
    IdentityError,
    sealed::{SealError, Sealed, from_hex},
};
use crate::peers::membership::Roster;

/// Maximum peers recorded, far more than Raft can serve. Further ones are rejected.
const MAX_PEERS: usize = 1024;
pub(super) const FILE: Sealed = Sealed {
    name: "known-peers",
    new_name: "known-peers.new",
    copy: Some("known-peers.copy"),
    keyword: "conclave-known-peers",
    format: 1,
    // A peer takes about 50 bytes.
    max_bytes: 256 * 1024,
};

/// The incarnations of the data directories that created a cluster.
pub type Cohort = BTreeMap<MemberId, u64>;

/// A placeholder ID that no member has. It is the only key in the cohort of a cluster that was converted from etcd.
///
/// Its value identifies the attempt to convert. An abandoned attempt has the same cluster and member IDs as a later
/// attempt but another history, so the IDs alone could not tell their members apart.
pub const CONVERSION_ATTEMPT: MemberId = MemberId(0);

/// The recorded incarnations. A change is durable before it takes effect.
#[derive(Debug)]
pub struct KnownPeers<Io: LogIo> {
    io: Io,
    content: Content,
}

#[derive(Clone, Debug, Default)]
struct Content {
    peers: BTreeMap<MemberId, u64>,
    cohort: Cohort,
    seen_cluster: bool,
    roster: Option<Roster>,
    departed: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    /// Maps member IDs to incarnations, both in hexadecimal.
    incarnations: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    cohort: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    seen_cluster: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    roster: Option<StoredRoster>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    departed: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct StoredRoster {
    index: u64,
    /// Maps member IDs in hexadecimal to peer URLs.
    members: BTreeMap<String, Vec<String>>,
}

impl<Io: LogIo> KnownPeers<Io> {
    /// Loads the file. The set is empty if there is none.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid.
    pub fn open(io: Io) -> Result<Self, IdentityError> {
        let read =
            FILE.read::<Stored>(&io).and_then(|stored| stored.map_or_else(|| Ok(Content::default()), Stored::content));
        let content = read.map_err(|error| match error {
            SealError::Failed(source) => IdentityError::Failed("read its `known-peers` file", source),
            SealError::Newer(format) => IdentityError::Newer(format),
            SealError::Corrupt(detail) => IdentityError::CorruptPeers(detail),
        })?;
        Ok(Self { io, content })
    }

    /// The incarnation under which a member is known.
    #[must_use]
    pub fn get(&self, member: MemberId) -> Option<u64> {
        self.content.peers.get(&member).copied()
    }

    /// The incarnations of all peers that this member has met.
    pub fn incarnations(&self) -> impl Iterator<Item = u64> {
        self.content.peers.values().copied()
    }

    /// Durably records a new peer's incarnation.
    ///
    /// # Errors
    /// Fails if the file cannot be written. The peer is then not recorded, and its messages must be rejected.
    ///
    /// # Panics
    /// Panics if the peer is known under a different incarnation.
    pub fn remember(&mut self, member: MemberId, incarnation: u64) -> io::Result<()> {
        match self.content.peers.get(&member) {
            Some(known) => {
                assert_eq!(*known, incarnation, "an incarnation is never replaced");
                return Ok(());
            }
            None if self.content.peers.len() >= MAX_PEERS => return Err(io::ErrorKind::StorageFull.into()),
            None => {}
        }
        let mut content = self.content.clone();
        content.peers.insert(member, incarnation);
        self.store(content)
    }

    /// The directories that created this member's cluster. Empty if they are not known.
    #[must_use]
    pub fn cohort(&self) -> &Cohort {
        &self.content.cohort
    }

    /// Durably records the cohort. Callers only ever add members to it.
    ///
    /// A peer may have been wiped after this member met it, but before the cluster was created. Nothing was lost
    /// then, so the incarnation in the cohort overrides the recorded one.
    ///
    /// # Errors
    /// Fails if the file cannot be written, or if the cohort is too large for it.
    pub fn set_cohort(&mut self, cohort: Cohort) -> io::Result<()> {
        if cohort.len() > MAX_PEERS {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut peers = self.content.peers.clone();
        // Forget the peers that the cohort lists under another incarnation.
        peers.retain(|member, known| cohort.get(member).is_none_or(|listed| listed == known));
        self.store(Content { peers, cohort, ..self.content.clone() })
    }

    /// Whether this directory found signs of an existing cluster before it first ran.
    #[must_use]
    pub fn has_seen_cluster(&self) -> bool {
        self.content.seen_cluster
    }

    /// Durably sets [`Self::has_seen_cluster`].
    ///
    /// # Errors
    /// Fails if the file cannot be written. The flag then holds for this process only.
    pub fn set_seen_cluster(&mut self) -> io::Result<()> {
        self.content.seen_cluster = true;
        self.store(self.content.clone())
    }

    #[must_use]
    pub fn roster(&self) -> Option<&Roster> {
        self.content.roster.as_ref()
    }

    /// Durably replaces the roster, unless only its index differs.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn set_roster(&mut self, roster: Option<Roster>) -> io::Result<()> {
        if self.roster().map(|stored| &stored.members) == roster.as_ref().map(|new| &new.members) {
            return Ok(());
        }
        self.store(Content { roster, ..self.content.clone() })
    }

    /// The addresses that members have left.
    #[must_use]
    pub fn departed(&self) -> &[String] {
        &self.content.departed
    }

    /// Durably replaces [`Self::departed`].
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn set_departed(&mut self, departed: Vec<String>) -> io::Result<()> {
        if departed == self.content.departed {
            return Ok(());
        }
        self.store(Content { departed, ..self.content.clone() })
    }

    fn store(&mut self, content: Content) -> io::Result<()> {
        FILE.write(&self.io, &Stored::of(&content))?;
        self.content = content;
        Ok(())
    }
}

impl Stored {
    fn of(content: &Content) -> Self {
        let hex = |(member, incarnation): (&MemberId, &u64)| (format!("{:x}", member.0), format!("{incarnation:x}"));
        Self {
            incarnations: content.peers.iter().map(hex).collect(),
            cohort: content.cohort.iter().map(hex).collect(),
            seen_cluster: content.seen_cluster,
            roster: content.roster.as_ref().map(StoredRoster::of),
            departed: content.departed.clone(),
        }
    }

    fn content(self) -> Result<Content, SealError> {
        let parse = |map: BTreeMap<String, String>| -> Result<BTreeMap<MemberId, u64>, SealError> {
            map.iter().map(|(member, known)| Ok((MemberId(from_hex(member)?), from_hex(known)?))).collect()
        };
        Ok(Content {
            peers: parse(self.incarnations)?,
            cohort: parse(self.cohort)?,
            seen_cluster: self.seen_cluster,
            roster: self.roster.map(StoredRoster::roster).transpose()?,
            departed: self.departed,
        })
    }
}

impl StoredRoster {
    fn of(roster: &Roster) -> Self {
        let members = roster.members.iter().map(|(member, urls)| (format!("{:x}", member.0), urls.clone())).collect();
        Self { index: roster.index.0, members }
    }

    fn roster(self) -> Result<Roster, SealError> {
        let members = self.members.into_iter().map(|(member, urls)| Ok((MemberId(from_hex(&member)?), urls)));
        Ok(Roster { index: LogIndex(self.index), members: members.collect::<Result<_, SealError>>()? })
    }
}
