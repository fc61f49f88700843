//! Reacts when a member finds its data corrupt or diverged from its peers.
//!
//! `scrub` verifies the member's files, and records corruption as *damage* in the shared `findings`. `compare` detects
//! divergence: in each *round*, it asks the other voters for a checksum of their results for a range of log entries.
//!
//! With `--self-heal`, the member exits and leaves a report that makes its next start fetch a peer's state
//! (`startup::recovery`). It first waits until a quorum of other voters is healthy and not named in a CORRUPT alarm,
//! since only they can repair it. Meanwhile it ignores comparison requests, so that no other member counts it as
//! healthy. A diverged member also stops serving. A corrupt one need not, because checksums prevent wrong results.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use conclave_replica::raft::message::{Message, MessageKind};
use conclave_state::{
    alarm::{self, Alarm, Kind},
    members::Voters,
};
use conclave_storage::{engine, fs::LogIo, types::MemberId};

use super::compare::{FinishedRound, RoundResult};
use crate::{
    handle::Handle,
    runtime::{readiness::Integrity, stats::Stats},
    stages::raft::RaftStage,
};

/// Data integrity options.
#[derive(Clone, Copy, Debug)]
pub struct IntegrityOptions {
    /// Interval between scrubs of all files. Zero disables scrubbing.
    pub scrub: Duration,
    /// Whether to repair damage instead of only reporting it.
    pub heals: bool,
}

impl Handle {
    /// Returns whether this member has diverged, and the other voters can repair it now.
    #[must_use]
    pub fn may_discard_store(&self) -> bool {
        self.shared.findings.may_discard_store.load(Relaxed)
    }
}

impl<Io: LogIo> RaftStage<Io> {
    /// Handles a comparison message. Returns any other message unchanged.
    pub(crate) fn intercept_comparison(&mut self, now_ms: u64, message: Message) -> Option<Message> {
        let findings = &self.shared.findings;
        match message.kind {
            // Stay silent, so that the sender does not count on this member for its own repair.
            MessageKind::CompareRequest if findings.damage().is_some() || self.shared.readiness.has_diverged() => {}
            MessageKind::CompareRequest => {
                self.transport.send(findings.digests().respond(&message).into_iter().collect())
            }
            MessageKind::CompareResponse => self.digest_comparison.handle_response(now_ms, &message),
            _ => return Some(message),
        }
        None
    }

    /// Acts on a finished comparison, sends the due requests, and exits if the others can repair damage that a scrub
    /// found.
    pub(crate) fn poll_integrity(&mut self, now_ms: u64) {
        let voters = self.transport.member_list().borrow().voters();
        let finished_round = self.digest_comparison.finish_round(now_ms, &voters);
        if self.shared.readiness.has_diverged() {
            // A diverged member still votes, but no longer leads. It ignores further rounds, because raising the alarm
            // again would stop the healthy majority for nothing.
            self.driver.fence();
            self.shared.findings.may_discard_store.store(self.others_can_repair(&voters), Relaxed);
        } else if let Some(round) = finished_round {
            match round.result {
                RoundResult::Unknown => {}
                RoundResult::Same => Stats::add(&self.shared.stats.entries_compared, round.entry_count()),
                RoundResult::Disputed | RoundResult::Outvoted => self.handle_difference(round, &voters),
            }
        }

        let shared = &self.shared;
        let requests = self.digest_comparison.due_requests(now_ms, shared.term(), &shared.findings.digests(), &voters);
        self.transport.send(requests);

        let damage = shared.findings.damage();
        shared.stats.damaged.store(damage.is_some().into(), Relaxed);
        if let Some(damage) = damage.as_ref()
            && self.heals
            && self.others_can_repair(&voters)
        {
            engine::exit_on_corruption(damage);
        }
    }

    /// Reacts to a comparison in which other voters got different results.
    ///
    /// - A majority disagrees with this member, and repair is enabled: it exits to be repaired. If the others cannot
    ///   repair it yet, it only stops serving.
    /// - A majority disagrees, and repair is disabled: it stops serving, and raises CORRUPT for itself.
    /// - No result has a majority: it raises CORRUPT without naming a member.
    fn handle_difference(&mut self, round: FinishedRound, voters: &Voters) {
        let FinishedRound { first, last, result } = round;
        let is_outvoted = result == RoundResult::Outvoted;
        let will_repair = is_outvoted && self.heals;
        if will_repair && self.others_can_repair(voters) {
            engine::exit_on_corruption(&format!("the results of entries {first} to {last} differ from the majority's"));
        }

        tracing::error!(target: "conclave", first = first.0, last = last.0, found = ?result, "members applied the same entries with different results");
        if is_outvoted {
            self.shared.readiness.set_integrity(Integrity::Diverged);
        }
        if !will_repair && self.shared.may_raise_alarms() {
            // As in etcd, use ID 0 if the diverged member is unknown.
            self.housekeeping.found_corrupt(if is_outvoted { self.shared.identity.member } else { MemberId(0) });
        }
    }

    fn others_can_repair(&self, voters: &Voters) -> bool {
        let alarms = alarm::all(&self.shared.published.load().view);
        let is_accused = |member| alarms.contains(&Alarm { kind: Kind::CORRUPT, member });
        voters.has_quorum(|voter| self.digest_comparison.is_healthy(voter) && !is_accused(voter))
    }
}
