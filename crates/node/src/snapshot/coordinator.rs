//! Coordinates snapshots on the Raft thread. It handles only metadata; other threads read and write the data.

use conclave_replica::raft::{
    catch_up::Verdict,
    driver::{Effects, Input},
    message::MessageKind,
};
use conclave_state::{mvcc::Published, snapshot::ArchiveMeta};
use conclave_storage::{
    fs::LogIo,
    types::{ClusterId, MemberId},
};

use super::sessions::{Archives, Outgoing};
use crate::stages::{
    apply::ApplyItem,
    raft::{Event, RaftThread},
};

/// The snapshot actions requested by one driver step.
#[derive(Default)]
pub(crate) struct ArchiveDuty {
    /// A snapshot for the apply thread to install. Must be queued first, before later committed entries and before any
    /// promotion that depends on it.
    pub install: Option<ArchiveMeta>,
    /// A staged snapshot for the apply thread to discard.
    pub discard: Option<ArchiveMeta>,
    /// Newly opened snapshots, to report to the driver ([`Input::ArchiveOffered`]).
    pub opened: Vec<(MemberId, ArchiveMeta)>,
    /// Snapshots to transfer to followers.
    pub outgoing: Vec<Outgoing>,
    /// Snapshots to transfer to recovering members.
    pub rescues: Vec<Outgoing>,
    /// Members whose requested or in-flight snapshot is no longer open ([`Input::ArchiveSent`]).
    pub closed: Vec<MemberId>,
}

impl ArchiveDuty {
    /// Extracts the snapshot actions from a step's effects.
    #[must_use]
    pub(crate) fn of(
        effects: &mut Effects,
        archives: &Archives,
        cluster: ClusterId,
        published: &Published,
        now_ms: u64,
    ) -> Self {
        let mut duty = Self { install: effects.install.take(), ..Self::default() };
        if let Some(Verdict::Ignored(archive)) = effects.archive.take() {
            duty.discard = Some(archive);
        }
        for to in effects.wants_archive.drain(..) {
            duty.opened.extend(archives.open(to, cluster, published, now_ms).map(|archive| (to, archive)));
        }
        for rescue in effects.rescues.drain(..) {
            let (outgoing, closed) = archives.rescue(rescue, effects.standing.term, cluster, published, now_ms);
            duty.closed.extend(closed.then_some(rescue.to));
            duty.rescues.extend(outgoing);
        }
        for message in effects.send.extract_if(.., |message| message.kind == MessageKind::Snapshot) {
            match archives.send(&message) {
                Some(outgoing) => duty.outgoing.push(outgoing),
                None => duty.closed.push(message.to),
            }
        }
        duty
    }
}

impl<Io: LogIo> RaftThread<Io> {
    /// Executes the snapshot actions. Must run before all other effects: see [`ArchiveDuty::install`].
    pub(crate) fn carry_out_archives(&mut self, now_ms: u64, effects: &mut Effects) {
        let shared = &self.shared;
        if shared.readiness.has_diverged() {
            // A snapshot would spread the wrong state.
            effects.wants_archive.clear();
            effects.rescues.clear();
        }
        let duty = ArchiveDuty::of(effects, &shared.archives, shared.identity.cluster, &shared.published, now_ms);
        if let Some(archive) = duty.install {
            tracing::info!(target: "conclave", index = archive.index.0, "installing snapshot");
            self.apply.push(ApplyItem::Install(archive));
        }
        if let Some(archive) = duty.discard {
            self.apply.push(ApplyItem::Discard(archive));
        }
        for (to, archive) in duty.opened {
            let index = archive.index.0;
            tracing::info!(target: "conclave", to = %format_args!("{:x}", to.0), index, "follower needs a snapshot");
            self.events.push(Event::ArchiveOffered { to, archive });
        }
        for outgoing in duty.rescues {
            let (to, index) = (format_args!("{:x}", outgoing.to.0), outgoing.meta().index.0);
            tracing::info!(target: "conclave", %to, index, "sending snapshot to a recovering member");
            self.carrier.push(outgoing);
        }
        for outgoing in duty.outgoing {
            self.carrier.push(outgoing);
        }
        for to in duty.closed {
            self.events.push(Event::ArchiveSent { to, ok: false });
        }
    }

    /// Closes stalled transfers and reports the needed entries to the reclaim thread. Called periodically.
    pub(crate) fn look_after_archives(&mut self, now_ms: u64, inputs: &mut Vec<Input>) {
        let (standing, followers) = (self.driver.standing(), self.driver.followers(now_ms));
        for to in self.shared.archives.look(&standing, &followers, now_ms) {
            tracing::warn!(target: "conclave", to = %format_args!("{:x}", to.0), "abandoned snapshot transfer");
            inputs.push(Input::ArchiveSent { to, ok: false });
        }
        self.shared.set_needed_from(self.driver.needed_from(now_ms));
        self.shared.set_progress(self.driver.progress(now_ms));
    }
}
