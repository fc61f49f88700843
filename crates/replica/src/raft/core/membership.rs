//! Encodes membership changes as log entries and passes them to Raft.
//!
//! A change is stored as raft-rs's `ConfChangeV2`, because raft-rs inspects it on the leader. That message's `context`
//! field holds Conclave's own entry. A replacement passes through a *joint configuration*, which needs majorities of
//! both the old and the new voters. To leave that, raft-rs itself proposes an empty `ConfChangeV2`.
//!
//! The state machine decides a change's outcome at apply time, and only then is Raft notified. Raft recomputes the
//! configuration, and a mismatch stops the process, since it could allow two disjoint majorities.

use bytes::Bytes;
use conclave_state::members::{Change, Configuration};
use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, MemberId},
};
use conclave_wire::conclave::raft::v1::{self as entry, command::Kind};
use protobuf::Message as _;
use raft::{StateRole, eraftpb};

use super::{Core, error::InvalidChange};
use crate::raft::quorum_check::{MemberProgress, Survey};

/// Percentage of the leader's log that a learner needs for promotion, as in etcd.
const READY_PERCENT: u128 = 90;

/// Returns the configuration change that the command requests, if any.
pub(crate) fn requested_change(command: &Kind) -> Option<Change> {
    match command {
        Kind::MemberAdd(request) => Some(Change::Learner(MemberId(request.id))),
        Kind::MemberJoin(request) if request.voter => Some(Change::Voter(MemberId(request.id))),
        Kind::MemberRemove(request) => Some(Change::Remove(MemberId(request.id))),
        Kind::MemberPromote(request) => Some(Change::Voter(MemberId(request.id))),
        Kind::MemberReplace(request) => {
            Some(Change::Replace { old: MemberId(request.old), new: MemberId(request.new) })
        }
        _ => None,
    }
}

/// Extracts Conclave's entry from a `ConfChangeV2`. Returns `None` for Raft's own entry that leaves a joint
/// configuration.
///
/// # Errors
/// Fails if the bytes are not a `ConfChangeV2`.
pub fn unwrap_change(data: &[u8]) -> Result<Option<Bytes>, InvalidChange> {
    let mut change = eraftpb::ConfChangeV2::default();
    change.merge_from_bytes(data).map_err(|error| InvalidChange(error.to_string()))?;
    if change.changes.is_empty() {
        return Ok(None);
    }
    Ok(Some(Bytes::copy_from_slice(&change.context)))
}

fn to_raft(change: Change) -> eraftpb::ConfChangeV2 {
    let single = |kind, member: MemberId| {
        let mut single = eraftpb::ConfChangeSingle::default();
        single.set_change_type(kind);
        single.node_id = member.0;
        single
    };
    use eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
    let singles = match change {
        Change::Voter(member) => vec![single(AddNode, member)],
        Change::Learner(member) => vec![single(AddLearnerNode, member)],
        Change::Remove(member) => vec![single(RemoveNode, member)],
        Change::Replace { old, new } => vec![single(AddNode, new), single(RemoveNode, old)],
        // An empty change makes Raft leave the joint configuration.
        Change::Leave => Vec::new(),
    };
    let mut out = eraftpb::ConfChangeV2::default();
    if singles.len() > 1 {
        // Use a joint configuration, which Raft leaves by itself.
        out.set_transition(eraftpb::ConfChangeTransition::Implicit);
    }
    out.set_changes(singles.into());
    out
}

/// Encodes a configuration in the canonical stored form.
fn encode_for_storage(state: &eraftpb::ConfState) -> Bytes {
    let bytes = state.write_to_bytes().expect("a message without required fields encodes");
    Configuration::decode(&bytes).expect("Raft produces a valid encoding").encode()
}

