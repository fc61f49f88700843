//! Sums up the replies to this member's handshakes. The server watches the result, and exits if a peer reports that
//! this member was removed or has lost its data.
//!
//! An *incarnation* is the random ID of a data directory. Each member records the incarnations of its peers.

use std::collections::BTreeSet;

use conclave_storage::types::MemberId;

/// Whether the other members have accepted this member's data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandshakeStatus {
    /// These members have not replied yet.
    Waiting(BTreeSet<MemberId>),
    /// All have replied, and none has recorded a different incarnation.
    All,
    /// A peer has recorded a different incarnation: this member's disk was wiped or replaced, so its earlier promises
    /// are lost.
    Emptied { by: MemberId, known: u64 },
    /// A peer reports that this member was removed. This is permanent.
    Removed { by: MemberId },
}

/// Collects handshake replies. Does no I/O, so the simulator can use it too.
#[derive(Clone, Debug)]
pub struct Handshakes(HandshakeStatus);

impl Handshakes {
    /// `others` are the members that must reply.
    #[must_use]
    pub fn new(others: BTreeSet<MemberId>) -> Self {
        Self(if others.is_empty() { HandshakeStatus::All } else { HandshakeStatus::Waiting(others) })
    }

    #[must_use]
    pub fn state(&self) -> &HandshakeStatus {
        &self.0
    }

    /// Records that a peer admitted this member. This stays valid, because the peer has persisted the incarnation.
    pub fn accepted(&mut self, by: MemberId) {
        if let HandshakeStatus::Waiting(others) = &mut self.0 {
            others.remove(&by);
            if others.is_empty() {
                self.0 = HandshakeStatus::All;
            }
        }
    }

    /// Records that a peer knows a different incarnation of this member. Later replies cannot undo this.
    pub fn emptied(&mut self, by: MemberId, known: u64) {
        if !matches!(self.0, HandshakeStatus::Emptied { .. } | HandshakeStatus::Removed { .. }) {
            self.0 = HandshakeStatus::Emptied { by, known };
        }
    }

    /// Records that a peer reported this member as removed.
    pub fn removed(&mut self, by: MemberId) {
        if !matches!(self.0, HandshakeStatus::Emptied { .. } | HandshakeStatus::Removed { .. }) {
            self.0 = HandshakeStatus::Removed { by };
        }
    }
}
