//! Applies membership changes to the member table and Raft's configuration in one batch.
//!
//! A command that changes Raft's configuration is valid only in a conf change entry ([`Committed::membership`]). Raft
//! waits for the result, so every such entry yields a [`Reconfigured`], even if nothing changes.
//!
//! A member added as a voter is a Raft learner until it joins. Clients see an unstarted voter, as in etcd, but the
//! quorum does not depend on it. It becomes a voter when its first data directory claims the ID.
//!
//! The checks, their order and their errors follow etcd. The command carries any input that depends on member settings
//! or leader state: `strict` asks that enough started voters remain for a quorum, and `not_ready` says that a learner
//! has not caught up.
//!
//! [`Work`] is the entry that is being applied. Each command here is one operation, between `begin_op` and `end_op`.
//! The operation is *due* unless an earlier attempt has executed it, as when a client retries a request.

use bytes::Bytes;
use conclave_storage::{engine, types::MemberId};
use conclave_wire::conclave::raft::v1::{self as entry, command::Kind};

use super::{Reconfigured, Reply, work::Work};
use crate::{
    error::Error,
    members::{self, Change, Configuration, Joined, Member, Members},
};

/// Validates and applies a command that changes Raft's configuration.
pub(super) fn reconfigure(work: &mut Work<'_>, kind: &Kind) -> Result<Reply, Error> {
    if work.begin_op().is_due() {
        // Reject the command outside a conf change entry, where Raft would not see it.
        if !work.is_conf_change() {
            return Err(Error::NotCapable);
        }

        let members = members::all(work.read());
        let change = match kind {
            Kind::MemberAdd(r) => check_add(work, &members, r)?,
            Kind::MemberRemove(r) => check_remove(&members, r)?,
            Kind::MemberPromote(r) => check_promote(&members, r)?,
            Kind::MemberReplace(r) => check_replace(&members, r)?,
            Kind::MemberJoin(r) => {
                if check_claim(&members, r)? == Claim::Repeated {
                    work.end_op();
                    return Ok(member_list(work));
                }
                Change::Voter(MemberId(r.id))
            }
            _ => unreachable!("only membership commands reach this function"),
        };

        let before = configuration(work);
        // The leader proposes one change at a time, and none during a joint configuration.
        let after = before.after(change).ok_or(Error::Unhealthy)?;
        apply_change(work, &members, kind, change);
        work.reconfigured = Some(Reconfigured { change: Some(change), conf_state: after.encode() });
    }
    work.end_op();
    Ok(member_list(work))
}

fn configuration(work: &Work<'_>) -> Configuration {
    Configuration::decode(work.conf_state())
        .unwrap_or_else(|| engine::fatal("reading the Raft configuration", "the value is corrupt"))
}

fn find(members: &Members, id: u64) -> Result<&Member, Error> {
    // As in etcd, a removed ID is also reported as not found.
    members.get(MemberId(id)).ok_or(Error::MemberNotFound)
}

fn check_add(work: &Work<'_>, members: &Members, r: &entry::MemberAdd) -> Result<Change, Error> {
    let id = MemberId(r.id);
    if r.strict && !r.learner && !members::may_add_voter(members) {
        return Err(Error::MemberNotEnoughStarted);
    }
    if members::is_removed(work.read(), id) || id == MemberId(0) {
        return Err(Error::MemberNotFound);
    }
    if members.iter().any(|member| member.id == id) {
        return Err(Error::MemberExist);
    }
    if members::is_url_in_use(members.iter(), id, &r.peer_urls) {
        return Err(Error::PeerURLExist);
    }

    // Learners and read replicas have separate limits.
    let learners = members.iter().filter(|member| member.learner && member.read_replica == r.read_replica).count();
    if r.learner && learners >= r.max_learners as usize {
        return Err(if r.read_replica { Error::TooManyReadReplicas } else { Error::TooManyLearners });
    }

    // A voter gets its vote only when it joins, so a quorum never waits for an unstarted member.
    Ok(Change::Learner(id))
}

fn check_remove(members: &Members, r: &entry::MemberRemove) -> Result<Change, Error> {
    let member = find(members, r.id)?;
    // The listed voters include those that were added but have not joined, as in etcd.
    let is_last = !members.listed_voters().has_other_than(member.id);
    // Never remove the last voter: no member could be added afterwards.
    if !member.learner && (is_last || (r.strict && !members::may_remove_voter(members, member.id))) {
        return Err(Error::MemberNotEnoughStarted);
    }
    Ok(Change::Remove(member.id))
}

fn check_promote(members: &Members, r: &entry::MemberPromote) -> Result<Change, Error> {
    let member = find(members, r.id)?;
    if member.read_replica {
        return Err(Error::ReadReplicaCannotVote);
    }
    if r.not_ready {
        return Err(Error::LearnerNotReady);
    }
    if r.strict && !members::may_promote(members) {
        return Err(Error::MemberNotEnoughStarted);
    }
    if !member.learner {
        return Err(Error::MemberNotLearner);
    }
    Ok(Change::Voter(member.id))
}

