//! The clocks and the random source of one simulated process, and the record of what its event loop did.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use conclave_node::stages::apply::decode;
use conclave_replica::{
    host::Simulator,
    log::LogEntry,
    raft::{
        core::RaftStatus,
        driver::Effects,
        message::{LeaseOp, MessageKind},
    },
};
use conclave_state::state::{Applied, changes_membership};
use conclave_storage::types::{LeaseId, LogIndex, MemberId, Term};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{member::slot, observation::Slot};

#[derive(Debug)]
pub(super) struct Probe {
    /// Arbitrary: the server uses only differences between instants.
    origin: Instant,
    state: Mutex<ProbeState>,
}

#[derive(Debug)]
pub(super) struct ProbeState {
    pub(super) clock_us: u64,
    /// The request whose handler is running, or 0. It serves as the wall clock, on which no decision depends, so each
    /// entry names its request independently of how the server matches responses.
    pub(super) request: u64,
    pub(super) raft: RaftStep,
    /// Committed entries that are not applied yet.
    pub(super) unapplied: VecDeque<LogEntry>,
    /// Applied entries that the checker has not seen yet.
    pub(super) applied: Vec<(LogEntry, Applied)>,
    /// See [`submitted_calls`].
    pub(super) submitted: Vec<(MemberId, u64)>,
    rng: ChaCha8Rng,
}

/// The last step of Raft.
#[derive(Debug, Default)]
pub(super) struct RaftStep {
    pub(super) raft_status: RaftStatus,
    /// The log restarts after this entry.
    pub(super) log_reset: Option<(LogIndex, Term)>,
    pub(super) logged: Vec<Slot>,
    pub(super) reads_confirmed: usize,
    /// The sessions whose streams were reported as broken, and the time that each has left.
    pub(super) shortened: Vec<(LeaseId, u64)>,
}

/// Returns the proposer and the call of each write that a step appended as leader, or forwarded.
fn submitted_calls(effects: &Effects) -> impl Iterator<Item = (MemberId, u64)> {
    let status = effects.raft_status;
    let logged = effects.persist.iter().flat_map(|persist| &persist.batch.entries);
    let appended = logged.filter(move |entry| status.leading && entry.term == status.term);
    let proposals = effects.send.iter().filter(|message| message.kind == MessageKind::Propose);
    let entries = appended.chain(proposals.flat_map(|message| &message.entries));

    entries.filter_map(|entry| {
        let entry = decode(entry.clone()).entry?;
        let header = entry.header?;
        // A leader passes membership changes on to its successor, so they can return to their proposer as messages.
        let is_traced = header.wall_clock_ms != 0 && !changes_membership(&entry.command?.kind?);
        is_traced.then_some((MemberId(header.request_id?.member), header.wall_clock_ms.cast_unsigned()))
    })
}

fn shortened_sessions(effects: &Effects) -> impl Iterator<Item = (LeaseId, u64)> {
    effects.lease_queries.iter().filter_map(|(_, received)| match received.query.op {
        LeaseOp::Shorten { remaining_ms, .. } => Some((received.query.id, remaining_ms)),
        _ => None,
    })
}

impl Probe {
    pub(super) fn new(seed: u64) -> Self {
        let (raft, unapplied, applied) = Default::default();
        let state = ProbeState {
            clock_us: 0,
            request: 0,
            raft,
            unapplied,
            applied,
            submitted: Vec::new(),
            rng: ChaCha8Rng::seed_from_u64(seed),
        };
        Self { origin: Instant::now(), state: Mutex::new(state) }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, ProbeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Simulator for Probe {
    fn now(&self) -> Instant {
        self.origin + Duration::from_micros(self.lock().clock_us)
    }

    fn wall_clock_ms(&self) -> i64 {
        self.lock().request.cast_signed()
    }

    fn random(&self) -> u64 {
        self.lock().rng.random()
    }

    fn raft_stepped(&self, effects: &Effects) {
        let batch = effects.persist.as_ref().map(|persist| &persist.batch);
        let mut state = self.lock();
        state.unapplied.extend(effects.committed.iter().cloned());
        state.submitted.extend(submitted_calls(effects));
        state.raft = RaftStep {
            raft_status: effects.raft_status,
            log_reset: batch.and_then(|batch| batch.reset),
            logged: batch.iter().flat_map(|batch| &batch.entries).map(slot).collect(),
            reads_confirmed: effects.reads.as_ref().map_or(0, |reads| reads.tokens.len()),
            shortened: shortened_sessions(effects).collect(),
        };
    }

    fn applied(&self, batch: &[Applied]) {
        let mut state = self.lock();
        for applied in batch {
            let entry = state.unapplied.pop_front().expect("only committed entries are applied");
            assert_eq!(entry.index, applied.index, "each committed entry is applied once, in order");
            state.applied.push((entry, applied.clone()));
        }
    }
}
