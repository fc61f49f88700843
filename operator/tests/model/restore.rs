//! Models the second cluster of a restore, and checks that it never serves together with the first.
//!
//! `World::raft` is always the cluster that started last.

use conclave_operator::plan::{
    ClusterId, MemberId, Mode, Observed, PodState, RestorePhase, Restoring, Serial, Stage, Step,
};

use super::{
    moves::Move,
    raft::Raft,
    world::{LONG_AGO_S, NOW_S, World, runs},
};

#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct OtherClusters {
    /// The cluster on a restored disk, until its server starts.
    prepared: Option<Raft>,
    /// The cluster that a restored one has replaced.
    replaced: Option<Raft>,
    /// The old cluster has served so recently that a client may still believe that it holds a lock.
    has_lock_holders: bool,
}

impl OtherClusters {
    pub(crate) fn has_replaced(&self) -> bool {
        self.replaced.is_some()
    }

    pub(crate) fn was_old_member(&self, id: MemberId) -> bool {
        self.replaced.as_ref().is_some_and(|old| old.members.contains_key(&id))
    }
}

impl World {
    /// Runs a Pod in [`Mode::Restore`] on an empty disk.
    pub(crate) fn restore_backup(&mut self, serial: Serial) -> PodState {
        let cluster = ClusterId(self.draw_token());
        let id = cluster.0 * 100;
        self.others.prepared = Some(Raft::of_one(cluster, serial, id));
        self.data.insert(serial, Some(MemberId(id)));
        PodState::Done
    }

    /// Starts a server whose member `id` does not belong to `raft`.
    pub(crate) fn start_in_other_cluster(&mut self, id: MemberId) -> Result<PodState, String> {
        let Some(restored) = self.others.prepared.take_if(|prepared| prepared.members.contains_key(&id)) else {
            // A removed member is rejected and exits.
            return Ok(if self.others.was_old_member(id) { PodState::Running } else { PodState::Rejected });
        };
        if self.others.has_lock_holders {
            return Err("two clusters: the restored one starts while clients hold locks of the old one".to_owned());
        }
        self.others.replaced = self.raft.replace(restored);
        self.served = None;
        Ok(PodState::Running)
    }

    /// Checks, in every stage, that a replaced cluster never has a leader again.
    pub(crate) fn settle_other_clusters(&mut self) -> Result<(), String> {
        let others = &mut self.others;
        others
            .prepared
            .take_if(|prepared| prepared.members.keys().all(|id| !self.data.values().any(|data| *data == Some(*id))));
        let has_leader = self.raft.as_ref().is_some_and(|raft| raft.leader.is_some());
        others.has_lock_holders = others.prepared.is_some() && (others.has_lock_holders || has_leader);

        let Some(old) = &mut others.replaced else { return Ok(()) };
        for (id, member) in &mut old.members {
            member.alive =
                self.pods.get(&member.serial).is_some_and(runs) && self.data.get(&member.serial) == Some(&Some(*id));
        }
        old.settle()?;
        if old.leader.is_some() {
            Err("two clusters: the old one serves after the restored one".to_owned())
        } else {
            Ok(())
        }
    }

    /// The wait for the locks is shorter than the planner's timeout, so a call can stay in flight throughout.
    pub(crate) fn lock_expiry(&self) -> Option<Move> {
        matches!(self.status.stage, Stage::Restoring(Restoring { phase: RestorePhase::Waiting, .. }))
            .then_some(Move::ExpireLocks)
    }

    /// Lets the wait for the locks pass, if it has begun.
    pub(crate) fn expire_locks(&mut self) -> Option<()> {
        self.others.has_lock_holders = false;
        if let Stage::Restoring(restoring @ Restoring { phase: RestorePhase::Waiting, .. }) = &mut self.status.stage {
            restoring.since_s = LONG_AGO_S;
        }
        Some(())
    }

    /// Lets the planner's timeout pass.
    pub(crate) fn age_restore(&mut self) {
        self.expire_locks();
        if let Stage::Restoring(restoring) = &mut self.status.stage {
            restoring.since_s = LONG_AGO_S;
        }
    }

    /// Shows a Pod as new while a call that creates it is in flight. Only a restore depends on that.
    pub(crate) fn show_age_of_pods(&self, observed: &mut Observed) {
        if let Stage::Restoring(_) = self.status.stage
            && let Some(call) = &self.call
            && let Step::CreatePod { serial, mode } = call.act.step
            && mode != Mode::Restore
            && let Some(pod) = observed.pods.get_mut(&serial)
        {
            pod.since_s = NOW_S;
        }
    }
}
