//! Decides from the leader's view of replication whether the cluster keeps its quorum if a member is removed or
//! stopped. The functions are pure, so every case can be tested.

use conclave_state::error::Error;
use conclave_storage::types::{LogIndex, MemberId};

/// One member, as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    pub id: MemberId,
    pub voter: bool,
    /// Votes only until the joint configuration is left.
    pub leaving: bool,
    /// The last index up to which the member's log is known to match the leader's.
    pub matched: LogIndex,
    /// Has responded within an election timeout.
    pub alive: bool,
    /// It has enough of the log to be promoted.
    pub ready: bool,
    /// Is installing a snapshot, and accepts few or no entries until done, regardless of its lag.
    pub installing: bool,
}

/// All members, as the leader sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    /// The last index of the leader's log.
    pub last: LogIndex,
    pub commit: LogIndex,
    /// The last entry that every healthy member has (`driver::health`).
    pub due: LogIndex,
    /// Includes the leader.
    pub members: Vec<MemberProgress>,
}

/// The result of a quorum check, with the counts used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumCheck {
    pub healthy: usize,
    pub needed: usize,
    /// Why the operation is unsafe, or `None` if it is safe.
    pub against: Option<String>,
}

impl Survey {
    /// Returns whether the member responds and keeps up with the cluster.
    #[must_use]
    pub fn is_healthy(&self, member: &MemberProgress) -> bool {
        member.alive && !member.installing && member.matched >= self.due
    }

    fn voters(&self) -> impl Iterator<Item = &MemberProgress> {
        self.members.iter().filter(|member| member.voter && !member.leaving)
    }

    /// Checks that the member could take over leadership immediately.
    ///
    /// # Errors
    /// `BadLeaderTransferee` if it is not a voter. `Unhealthy` if it is unresponsive, lags too far or is installing a
    /// snapshot.
    pub fn may_lead(&self, id: MemberId) -> Result<(), Error> {
        let voter = self.voters().find(|voter| voter.id == id).ok_or(Error::BadLeaderTransferee)?;
        if self.is_healthy(voter) { Ok(()) } else { Err(Error::Unhealthy) }
    }

    /// Checks whether the member can be removed safely.
    #[must_use]
    pub fn can_remove(&self, id: MemberId) -> QuorumCheck {
        self.check_quorum(id, self.voters().filter(|voter| voter.id != id).count(), "removed")
    }

    /// Checks whether the member can be stopped temporarily.
    #[must_use]
    pub fn can_stop(&self, id: MemberId) -> QuorumCheck {
        self.check_quorum(id, self.voters().count(), "stopped")
    }

    /// `voters` is the number of voters after the operation.
    fn check_quorum(&self, id: MemberId, voters: usize, operation: &str) -> QuorumCheck {
        let healthy = self.voters().filter(|voter| voter.id != id && self.is_healthy(voter)).count();
        let needed = voters / 2 + 1;
        let against = match self.members.iter().find(|member| member.id == id) {
            None => Some(format!("member {:x} is not in the cluster", id.0)),
            _ if self.members.iter().any(|member| member.leaving) => {
                Some("a member is being replaced; retry when that has finished".to_owned())
            }
            Some(member) if !member.voter => None,
            Some(_) if voters == 0 || healthy < needed => Some(format!(
                "with member {:x} {operation}, {healthy} of {voters} voters would be active and up to date, and {needed} \
                 are needed",
                id.0
            )),
            Some(_) => None,
        };
        QuorumCheck { healthy, needed, against }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, matched: u64, alive: bool) -> MemberProgress {
        MemberProgress {
            id: MemberId(id),
            voter: true,
            leaving: false,
            matched: LogIndex(matched),
            alive,
            ready: true,
            installing: false,
        }
    }

    fn progress(members: Vec<MemberProgress>) -> Survey {
        Survey { last: LogIndex(5_000), commit: LogIndex(5_000), due: LogIndex(4_000), members }
    }

    #[test]
    fn stopping_or_removing_must_leave_a_quorum() {
        let three = progress(vec![member(1, 5_000, true), member(2, 5_000, true), member(3, 4_500, true)]);
        for id in [1, 2, 3] {
            assert_eq!(three.can_remove(MemberId(id)).against, None);
            assert_eq!(three.can_stop(MemberId(id)), QuorumCheck { healthy: 2, needed: 2, against: None });
        }
        assert!(three.can_stop(MemberId(4)).against.expect("unknown").contains("not in the cluster"));
        // One member is down, lagging or installing a snapshot. Only it may be removed or stopped.
        let installing = MemberProgress { installing: true, ..member(3, 5_000, true) };
        for third in [member(3, 5_000, false), member(3, 3_999, true), installing] {
            let weak = progress(vec![member(1, 5_000, true), member(2, 5_000, true), third]);
            assert_eq!(weak.can_remove(MemberId(3)), QuorumCheck { healthy: 2, needed: 2, against: None });
            assert_eq!(weak.can_stop(MemberId(3)).against, None);
            assert!(weak.can_stop(MemberId(2)).against.expect("no quorum").contains("1 of 3 voters"));
            assert!(weak.can_remove(MemberId(2)).against.is_some());
        }
    }

    #[test]
    fn only_a_healthy_caught_up_voter_may_lead() {
        let (learner, behind) = (MemberProgress { voter: false, ..member(4, 5_000, true) }, member(3, 4_000, true));
        let survey = progress(vec![member(1, 5_000, true), member(2, 5_000, false), behind, learner]);
        let request = [1, 2, 3, 4, 5].map(|id| survey.may_lead(MemberId(id)));
        let no = Err(Error::BadLeaderTransferee);
        assert_eq!(request, [Ok(()), Err(Error::Unhealthy), Ok(()), no, no]);
        let far = Survey { due: LogIndex(4_001), ..survey };
        assert_eq!(far.may_lead(MemberId(3)), Err(Error::Unhealthy));
        let installing = progress(vec![MemberProgress { installing: true, ..member(3, 5_000, true) }]);
        assert_eq!(installing.may_lead(MemberId(3)), Err(Error::Unhealthy));
    }

    #[test]
    fn the_last_voter_cannot_be_removed_despite_learners() {
        let learner = MemberProgress { voter: false, ..member(2, 0, false) };
        let one = progress(vec![member(1, 5_000, true), learner]);
        assert!(one.can_remove(MemberId(1)).against.is_some() && one.can_stop(MemberId(1)).against.is_some());
        assert_eq!(one.can_remove(MemberId(2)).against, None);
        let leaving = MemberProgress { leaving: true, ..member(3, 5_000, true) };
        let joint = progress(vec![member(1, 5_000, true), member(2, 5_000, true), leaving]);
        assert!(joint.can_stop(MemberId(2)).against.expect("not now").contains("being replaced"));
    }
}
