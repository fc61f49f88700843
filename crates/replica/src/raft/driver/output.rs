//! Splits a Raft step's output into messages to send now, data to persist, and messages that wait for the sync.
//!
//! A leader sends in parallel with its own write (Raft thesis, 10.2.1), since its term and vote were durable before
//! others voted for it. A sole voter becomes leader without that exchange, so its messages wait until its term is
//! durable. Otherwise it could lead the same term again after a crash, and learners would hold conflicting entries of
//! that term.
//!
//! Steps are numbered. `steps.latest` is the last step with any output, `steps.submitted` the last that was sent to the
//! log, and `steps.durable` the last that the log has synced. A step's output is called `ready`, as in etcd's Raft.
//! `ready.send` has the messages of a leader, and `ready.held` those of a follower or candidate.

use bytes::Bytes;
use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, Term},
};

use super::{Driver, Effects, Held, Persist};
use crate::{
    log::{EntryKind, LogBatch},
    raft::{
        core::StepOutput,
        message::{Extension, Message},
    },
};

/// The latest term since boot, and the step that persists it. A leader's messages wait until that step is durable.
#[derive(Debug, Default)]
pub(super) struct TermSyncBarrier {
    term: Term,
    step: u64,
}

impl TermSyncBarrier {
    /// Moves the barrier to this step if it starts a new term.
    fn observe(&mut self, ready: &StepOutput) {
        if let Some(hard_state) = &ready.hard_state
            && hard_state.term > self.term
        {
            *self = Self { term: hard_state.term, step: ready.number };
        }
    }
}

impl<Io: LogIo> Driver<Io> {
    /// Turns the output of one Raft step into effects.
    pub(super) fn handle_ready(&mut self, now_ms: u64, mut ready: StepOutput, effects: &mut Effects) {
        debug_assert!(ready.number > self.steps.latest, "step numbers increase");
        debug_assert!(
            ready.must_sync || (ready.entries.is_empty() && ready.snapshot.is_none()),
            "a step with entries or a snapshot is synced"
        );
        self.steps.latest = ready.number;
        self.add_health_reports(&mut ready);
        let send_after_sync = self.route_messages(&mut ready, &mut effects.send);
        self.confirm_reads(now_ms, ready.reads, effects);

        // A membership change is applied only once its commit index is durable. A member that forgot the commit in a
        // crash could wait forever for a removed member's vote. So `sync_commit` below has the log sync the commit
        // index, and `deferred_commits` withholds the entries from apply until this step is durable.
        let mut commits_change = false;
        for change in ready.committed.iter().filter(|entry| entry.kind != EntryKind::Normal) {
            debug_assert!(
                self.applying_changes.back().is_none_or(|last| *last < change.index),
                "membership changes commit in log order, each once"
            );
            self.applying_changes.push_back(change.index);
            commits_change = true;
        }
        self.deferred_commits.add(ready.committed, commits_change.then_some(ready.number));

        // A snapshot replaces the entries that it covers, so they will never be applied here.
        if let Some(snapshot) = &ready.snapshot {
            self.snapshot_install.begin(ready.number, snapshot.clone());
            self.applying_changes.retain(|index| *index > snapshot.index);
            self.deferred_commits.restart_after(snapshot.index);
            self.proposals.outstanding.fail_covered_by_snapshot(snapshot.term, &mut effects.rejected);
        }

        // A new commit index alone is not worth a sync, so it is kept for the next batch.
        self.unwritten_hard_state = ready.hard_state.or(self.unwritten_hard_state.take());
        if ready.must_sync || !send_after_sync.is_empty() || commits_change {
            self.steps.submitted = ready.number;
            self.batcher.record_submitted(now_ms, ready.entries.last().map(|entry| entry.index));
            let batch = LogBatch {
                ready: ready.number,
                reset: ready.snapshot.map(|snapshot| (snapshot.index, snapshot.term)),
                entries: ready.entries,
                hard_state: self.unwritten_hard_state.take(),
                sync_commit: commits_change,
            };
            effects.persist = Some(Persist { batch, held: Held::until_durable(ready.number, send_after_sync) });
        } else if !self.steps.is_syncing() {
            // The step writes nothing and follows no pending write, so it is complete.
            self.core.persisted(ready.number);
        }
    }

    /// Tells the leader, in the responses to it, if this member is low on disk space or is installing a snapshot.
    fn add_health_reports(&self, ready: &mut StepOutput) {
        self.space.mark_heartbeat_responses(ready.send.iter_mut().chain(&mut ready.held));

        if ready.snapshot.is_some() || self.snapshot_install.is_in_progress(self.applied) {
            let messages = ready.send.iter_mut().chain(&mut ready.held);
            for response in messages.filter(|message| message.is_response_to_leader()) {
                response.extension = Some(Box::new(Extension::Installing));
            }
        }
    }

    /// Moves the step's messages to `send_now`, except those that must wait for its sync. Returns those.
    ///
    /// | Messages | Sent now if |
    /// |---|---|
    /// | A leader's (`ready.send`) | Its term is durable |
    /// | Votes and acknowledgements in `ready.held` | This step needs no sync, and all earlier steps are durable |
    /// | Others in `ready.held` | This step needs no sync |
    fn route_messages(&mut self, ready: &mut StepOutput, send_now: &mut Vec<Message>) -> Vec<Message> {
        // A leader's messages need only its term to be durable.
        self.term_barrier.observe(ready);
        if self.steps.durable >= self.term_barrier.step {
            send_now.append(&mut ready.send);
        }

        let mut send_after_sync = std::mem::take(&mut ready.held);
        if !ready.must_sync {
            // The term, vote and log are unchanged, so messages that acknowledge none of them need not wait. A follower
            // with a slow disk thus still answers heartbeats. The other messages wait only for earlier steps.
            send_now.extend(send_after_sync.extract_if(.., |message| !message.is_vote_or_ack()));
            if !self.steps.is_syncing() {
                send_now.append(&mut send_after_sync);
            }
        }

        // A leader's messages remain here only if its term is not durable yet.
        send_after_sync.append(&mut ready.send);
        send_after_sync
    }

    /// Releases the reads and recovery requests that waited for these ReadIndex rounds.
    fn confirm_reads(&mut self, now_ms: u64, rounds: Vec<(Bytes, LogIndex)>, effects: &mut Effects) {
        for (context, index) in rounds {
            if let Some((index, mut tokens)) = self.reads.confirmed(now_ms, &context, index) {
                self.health.record_read_index(index);
                let status = self.core.raft_status();
                if status.leading {
                    self.recoveries.confirmed(status.term, &mut tokens);
                }
                effects.confirm_reads(index, tokens);
            }
        }
    }
}
