//! Two concurrent operators that make valid and invalid changes. They add, promote, replace, update and remove members
//! (including the leader), raise and clear alarms, start downgrades, and change permissions (`users`). They avoid only
//! the mistake that the server cannot detect: removing a member that is needed because others lost their disks.

use std::collections::BTreeSet;

use conclave_state::members::{Member, READ_REPLICA_LEVEL};
use conclave_storage::{engine::MemoryEngine, types::MemberId};
use conclave_wire::conclave::raft::v1::{self as entry, command::Kind};
use rand::RngExt;

use super::{
    clients::{ClientRequest, Pending, Requester},
    machine::{Lifecycle, Machine},
    observation::{Call, Observation},
    schedule::Task,
    world::World,
};

pub(super) const OPERATORS: usize = 2;
/// Maximum cluster size, because checking all disks dominates the run time.
const MAX_MEMBERS: usize = 7;
/// The members' `--max-learners`.
const MAX_LEARNERS: u32 = 2;

/// The operators' state.
#[derive(Default)]
pub(super) struct Operators {
    pub(super) busy: [bool; OPERATORS],
    /// Members whose removal was requested. It may take effect long after a timeout.
    leaving: BTreeSet<MemberId>,
    /// The last member whose removal was requested while it led. It transfers leadership before the removal commits.
    pub(super) leaving_leader: Option<MemberId>,
}

impl World {
    /// Runs an operator's next action.
    pub(super) fn operate(&mut self, operator: usize) {
        let again = self.rng.random_range(0..=self.options.change_ms * 2_000);
        self.schedule.after(again, Task::Operate(operator));
        let serving = self.serving();
        if self.operators.busy[operator] || serving.is_empty() {
            return;
        }
        let member = serving[self.rng.random_range(0..serving.len())];
        if self.rng.random_ratio(1, 5) && !self.healing {
            return self.list_members(operator, member);
        }
        let command = match () {
            () if self.healing => self.clear_an_alarm(),
            () if self.works_on_absence() => self.advance_absence(),
            () if self.options.users && self.rng.random() => Some(self.change_permissions()),
            () => self.finalize_upgrade().or_else(|| self.pick_change()),
        };
        let Some(command) = command else { return };
        let op = self.number();
        self.observe(&Observation::Called(op, Call::Write { unique: None }));
        self.operators.busy[operator] = true;
        self.propose_as(Requester::Operator(operator), member, op, command);
    }

    fn list_members(&mut self, operator: usize, member: usize) {
        let op = self.number();
        self.observe(&Observation::Called(op, Call::Members));
        self.operators.busy[operator] = true;
        self.submit(Pending { by: Requester::Operator(operator), member, query: ClientRequest::Members { op } });
    }

