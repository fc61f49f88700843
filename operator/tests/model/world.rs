//! Models the API server's objects, the actual disk contents and Pod startup.

use std::{collections::BTreeMap, rc::Rc};

use conclave_operator::plan::{
    Cluster, ClusterId, Desired, Disk, DiskState, Exclusions, Guard, Lifecycle, ListedMember, MemberId, MemberList,
    Mode, Observed, Operation, OperationKind, PlannedStep, Pod, PodState, QuorumRisk, Retention, Rollout, Serial,
    Stage, Stamp, Status, Step,
};

use super::{
    nodes::Nodes,
    raft::{Member, Raft},
    restore::OtherClusters,
};

/// The model has only two times: now and long ago.
pub(crate) const NOW_S: u64 = 1_000_000;
pub(crate) const LONG_AGO_S: u64 = 0;

/// Pods of this template never start: no such image.
pub(crate) const NO_SUCH_IMAGE: u64 = 404;

/// Pods of this template run the server, but never become ready: a sidecar does not start.
pub(crate) const NEVER_READY: u64 = 503;
/// A template whose rollout is never approved.
pub(crate) const UNAPPROVED: u64 = 403;

/// The remaining number of faults of each kind.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Faults {
    /// Watches that stop delivering updates.
    pub(crate) old_views: u8,
    /// Operators that die with a call in flight.
    pub(crate) late_calls: u8,
    /// Containers that crash.
    pub(crate) crashes: u8,
    /// Pods that reach a terminal phase.
    pub(crate) evictions: u8,
    /// Resources that are recreated, or restored without their status.
    pub(crate) lost_statuses: u8,
    /// Disks that are emptied under their claim.
    pub(crate) wipes: u8,
    /// Disks that are gone, with their node.
    pub(crate) losses: u8,
    /// Stalls longer than the planner's timeout.
    pub(crate) delays: u8,
}

/// An in-flight call from a dead operator.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Call {
    pub(crate) act: PlannedStep,
    pub(crate) template: u64,
    pub(crate) resources_hash: u64,
    pub(crate) exclusions: Option<Exclusions>,
    /// The user had requested that Pods be stopped when the call was made.
    pub(crate) stop_requested: bool,
    /// The cluster that was being recovered when the call was made.
    pub(crate) lost: Option<ClusterId>,
    /// The operator saw a leader during a recovery when the call was made.
    pub(crate) saw_leader: bool,
    /// A fault or request occurred that the operator could not have known about.
    pub(crate) excused: bool,
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct World {
    pub(crate) desired: Rc<Desired>,
    /// The number of remaining changes to the desired state.
    pub(crate) changes_left: usize,
    pub(crate) status: Status,
    pub(crate) disks: BTreeMap<Serial, Disk>,
    pub(crate) pods: BTreeMap<Serial, Pod>,
    /// The member whose data each disk holds, or `None` if it is empty.
    pub(crate) data: BTreeMap<Serial, Option<MemberId>>,
    pub(crate) raft: Option<Raft>,
    pub(crate) others: Box<OtherClusters>,
    /// The stale view of an operator whose watches have stopped. Another operator may have a current view.
    pub(crate) old: Option<Rc<Observed>>,
    pub(crate) call: Option<Call>,
    pub(crate) faults: Faults,
    /// The token from which each bootstrap Pod derives its IDs, and the lost cluster of each recovery Pod.
    pub(crate) tokens: BTreeMap<Serial, u64>,
    pub(crate) next_token: u64,
    /// The cluster that has served clients.
    pub(crate) served: Option<ClusterId>,
    /// With the defect of F1 the seed's Pod is like any other.
    pub(crate) seeds_serve: bool,
    /// If `None`, Pods start without a node.
    pub(crate) nodes: Option<Box<Nodes>>,
}

pub(crate) fn desired(replicas: u32) -> Desired {
    Desired {
        lifecycle: Lifecycle::Running,
        replicas,
        read_replicas: 0,
        template: 1,
        resources_hash: 1,
        rollout: Rollout::Now,
        finalize: false,
        disk_bytes: 1,
        when_scaled: Retention::Delete,
        when_deleted: Retention::Retain,
        repair: true,
        lost_after_s: 300,
        min_ready_s: 0,
        recovery: None,
        restore: None,
        requests: Vec::new(),
    }
}

