//! Keeps one voter down while the operators change everything that it knows about its cluster.
//!
//! 1. The cluster grows to three voters. Authentication is enabled now, or during the first absence.
//! 2. A voter stops. The others are moved or replaced, often except for one.
//! 3. That one loses its disk, and the absent voter returns with its old flags. It then knows no member that runs, and
//!    the others may need its vote.
//! 4. After a pause, the lost member is removed, and the steps repeat.

use conclave_state::members::Member;
use conclave_storage::types::MemberId;
use conclave_wire::conclave::raft::v1::{self as entry, command::Kind};
use rand::{RngExt, seq::IndexedRandom};

use super::{options::Options, schedule::Task, theme::Theme, world::World};

/// An absence ends after this time even if its changes are incomplete.
const MAX_ABSENCE_US: u64 = 40_000_000;
/// Lets the member that lost its disk start again, and meet its cluster.
const PAUSE_US: u64 = 15_000_000;

#[derive(Default)]
pub(super) struct Absences {
    current: Option<Absence>,
    paused_until_us: u64,
}

#[derive(Clone)]
struct Absence {
    absent: MemberId,
    /// The member that keeps its address, and loses its disk instead.
    doomed: Option<MemberId>,
    /// The peer URLs when the absence began.
    known: Vec<String>,
    until_us: u64,
}

impl World {
    pub(super) fn is_absent(&self, index: usize) -> bool {
        !self.healing && self.absences.current.as_ref().is_some_and(|absence| absence.absent == self.machines[index].id)
    }

    /// Decides whether an operator's next action serves an absence. The rest stay random.
    pub(super) fn works_on_absence(&mut self) -> bool {
        let Options { theme, users, changes, .. } = self.options;
        matches!(theme, Some(Theme::Absences | Theme::Restores)) && users && changes && self.rng.random_ratio(15, 16)
    }

    /// Takes the next step. Returns its request, if it needs one.
    pub(super) fn advance_absence(&mut self) -> Option<Kind> {
        if !self.initial_members_have_run() || self.schedule.now_us() < self.absences.paused_until_us {
            return None;
        }
        let members = self.checker.committed().table().list();
        let has_auth = self.checker.committed().auth().enabled;
        match self.absences.current.clone() {
            None if !has_auth && self.seed.is_multiple_of(2) => Some(self.change_permissions()),
            None => self.prepare_absence(&members),
            Some(absence) if self.schedule.now_us() > absence.until_us => {
                self.end_absence(&absence);
                None
            }
            Some(_) if !has_auth => Some(self.change_permissions()),
            Some(absence) => self.outdate_known_addresses(&absence, &members),
        }
    }

    fn prepare_absence(&mut self, members: &[Member]) -> Option<Kind> {
        if let Some(lost) = members.iter().find(|member| self.machines[Self::index_of(member.id)].is_out()) {
            return self.remove_member(lost.id);
        }
        let voters: Vec<_> = self.checker.committed().table().config.voters.iter().copied().collect();
        if voters.len() < 3 {
            return self.with_learner(members, |_, id| {
                Some(Kind::MemberPromote(entry::MemberPromote { id: id.0, strict: true, not_ready: false }))
            });
        }

        let serving = self.serving();
        if voters.iter().all(|voter| serving.contains(&Self::index_of(*voter))) {
            self.begin_absence(&voters);
        }
        None
    }

    fn begin_absence(&mut self, voters: &[MemberId]) {
        // Only an initial member can be restored again.
        let restored = self.remaining_founder().filter(|_| self.options.theme == Some(Theme::Restores));
        let doomed = restored.or_else(|| voters.choose(&mut self.rng).copied().filter(|_| self.rng.random_ratio(2, 3)));
        let others: Vec<_> = voters.iter().copied().filter(|voter| Some(*voter) != doomed).collect();
        let absent = *others.choose(&mut self.rng).expect("there are three voters");

        let until_us = self.schedule.now_us() + MAX_ABSENCE_US;
        self.absences.current = Some(Absence { absent, doomed, known: self.current_urls(), until_us });
        self.crash(Self::index_of(absent), "stops for a long absence");
    }

    fn outdate_known_addresses(&mut self, absence: &Absence, members: &[Member]) -> Option<Kind> {
        let is_known = |urls: &[String]| urls.iter().any(|url| absence.known.contains(url));
        let is_findable = |member: &&Member| {
            let machine = &self.machines[Self::index_of(member.id)];
            let is_exempt = member.id == absence.absent || Some(member.id) == absence.doomed || machine.is_out();
            !is_exempt && is_known(&machine.lifecycle.listens)
        };
        let Some(member) = members.iter().find(is_findable) else {
            self.end_absence(absence);
            return None;
        };

        if !is_known(&member.peer_urls) {
            // It has a new address, and the administrator is about to restart it there.
            None
        } else if member.learner || (self.seed / 2 + member.id.0).is_multiple_of(2) {
            Some(self.update_member(member.id, members))
        } else {
            self.with_learner(members, |world, new| world.replace_voter(member.id, new))
        }
    }

    fn end_absence(&mut self, absence: &Absence) {
        self.absences = Absences { current: None, paused_until_us: self.schedule.now_us() + PAUSE_US };
        if let Some(doomed) = absence.doomed.filter(|id| self.checker.committed().table().members.contains_key(id)) {
            self.wipe(Self::index_of(doomed));
        }
        self.trace(format_args!("the absence of m{} ends", absence.absent));
        self.schedule.after(0, Task::Start(Self::index_of(absence.absent)));
    }

    /// Makes a change that needs a running learner, or else adds one.
    fn with_learner(
        &mut self,
        members: &[Member],
        change: impl FnOnce(&mut Self, MemberId) -> Option<Kind>,
    ) -> Option<Kind> {
        match members.iter().find(|member| member.learner && !member.read_replica) {
            Some(learner) if learner.has_started() => change(self, learner.id),
            Some(_) => None,
            None => match self.add(true) {
                Kind::MemberAdd(add) => Some(Kind::MemberAdd(entry::MemberAdd { read_replica: false, ..add })),
                other => Some(other),
            },
        }
    }
}