    /// With a quota, the members must clear their alarms themselves.
    fn clear_an_alarm(&mut self) -> Option<Kind> {
        let (kind, member) =
            *self.checker.committed().last()?.alarms.first().filter(|_| self.quota_bytes().is_none())?;
        Some(Kind::Alarm(entry::Alarm { r#type: kind, member, raised: false }))
    }

    fn finalize_upgrade(&self) -> Option<Kind> {
        let table = self.checker.committed().table();
        let level = table.level_of_voters()?;
        (self.options.levels && level > table.agreed.level).then_some(Kind::AgreedLevel(entry::AgreedLevel { level }))
    }

    fn pick_change(&mut self) -> Option<Kind> {
        // Wait until all initial members have run. One that first starts after a change would need different flags.
        if !self.options.changes || !self.initial_members_have_run() || self.rng.random_ratio(1, 10) {
            return self.alarm_or_version();
        }
        let members = self.checker.committed().table().list();
        let full = members.len() >= MAX_MEMBERS;
        if let Some(change) = self.change_towards_situation(&members, full) {
            return Some(change);
        }
        match self.rng.random_range(0..100) {
            0..25 if !full => Some(self.add(true)),
            0..40 if !full => Some(self.add(false)),
            0..60 => {
                let id = self.one_of(&members, |member| member.learner)?;
                Some(Kind::MemberPromote(entry::MemberPromote { id: id.0, strict: true, not_ready: false }))
            }
            60..75 => self.replace(&members),
            75..83 => self.one_of(&members, |_| true).map(|id| self.update_member(id, &members)),
            _ => self.remove(&members),
        }
    }

    fn alarm_or_version(&mut self) -> Option<Kind> {
        if !self.options.alarms {
            return None;
        }
        let alarms = self.checker.committed().last().map(|last| last.alarms.clone()).unwrap_or_default();
        Some(match self.rng.random_range(0..10) {
            0 => Kind::Downgrade(entry::Downgrade { enabled: true, major: 3, minor: self.rng.random_range(5..8) }),
            1..3 => Kind::Downgrade(entry::Downgrade::default()),
            3 if self.rng.random_ratio(1, 4) => {
                Kind::Alarm(entry::Alarm { r#type: 2, member: self.rng.random_range(1..4), raised: true })
            }
            _ => {
                let (kind, member) = *alarms.first()?;
                Kind::Alarm(entry::Alarm { r#type: kind, member, raised: false })
            }
        })
    }

    /// Picks a matching member, or occasionally any member to exercise error paths.
    fn one_of(&mut self, members: &[Member], wanted: impl Fn(&Member) -> bool) -> Option<MemberId> {
        let any = self.rng.random_ratio(1, 10);
        let fit: Vec<_> = members.iter().filter(|member| any || wanted(member)).map(|member| member.id).collect();
        (!fit.is_empty()).then(|| fit[self.rng.random_range(0..fit.len())])
    }

    pub(super) fn add(&mut self, learner: bool) -> Kind {
        let again = self.rng.random_ratio(1, 20);
        let has_replicas = self.checker.committed().table().agreed.level >= READ_REPLICA_LEVEL;
        let read_replica = learner && has_replicas && self.rng.random_ratio(1, 3);
        let index = if again { self.rng.random_range(0..self.machines.len()) } else { self.new_machine() };
        let machine = &self.machines[index];
        let peer_urls = machine.lifecycle.listens.clone();
        Kind::MemberAdd(entry::MemberAdd {
            id: machine.id.0,
            peer_urls,
            learner,
            read_replica,
            max_learners: MAX_LEARNERS,
            strict: true,
        })
    }

    /// Returns an empty machine that starts after a random delay.
    fn new_machine(&mut self) -> usize {
        let table = self.checker.committed().table();
        let is_free = |machine: &Machine| {
            let known = table.members.contains_key(&machine.id) || table.removed.contains(&machine.id);
            machine.lifecycle.is_new_member && !known && !machine.is_out()
        };
        if let Some(free) = self.machines.iter().position(is_free) {
            return free;
        }
        let index = self.machines.len();
        let rate = if self.options.drift { self.rng.random_range(800..=1_200) } else { 1_000 };
        let engine = MemoryEngine::new(self.rng.random());
        let mut machine = Machine::new(MemberId(index as u64 + 1), self.cluster, engine, rate);
        machine.lifecycle = Lifecycle { is_new_member: true, ..machine.lifecycle };
        self.machines.push(machine);
        let delay = self.rng.random_range(0..5_000_000);
        self.schedule.after(delay, Task::Start(index));
        index
    }

    fn remove(&mut self, members: &[Member]) -> Option<Kind> {
        let wanted = match self.leader {
            Some(leader) if self.rng.random_bool(0.4) => leader,
            _ => self.one_of(members, |_| true)?,
        };
        self.remove_member(wanted)
    }

    pub(super) fn remove_member(&mut self, wanted: MemberId) -> Option<Kind> {
        self.may_leave(wanted).then(|| {
            self.operators.leaving.insert(wanted);
            if self.leader == Some(wanted) {
                self.operators.leaving_leader = Some(wanted);
            }
            Kind::MemberRemove(entry::MemberRemove { id: wanted.0, strict: true })
        })
    }

    fn replace(&mut self, members: &[Member]) -> Option<Kind> {
        let old = match self.leader {
            Some(leader) if self.rng.random_bool(0.4) => leader,
            _ => self.one_of(members, |member| !member.learner)?,
        };
        let new = self.one_of(members, |member| member.learner)?;
        self.replace_voter(old, new)
    }

    pub(super) fn replace_voter(&mut self, old: MemberId, new: MemberId) -> Option<Kind> {
        (old != new && self.may_leave(old)).then(|| {
            self.operators.leaving.insert(old);
            Kind::MemberReplace(entry::MemberReplace { old: old.0, new: new.0, not_ready: false })
        })
    }

    /// Gives a member a new peer URL, on which it also listens.
    pub(super) fn update_member(&mut self, id: MemberId, members: &[Member]) -> Kind {
        let number = self.number();
        let listens = &mut self.machines[Self::index_of(id)].lifecycle.listens;
        let url = format!("http://m{id}.{number}:2380");
        // A member that has not joined is identified by its URLs, so keep them.
        let joined = members.iter().any(|member| member.id == id && member.has_started());
        let peer_urls = if joined { vec![url.clone()] } else { listens.clone() };
        if joined {
            listens.push(url);
        }
        Kind::MemberUpdate(entry::MemberUpdate { id: id.0, peer_urls })
    }

    /// Returns whether the cluster survives this removal and all pending ones.
    fn may_leave(&mut self, id: MemberId) -> bool {
        self.spare(Some(id)).is_some_and(|spare| self.lost(Some(id)) <= spare)
    }

    /// Returns how many members may lose data, assuming that `also` and all pending removals leave. `None` means no
    /// voter would remain.
    pub(super) fn spare(&mut self, also: Option<MemberId>) -> Option<usize> {
        let table = self.checker.committed().table();
        self.operators.leaving.retain(|id| table.members.contains_key(id));
        let goes = |id: &MemberId| also == Some(*id) || self.operators.leaving.contains(id);
        let stay = table.config.voters.iter().filter(|id| !goes(id)).count();
        stay.checked_sub(1).map(|others| others / 2)
    }

    /// Counts the members that have lost data.
    pub(super) fn lost(&self, but: Option<MemberId>) -> usize {
        let table = self.checker.committed().table();
        let lost = |machine: &&Machine| machine.before_loss.is_some() || machine.disk_failing;
        let members = self.machines.iter().filter(|machine| table.members.contains_key(&machine.id));
        members.filter(lost).filter(|machine| but != Some(machine.id)).count()
    }
}
