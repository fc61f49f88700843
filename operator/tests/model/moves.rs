//! The model's transitions and their effects.

use std::rc::Rc;

use conclave_operator::plan::{
    Cluster, ClusterId, Desired, Disk, DiskState, Lifecycle, MemberId, Mode, Observed, Plan, PlannedStep, Pod,
    PodState, Request, Retention, Revision, Serial, Stage, Step,
};

use super::{
    defects::Defect,
    raft::{Member, Raft},
    world::{Call, LONG_AGO_S, NEVER_READY, World, runs},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Move {
    /// The operator observes the world and takes the planner's step.
    Operate,
    /// An operator stops receiving updates from Kubernetes.
    LoseUpdates,
    /// The operator with the stale view takes a step.
    OperateOnStaleView,
    /// An operator dies with its call in flight, and another takes over.
    Die,
    /// The call of a dead operator arrives.
    Arrive,
    /// The planner's timeout passes.
    Wait,
    /// A restore's wait for the clients' locks passes.
    ExpireLocks,
    /// The desired state changes.
    ChangeDesired,
    Start(Serial),
    /// A Pod that was being deleted is gone.
    Vanish(Serial),
    CatchUp(MemberId),
    Crash(Serial),
    /// The kubelet ends a Pod for good, whether or not it had started. The Pod object stays.
    Evict(Serial),
    /// The resource loses its status. If it was `recreated`, its Pods are gone too.
    LoseStatus {
        recreated: bool,
    },
    Wipe(Serial),
    Lose(Serial),
    /// The scheduler puts a Pod on the node with this index.
    Schedule(Serial, usize),
    Drain(usize),
    Uncordon(usize),
    /// A claim is deleted under its Pod.
    DeleteClaim(Serial),
}

/// The sequence of desired states, and the injected defect.
pub(crate) struct Rules {
    pub(crate) desired_states: Vec<Desired>,
    pub(crate) defect: Option<Defect>,
}

impl Rules {
    pub(crate) fn plan(&self, observed: &Observed) -> Plan {
        self.defect.map_or_else(|| conclave_operator::plan::plan(observed), |defect| defect.plan(observed))
    }

    fn guards<'a>(&'a self, act: &'a PlannedStep) -> impl Iterator<Item = &'a conclave_operator::plan::Guard> {
        act.guards.iter().filter(|guard| self.defect.is_none_or(|defect| !defect.forgets(guard, &act.step)))
    }
}

impl World {
    /// Returns all fault-free moves, with the environment's before the operator's.
    pub(crate) fn progress(&self) -> Vec<Move> {
        let mut moves = self.scheduling();
        if self.call.is_some() {
            moves.push(Move::Arrive);
        }
        for (serial, pod) in &self.pods {
            match pod.state {
                PodState::Waiting => moves.push(Move::Start(*serial)),
                PodState::Leaving => moves.push(Move::Vanish(*serial)),
                _ => {}
            }
        }
        if let Some(raft) = self.raft.as_ref().filter(|raft| raft.leader.is_some()) {
            let behind = raft.members.iter().filter(|(_, member)| member.alive && !member.intact);
            moves.extend(behind.map(|(id, _)| Move::CatchUp(*id)));
        }
        if self.changes_left > 0 {
            moves.push(Move::ChangeDesired);
        }
        moves.push(Move::Operate);
        moves.extend(self.lock_expiry());
        if self.nodes.is_some() {
            moves.extend(self.node_returns());
        }
        moves
    }

    pub(crate) fn faults(&self) -> Vec<Move> {
        let mut moves = self.node_faults();
        if self.faults.late_calls > 0 && self.call.is_none() {
            moves.push(Move::Die);
        }
        if self.faults.old_views > 0 && self.old.is_none() {
            moves.push(Move::LoseUpdates);
        }
        if self.old.is_some() {
            moves.push(Move::OperateOnStaleView);
        }
        if self.faults.lost_statuses > 0
            && matches!(self.status.stage, Stage::Bootstrapping { .. } | Stage::Restoring(_) | Stage::Running { .. })
        {
            moves.extend([false, true].map(|recreated| Move::LoseStatus { recreated }));
        }
        if self.faults.delays > 0 {
            moves.push(Move::Wait);
        }
        for (serial, pod) in &self.pods {
            if self.faults.crashes > 0 && pod.state == PodState::Running {
                moves.push(Move::Crash(*serial));
            }
            if self.faults.evictions > 0
                && matches!(pod.state, PodState::Waiting | PodState::Running | PodState::Rejected)
            {
                moves.push(Move::Evict(*serial));
            }
        }
        for serial in self.data.iter().filter(|(_, data)| data.is_some()).map(|(serial, _)| *serial) {
            if self.faults.wipes > 0 {
                moves.push(Move::Wipe(serial));
            }
            if self.faults.losses > 0 {
                moves.push(Move::Lose(serial));
            }
        }
        moves
    }

    /// Returns the world after the move, or `None` if it has no effect.
    ///
    /// # Errors
    /// Fails if an invariant is violated.
    pub(crate) fn after(&self, step: Move, rules: &Rules) -> Result<Option<Self>, String> {
        let mut next = self.clone();
        let happened = match step {
            Move::Operate => next.operate(None, rules, false)?,
            Move::Die => next.operate(None, rules, true)?,
            Move::LoseUpdates => next.lose_updates(),
            Move::OperateOnStaleView => next.operate(self.old.as_deref(), rules, false)?,
            Move::Arrive => {
                let call = next.call.take().expect("it is in progress");
                next.arrive(&call, rules)?;
                Some(())
            }
            Move::Wait => next.wait(),
            Move::ExpireLocks => next.expire_locks(),
            Move::ChangeDesired => {
                next.desired = Rc::new(rules.desired_states[rules.desired_states.len() - next.changes_left].clone());
                next.changes_left -= 1;
                next.change_status();
                next.excuse()
            }
            Move::Start(serial) => next.start(serial)?,
            Move::Vanish(serial) => next.pods.remove(&serial).map(drop),
            Move::CatchUp(id) => {
                let member = next.raft.as_mut().and_then(|raft| raft.members.get_mut(&id));
                member.map(|member| member.intact = true)
            }
            Move::Crash(serial) => next.crash(serial),
            Move::Evict(serial) => next.evict(serial),
            Move::LoseStatus { recreated } => next.lose_status(recreated),
            Move::Wipe(serial) => next.wipe(serial),
            Move::Lose(serial) => next.lose(serial),
            Move::Schedule(serial, node) => next.schedule(serial, node),
            Move::Drain(node) => next.drain(node),
            Move::Uncordon(node) => next.nodes.as_mut().map(|nodes| nodes.all[node].open = true),
            Move::DeleteClaim(serial) => next.delete_claim(serial),
        };
        if happened.is_none() {
            return Ok(None);
        }

        next.settle()?;
        // No operator acts on an outdated status, so such a view can be dropped.
        let useful = next.old.as_ref().is_some_and(|old| old.status.version == next.status.version);
        if !useful && rules.defect != Some(Defect::OldStatus) {
            next.old = None;
        }
        Ok((next != *self).then_some(next))
    }

    fn lose_updates(&mut self) -> Option<()> {
        self.faults.old_views -= 1;
        self.old = Some(Rc::new(Observed { cluster: Cluster::Silent { since_s: LONG_AGO_S }, ..self.observe() }));
        Some(())
    }

    fn operate(&mut self, stale: Option<&Observed>, rules: &Rules, dies: bool) -> Result<Option<()>, String> {
        let live = self.observe();
        // Member status is queried directly, so it is never stale.
        let stale = stale.map(|stale| Observed { cluster: live.cluster.clone(), ..stale.clone() });
        let observed = stale.as_ref().unwrap_or(&live);
        let Plan::Act(act) = rules.plan(observed) else { return Ok(None) };
        if !rules.guards(&act).all(|guard| guard.holds(&live)) {
            return Ok(None);
        }

        let Revision { template, resources_hash } = match act.step {
            Step::CreatePod { serial, .. } if rules.defect != Some(Defect::NewestTemplateForAll) => {
                observed.revision_for(serial)
            }
            _ => observed.desired.revision(),
        };
        let lost = if let Stage::Recovering { lost, .. } = observed.status.stage { Some(lost) } else { None };
        let saw_leader = lost.and(observed.member_list()).is_some();
        let exclusions = match act.step {
            Step::CreatePod { serial, .. }
                if self.nodes.is_some() && rules.defect != Some(Defect::PlacementIgnored) =>
            {
                observed.exclusions_for(serial)
            }
            _ => None,
        };
        let call = Call {
            exclusions,
            act: *act,
            template,
            resources_hash,
            lost,
            saw_leader,
            stop_requested: self.is_stop_requested(),
            excused: false,
        };
        if dies {
            self.faults.late_calls -= 1;
            self.call = Some(call);
        } else {
            self.take(&call)?;
        }
        Ok(Some(()))
    }

    /// Delivers a late call. Only the preconditions sent with it are checked.
    fn arrive(&mut self, call: &Call, rules: &Rules) -> Result<(), String> {
        let live = self.observe();
        let holds = rules
            .guards(&call.act)
            .filter(|guard| guard.is_enforced_by(&call.act.step))
            .all(|guard| guard.holds(&live));
        if holds { self.take(call) } else { Ok(()) }
    }

    /// Applies the call if its receiver accepts it.
    fn take(&mut self, call: &Call) -> Result<(), String> {
        let had_quorum = self.has_quorum();
        match &call.act.step {
            Step::WriteStatus(status) => {
                self.status = status.clone();
                self.change_status();
            }
            Step::CreateDisk { serial, bytes, read_replica, seed } if !self.disks.contains_key(serial) => {
                let had = self.raft.as_ref().and_then(|raft| raft.members.get(&raft.find(*serial)?));
                if had.is_some_and(|member| member.started) && !call.excused {
                    return Err(format!("a new disk for {serial}, who has run on another one"));
                }
                let disk = self.create_disk(*serial, *bytes);
                (disk.read_replica, disk.seed) = (*read_replica, *seed);
            }
            Step::CreateKeptDisk { serial, bytes } if !self.disks.contains_key(serial) => {
                self.create_disk(*serial, *bytes).retained = true;
            }
            Step::ActivateDisk { serial } => self.change_disk(*serial, |disk| disk.retained = false),
            Step::MarkDisk { serial, cluster, member } => self.mark_disk(*serial, *cluster, *member),
            Step::GrowDisk { serial, bytes } => self.change_disk(*serial, |disk| disk.bytes = *bytes),
            Step::KeepDisk { serial } => self.change_disk(*serial, |disk| disk.retained = true),
            Step::DeleteDisk { serial } => self.delete_disk(*serial)?,
            Step::CreatePod { serial, mode } if !self.pods.contains_key(serial) => {
                self.create_pod(*serial, *mode, call)
            }
            Step::DeletePod { serial, force } => self.delete_pod(*serial, *force),
            Step::AddLearner { .. }
            | Step::AddReadReplica { .. }
            | Step::Promote { .. }
            | Step::Replace { .. }
            | Step::RemoveMember { .. }
            | Step::MoveLeader { .. } => {
                let before = self.tolerance();
                if let Some(raft) = self.raft.as_mut().filter(|raft| raft.leader.is_some()) {
                    raft.change(&call.act.step);
                }
                self.check_tolerance(before, call.excused)?;
            }
            Step::CreateDisk { .. }
            | Step::CreateKeptDisk { .. }
            | Step::CreatePod { .. }
            | Step::Compact { .. }
            | Step::FinalizeUpgrade => {}
        }

        if had_quorum && !self.has_quorum() && !call.stop_requested && !call.excused {
            return Err(format!("no quorum is left after: {:?} ({})", call.act.step, call.act.reason));
        }
        Ok(())
    }

    fn create_disk(&mut self, serial: Serial, bytes: u64) -> &mut Disk {
        let disk = Disk {
            stamp: self.new_stamp(serial),
            member: None,
            cluster: None,
            bytes,
            retained: false,
            read_replica: false,
            seed: false,
            other_bootstrap: false,
            disposable: false,
            state: DiskState::Intact,
            location: None,
        };
        self.data.insert(serial, None);
        self.disks.entry(serial).or_insert(disk)
    }

    fn mark_disk(&mut self, serial: Serial, cluster: ClusterId, member: MemberId) {
        let location = self.pods.get(&serial).and_then(|pod| pod.location.clone());
        self.change_disk(serial, |disk| {
            disk.cluster = Some(cluster);
            disk.member = Some(member);
            disk.seed = false;
            disk.location = location.or(disk.location.take());
        });
    }

    fn is_stop_requested(&self) -> bool {
        self.desired.lifecycle != Lifecycle::Running || !self.status.stage.serves_clients()
    }

    /// Counts the voters that are staying. A single-member cluster never has one to spare.
    fn has_quorum(&self) -> bool {
        let Some(raft) = &self.raft else { return false };
        let stays = |member: &Member| self.pods.get(&member.serial).is_some_and(|pod| pod.state == PodState::Running);
        let staying = raft.voters().filter(|(_, member)| member.alive && stays(member)).count();
        raft.voters().count() == 1 || staying >= raft.quorum()
    }

    fn create_pod(&mut self, serial: Serial, mode: Mode, call: &Call) {
        let stamp = self.new_stamp(serial);
        if mode == Mode::Bootstrap {
            let token = self.draw_token();
            self.tokens.insert(serial, token);
        } else if mode == Mode::Recover {
            self.tokens.insert(serial, call.lost.expect("a recovery is in progress").0);
        }

        let pod = Pod {
            stamp,
            mode,
            template: call.template,
            resources_hash: Some(call.resources_hash),
            state: PodState::Waiting,
            since_s: LONG_AGO_S,
            ready_since_s: None,
            failing: call.template == NEVER_READY,
            needless_auth_guard: false,
            node_gone: false,
            exclusions: call.exclusions.clone().filter(|exclusions| exclusions.required).map(Box::new),
            max_learners: 2,
            location: None,
        };
        self.pods.insert(serial, pod);

        // The new Pod postdates the restart request, which therefore no longer applies to it.
        if self.desired.requests.iter().any(|request| matches!(request, Request::Restart(_))) {
            for request in &mut Rc::make_mut(&mut self.desired).requests {
                if let Request::Restart(old) = request {
                    old.remove(&serial);
                }
            }
        }
    }

    fn delete_pod(&mut self, serial: Serial, force: bool) {
        match self.pods.get(&serial) {
            Some(pod) if runs(pod) && !force => self.change_pod(serial, PodState::Leaving),
            _ => drop(self.pods.remove(&serial)),
        }
    }

    fn delete_disk(&mut self, serial: Serial) -> Result<(), String> {
        let id = self.data.get(&serial).copied().flatten();
        let (policy, in_use) = match (self.desired.lifecycle, &self.raft) {
            (Lifecycle::Deleted, _) => (self.desired.when_deleted, false),
            (_, raft) => (
                self.desired.when_scaled,
                id.zip(raft.as_ref()).is_some_and(|(id, raft)| raft.members.contains_key(&id)),
            ),
        };
        let was_replaced = id.is_some_and(|id| self.others.was_old_member(id));
        if id.is_some() && (in_use || was_replaced || policy == Retention::Retain) {
            return Err(format!("the disk of {serial} is deleted, which holds data that nobody gave up"));
        }
        self.change_disk(serial, |disk| disk.state = DiskState::Leaving);
        Ok(())
    }

    /// Notes that a fault or a spec change overtook the call in flight, whose sender is then not to blame for its effect.
    pub(crate) fn excuse(&mut self) -> Option<()> {
        if let Some(call) = &mut self.call {
            call.excused = true;
        }
        Some(())
    }

    fn crash(&mut self, serial: Serial) -> Option<()> {
        self.faults.crashes -= 1;
        self.change_pod(serial, PodState::Waiting);
        self.excuse()
    }

    fn lose_status(&mut self, recreated: bool) -> Option<()> {
        self.faults.lost_statuses -= 1;
        self.status.stage = Stage::New;
        self.status.next_serial = Serial(1);
        self.status.suspected_s = None;
        self.status.failed_join_s = None;
        self.status.working = None;
        self.status.moved = None;
        self.status.lost_voter = None;
        self.status.last_restore = None;
        self.change_status();
        if recreated {
            self.pods.clear();
        }
        self.excuse()
    }

    fn evict(&mut self, serial: Serial) -> Option<()> {
        self.faults.evictions -= 1;
        self.change_pod(serial, PodState::Ended { backing_off: false });
        self.excuse()
    }

    /// Empties a disk and restarts the member that uses it.
    fn wipe(&mut self, serial: Serial) -> Option<()> {
        self.faults.wipes -= 1;
        self.forget(serial, Some(None));
        self.excuse()
    }

    fn lose(&mut self, serial: Serial) -> Option<()> {
        self.faults.losses -= 1;
        self.forget(serial, None);
        self.change_disk(serial, |disk| disk.state = DiskState::Lost);
        self.excuse()
    }

    /// Destroys a disk's contents. `data` is `Some(None)` for an empty disk, and `None` if the volume is gone.
    fn forget(&mut self, serial: Serial, data: Option<Option<MemberId>>) {
        let id = self.data.remove(&serial).flatten();
        if let Some(data) = data {
            self.data.insert(serial, data);
        }
        if let Some(member) = id.and_then(|id| self.raft.as_mut()?.members.get_mut(&id)) {
            member.intact = false;
        }
        if self.pods.get(&serial).is_some_and(|pod| pod.state == PodState::Running) {
            self.change_pod(serial, PodState::Waiting);
        }
    }

    /// Lets all timeouts pass. In-flight calls have arrived or are lost, and watches have restarted.
    fn wait(&mut self) -> Option<()> {
        self.faults.delays = self.faults.delays.saturating_sub(1);
        self.call = None;
        self.old = None;
        self.age_restore();
        if let Stage::Running { operation: Some(operation), .. } = &mut self.status.stage {
            operation.since_s = LONG_AGO_S;
        }
        self.status.suspected_s = self.status.suspected_s.map(|_| LONG_AGO_S);
        self.status.failed_join_s = self.status.failed_join_s.map(|_| LONG_AGO_S);
        for member in self.raft.iter_mut().flat_map(|raft| raft.members.values_mut()) {
            member.long_silent = !member.alive;
        }
        Some(())
    }
}

impl Raft {
    /// Applies a membership step under the server's own rules.
    fn change(&mut self, step: &Step) {
        match step {
            Step::AddLearner { serial } | Step::AddReadReplica { serial } if self.find(*serial).is_none() => {
                let read_replica = matches!(step, Step::AddReadReplica { .. });
                let member = Member {
                    serial: *serial,
                    voter: false,
                    read_replica,
                    started: false,
                    alive: false,
                    long_silent: false,
                    intact: false,
                };
                self.members.insert(MemberId(self.next), member);
                self.next += 1;
            }
            Step::Promote { member } if self.may_vote(*member) => self.promote(*member),
            Step::Replace { old, new } if self.may_vote(*new) && self.members.contains_key(old) => {
                self.promote(*new);
                self.members.remove(old);
            }
            Step::RemoveMember { member } if self.others_have_started(*member) => drop(self.members.remove(member)),
            Step::MoveLeader { to }
                if self.members.get(to).is_some_and(|member| member.voter && member.alive && member.intact) =>
            {
                self.leader = Some(*to);
            }
            _ => {}
        }
    }

    fn may_vote(&self, id: MemberId) -> bool {
        self.members
            .get(&id)
            .is_some_and(|member| !member.voter && !member.read_replica && member.alive && member.intact)
    }

    fn promote(&mut self, id: MemberId) {
        self.members.get_mut(&id).expect("it may vote").voter = true;
    }

    /// The server counts members that have ever started, not those that are currently running.
    fn others_have_started(&self, id: MemberId) -> bool {
        let Some(member) = self.members.get(&id) else { return false };
        let others = || self.voters().filter(|(other, _)| *other != id);
        !member.voter || others().filter(|(_, other)| other.started).count() > others().count() / 2
    }
}
