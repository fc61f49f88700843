//! Two-phase commit (Gray, 1978) with a replicated log, so that a coordinator crash blocks participants only briefly.
//!
//! The *log* is the `Journal`, a set of ordinary keys with one record for each transaction. A coordinator *claims* a
//! transaction with its session, and then *owns* it and writes its record through an `Entry`. If the coordinator cannot
//! finish, it *suspends* the entry: it saves the state and gives up ownership, so that any coordinator can recover it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    Participant, Recovered, Stage, Unfinished,
    backlog::Backlog,
    journal::{ClaimOutcome, Coordinator, Entry, Journal},
    recovery::{self, Callee, Lanes, concurrently},
    truncate_message,
};
use crate::{
    Error,
    store::{BoxFuture, KeyPrefix, Lease, Store, cancel_on, millis, require},
};

const RECIPE: &str = "two-phase";

/// The options of one process. They are not stored, and a logged decision keeps its number of phases.
#[derive(Clone, Copy, Debug)]
pub struct TwoPhaseOptions {
    /// Timeout for each participant response. Defaults to 10 s.
    pub patience: Duration,
    /// Adds a precommit round, which lets participants use [`resolve_in_doubt`](super::resolve_in_doubt).
    pub three_phases: bool,
}

impl Default for TwoPhaseOptions {
    fn default() -> Self {
        Self { patience: Duration::from_secs(10), three_phases: false }
    }
}

/// The logged state of a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    pub stage: Stage,
    pub participants: Vec<String>,
    /// Why it was aborted.
    pub why: String,
    /// Participants not yet notified, with the reason. They hold their locks until recovery reaches them.
    pub waiting: BTreeMap<String, String>,
}

impl Transaction {
    fn abort(&mut self, reason: impl Into<String>) {
        self.stage = Stage::Aborted;
        self.why = reason.into();
    }
}

/// Why a request to a participant failed. The text is stored in the [`Transaction`].
#[derive(Debug, thiserror::Error)]
enum ParticipantError {
    #[error("it did not answer in time")]
    TimedOut,
    /// The participant's own message, truncated for storage.
    #[error("{0}")]
    Reported(String),
    /// The log names a participant that this coordinator was not given.
    #[error(transparent)]
    Unknown(Error),
}

/// A coordinator. Any number of processes may have one of the same name, with the same participants.
///
/// ```no_run
/// # use std::sync::Arc;
/// # use conclave_client::{Client, Error, Session, commit::*};
/// # use serde_json::json;
/// # async fn run(client: &Client, session: &Session, east: Arc<dyn Participant>, west: Arc<dyn Participant>) -> Result<(), Error> {
/// let banks = TwoPhase::declare(client, "transfers", TwoPhaseOptions::default()).await?.with("east", east).with("west", west);
/// let outcome = banks.run(session, "order-17", &[("east", json!(-5)), ("west", json!(5))]).await?;
/// println!("{:?} {}", outcome.stage, outcome.why);
/// // In a separate task, recover transactions that other coordinators abandoned:
/// loop {
///     banks.recover(session).await?;
///     banks.needs_recovery(session).await?;
/// }
/// # }
/// ```
#[derive(Clone)]
pub struct TwoPhase {
    journal: Journal,
    backlog: Arc<Backlog>,
    options: TwoPhaseOptions,
    participants: BTreeMap<String, Arc<dyn Participant>>,
}

debug_fields!(TwoPhase { journal: journal, options: options });

impl TwoPhase {
    /// Declares a coordinator, which owns all keys under `name/`.
    ///
    /// # Errors
    /// [`Error::Foreign`], or any request error.
    pub async fn declare(store: &(impl Store + Clone), name: &str, options: TwoPhaseOptions) -> Result<Self, Error> {
        let prefix = KeyPrefix::new(store, name);
        prefix.declare(RECIPE, json!({}), None).await?;
        Ok(Self { journal: Journal::new(prefix), backlog: Arc::default(), options, participants: BTreeMap::new() })
    }

    /// Lists running and blocked transactions, and the participants they wait for.
    ///
    /// # Errors
    /// [`Error::NoSuch`] or [`Error::Foreign`].
    pub async fn unfinished(store: &(impl Store + Clone), name: &str) -> Result<Vec<Unfinished<Transaction>>, Error> {
        let prefix = KeyPrefix::new(store, name);
        prefix.settings::<Value>(RECIPE).await?;
        Journal::new(prefix).unfinished().await
    }

