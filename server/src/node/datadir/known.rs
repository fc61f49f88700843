//! The file `known-peers`: under which incarnation this member knows each other one. A first line
//! `conclave-known-peers FORMAT CRC32C`, then JSON for people and tools to read.
//!
//! A member that comes back with another incarnation has lost its folder, and with it every vote and acknowledgement that
//! it gave. Whoever it gave them to has its old incarnation in this file, durably, since before the first of them was let
//! through; so it is found out by everybody it could deceive.

use std::{collections::BTreeMap, io};

use serde::{Deserialize, Serialize};

use super::{
    IdentityError,
    sealed::{Sealed, Unsealed, from_hex},
};
use crate::{node::log::LogIo, types::MemberId};

/// Far more members than raft can serve; what would make the file longer is refused.
const MAX_PEERS: usize = 1024;
pub(super) const FILE: Sealed = Sealed {
    name: "known-peers",
    new_name: "known-peers.new",
    copy: Some("known-peers.copy"),
    word: "conclave-known-peers",
    format: 1,
    // A peer takes about 50 bytes.
    max_bytes: 256 * 1024,
};

/// What is remembered; each change is on disk before it counts.
#[derive(Debug)]
pub struct KnownPeers<Io: LogIo> {
    io: Io,
    peers: BTreeMap<MemberId, u64>,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    /// Both in hexadecimal.
    incarnations: BTreeMap<String, String>,
}

impl<Io: LogIo> KnownPeers<Io> {
    /// What the folder remembers; nothing if it has no such file.
    ///
    /// # Errors
    /// If there is a file that cannot be read or believed.
    pub fn open(io: Io) -> Result<Self, IdentityError> {
        let read =
            FILE.read::<Stored>(&io).and_then(|stored| stored.map_or_else(|| Ok(BTreeMap::new()), Stored::peers));
        let peers = read.map_err(|error| match error {
            Unsealed::Failed(source) => IdentityError::Failed("read its file of known peers", source),
            Unsealed::Newer(format) => IdentityError::Newer(format),
            Unsealed::Corrupt(detail) => IdentityError::CorruptPeers(detail),
        })?;
        Ok(Self { io, peers })
    }

    /// The incarnation under which a member is known.
    #[must_use]
    pub fn get(&self, member: MemberId) -> Option<u64> {
        self.peers.get(&member).copied()
    }

    /// The incarnations of all peers that this member has met.
    pub fn incarnations(&self) -> impl Iterator<Item = u64> {
        self.peers.values().copied()
    }

    /// Remembers a member that was not known, durably before it comes back.
    ///
    /// # Errors
    /// If it cannot be written; then it is not remembered, and nothing of that member may be let through.
    ///
    /// # Panics
    /// If the member is known under another incarnation: that is never forgotten.
    pub fn remember(&mut self, member: MemberId, incarnation: u64) -> io::Result<()> {
        match self.peers.get(&member) {
            Some(known) => {
                assert_eq!(*known, incarnation, "an incarnation is never replaced");
                return Ok(());
            }
            None if self.peers.len() >= MAX_PEERS => return Err(io::ErrorKind::StorageFull.into()),
            None => {}
        }
        let mut peers = self.peers.clone();
        peers.insert(member, incarnation);
        FILE.write(&self.io, &Stored::of(&peers))?;
        self.peers = peers;
        Ok(())
    }
}

impl Stored {
    fn of(peers: &BTreeMap<MemberId, u64>) -> Self {
        let hex = |(member, incarnation): (&MemberId, &u64)| (format!("{:x}", member.0), format!("{incarnation:x}"));
        Self { incarnations: peers.iter().map(hex).collect() }
    }

    fn peers(self) -> Result<BTreeMap<MemberId, u64>, Unsealed> {
        self.incarnations.iter().map(|(member, known)| Ok((MemberId(from_hex(member)?), from_hex(known)?))).collect()
    }
}
