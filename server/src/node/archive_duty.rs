//! What the raft thread does for archives. It only moves names of them: bytes are read and written by others.

use std::sync::atomic::Ordering::Relaxed;

use super::{
    apply_thread::ApplyItem,
    archives::{Archives, Outgoing},
    catch_up::Verdict,
    drive::{Effects, Input},
    log::LogIo,
    message::{Aside, MessageKind},
    raft_thread::{Event, RaftThread},
};
use crate::{
    mvcc::Published,
    snapshot::ArchiveMeta,
    types::{ClusterId, MemberId},
};

/// What a step of the driver wants done about archives.
#[derive(Default)]
pub struct ArchiveDuty {
    /// For the apply thread, first of all: an archive is installed before anything is applied that was committed behind
    /// it, and before this member leads because of it.
    pub install: Option<ArchiveMeta>,
    /// For the apply thread: the staged archive is of no use.
    pub discard: Option<ArchiveMeta>,
    /// Were opened: the driver is to be told ([`Input::ArchiveOffered`]).
    pub opened: Vec<(MemberId, ArchiveMeta)>,
    /// Are to be carried.
    pub outgoing: Vec<Outgoing>,
    /// The same, to members that recover.
    pub rescues: Vec<Outgoing>,
    /// Raft wants them sent, or sent them, but they are not open any more ([`Input::ArchiveSent`]).
    pub closed: Vec<MemberId>,
}

impl ArchiveDuty {
    /// Takes what concerns archives out of a step's effects.
    #[must_use]
    pub fn of(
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
        for heartbeat in effects.send.iter_mut().filter(|message| message.kind == MessageKind::Heartbeat) {
            heartbeat.aside = archives.may_rest(heartbeat.to).then(|| Box::new(Aside::MayRest));
        }
        duty
    }
}

impl<Io: LogIo> RaftThread<Io> {
    /// To be called first of all that carries out effects: see [`ArchiveDuty::install`].
    pub(super) fn carry_out_archives(&mut self, now_ms: u64, effects: &mut Effects) {
        let shared = &self.shared;
        if shared.readiness.has_diverged() {
            // A snapshot would spread the wrong state.
            effects.wants_archive.clear();
            effects.rescues.clear();
        }
        let duty = ArchiveDuty::of(effects, &shared.archives, shared.identity.cluster, &shared.published, now_ms);
        if let Some(may_rest) = effects.may_rest {
            shared.install_may_rest.store(may_rest, Relaxed);
        }
        if let Some(archive) = duty.install {
            tracing::info!(target: "conclave", index = archive.index.0, "the state of another member is put in");
            self.apply.push(ApplyItem::Install(archive));
        }
        if let Some(archive) = duty.discard {
            self.apply.push(ApplyItem::Discard(archive));
        }
        for (to, archive) in duty.opened {
            let index = archive.index.0;
            tracing::info!(target: "conclave", to = %format_args!("{:x}", to.0), index, "a member needs the whole state");
            self.events.push(Event::ArchiveOffered { to, archive });
        }
        for outgoing in duty.rescues {
            let (to, index) = (format_args!("{:x}", outgoing.to.0), outgoing.meta().index.0);
            tracing::info!(target: "conclave", %to, index, "a member that recovers gets the whole state");
            self.carrier.push(outgoing);
        }
        for outgoing in duty.outgoing {
            self.carrier.push(outgoing);
        }
        for to in duty.closed {
            self.events.push(Event::ArchiveSent { to, ok: false });
        }
    }

    /// Every now and then: closes what does not move, and tells the reclaim thread which entries are needed.
    pub(super) fn look_after_archives(&mut self, now_ms: u64, inputs: &mut Vec<Input>) {
        let (standing, followers) = (self.driver.standing(), self.driver.followers(now_ms));
        for to in self.shared.archives.look(&standing, &followers, now_ms) {
            tracing::warn!(target: "conclave", to = %format_args!("{:x}", to.0), "gave up sending the whole state");
            inputs.push(Input::ArchiveSent { to, ok: false });
        }
        self.shared.set_needed_from(self.driver.needed_from(now_ms));
        self.shared.set_progress(self.driver.progress(now_ms));
    }
}
