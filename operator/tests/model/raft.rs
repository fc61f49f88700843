//! Models membership, data and leadership. Clients write continuously, so a stopped member falls behind immediately.

use std::collections::BTreeMap;

use conclave_operator::plan::{ClusterId, MemberId, Serial};

#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Raft {
    pub(crate) cluster: ClusterId,
    pub(crate) leader: Option<MemberId>,
    pub(crate) members: BTreeMap<MemberId, Member>,
    /// IDs are never reused.
    pub(crate) next: u64,
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Member {
    pub(crate) serial: Serial,
    pub(crate) voter: bool,
    pub(crate) read_replica: bool,
    /// A disk has its id.
    pub(crate) started: bool,
    /// The member is running and reachable.
    pub(crate) alive: bool,
    /// The member has been unreachable for longer than the planner's timeout.
    pub(crate) long_silent: bool,
    /// It has everything that was acknowledged.
    pub(crate) intact: bool,
}

impl Raft {
    pub(crate) fn of_one(cluster: ClusterId, serial: Serial, id: u64) -> Self {
        let only = Member {
            serial,
            voter: true,
            read_replica: false,
            started: true,
            alive: false,
            long_silent: false,
            intact: true,
        };
        Self { cluster, leader: None, members: BTreeMap::from([(MemberId(id), only)]), next: id + 1 }
    }

    pub(crate) fn find(&self, serial: Serial) -> Option<MemberId> {
        self.members.iter().find(|(_, member)| member.serial == serial).map(|(id, _)| *id)
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = (MemberId, &Member)> {
        self.members.iter().filter(|(_, member)| member.voter).map(|(id, member)| (*id, member))
    }

    pub(crate) fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Returns the leader's response to `CanStop` if the member `stays`, and otherwise to `CanRemove`.
    pub(crate) fn can_miss(&self, id: MemberId, stays: bool) -> Result<(), String> {
        let Some(member) = self.members.get(&id).filter(|member| member.voter) else { return Ok(()) };
        let among = self.voters().count() - usize::from(!stays);
        let healthy = self.voters().filter(|(other, voter)| *other != id && voter.alive && voter.intact).count();
        let enough = among > 0 && healthy > among / 2;
        if enough { Ok(()) } else { Err(format!("{} is needed", member.serial)) }
    }

    /// Elects a leader and lets clients write.
    ///
    /// # Errors
    /// Fails if a majority runs but none of its members has the acknowledged writes.
    pub(crate) fn settle(&mut self) -> Result<(), String> {
        for member in self.members.values_mut() {
            member.long_silent &= !member.alive;
        }
        let quorum = self.quorum();
        let alive = self.voters().filter(|(_, member)| member.alive).count();
        let is_leader =
            |(id, member): &(MemberId, &Member)| member.alive && member.intact && self.leader.is_none_or(|l| l == *id);
        let stays = self.voters().find(is_leader).map(|(id, _)| id);
        let anyone = || self.voters().find(|(_, member)| member.alive && member.intact).map(|(id, _)| id);
        self.leader = if alive >= quorum { stays.or_else(anyone) } else { None };
        if alive >= quorum && self.leader.is_none() {
            return Err("what was acknowledged is lost: a majority is there, and nobody in it has it".to_owned());
        }
        if self.voters().filter(|(_, member)| member.alive && member.intact).count() >= quorum {
            self.members.values_mut().for_each(|member| member.intact &= member.alive);
        }
        Ok(())
    }
}