impl World {
    pub(crate) fn new(desired: Desired) -> Self {
        Self {
            desired: Rc::new(desired),
            changes_left: 0,
            status: Status { next_serial: Serial(1), ..Status::new(0) },
            disks: BTreeMap::new(),
            pods: BTreeMap::new(),
            data: BTreeMap::new(),
            raft: None,
            others: Box::default(),
            old: None,
            call: None,
            faults: Faults::default(),
            tokens: BTreeMap::new(),
            next_token: 1,
            served: None,
            seeds_serve: false,
            nodes: None,
        }
    }

    /// Returns a current observation of the API server and the members.
    pub(crate) fn observe(&self) -> Observed {
        let leader_view = self.raft.as_ref().and_then(|raft| Some((raft, raft.leader?)));
        // No call stays in flight for as long as the planner's timeout.
        let since_s = if self.call.as_ref().is_some_and(|call| call.saw_leader) { NOW_S } else { LONG_AGO_S };
        let cluster = leader_view.map_or(Cluster::Silent { since_s }, |(raft, leader)| {
            let members = raft.members.iter().map(|(id, member)| (*id, listed(raft, *id, member))).collect();
            Cluster::HasLeader(MemberList {
                cluster: raft.cluster,
                leader,
                db_bytes: 0,
                revision: 0,
                compacted: 0,
                finalizable: false,
                members,
            })
        });
        let mut observed = Observed {
            now_s: NOW_S,
            desired: (*self.desired).clone(),
            status: self.status.clone(),
            disks: self.disks.clone(),
            pods: self.pods.clone(),
            cluster,
            nodes: self.nodes.as_ref().map_or_else(Vec::new, |nodes| nodes.all.clone()),
        };
        self.show_age_of_pods(&mut observed);
        observed
    }

    /// Applies the immediate consequences of the last move.
    ///
    /// # Errors
    /// Fails if an invariant is violated.
    pub(crate) fn settle(&mut self) -> Result<(), String> {
        let (disks, pods, data) = (&mut self.disks, &self.pods, &mut self.data);
        disks.retain(|serial, disk| disk.state != DiskState::Leaving || pods.contains_key(serial));
        data.retain(|serial, _| disks.contains_key(serial));
        self.tokens.retain(|serial, _| pods.contains_key(serial));
        if let Some(nodes) = &mut self.nodes {
            nodes.volumes.retain(|serial, _| disks.contains_key(serial));
        }
        if let Some(raft) = &mut self.raft {
            for (id, member) in &mut raft.members {
                let runs = self.pods.get(&member.serial).is_some_and(runs);
                member.alive = runs && self.data.get(&member.serial) == Some(&Some(*id));
            }
            raft.settle()?;
            // Clear the call's excuse once the unforeseen fault is over.
            let runs =
                |member: &Member| self.pods.get(&member.serial).is_some_and(|pod| pod.state == PodState::Running);
            let all_healthy = raft.voters().all(|(_, member)| member.alive && runs(member));
            self.call.iter_mut().for_each(|call| call.excused &= !all_healthy);
            self.serve()?;
        }
        self.settle_other_clusters()?;
        self.check_templates()
    }

    /// Checks that a bad template reaches at most one member, and an unapproved one none. That needs the status to hold
    /// the first template, which always works.
    fn check_templates(&self) -> Result<(), String> {
        if self.status.working.is_none_or(|working| working.template != 1) {
            return Ok(());
        }
        let mut bad_pods = 0;
        for (serial, pod) in &self.pods {
            // A late call can recreate the Pod of a removed member, because Kubernetes has no precondition for a
            // creation. That costs the cluster no member, and `check_converged` requires the Pod to be deleted.
            let is_removed = self.raft.as_ref().is_some_and(|raft| raft.find(*serial).is_none());
            match pod.template {
                UNAPPROVED => return Err("an unapproved template reached a Pod".to_owned()),
                NO_SUCH_IMAGE | NEVER_READY if !is_removed => bad_pods += 1,
                _ => {}
            }
        }
        if bad_pods > 1 { Err("a bad template reached a second Pod".to_owned()) } else { Ok(()) }
    }

