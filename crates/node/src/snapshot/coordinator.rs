//! Coordinates snapshots on the Raft thread. It handles only metadata; other threads read and write the data.
//!
//! The *driver*, the state machine that wraps Raft, returns [`Effects`] from each step. The Raft stage passes them
//! here.
//!
//! - On the leader, the driver first asks for a snapshot for a follower. This module *opens* one, which holds a view of
//!   the store, and reports it back. In a later step Raft emits its snapshot message, and the transfer starts.
//! - A *recovering* member has lost data and does not run Raft, so its snapshot is opened and sent in one step.
//! - On a follower, a received snapshot is *staged*: complete on disk, but not yet in use. The driver decides whether
//!   the apply thread installs or discards it.

use conclave_replica::raft::{
    catch_up::SnapshotDecision,
    driver::{Effects, Input},
    message::MessageKind,
};
use conclave_state::{mvcc::Published, snapshot::SnapshotMeta};
use conclave_storage::{
    fs::LogIo,
    types::{ClusterId, MemberId},
};

use super::sessions::{OpenSnapshots, Outgoing, RecoverySnapshot};
use crate::{
    runtime::event::Event,
    stages::{apply::ApplyItem, raft::RaftStage},
};

/// The snapshot actions requested by one driver step.
#[derive(Default)]
pub(crate) struct SnapshotActions {
    /// A snapshot for the apply thread to install. It must be queued before later committed entries, and before the
    /// notice that this member became leader (`ApplyItem::Promoted`), because both act on the snapshot's state.
    pub install: Option<SnapshotMeta>,
    /// A staged snapshot for the apply thread to discard.
    pub discard: Option<SnapshotMeta>,
    /// Newly opened snapshots, to report to the driver ([`Input::SnapshotOffered`]).
    pub opened: Vec<(MemberId, SnapshotMeta)>,
    /// Snapshots to transfer to followers.
    pub outgoing: Vec<Outgoing>,
    /// Snapshots to transfer to recovering members.
    pub recoveries: Vec<Outgoing>,
    /// Members whose requested or in-flight snapshot is no longer open ([`Input::SnapshotSent`]).
    pub closed: Vec<MemberId>,
}

impl SnapshotActions {
    /// Takes the snapshot actions out of a step's effects, and opens the snapshots that they need.
    #[must_use]
    pub(crate) fn take_from(
        effects: &mut Effects,
        snapshots: &OpenSnapshots,
        cluster: ClusterId,
        published: &Published,
        now_ms: u64,
    ) -> Self {
        let mut actions = Self { install: effects.install.take(), ..Self::default() };
        if let Some(SnapshotDecision::Ignored(snapshot)) = effects.snapshot.take() {
            actions.discard = Some(snapshot);
        }
        for to in effects.wants_snapshot.drain(..) {
            actions.opened.extend(snapshots.open(to, cluster, published, now_ms).map(|snapshot| (to, snapshot)));
        }
        for recovery in effects.recoveries.drain(..) {
            let RecoverySnapshot { outgoing, closed_older } =
                snapshots.open_for_recovery(recovery, effects.raft_status.term, cluster, published, now_ms);
            if closed_older {
                actions.closed.push(recovery.to);
            }
            actions.recoveries.extend(outgoing);
        }
        // Raft's snapshot message is replaced by a transfer on a separate connection.
        for message in effects.send.extract_if(.., |message| message.kind == MessageKind::Snapshot) {
            match snapshots.take_outgoing(&message) {
                Some(outgoing) => actions.outgoing.push(outgoing),
                None => actions.closed.push(message.to),
            }
        }
        actions
    }
}

impl<Io: LogIo> RaftStage<Io> {
    /// Executes the snapshot actions. Must run before all other effects: see [`SnapshotActions::install`].
    pub(crate) fn execute_snapshot_actions(&mut self, now_ms: u64, effects: &mut Effects) {
        let shared = &self.shared;
        if shared.readiness.has_diverged() {
            // This member's state differs from the majority's, and a snapshot would spread the difference.
            effects.wants_snapshot.clear();
            effects.recoveries.clear();
        }
        let actions =
            SnapshotActions::take_from(effects, &shared.snapshots, shared.identity.cluster, &shared.published, now_ms);

        if let Some(snapshot) = actions.install {
            tracing::info!(target: "conclave", index = snapshot.index.0, "installing snapshot");
            self.apply.push(ApplyItem::Install(snapshot));
        }
        if let Some(snapshot) = actions.discard {
            self.apply.push(ApplyItem::Discard(snapshot));
        }
        for (to, snapshot) in actions.opened {
            let index = snapshot.index.0;
            tracing::info!(target: "conclave", to = %format_args!("{:x}", to.0), index, "follower needs a snapshot");
            self.events.push(Event::SnapshotOffered { to, snapshot });
        }
        for outgoing in actions.recoveries {
            let index = outgoing.meta().index.0;
            tracing::info!(target: "conclave", to = %format_args!("{:x}", outgoing.to.0), index, "sending snapshot to a recovering member");
            self.snapshot_sender.push(outgoing);
        }
        for outgoing in actions.outgoing {
            self.snapshot_sender.push(outgoing);
        }
        for to in actions.closed {
            self.events.push(Event::SnapshotSent { to, ok: false });
        }
    }

    /// Closes stalled transfers. Also publishes the followers' progress, and the oldest log entry that they still need,
    /// which the reclaim thread consults before the log is truncated. Called periodically.
    pub(crate) fn poll_snapshots(&mut self, now_ms: u64, inputs: &mut Vec<Input>) {
        let status = self.driver.raft_status();
        let followers = self.driver.followers(now_ms);
        let shared = &self.shared;
        let mut closed = shared.snapshots.close_stalled(&status, &followers, now_ms);
        // An open snapshot keeps compacted history from being reclaimed. When space is short, close the snapshots of
        // read replicas that do so. A slow replica could otherwise drive the leader into NOSPACE.
        if shared.quota.is_tight() || shared.space.is_low() {
            closed.extend(shared.snapshots.release_history(shared.published.load().position.compacted));
        }

        for to in closed {
            tracing::warn!(target: "conclave", to = %format_args!("{:x}", to.0), "abandoned snapshot transfer");
            inputs.push(Input::SnapshotSent { to, ok: false });
        }
        self.shared.set_needed_from(self.driver.needed_from(now_ms));
        self.shared.set_progress(self.driver.progress(now_ms));
    }
}
