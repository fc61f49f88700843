//! What the leader knows of each member, and what it advises by that: whether the cluster goes on if one is removed or
//! stopped. Pure, so that every case is a test.

use super::mailbox::MAX_IN_FLIGHT;
use crate::{
    error::Error,
    types::{LogIndex, MemberId},
};

/// A voter that lacks more entries than this needs time before it can help a quorum along. At ten thousand writes a second
/// it is a tenth of one.
const CLOSE: u64 = 1_000;

/// A voter that lacks more than this would be given leadership only when it has caught up, and nobody leads until then. It
/// is what may be under way to it when all clients write as much as they may, twice.
const NEAR: u64 = 2 * MAX_IN_FLIGHT as u64;

/// One member, as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    pub id: MemberId,
    pub voter: bool,
    /// It votes only until a joint configuration is left.
    pub leaving: bool,
    pub matched: LogIndex,
    /// It has been heard of within an election timeout.
    pub alive: bool,
    /// It has enough of the log to be promoted.
    pub ready: bool,
    /// It puts an archive in, and takes few entries or none until that is done, however close it is.
    pub installing: bool,
}

/// All members, as the leader sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    pub last: LogIndex,
    pub commit: LogIndex,
    /// This one among them.
    pub members: Vec<MemberProgress>,
}

/// Whether something may be done, and by which count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    pub healthy: usize,
    pub needed: usize,
    /// None: it may be done.
    pub against: Option<String>,
}

impl Survey {
    fn is_healthy(&self, member: &MemberProgress) -> bool {
        member.alive && !member.installing && member.matched.0 + CLOSE >= self.last.0
    }

    fn voters(&self) -> impl Iterator<Item = &MemberProgress> {
        self.members.iter().filter(|member| member.voter && !member.leaving)
    }

    /// Whether leadership may be handed to the member: it would take it at once.
    ///
    /// # Errors
    /// `BadLeaderTransferee`: it has no vote. `Unhealthy`: it is silent, far behind, or puts an archive in.
    pub fn may_lead(&self, id: MemberId) -> Result<(), Error> {
        let voter = self.voters().find(|voter| voter.id == id).ok_or(Error::BadLeaderTransferee)?;
        let is_there = voter.alive && !voter.installing && voter.matched.0 + NEAR >= self.last.0;
        if is_there { Ok(()) } else { Err(Error::Unhealthy) }
    }

    /// What would be if this member were removed.
    #[must_use]
    pub fn can_remove(&self, id: MemberId) -> Advice {
        self.advise(id, self.voters().filter(|voter| voter.id != id).count(), "removed")
    }

    /// What would be if this member were stopped for a while.
    #[must_use]
    pub fn can_stop(&self, id: MemberId) -> Advice {
        self.advise(id, self.voters().count(), "stopped")
    }

    /// `voters`: as many count for the quorum then.
    fn advise(&self, id: MemberId, voters: usize, how: &str) -> Advice {
        let healthy = self.voters().filter(|voter| voter.id != id && self.is_healthy(voter)).count();
        let needed = voters / 2 + 1;
        let against = match self.members.iter().find(|member| member.id == id) {
            None => Some(format!("member {:x} is not in the cluster", id.0)),
            _ if self.members.iter().any(|member| member.leaving) => {
                Some("a member is being replaced; ask again when that is done".to_owned())
            }
            Some(member) if !member.voter => None,
            Some(_) if voters == 0 || healthy < needed => Some(format!(
                "with member {:x} {how}, {healthy} of {voters} voters would be alive and close behind, and {needed} are \
                 needed",
                id.0
            )),
            Some(_) => None,
        };
        Advice { healthy, needed, against }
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
        Survey { last: LogIndex(5_000), commit: LogIndex(5_000), members }
    }

    #[test]
    fn a_quorum_must_be_left() {
        let three = progress(vec![member(1, 5_000, true), member(2, 5_000, true), member(3, 4_500, true)]);
        for id in [1, 2, 3] {
            assert_eq!(three.can_remove(MemberId(id)).against, None);
            assert_eq!(three.can_stop(MemberId(id)), Advice { healthy: 2, needed: 2, against: None });
        }
        assert!(three.can_stop(MemberId(4)).against.expect("unknown").contains("not in the cluster"));
        // One is away, far behind, or puts an archive in: it may go, and no other one.
        let installing = MemberProgress { installing: true, ..member(3, 5_000, true) };
        for third in [member(3, 5_000, false), member(3, 3_000, true), installing] {
            let weak = progress(vec![member(1, 5_000, true), member(2, 5_000, true), third]);
            assert_eq!(weak.can_remove(MemberId(3)), Advice { healthy: 2, needed: 2, against: None });
            assert_eq!(weak.can_stop(MemberId(3)).against, None);
            assert!(weak.can_stop(MemberId(2)).against.expect("no quorum").contains("1 of 3 voters"));
            assert!(weak.can_remove(MemberId(2)).against.is_some());
        }
    }

    #[test]
    fn leadership_is_for_who_is_there() {
        let (learner, behind) = (MemberProgress { voter: false, ..member(4, 5_000, true) }, member(3, 4_000, true));
        let survey = progress(vec![member(1, 5_000, true), member(2, 5_000, false), behind, learner]);
        let asked = [1, 2, 3, 4, 5].map(|id| survey.may_lead(MemberId(id)));
        let no = Err(Error::BadLeaderTransferee);
        assert_eq!(asked, [Ok(()), Err(Error::Unhealthy), Ok(()), no, no]);
        let far = Survey { last: LogIndex(4_001 + NEAR), ..survey };
        assert_eq!(far.may_lead(MemberId(3)), Err(Error::Unhealthy));
        let installing = progress(vec![MemberProgress { installing: true, ..member(3, 5_000, true) }]);
        assert_eq!(installing.may_lead(MemberId(3)), Err(Error::Unhealthy));
    }

    #[test]
    fn the_last_one_stays_and_learners_do_not_count() {
        let learner = MemberProgress { voter: false, ..member(2, 0, false) };
        let one = progress(vec![member(1, 5_000, true), learner]);
        assert!(one.can_remove(MemberId(1)).against.is_some() && one.can_stop(MemberId(1)).against.is_some());
        assert_eq!(one.can_remove(MemberId(2)).against, None);
        let leaving = MemberProgress { leaving: true, ..member(3, 5_000, true) };
        let joint = progress(vec![member(1, 5_000, true), member(2, 5_000, true), leaving]);
        assert!(joint.can_stop(MemberId(2)).against.expect("not now").contains("being replaced"));
    }
}