    /// Serves clients if the cluster is known and has a leader, but not through a bootstrap Pod.
    fn serve(&mut self) -> Result<(), String> {
        let Some(raft) = self.raft.as_ref().filter(|raft| raft.leader.is_some()) else { return Ok(()) };
        let serves =
            |member: &Member| member.alive && (self.seeds_serve || self.pods[&member.serial].mode != Mode::Bootstrap);
        if !self.status.stage.serves_clients() || !raft.voters().any(|(_, member)| serves(member)) {
            return Ok(());
        }
        match self.served.replace(raft.cluster) {
            Some(first) if first != raft.cluster => {
                Err(format!("two clusters: clients of {first:?} are let into {:?}", raft.cluster))
            }
            _ => Ok(()),
        }
    }

    /// Starts a container. Returns `None` if it cannot start yet.
    ///
    /// # Errors
    /// Fails if an invariant is violated.
    pub(crate) fn start(&mut self, serial: Serial) -> Result<Option<()>, String> {
        let Some(pod) = self.pods.get(&serial).filter(|pod| pod.state == PodState::Waiting) else { return Ok(None) };
        let Some(data) = self.data.get(&serial).copied().filter(|_| pod.template != NO_SUCH_IMAGE) else {
            return Ok(None);
        };
        if self.disks[&serial].state != DiskState::Intact || (self.nodes.is_some() && pod.location.is_none()) {
            return Ok(None);
        }
        let listed = self.raft.as_ref().and_then(|raft| raft.find(serial));
        let leader_view = self.raft.as_ref().is_some_and(|raft| raft.leader.is_some());
        let state = match (pod.mode, data) {
            (Mode::Bootstrap, None) => self.found(serial)?,
            (Mode::Recover, Some(_)) => self.recover(serial)?,
            (Mode::Restore, None) => self.restore_backup(serial),
            (Mode::Restore, Some(_)) => PodState::Done,
            (Mode::Join, None) if !leader_view => return Ok(None),
            (Mode::Join, None) => self.claim(serial, listed),
            (Mode::Resume(Some(expected)), Some(id)) if expected != id => PodState::Rejected,
            (_, Some(id)) if listed == Some(id) => PodState::Running,
            (_, Some(id)) => self.start_in_other_cluster(id)?,
            (_, None) => PodState::Rejected,
        };
        self.change_pod(serial, state);
        Ok(Some(()))
    }

    /// Bootstraps a cluster, unless running peers already know this member ID.
    fn found(&mut self, serial: Serial) -> Result<PodState, String> {
        let cluster = ClusterId(self.tokens[&serial]);
        let others =
            || self.raft.iter().flat_map(|raft| raft.members.values()).filter(|member| member.serial != serial);
        if others().any(|member| member.alive) {
            return Ok(PodState::Rejected);
        }
        if self.served == Some(cluster) || others().any(|member| member.voter) {
            return Err(format!("two clusters: {serial} begins one that has begun before"));
        }
        self.begin(cluster, serial);
        Ok(PodState::Running)
    }

    fn recover(&mut self, serial: Serial) -> Result<PodState, String> {
        if self.raft.as_ref().is_some_and(|raft| raft.cluster.0 != self.tokens[&serial] && raft.find(serial).is_some())
        {
            return Ok(PodState::Done);
        }
        let others =
            self.raft.iter().flat_map(Raft::voters).filter(|(_, member)| member.alive && member.serial != serial);
        let old_one_goes_on = self.raft.as_ref().is_some_and(|raft| others.count() >= raft.quorum());
        if old_one_goes_on || !matches!(self.status.stage, Stage::Recovering { .. }) {
            return Err(format!("two clusters: {serial} becomes a new one beside the old one"));
        }
        let token = self.draw_token();
        self.begin(ClusterId(token), serial);
        self.served = None;
        Ok(PodState::Done)
    }

    fn begin(&mut self, cluster: ClusterId, serial: Serial) {
        let id = cluster.0 * 100;
        self.raft = Some(Raft::of_one(cluster, serial, id));
        self.data.insert(serial, Some(MemberId(id)));
    }

    pub(crate) fn draw_token(&mut self) -> u64 {
        self.next_token += 1;
        self.next_token - 1
    }