fn check_replace(members: &Members, r: &entry::MemberReplace) -> Result<Change, Error> {
    let old = find(members, r.old)?;
    let new = find(members, r.new)?;
    if new.read_replica {
        return Err(Error::ReadReplicaCannotVote);
    }
    if !new.learner || old.learner {
        return Err(Error::MemberNotLearner);
    }
    if r.not_ready {
        return Err(Error::LearnerNotReady);
    }
    Ok(Change::Replace { old: old.id, new: new.id })
}

/// Applies the change to the member table. A replaced voter stays in it until the joint configuration ends.
fn apply_change(work: &mut Work<'_>, members: &Members, kind: &Kind, change: Change) {
    work.members_changed = true;
    match (kind, change) {
        (Kind::MemberAdd(r), _) => {
            let id = MemberId(r.id);
            let peer_urls = r.peer_urls.clone();
            let member = Member {
                learner: r.learner,
                read_replica: r.learner && r.read_replica,
                joined: Joined::Unclaimed,
                ..Member::initial(id, peer_urls)
            };
            members::put(work.batch(), &member);
        }
        (Kind::MemberJoin(r), _) => record_join(work, members, r),
        (_, Change::Remove(id)) => members::remove(work.batch(), id),
        (_, Change::Voter(id) | Change::Replace { new: id, .. }) => {
            let member = members.get(id).expect("the check of the command found this member");
            members::put(work.batch(), &Member { learner: false, ..member.clone() });
        }
        _ => unreachable!("each command makes a change of its own kind"),
    }
}

/// Leaves the joint configuration and removes the outgoing voters.
pub(super) fn leave_joint_configuration(work: &mut Work<'_>) {
    let before = configuration(work);
    let Some(after) = before.after(Change::Leave) else { return };
    for gone in before.members().difference(&after.members()) {
        members::remove(work.batch(), *gone);
        work.members_changed = true;
    }
    work.reconfigured = Some(Reconfigured { change: Some(Change::Leave), conf_state: after.encode() });
}

/// Updates a member's peer URLs. Raft is not involved.
pub(super) fn update(work: &mut Work<'_>, r: &entry::MemberUpdate) -> Result<Reply, Error> {
    if work.begin_op().is_due() {
        let members = members::all(work.read());
        let member = find(&members, r.id)?;
        if members::is_url_in_use(members.iter(), member.id, &r.peer_urls) {
            return Err(Error::PeerURLExist);
        }
        members::put(work.batch(), &Member { peer_urls: r.peer_urls.clone(), ..member.clone() });
        work.members_changed = true;
    }
    work.end_op();
    Ok(member_list(work))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Claim {
    /// No data directory had the member ID yet.
    First,
    /// The same directory already has the ID, so nothing changes.
    Repeated,
}

/// Checks a data directory's claim to a member ID. The first claim wins, and repeating it is idempotent.
///
/// The *incarnation* is a random number that identifies the directory.
fn check_claim(members: &Members, r: &entry::MemberJoin) -> Result<Claim, Error> {
    let member = find(members, r.id)?;
    match member.joined {
        // A learner is claimed as a voter, or a voter as a learner, so the proposer saw an outdated member table.
        Joined::Unclaimed if member.learner == r.voter => Err(Error::Unhealthy),
        Joined::Unclaimed if r.incarnation != 0 => Ok(Claim::First),
        Joined::As(incarnation) if incarnation == r.incarnation => Ok(Claim::Repeated),
        // The ID belongs to another directory or to an initial member, or the claim names no directory.
        _ => Err(Error::MemberExist),
    }
}

fn record_join(work: &mut Work<'_>, members: &Members, r: &entry::MemberJoin) {
    let member = members.get(MemberId(r.id)).expect("`check_claim` found this member");
    members::put(work.batch(), &Member { joined: Joined::As(r.incarnation), ..member.clone() });
    work.members_changed = true;
}

/// Records that a learner has joined. Raft's configuration has included it since it was added. A voter's join changes
/// that configuration, so [`reconfigure`] handles it instead.
pub(super) fn join_as_learner(work: &mut Work<'_>, r: &entry::MemberJoin) -> Result<Reply, Error> {
    if work.begin_op().is_due() {
        let members = members::all(work.read());
        if check_claim(&members, r)? == Claim::First {
            record_join(work, &members, r);
        }
    }
    work.end_op();
    Ok(member_list(work))
}

/// Records the name and client URLs that a member announces for itself.
pub(super) fn publish(work: &mut Work<'_>, r: &entry::MemberPublish) -> Result<Reply, Error> {
    if work.begin_op().is_due() {
        let mut member = members::get(work.read(), MemberId(r.id)).ok_or(Error::MemberNotFound)?;
        member.name.clone_from(&r.name);
        member.client_urls.clone_from(&r.client_urls);
        members::put(work.batch(), &member);
        work.members_changed = true;
    }
    work.end_op();
    Ok(Reply::Done)
}

fn member_list(work: &Work<'_>) -> Reply {
    Reply::Members(members::all(work.read()).into_list())
}

/// Returns the result of a conf change entry that changed nothing.
pub(super) fn unchanged(conf_state: &Bytes) -> Reconfigured {
    Reconfigured { change: None, conf_state: conf_state.clone() }
}