impl<Io: LogIo> Core<Io> {
    /// Returns whether this member may propose a change. It must be the leader, with no other change or leadership
    /// transfer under way. An entry of its term must also be committed, or it might not know that an earlier change is.
    pub(crate) fn may_change(&self) -> bool {
        let raft = &self.raw.raft;
        raft.state == StateRole::Leader
            && raft.commit_to_current_term()
            && !raft.has_pending_conf()
            && raft.lead_transferee.is_none()
            // There are outgoing voters only in a joint configuration.
            && raft.prs().conf().to_conf_state().voters_outgoing.is_empty()
    }

    /// Proposes the change with `data` as its context. Returns `false` if Raft rejects it for now.
    #[must_use]
    pub(crate) fn propose_change(&mut self, change: Change, data: Bytes) -> bool {
        let mut wrapped = to_raft(change);
        wrapped.context = data;
        let bytes = wrapped.write_to_bytes().expect("a message without required fields encodes");
        let mut entry = eraftpb::Entry { data: bytes.into(), ..eraftpb::Entry::default() };
        entry.set_entry_type(eraftpb::EntryType::EntryConfChangeV2);

        let mut message = eraftpb::Message::default();
        message.set_msg_type(eraftpb::MessageType::MsgPropose);
        message.from = self.raw.raft.id;
        message.set_entries(vec![entry].into());
        self.raw.raft.step(message).is_ok()
    }

    /// Passes an applied change to Raft. Returns the new configuration and, if this leader is no longer a voter, the
    /// member that should campaign.
    pub(crate) fn reconfigure(
        &mut self,
        change: Change,
        is_alive: impl Fn(MemberId) -> bool,
    ) -> (Bytes, Option<MemberId>) {
        let leading = self.raw.raft.state == StateRole::Leader;
        // The change may remove this leader. Choose a successor first, while Raft still has the followers' progress.
        let successor = if leading { self.best_successor(is_alive) } else { None };
        let state = self
            .raw
            .apply_conf_change(&to_raft(change))
            .expect("Raft and the state machine accept the same configuration changes");

        let mut candidate = None;
        // `promotable` is raft-rs's word for being a voter.
        if leading && !self.raw.raft.promotable() {
            // raft-rs would keep leading, and panic when it looks up its own progress.
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, raft::INVALID_ID);
            candidate = successor.filter(|successor| state.voters.contains(&successor.0));
        }
        self.handle_role_change();
        (encode_for_storage(&state), candidate)
    }

    /// Returns each member's progress, or `None` if this member is not the leader.
    pub(crate) fn progress(&self, due: LogIndex, is_alive: impl Fn(MemberId) -> bool) -> Option<Survey> {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            return None;
        }
        let state = raft.prs().conf().to_conf_state();
        let voters = raft.prs().conf().voters();
        let mut members: Vec<_> = raft
            .prs()
            .iter()
            .map(|(&id, progress)| MemberProgress {
                id: MemberId(id),
                voter: voters.contains(id),
                leaving: state.voters_outgoing.contains(&id) && !state.voters.contains(&id),
                matched: LogIndex(progress.matched),
                alive: id == raft.id || is_alive(MemberId(id)),
                ready: self.is_ready(MemberId(id), due) == Some(true),
                installing: self.installing.contains(&MemberId(id)),
            })
            .collect();
        members.sort_unstable_by_key(|member| member.id);
        Some(Survey { last: self.last_index(), commit: LogIndex(raft.raft_log.committed), due, members })
    }

    /// Records whether a member reports that it is installing a snapshot.
    pub(super) fn set_installing(&mut self, member: MemberId, installing: bool) {
        // This also forgets removed members.
        let known = self.raw.raft.prs();
        self.installing.retain(|other| *other != member && known.get(other.0).is_some());
        if installing {
            self.installing.insert(member);
        }
    }

    /// Returns whether a member is ready to vote, or `None` if the leader does not track it.
    ///
    /// A member installing a snapshot appears caught up, but accepts few or no entries until done. A quorum that needed
    /// it would stall (`docs/internals/decisions/cluster.md`).
    pub(crate) fn is_ready(&self, member: MemberId, due: LogIndex) -> Option<bool> {
        let raft = &self.raw.raft;
        let member_matched = raft.prs().get(member.0)?.matched;
        let leader_matched = raft.prs().get(raft.id)?.matched;
        let is_caught_up = u128::from(member_matched) * 100 >= u128::from(leader_matched) * READY_PERCENT;
        Some(is_caught_up && member_matched >= due.0 && !self.installing.contains(&member))
    }
}

