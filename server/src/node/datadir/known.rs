//! The `known-peers` file, which records each peer's incarnation. It has a first line `conclave-known-peers FORMAT
//! CRC32C`, then JSON.
//!
//! A member that returns with a different incarnation has lost its data directory, including its votes and
//! acknowledgements. Each peer durably records the incarnation before accepting any of those, so every peer that could
//! be misled detects the loss.

use std::{collections::BTreeMap, io};

use serde::{Deserialize, Serialize};

use super::{
    IdentityError,
    sealed::{Sealed, Unsealed, from_hex},
};
use crate::{node::log::LogIo, types::MemberId};

/// Maximum peers recorded, far more than Raft can serve. Further ones are rejected.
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

/// The recorded incarnations. A change is durable before it takes effect.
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
    /// Loads the file. The set is empty if there is none.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid.
    pub fn open(io: Io) -> Result<Self, IdentityError> {
        let read =
            FILE.read::<Stored>(&io).and_then(|stored| stored.map_or_else(|| Ok(BTreeMap::new()), Stored::peers));
        let peers = read.map_err(|error| match error {
            Unsealed::Failed(source) => IdentityError::Failed("read its `known-peers` file", source),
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

    /// Durably records a new peer's incarnation.
    ///
    /// # Errors
    /// Fails if the file cannot be written. The peer is then not recorded, and its messages must be rejected.
    ///
    /// # Panics
    /// Panics if the peer is known under a different incarnation.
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
