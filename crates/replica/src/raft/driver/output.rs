//! Splits a Raft step's output into messages to send now, data to persist, and messages that wait for the sync.
//!
//! A leader sends in parallel with its own write (Raft thesis, 10.2.1), since its term and vote were durable before
//! others voted for it. A sole voter becomes leader without that exchange, so its messages wait until its term is
//! durable. Otherwise it could lead the same term again after a crash, and learners would hold conflicting entries of
//! that term.

use bytes::Bytes;
use conclave_storage::{
    fs::LogIo,
    mutants::{self, Mutant},
    types::{LogIndex, Term},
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
pub(super) struct TermSyncBarrier {
    term: Term,
    number: u64,
}

impl TermSyncBarrier {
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
    fn confirm_reads(&mut self, now_ms: u64, rounds: Vec<(Bytes, LogIndex)>, effects: &mut Effects) {
        for (context, index) in rounds {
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
    }

    pub(super) fn handle_ready(&mut self, now_ms: u64, mut ready: StepOutput, effects: &mut Effects) {
        self.taken = ready.number;
        self.space.report(ready.send.iter_mut().chain(&mut ready.held));

        // A membership change is applied only once its commit index is durable.
        let changes = ready.committed.iter().filter(|entry| entry.kind != EntryKind::Normal);
        let before = self.reconfiguring.len();
        self.reconfiguring.extend(changes.map(|entry| entry.index));
        let keep_commit = self.reconfiguring.len() > before;
        self.deferred_commits.add(ready.committed, keep_commit.then_some(ready.number));

        if ready.snapshot.is_some() || self.accepted.is_in_progress(self.applied) {
            let responses = ready.send.iter_mut().chain(&mut ready.held).filter(|message| message.is_of_follower());
            responses.for_each(|response| response.extension = Some(Box::new(Extension::Installing)));
        }
        let awaiting_term =
            self.term_barrier.withhold(ready.number, ready.hard_state.as_ref(), self.durable, &mut ready.send);
        effects.send.append(&mut ready.send);
        self.confirm_reads(now_ms, ready.reads, effects);

        if let Some(snapshot) = &ready.snapshot {
            self.accepted.begin(ready.number, snapshot.clone());
            self.reconfiguring.retain(|index| *index > snapshot.index);
            self.deferred_commits.restart_after(snapshot.index);
            self.proposals.outstanding.snapshot(snapshot.term, &mut effects.rejected);
        }

        let mut send_after_sync = ready.held;
        if mutants::is(Mutant::VoteBeforePersist) {
            effects
                .send
                .extend(send_after_sync.extract_if(.., |message| message.kind == MessageKind::RequestVoteResponse));
        }
        if !ready.must_sync {
            // The term, vote and log are unchanged, so messages that acknowledge none of them need not wait. A follower
            // with a slow disk thus still answers heartbeats.
            let (promises, others): (Vec<_>, Vec<_>) = send_after_sync.into_iter().partition(Message::promises);
            effects.send.extend(others);
            send_after_sync = promises;
            if self.durable == self.submitted {
                effects.send.append(&mut send_after_sync);
            }
        }
        send_after_sync.extend(awaiting_term);

        self.lazy_hard_state = ready.hard_state.or(self.lazy_hard_state.take());
        if ready.must_sync || !send_after_sync.is_empty() || keep_commit {
            self.submitted = ready.number;
            self.batcher.submitted(now_ms, ready.entries.last().map(|entry| entry.index));
            effects.persist = Some(Persist {
                batch: LogBatch {
                    ready: ready.number,
                    reset: ready.snapshot.map(|snapshot| (snapshot.index, snapshot.term)),
                    entries: ready.entries,
                    hard_state: self.lazy_hard_state.take(),
                    keep_commit,
                },
                held: Held { number: ready.number, messages: send_after_sync },
            });
        } else if self.durable == self.submitted {
            self.core.persisted(ready.number);
        }
    }
}