/// Records in a promotion or replacement whether the learner has caught up. Only the leader knows that, but every
/// member needs it to apply the entry with the same outcome. `ready` answers as [`Core::is_ready`] does.
pub(crate) fn with_readiness(mut entry: entry::Entry, ready: impl Fn(MemberId) -> Option<bool>) -> entry::Entry {
    let not_ready = |id: u64| ready(MemberId(id)) == Some(false);
    match entry.command.as_mut().and_then(|command| command.kind.as_mut()) {
        Some(Kind::MemberPromote(request)) => request.not_ready = not_ready(request.id),
        Some(Kind::MemberReplace(request)) => request.not_ready = not_ready(request.new),
        _ => {}
    }
    entry
}

#[cfg(test)]
mod tests {
    use raft::{Changer, ProgressTracker};
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    fn apply_to_tracker(tracker: &mut ProgressTracker, change: Change) {
        let request = to_raft(change);
        let mut changer = Changer::new(tracker);
        let outcome = if request.leave_joint() {
            changer.leave_joint()
        } else if let Some(auto_leave) = request.enter_joint() {
            changer.enter_joint(auto_leave, &request.changes)
        } else {
            changer.simple(&request.changes)
        };
        let (configuration, changes) = outcome.unwrap_or_else(|error| panic!("raft refuses {change:?}: {error}"));
        tracker.apply_conf(configuration, changes, 1);
    }

    /// Every change that `Configuration` accepts gives the same result in raft-rs.
    #[test]
    fn configuration_changes_match_raft_rs() {
        let (mut accepted, mut joint) = (0, 0);
        for seed in 0..200 {
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let mut tracker = ProgressTracker::new(256);
            let mut ours = Configuration::of_voters(&[MemberId(1)]);
            apply_to_tracker(&mut tracker, Change::Voter(MemberId(1)));
            for _ in 0..100 {
                let mut member = || MemberId(rng.random_range(1..9));
                let (a, b) = (member(), member());
                let change = match rng.random_range(0..5) {
                    0 => Change::Voter(a),
                    1 => Change::Learner(a),
                    2 => Change::Remove(a),
                    3 => Change::Replace { old: a, new: b },
                    _ => Change::Leave,
                };
                let Some(after) = ours.after(change) else { continue };
                apply_to_tracker(&mut tracker, change);
                ours = after;
                accepted += 1;
                joint += u64::from(ours.is_joint());
                assert_eq!(
                    encode_for_storage(&tracker.conf().to_conf_state()),
                    ours.encode(),
                    "seed {seed}: {change:?}"
                );
            }
        }
        assert!(accepted > 5_000 && joint > 100, "{accepted} changes, {joint} of them joint");
    }

    #[test]
    fn configuration_entries_round_trip() {
        let mut wrapped = to_raft(Change::Voter(MemberId(3)));
        wrapped.context = Bytes::from_static(b"entry");
        let bytes = wrapped.write_to_bytes().expect("encodes");
        // On-disk format: a `ConfChangeV2` with one change and the entry as its context.
        assert_eq!(bytes, b"\x12\x02\x10\x03\x1a\x05entry");
        assert_eq!(unwrap_change(&bytes), Ok(Some(Bytes::from_static(b"entry"))));
        assert_eq!(unwrap_change(b""), Ok(None));
        assert!(unwrap_change(b"\xff").is_err());
    }
}
