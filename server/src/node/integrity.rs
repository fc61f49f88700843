//! What a member does when it finds itself damaged (`scrub`) or different from the others (`compare`).
//!
//! It ends, with a note that makes its next start take another member's state (`heal`). One that is different ends at once, for
//! it may give wrong answers. One that is damaged cannot: checksums keep it from that. So it waits until the others do
//! without it, and meanwhile answers no comparison, so that no other damaged member counts on it.

use std::{
    sync::{Mutex, MutexGuard, atomic::Ordering::Relaxed},
    time::Duration,
};

use super::{
    compare::{Digests, Found},
    log::LogIo,
    message::{Message, MessageKind},
    raft_thread::RaftThread,
    readiness::Integrity,
    stats::Stats,
    thread::lock,
};
use crate::{
    engine,
    types::{LogIndex, MemberId},
};

/// How a member looks after its data.
#[derive(Clone, Copy, Debug)]
pub struct Care {
    /// From one reading of all its files to the next; zero for never.
    pub scrub: Duration,
    /// Otherwise it only tells what it found.
    pub heals: bool,
}

/// What threads tell each other.
pub(super) struct Findings {
    digests: Mutex<Digests>,
    damage: Mutex<Option<String>>,
}

impl Findings {
    pub(super) fn new(applied: LogIndex) -> Self {
        Self { digests: Mutex::new(Digests::behind(applied)), damage: Mutex::default() }
    }

    pub(super) fn digests(&self) -> MutexGuard<'_, Digests> {
        lock(&self.digests)
    }

    /// What the last scrub met.
    pub(super) fn damage(&self) -> MutexGuard<'_, Option<String>> {
        lock(&self.damage)
    }
}

impl<Io: LogIo> RaftThread<Io> {
    /// Takes what is a comparison's, and gives back the rest.
    pub(super) fn unless_compared(&mut self, now_ms: u64, message: Message) -> Option<Message> {
        let findings = &self.shared.findings;
        match message.kind {
            MessageKind::CompareAsk if findings.damage().is_some() || self.shared.readiness.has_diverged() => {}
            MessageKind::CompareAsk => self.transport.send(findings.digests().answer(&message).into_iter().collect()),
            MessageKind::CompareAnswer => self.comparing.hear(now_ms, &message),
            _ => return Some(message),
        }
        None
    }

    pub(super) fn look_after_integrity(&mut self, now_ms: u64) {
        let (shared, roster) = (&self.shared, self.transport.roster());
        let roster = roster.borrow();
        match self.comparing.judge(now_ms, &roster) {
            // Raising the alarm again would stop the healthy majority for nothing.
            _ if shared.readiness.has_diverged() => self.driver.fence(),
            None | Some((.., Found::Unknown)) => {}
            Some((after, last, Found::Same)) => Stats::add(&shared.stats.entries_compared, last.0 - after.0),
            Some((after, last, Found::Outvoted)) if self.heals => {
                engine::condemn(&format!("a majority made something else of the entries {} to {last}", after.next()))
            }
            Some((after, last, found)) => {
                let (first, last) = (after.next().0, last.0);
                tracing::error!(target: "conclave", first, last, ?found, "members applied the same entries with different results");
                if found == Found::Outvoted {
                    shared.readiness.set_integrity(Integrity::Diverged);
                }
                // As in etcd: 0 if nobody knows who is wrong.
                self.chores.found_corrupt(if found == Found::Outvoted { shared.identity.member } else { MemberId(0) });
            }
        }
        let asks = self.comparing.ask(now_ms, shared.term(), &shared.findings.digests(), &roster);
        self.transport.send(asks);
        let damage = shared.findings.damage();
        shared.stats.damaged.store(damage.is_some().into(), Relaxed);
        if let Some(damage) = damage.as_ref().filter(|_| self.heals && self.comparing.can_be_spared(&roster)) {
            engine::condemn(damage);
        }
    }
}
