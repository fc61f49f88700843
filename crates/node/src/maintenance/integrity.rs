//! Reacts when a member finds its data corrupt (`scrub`) or diverged from its peers (`compare`).
//!
//! The member exits and leaves a report that makes its next start fetch a peer's state (`startup::recovery`). A diverged member
//! exits immediately, since it may return wrong results. Checksums prevent a corrupt member from doing so, so it waits
//! until a majority is healthy without it. Meanwhile it ignores comparison requests, so that no other corrupt member
//! counts it as healthy.

use std::{
    sync::{Mutex, MutexGuard, atomic::Ordering::Relaxed},
    time::Duration,
};

use conclave_replica::raft::message::{Message, MessageKind};
use conclave_storage::{
    engine,
    fs::LogIo,
    sync::lock,
    types::{LogIndex, MemberId},
};

use super::compare::{Digests, Found};
use crate::{
    runtime::{readiness::Integrity, stats::Stats},
    stages::raft::RaftThread,
};

/// Data integrity options.
#[derive(Clone, Copy, Debug)]
pub struct IntegrityOptions {
    /// Interval between scrubs of all files. Zero disables scrubbing.
    pub scrub: Duration,
    /// Whether to repair damage instead of only reporting it.
    pub heals: bool,
}

/// Integrity results shared between threads.
pub(crate) struct Findings {
    digests: Mutex<Digests>,
    damage: Mutex<Option<String>>,
}

impl Findings {
    pub(crate) fn new(applied: LogIndex) -> Self {
        Self { digests: Mutex::new(Digests::after(applied)), damage: Mutex::default() }
    }

    pub(crate) fn digests(&self) -> MutexGuard<'_, Digests> {
        lock(&self.digests)
    }

    /// Returns the damage found by the last scrub.
    pub(crate) fn damage(&self) -> MutexGuard<'_, Option<String>> {
        lock(&self.damage)
    }
}

impl<Io: LogIo> RaftThread<Io> {
    /// Handles a comparison message. Returns any other message unchanged.
    pub(crate) fn unless_compared(&mut self, now_ms: u64, message: Message) -> Option<Message> {
        let findings = &self.shared.findings;
        match message.kind {
            MessageKind::CompareRequest if findings.damage().is_some() || self.shared.readiness.has_diverged() => {}
            MessageKind::CompareRequest => {
                self.transport.send(findings.digests().respond(&message).into_iter().collect())
            }
            MessageKind::CompareResponse => self.comparing.handle_response(now_ms, &message),
            _ => return Some(message),
        }
        None
    }

    pub(crate) fn poll_integrity(&mut self, now_ms: u64) {
        let (shared, member_list) = (&self.shared, self.transport.member_list());
        let member_list = member_list.borrow();
        match self.comparing.finish_round(now_ms, &member_list) {
            // Raising the alarm again would stop the healthy majority for nothing.
            _ if shared.readiness.has_diverged() => self.driver.fence(),
            None | Some((.., Found::Unknown)) => {}
            Some((after, last, Found::Same)) => Stats::add(&shared.stats.entries_compared, last.0 - after.0),
            Some((after, last, Found::Outvoted)) if self.heals => engine::exit_on_corruption(&format!(
                "the results of entries {} to {last} differ from the majority's",
                after.next()
            )),
            Some((after, last, found)) => {
                let (first, last) = (after.next().0, last.0);
                tracing::error!(target: "conclave", first, last, ?found, "members applied the same entries with different results");
                if found == Found::Outvoted {
                    shared.readiness.set_integrity(Integrity::Diverged);
                }
                // As in etcd, use ID 0 if the diverged member is unknown.
                self.housekeeping.found_corrupt(if found == Found::Outvoted {
                    shared.identity.member
                } else {
                    MemberId(0)
                });
            }
        }
        let queries = self.comparing.due_requests(now_ms, shared.term(), &shared.findings.digests(), &member_list);
        self.transport.send(queries);
        let damage = shared.findings.damage();
        shared.stats.damaged.store(damage.is_some().into(), Relaxed);
        if let Some(damage) =
            damage.as_ref().filter(|_| self.heals && self.comparing.has_quorum_without_self(&member_list))
        {
            engine::exit_on_corruption(damage);
        }
    }
}
