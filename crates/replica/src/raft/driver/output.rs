//! Splits a Raft step's output into messages to send now, data to persist, and messages that wait for the sync.
//!
//! A leader sends in parallel with its own write (Raft thesis, 10.2.1), since its term and vote were durable before
//! others voted for it. A sole voter becomes leader without that exchange, so its messages wait until its term is
//! durable. Otherwise it could lead the same term again after a crash, and learners would hold conflicting entries of
//! that term.

use conclave_storage::{
    fs::LogIo,
    mutants::{self, Mutant},
    types::Term,
};

use super::{ConfirmedReads, Driver, Effects, Held, Persist};
use crate::{
    log::{EntryKind, HardState, LogBatch},
    raft::{
        core::StepOutput,
        message::{Extension, Message, MessageKind},
    },
};

/// The step that persists the latest term since boot.
#[derive(Debug, Default)]
pub(super) struct Ballot {
    term: Term,
    number: u64,
}

impl Ballot {
    /// Takes the messages of step `number` that must wait for the term to be persisted. Steps up to `durable` are
    /// synced.
    fn withhold(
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
    pub(super) fn sort(&mut self, now_ms: u64, mut taken: StepOutput, effects: &mut Effects) {
        self.taken = taken.number;
        self.space.report(taken.send.iter_mut().chain(&mut taken.held));
        let changes = taken.committed.iter().filter(|entry| entry.kind != EntryKind::Normal);
        let before = self.reconfiguring.len();
        self.reconfiguring.extend(changes.map(|entry| entry.index));
        let keep_commit = self.reconfiguring.len() > before;
        self.withheld.add(taken.committed, keep_commit.then_some(taken.number));
        if taken.snapshot.is_some() || self.accepted.is_in_progress(self.applied) {
            let responses = taken.send.iter_mut().chain(&mut taken.held).filter(|message| message.is_of_follower());
            responses.for_each(|response| response.extension = Some(Box::new(Extension::Installing)));
        }
        let later = self.ballot.withhold(taken.number, taken.hard_state.as_ref(), self.durable, &mut taken.send);
        effects.send.append(&mut taken.send);
        for (context, index) in taken.reads {
            if let Some((index, mut tokens)) = self.reads.confirmed(now_ms, &context, index) {
                let status = self.core.raft_status();
                if status.leading {
                    self.recoveries.confirmed(status.term, &mut tokens);
                }
                // Several rounds can end in one step. Waiting for the highest index is safe for all of them.
                match &mut effects.reads {
                    Some(reads) => {
                        reads.index = reads.index.max(index);
                        reads.tokens.append(&mut tokens);
                    }
                    None => effects.reads = Some(ConfirmedReads { index, tokens }),
                }
            }
        }
        if let Some(snapshot) = &taken.snapshot {
            self.accepted.begin(taken.number, snapshot.clone());
            self.reconfiguring.retain(|index| *index > snapshot.index);
            self.withheld.restart_after(snapshot.index);
            self.proposals.outstanding.snapshot(snapshot.term, &mut effects.rejected);
        }
        let mut held = taken.held;
        if mutants::is(Mutant::VoteBeforePersist) {
            effects.send.extend(held.extract_if(.., |message| message.kind == MessageKind::RequestVoteResponse));
        }
        if !taken.must_sync {
            // The term, vote and log are unchanged, so messages that acknowledge none of them need not wait. A follower
            // with a slow disk thus still answers heartbeats.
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
            self.batcher.submitted(now_ms, taken.entries.last().map(|entry| entry.index));
            effects.persist = Some(Persist {
                batch: LogBatch {
                    ready: taken.number,
                    reset: taken.snapshot.map(|snapshot| (snapshot.index, snapshot.term)),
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