    /// The first disk to claim an ID keeps it permanently.
    fn claim(&mut self, serial: Serial, listed: Option<MemberId>) -> PodState {
        let raft = self.raft.as_mut().expect("it is led");
        let member = listed.and_then(|id| Some((id, raft.members.get_mut(&id).filter(|member| !member.started)?)));
        let Some((id, member)) = member else { return PodState::Rejected };
        member.started = true;
        self.data.insert(serial, Some(id));
        PodState::Running
    }

    /// Does nothing if the Pod does not exist.
    pub(crate) fn change_pod(&mut self, serial: Serial, state: PodState) {
        let Some(stamp) = self.pods.get(&serial).map(|pod| self.next_version(serial, pod.stamp)) else { return };
        self.pods.entry(serial).and_modify(|pod| {
            pod.state = state;
            pod.stamp = stamp;
            pod.ready_since_s = (state == PodState::Running && !pod.failing).then_some(LONG_AGO_S);
        });
    }

    pub(crate) fn change_disk(&mut self, serial: Serial, change: impl FnOnce(&mut Disk)) {
        let Some(stamp) = self.disks.get(&serial).map(|disk| self.next_version(serial, disk.stamp)) else { return };
        self.disks.entry(serial).and_modify(|disk| {
            change(disk);
            disk.stamp = stamp;
        });
    }

    /// Returns the smallest version that differs from all remembered ones, so that equivalent states compare equal.
    fn next_version(&self, serial: Serial, old: Stamp) -> Stamp {
        let known = self.known_stamps(serial);
        let version =
            (0..).find(|version| !known.contains(&Stamp { version: *version, ..old })).expect("numbers do not end");
        Stamp { version, ..old }
    }

    pub(crate) fn new_stamp(&self, serial: Serial) -> Stamp {
        let known = self.known_stamps(serial);
        let uid = (0..).find(|uid| known.iter().all(|stamp| stamp.uid != *uid)).expect("numbers do not end");
        Stamp { uid, version: 0 }
    }

    /// Returns the stamps that a stale view, a call or the status refers to. No step can tell if another one is reused.
    fn known_stamps(&self, serial: Serial) -> Vec<Stamp> {
        let mut known = Vec::new();
        if let Some(old) = &self.old {
            known.extend(old.disks.get(&serial).map(|disk| disk.stamp));
            known.extend(old.pods.get(&serial).map(|pod| pod.stamp));
        }
        let called = self.call.iter().flat_map(|call| &call.act.guards);
        known.extend(called.filter_map(|guard| match guard {
            Guard::Disk(_, stamp) | Guard::Pod(_, stamp) => Some(*stamp),
            _ => None,
        }));
        let recorded = self
            .call
            .iter()
            .filter_map(|call| if let Step::WriteStatus(status) = &call.act.step { Some(status) } else { None });
        for status in self.old.iter().map(|old| &old.status).chain([&self.status]).chain(recorded) {
            if let Stage::Running {
                operation: Some(Operation { kind: OperationKind::Restart { pod, .. }, .. }), ..
            } = status.stage
            {
                known.push(pod);
            }
        }
        known
    }

    pub(crate) fn change_status(&mut self) {
        let called = |version| self.call.iter().any(|call| call.act.guards.contains(&Guard::Status(version)));
        let observed = |version| self.old.iter().any(|old| old.status.version == version);
        let known = |version| observed(version) || called(version);
        self.status.version = (0..).find(|version| !known(*version)).expect("numbers do not end");
    }
}

/// A terminating Pod may still be running.
pub(crate) fn runs(pod: &Pod) -> bool {
    matches!(pod.state, PodState::Running | PodState::Leaving)
}

fn listed(raft: &Raft, id: MemberId, member: &Member) -> ListedMember {
    let silent_since_s = if member.long_silent { LONG_AGO_S } else { NOW_S };
    ListedMember {
        serial: Some(member.serial),
        voter: member.voter,
        read_replica: member.read_replica,
        started: member.started,
        silent_since_s: (!member.alive).then_some(silent_since_s),
        lag: u64::from(!member.intact),
        ready: !member.voter && member.alive && member.intact,
        corrupt: false,
        stop: raft.can_miss(id, true).map_err(QuorumRisk),
        remove: raft.can_miss(id, false).map_err(QuorumRisk),
    }
}
