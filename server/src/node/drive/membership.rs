//! Changes of the membership on their way through the driver: proposed one at a time, and told to raft when the state has
//! decided what becomes of them. And what a leader knows of its members.

use bytes::Bytes;
use prost::Message as _;

use super::{Driver, Effects};
use crate::{
    members::Change,
    mutants::{self, Mutant},
    node::{
        advice::Survey,
        changes, core,
        log::LogIo,
        message::{Message, MessageKind},
    },
    state::Reconfigured,
    types::{LogIndex, MemberId},
};

impl<Io: LogIo> Driver<Io> {
    /// Raft goes on behind a change of the membership only once it knows what became of it: it would stand for election,
    /// or take the next change, in a configuration of the past.
    pub(super) fn tell_applied(&mut self) {
        let first = self.reconfiguring.front();
        let index = first.map_or(self.applied, |first| self.applied.min(LogIndex(first.0 - 1)));
        if index > self.told && index >= self.accepted.up_to() {
            self.told = index;
            self.core.applied(index);
        }
    }

    pub(super) fn reconfigured(&mut self, now_ms: u64, index: LogIndex, effect: Reconfigured, effects: &mut Effects) {
        if self.reconfiguring.front() != Some(&index) {
            // An archive that raft took meanwhile brought a later membership.
            assert!(index <= self.accepted.up_to(), "each change of the membership is answered once, in order");
            return;
        }
        self.reconfiguring.pop_front();
        if let Some(change) = effect.change {
            let term = self.core.standing().term;
            let (links, changed) = (&self.links, &effect.conf_state);
            let lives = |member| links.is_alive(member, now_ms);
            let (conf_state, heir) = self.core.reconfigure(change, lives);
            assert_eq!(conf_state, *changed, "raft and the state have the same membership");
            if let Some(heir) = heir {
                effects.send.push(Message::new(MessageKind::TimeoutNow, self.member, heir, term));
            }
        }
        self.tell_applied();
    }

    /// Hands the next change of the membership to raft when it takes one.
    pub(super) fn change(&mut self, now_ms: u64, effects: &mut Effects) {
        if self.changes.is_empty() {
            return;
        }
        if !self.core.standing().leading {
            let waiting = self.changes.give_back();
            self.proposals.park(now_ms, waiting, &mut effects.rejected);
            return;
        }
        while (self.reconfiguring.is_empty() || mutants::is(Mutant::TwoChanges)) && self.core.may_change() {
            let Some(proposal) = self.changes.next(now_ms, &mut effects.rejected) else { return };
            let entry = changes::decode(&proposal.data).expect("it was decoded when it came");
            let entry = core::with_readiness(entry, |member| self.core.is_ready(member));
            let asked = entry.command.as_ref().and_then(|command| core::asked(command.kind.as_ref()?));
            let change = asked.expect("only what changes the membership waits here");
            if self.loses_us(change) && self.hand_over(now_ms) {
                // Whoever leads next removes this member. If nobody does, it is tried again.
                return;
            }
            if !self.core.propose_change(change, Bytes::from(entry.encode_to_vec())) {
                return;
            }
            self.changes.taken();
            self.proposals.outstanding.add(now_ms, self.core.standing().term, proposal);
        }
    }

    /// Raft asks a member once to take over. One that got its vote a moment ago may not have applied that, and then it does
    /// nothing; with the answer to each heartbeat it is asked again, or all would wait for an election timeout.
    pub(super) fn remind(&mut self, member: MemberId, effects: &mut Effects) {
        if self.core.awaits_takeover_by(member) {
            let term = self.core.standing().term;
            effects.send.push(Message::new(MessageKind::TimeoutNow, self.member, member, term));
        }
    }

    fn loses_us(&self, change: Change) -> bool {
        match change {
            Change::Remove(member) | Change::Replace { old: member, .. } => member == self.member,
            Change::Voter(_) | Change::Learner(_) | Change::Leave => false,
        }
    }

    /// The oldest entry that a follower needs which was heard of lately; None if this member does not lead or all have
    /// everything that was asked about.
    #[must_use]
    pub fn needed_from(&self, now_ms: u64) -> Option<LogIndex> {
        self.followers.needed_from(self.core.matched(), now_ms)
    }

    /// Who was heard of lately, and what each is known to hold; nobody if this member does not lead.
    #[must_use]
    pub fn followers(&self, now_ms: u64) -> Vec<(MemberId, LogIndex)> {
        self.followers.alive(self.core.matched(), now_ms).collect()
    }

    /// What this leader knows of each member; nothing if it does not lead.
    #[must_use]
    pub fn progress(&self, now_ms: u64) -> Option<Survey> {
        self.core.progress(|member| self.links.is_alive(member, now_ms))
    }
}