    /// Sets how long the outcome of a transaction is kept. Defaults to a day. Afterwards, its ID can run again. The
    /// period applies to the transactions that this process finishes from now on.
    #[must_use]
    pub fn remember_for(mut self, period: Duration) -> Self {
        self.journal.remember_ms = millis(period);
        self
    }

    #[must_use]
    pub fn with(mut self, name: impl Into<String>, participant: Arc<dyn Participant>) -> Self {
        self.participants.insert(name.into(), participant);
        self
    }

    /// Runs the work on all participants or none. The returned stage is final. A repeated ID returns the original
    /// outcome.
    ///
    /// # Errors
    /// [`Error::NoSuch`] (unknown participant), [`Error::Full`] and [`Error::BadArgument`] mean that nothing started.
    /// `Full` is returned while 100 transactions wait for one of the participants.
    /// [`Error::Held`] means that another coordinator owns the ID. After [`Error::Blocked`], [`Error::SessionLost`] or
    /// other errors, the outcome is unknown: retry with the same ID.
    pub async fn run(&self, session: &dyn Lease, id: &str, works: &[(&str, Value)]) -> Result<Transaction, Error> {
        // Prepare in name order, so that one of two conflicting transactions gets all its locks.
        let sorted: BTreeMap<_, _> = works.iter().map(|(name, work)| ((*name).to_owned(), work)).collect();
        require(
            !works.is_empty() && sorted.len() == works.len(),
            "a transaction needs at least one participant, and no duplicates",
        )?;
        sorted.keys().try_for_each(|name| self.participant(name).map(drop))?;

        let initial = Transaction { participants: sorted.keys().cloned().collect(), ..Transaction::default() };
        let lanes = Lanes::default();
        let (entry, mut state) = match self.journal.claim(self, session, id, Some(&initial)).await? {
            ClaimOutcome::New(entry, state) => (entry, state),
            // The ID was used before, so `works` is not prepared again.
            claimed => return self.take_over(&lanes, claimed).await,
        };

        // Collect the votes. The stage is not logged or sent until all participants have prepared or one has failed.
        state.stage = if self.options.three_phases { Stage::Precommitted } else { Stage::Committed };
        for (name, work) in sorted {
            if let Err(reason) = self.with_timeout(self.participant(&name)?.prepare(&entry.name(), work)).await {
                state.abort(format!("{name}: {reason}"));
                break;
            }
        }
        log_decision(&entry, &state).await?;
        self.complete(&lanes, entry, state).await
    }

