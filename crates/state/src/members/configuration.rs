//! Computes the Raft configuration (voters, learners and outgoing voters) stored with the applied index.
//!
//! The stored value is derived only from the entry that changes it, so every member writes the same value in that
//! entry's batch. raft-rs keeps a copy in memory, receives the change afterwards and must reach the same result
//! (asserted in `raft::driver`; `configuration_changes_match_raft_rs` in `raft::core` tests random changes).
//!
//! The encoding is raft-rs's `ConfState`, always written with sorted, unpacked lists.

use std::collections::BTreeSet;

use bytes::{Buf, Bytes, BytesMut};
use conclave_storage::types::MemberId;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field};

// The field numbers of `ConfState`.
const VOTERS_FIELD: u32 = 1;
const LEARNERS_FIELD: u32 = 2;
const OUTGOING_FIELD: u32 = 3;
const LEARNERS_NEXT_FIELD: u32 = 4;
const AUTO_LEAVE_FIELD: u32 = 5;

/// A Raft membership configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configuration {
    voters: BTreeSet<MemberId>,
    learners: BTreeSet<MemberId>,
    /// Voters of the old configuration. While there are any, both majorities are required.
    outgoing: BTreeSet<MemberId>,
    /// Outgoing voters that stay as learners. Part of Raft's format, but never produced here.
    learners_next: BTreeSet<MemberId>,
    /// Whether the leader leaves the joint configuration automatically.
    auto_leave: bool,
}

/// One step from a configuration to the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a voter or promotes a learner.
    Voter(MemberId),
    /// Adds a learner.
    Learner(MemberId),
    Remove(MemberId),
    /// Promotes a learner and removes a voter, through a joint configuration that the leader leaves automatically.
    Replace {
        old: MemberId,
        new: MemberId,
    },
    /// Leaves the joint configuration.
    Leave,
}

impl Configuration {
    /// Creates the configuration of a new cluster.
    #[must_use]
    pub fn of_voters(voters: &[MemberId]) -> Self {
        Self { voters: voters.iter().copied().collect(), ..Self::default() }
    }

    /// Returns whether both the old and the new majority are required.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns the voters of the incoming configuration.
    #[must_use]
    pub fn voters(&self) -> &BTreeSet<MemberId> {
        &self.voters
    }

    #[must_use]
    pub fn learners(&self) -> &BTreeSet<MemberId> {
        &self.learners
    }

    /// Returns the old voters of a joint configuration.
    #[must_use]
    pub fn outgoing(&self) -> &BTreeSet<MemberId> {
        &self.outgoing
    }

    /// Returns all voters, learners and outgoing voters.
    #[must_use]
    pub fn members(&self) -> BTreeSet<MemberId> {
        [&self.voters, &self.learners, &self.outgoing].into_iter().flatten().copied().collect()
    }

    /// Returns the configuration after `change`, or `None` if the change is invalid: the member already exists or is
    /// missing, no voter would remain, or a joint configuration must be left first.
    #[must_use]
    pub fn after(&self, change: Change) -> Option<Self> {
        // In a joint configuration, `Leave` is the only valid change. In any other configuration, `Leave` is invalid.
        if self.is_joint() != (change == Change::Leave) {
            return None;
        }

        let mut next = self.clone();
        let is_valid = match change {
            Change::Voter(member) => {
                next.learners.remove(&member);
                next.voters.insert(member)
            }
            Change::Learner(member) => {
                if next.voters.contains(&member) {
                    return None;
                }
                next.learners.insert(member)
            }
            Change::Remove(member) => {
                let was_voter = next.voters.remove(&member);
                let was_learner = next.learners.remove(&member);
                was_voter || was_learner
            }
            Change::Replace { old, new } => {
                next.outgoing.clone_from(&self.voters);
                let old_was_voter = next.voters.remove(&old);
                let new_was_learner = next.learners.remove(&new);
                next.voters.insert(new);
                next.auto_leave = true;
                old_was_voter && new_was_learner
            }
            Change::Leave => {
                next.outgoing.clear();
                next.learners.append(&mut next.learners_next);
                next.auto_leave = false;
                true
            }
        };
        (is_valid && !next.voters.is_empty()).then_some(next)
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        for (field, list) in [
            (VOTERS_FIELD, &self.voters),
            (LEARNERS_FIELD, &self.learners),
            (OUTGOING_FIELD, &self.outgoing),
            (LEARNERS_NEXT_FIELD, &self.learners_next),
        ] {
            for member in list {
                encode_key(field, WireType::Varint, &mut out);
                encode_varint(member.0, &mut out);
            }
        }
        if self.auto_leave {
            encode_key(AUTO_LEAVE_FIELD, WireType::Varint, &mut out);
            encode_varint(1, &mut out);
        }
        out.freeze()
    }

    /// Returns `None` if the bytes are not a valid `ConfState`.
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut decoded = Self::default();
        while bytes.has_remaining() {
            let (field, wire) = decode_key(&mut bytes).ok()?;
            if field > AUTO_LEAVE_FIELD {
                skip_field(wire, field, &mut bytes, DecodeContext::default()).ok()?;
                continue;
            }

            // Protobuf allows a list to be packed or not.
            let mut numbers = Vec::new();
            match wire {
                WireType::Varint => numbers.push(decode_varint(&mut bytes).ok()?),
                WireType::LengthDelimited => {
                    let len = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
                    let (mut packed, rest) = bytes.split_at_checked(len)?;
                    bytes = rest;
                    while packed.has_remaining() {
                        numbers.push(decode_varint(&mut packed).ok()?);
                    }
                }
                _ => return None,
            }

            let list = match field {
                VOTERS_FIELD => &mut decoded.voters,
                LEARNERS_FIELD => &mut decoded.learners,
                OUTGOING_FIELD => &mut decoded.outgoing,
                LEARNERS_NEXT_FIELD => &mut decoded.learners_next,
                // Only `AUTO_LEAVE_FIELD` is left.
                _ => {
                    decoded.auto_leave = numbers.last() == Some(&1);
                    continue;
                }
            };
            list.extend(numbers.into_iter().map(MemberId));
        }
        Some(decoded)
    }
}
