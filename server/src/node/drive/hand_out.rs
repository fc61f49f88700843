//! What a step of raft hands out: what leaves at once, what goes to the log thread, and what waits until that is done.
//!
//! A leader's messages leave at once, beside the write (Raft thesis, 10.2.1): they promise nothing that its own disk has to
//! keep, for its term and its vote for itself were durable before the others voted for it. Who is the only voter leads
//! without being asked for that: its messages wait until its term is durable. If they did not, its next life might lead the
//! same term again, and learners would hold entries of it that are others' by then.

use super::{ConfirmedReads, Driver, Effects, Held, Persist};
use crate::{
    mutants::{self, Mutant},
    node::{
        core::Taken,
        log::{EntryKind, HardState, LogBatch, LogIo},
        message::{Aside, Message, MessageKind},
    },
    types::Term,
};

/// Which step takes this life's newest term to the disk.
#[derive(Debug, Default)]
pub(super) struct Ballot {
    term: Term,
    number: u64,
}

impl Ballot {
    /// The messages of step `number` that wait for the disk; steps up to `durable` are on it.
    fn keep_back(
        &mut self,
        number: u64,
        hard_state: Option<&HardState>,
        durable: u64,
        send: &mut Vec<Message>,
    ) -> Vec<Message> {
        if let Some(hard_state) = hard_state.filter(|hard_state| hard_state.term > self.term) {
            *self = Self { term: hard_state.term, number };
        }
        if durable >= self.number { Vec::new() } else { std::mem::take(send) }
    }
}

impl<Io: LogIo> Driver<Io> {
    pub(super) fn sort(&mut self, now_ms: u64, mut taken: Taken, effects: &mut Effects) {
        self.taken = taken.number;
        self.space.report(taken.send.iter_mut().chain(&mut taken.held));
        let changes = taken.committed.iter().filter(|entry| entry.kind != EntryKind::Normal);
        let before = self.reconfiguring.len();
        self.reconfiguring.extend(changes.map(|entry| entry.index));
        let keep_commit = self.reconfiguring.len() > before;
        self.withheld.add(taken.committed, keep_commit.then_some(taken.number));
        if taken.archive.is_some() || self.accepted.is_under_way(self.applied) {
            let answers = taken.send.iter_mut().chain(&mut taken.held).filter(|message| message.is_of_follower());
            answers.for_each(|answer| answer.aside = Some(Box::new(Aside::Installing)));
        }
        let later = self.ballot.keep_back(taken.number, taken.hard_state.as_ref(), self.durable, &mut taken.send);
        effects.send.append(&mut taken.send);
        for (context, index) in taken.reads {
            if let Some((index, mut tickets)) = self.reads.confirmed(&context, index) {
                let standing = self.core.standing();
                if standing.leading {
                    self.rescues.confirmed(standing.term, &mut tickets);
                }
                effects.reads = Some(ConfirmedReads { index, tickets });
            }
        }
        if let Some(archive) = &taken.archive {
            self.accepted.begin(taken.number, archive.clone());
            self.reconfiguring.retain(|index| *index > archive.index);
            self.withheld.begin_behind(archive.index);
            self.proposals.outstanding.snapshot(archive.term, &mut effects.rejected);
        }
        let mut held = taken.held;
        if mutants::is(Mutant::VoteBeforePersist) {
            effects.send.extend(held.extract_if(.., |message| message.kind == MessageKind::RequestVoteResponse));
        }
        if !taken.must_sync {
            // Term, vote and log are as they were, so what promises none of them waits for no disk: a follower on a
            // slow disk still answers heartbeats.
            let (wait, leave): (Vec<_>, Vec<_>) = held.into_iter().partition(Message::promises);
            effects.send.extend(leave);
            held = wait;
            if self.durable == self.submitted {
                effects.send.append(&mut held);
            }
        }
        held.extend(later);
        self.lazy_hard_state = taken.hard_state.or(self.lazy_hard_state.take());
        if taken.must_sync || !held.is_empty() || keep_commit {
            self.submitted = taken.number;
            self.gather.submitted(now_ms, taken.entries.last().map(|entry| entry.index));
            effects.persist = Some(Persist {
                batch: LogBatch {
                    ready: taken.number,
                    reset: taken.archive.map(|archive| (archive.index, archive.term)),
                    entries: taken.entries,
                    hard_state: self.lazy_hard_state.take(),
                    keep_commit,
                },
                held: Held { number: taken.number, messages: held },
            });
        } else if self.durable == self.submitted {
            self.core.persisted(taken.number);
        }
    }
}