    /// Finishes all transactions that have no owner, aborting undecided ones.
    ///
    /// They run concurrently, and those that lose their owner meanwhile join them. Each participant gets at most 64
    /// calls at once, and another 64 that have failed before. Returns the last outcome of each transaction, once all
    /// have been tried.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub async fn recover(&self, session: &dyn Lease) -> Result<Recovered<Transaction>, Error> {
        recovery::recover(self, session).await
    }

    /// Waits at least a second, until there is a transaction to [recover](Self::recover).
    ///
    /// # Errors
    /// [`Error::SessionLost`], or any request error.
    pub async fn needs_recovery(&self, session: &dyn Lease) -> Result<(), Error> {
        self.journal.wait_until_unowned(session).await
    }

    /// Continues a transaction that an earlier owner began. One without a logged decision is aborted.
    async fn take_over(&self, lanes: &Lanes, claimed: ClaimOutcome<Transaction>) -> Result<Transaction, Error> {
        let (entry, mut state) = match claimed {
            ClaimOutcome::Finished(state) => return Ok(state),
            ClaimOutcome::New(entry, state) | ClaimOutcome::Resumed(entry, state) => (entry, state),
        };
        if state.stage == Stage::Begun {
            state.abort("its coordinator ended before it had decided");
            log_decision(&entry, &state).await?;
        }
        self.complete(lanes, entry, state).await
    }

    /// Delivers the logged decision, after the precommit round if there is one.
    async fn complete(&self, lanes: &Lanes, entry: Entry, mut state: Transaction) -> Result<Transaction, Error> {
        if state.stage == Stage::Precommitted {
            // Participants that timed out may have decided among themselves (`resolve_in_doubt`). Adopt their decision.
            // If none reports one, commit only once all have responded, because an unreachable one may have aborted.
            let stages: Vec<_> = self.notify(lanes, &entry, &mut state).await.into_values().collect();
            let any_committed = stages.contains(&Stage::Committed);
            let all_responded = state.waiting.is_empty();
            if stages.contains(&Stage::Aborted) && !any_committed {
                state.abort("its participants timed out");
            } else if any_committed || all_responded {
                state.stage = Stage::Committed;
            } else {
                let blocked = entry.blocked(format_args!("waiting for {:?}", state.waiting));
                entry.suspend(&state).await?;
                return Err(blocked);
            }
            log_decision(&entry, &state).await?;
        }

        // A participant that reports another stage has decided differently on its own.
        let mut split = None;
        for (participant, stage) in self.notify(lanes, &entry, &mut state).await {
            if stage != state.stage {
                state.waiting.insert(participant.clone(), format!("split: it is {stage:?} there"));
                split = Some(Error::Split { id: entry.name(), participant });
            }
        }

        // The decision is already logged, so it stands even if this write fails. Recovery then delivers it again.
        let recorded = if state.waiting.is_empty() { entry.finish(&state).await } else { entry.suspend(&state).await };
        if let Err(error) = recorded {
            tracing::debug!(%error, "transaction decision not delivered; will retry");
        }
        split.map_or(Ok(state), Err)
    }

    /// Sends the stage to all participants at once, so that a silent one keeps no other locked. Returns their stages,
    /// and replaces `waiting` with those that fail.
    async fn notify(&self, lanes: &Lanes, entry: &Entry, state: &mut Transaction) -> BTreeMap<String, Stage> {
        let id = entry.name();
        let failed_before = std::mem::take(&mut state.waiting);
        let mut calls = Vec::<BoxFuture<'_, _>>::new();
        for name in &state.participants {
            let response = self.advance(lanes, name, &id, state.stage, failed_before.contains_key(name));
            calls.push(Box::pin(async move { (name.clone(), response.await) }));
        }

        let mut stages = BTreeMap::new();
        for (name, response) in concurrently(calls).await {
            match response {
                Ok(stage) => {
                    stages.insert(name, stage);
                }
                Err(reason) => {
                    state.waiting.insert(name, reason.to_string());
                }
            }
        }
        stages
    }

    async fn advance(
        &self,
        lanes: &Lanes,
        name: &str,
        id: &str,
        goal: Stage,
        has_failed: bool,
    ) -> Result<Stage, ParticipantError> {
        let participant = self.participant(name).map_err(ParticipantError::Unknown)?;
        let _slot = lanes.enter(Callee::Participant(name.to_owned()), has_failed).await;
        self.with_timeout(participant.advance(id, goal)).await
    }

    fn participant(&self, name: &str) -> Result<&Arc<dyn Participant>, Error> {
        self.participants.get(name).ok_or_else(|| Error::NoSuch(format!("participant {name:?}")))
    }

    async fn with_timeout<T>(&self, response: BoxFuture<'_, Result<T, String>>) -> Result<T, ParticipantError> {
        let response = cancel_on(self.journal.prefix.store.pause(millis(self.options.patience)), response).await;
        let answer = response.ok_or(ParticipantError::TimedOut)?;
        answer.map_err(|reason| ParticipantError::Reported(truncate_message(&reason)))
    }
}

impl Coordinator for TwoPhase {
    type State = Transaction;

    fn journal(&self) -> &Journal {
        &self.journal
    }

    fn admit<'a>(&'a self, new: &'a Transaction, unfinished: i64) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(self.backlog.admit(&self.journal, new, unfinished))
    }

    fn resume<'a>(
        &'a self,
        _: &'a dyn Lease,
        lanes: &'a Lanes,
        claimed: ClaimOutcome<Transaction>,
    ) -> BoxFuture<'a, Result<Transaction, Error>> {
        Box::pin(self.take_over(lanes, claimed))
    }
}

/// Logs the decision. On failure, no participant may be notified: either this write or another coordinator's may take
/// effect.
async fn log_decision(entry: &Entry, state: &Transaction) -> Result<(), Error> {
    entry.record(state).await.map_err(|error| match error {
        Error::SessionLost => error,
        _ => entry.blocked(format_args!("its participants hold their locks until the log can be written: {error}")),
    })
}
