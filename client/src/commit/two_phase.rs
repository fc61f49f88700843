//! Two-phase commit (Gray, 1978) whose log is replicated, so that a coordinator that dies blocks nobody for long.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    Participant, Recovered, Stage, Unfinished, brief,
    journal::{Entry, Found, Journal},
};
use crate::{
    Error,
    store::{BoxFuture, Home, Lease, Store, before, millis, require},
};

const RECIPE: &str = "two-phase";

#[derive(Clone, Copy, Debug)]
pub struct TwoPhaseOptions {
    /// For each answer of a participant; 10 s by default.
    pub patience: Duration,
    /// One more round, after which participants may use [`time_out`](super::time_out).
    pub three_phases: bool,
}

impl Default for TwoPhaseOptions {
    fn default() -> Self {
        Self { patience: Duration::from_secs(10), three_phases: false }
    }
}

/// What the log says of a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    pub stage: Stage,
    pub participants: Vec<String>,
    /// Why it was aborted.
    pub why: String,
    /// Who could not be told yet, and why. They hold their locks until a recovery reaches them.
    pub waiting: BTreeMap<String, String>,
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
/// // In a task of its own, for what others leave behind:
/// loop {
///     banks.recover(session).await?;
///     banks.needs_recovery(session).await?;
/// }
/// # }
/// ```
#[derive(Clone)]
pub struct TwoPhase {
    journal: Journal,
    options: TwoPhaseOptions,
    participants: BTreeMap<String, Arc<dyn Participant>>,
}

impl TwoPhase {
    /// All keys below `name/` are its own.
    ///
    /// # Errors
    /// [`Error::Foreign`]; what any call may come to.
    pub async fn declare(store: &(impl Store + Clone), name: &str, options: TwoPhaseOptions) -> Result<Self, Error> {
        let home = Home::new(store, name);
        home.declare(RECIPE, json!({}), None).await?;
        Ok(Self { journal: Journal(home), options, participants: BTreeMap::new() })
    }

    /// What is under way or blocked, and on whom.
    ///
    /// # Errors
    /// [`Error::NoSuch`]; [`Error::Foreign`].
    pub async fn unfinished(store: &(impl Store + Clone), name: &str) -> Result<Vec<Unfinished<Transaction>>, Error> {
        let home = Home::new(store, name);
        home.settings::<Value>(RECIPE).await?;
        Journal(home).unfinished().await
    }

    #[must_use]
    pub fn with(mut self, name: impl Into<String>, participant: Arc<dyn Participant>) -> Self {
        self.participants.insert(name.into(), participant);
        self
    }

    /// Has each participant do its work, or none: the stage that comes back is final. For an id that is known it is that of the first time.
    ///
    /// # Errors
    /// Nothing was begun: [`Error::NoSuch`] participant, [`Error::Full`], [`Error::BadArgument`]. Somebody else is at this id:
    /// [`Error::Held`]. After [`Error::Blocked`], [`Error::SessionLost`] and others the outcome is open: ask again with the same id.
    pub async fn run(&self, session: &dyn Lease, id: &str, works: &[(&str, Value)]) -> Result<Transaction, Error> {
        // In the order of their names: of two transactions that want the same locks one gets all.
        let sorted: BTreeMap<_, _> = works.iter().map(|(name, work)| ((*name).to_owned(), work)).collect();
        require(!works.is_empty() && sorted.len() == works.len(), "there must be participants, and each only once")?;
        sorted.keys().try_for_each(|name| self.participant(name).map(drop))?;
        let first = Transaction { participants: sorted.keys().cloned().collect(), ..Transaction::default() };
        let (entry, mut state) = match self.journal.take(session, id, Some(first)).await? {
            Found::New(entry, state) => (entry, state),
            found => return self.go_on(found).await,
        };
        state.stage = if self.options.three_phases { Stage::Precommitted } else { Stage::Committed };
        for (name, work) in sorted {
            if let Err(why) = self.in_time(self.participant(&name)?.prepare(&entry.name(), work)).await {
                (state.stage, state.why) = (Stage::Aborted, format!("{name}: {why}"));
                break;
            }
        }
        decide(&entry, &state).await?;
        self.complete(entry, state).await
    }

    /// Brings to an end what nobody drives: what was not decided is aborted.
    ///
    /// # Errors
    /// If the log cannot be read.
    pub async fn recover(&self, session: &dyn Lease) -> Result<Recovered<Transaction>, Error> {
        let mut all = Vec::new();
        for id in self.journal.left().await? {
            let outcome = async { self.go_on(self.journal.take(session, &id, None).await?).await }.await;
            all.push((id, outcome));
        }
        Ok(all)
    }

    /// Comes back when there is something to [recover](Self::recover), after a second at the soonest.
    ///
    /// # Errors
    /// [`Error::SessionLost`]; what any call may come to.
    pub async fn needs_recovery(&self, session: &dyn Lease) -> Result<(), Error> {
        self.journal.until_left(session).await
    }

    async fn go_on(&self, found: Found<Transaction>) -> Result<Transaction, Error> {
        let (entry, mut state) = match found {
            Found::Finished(state) => return Ok(state),
            Found::New(entry, state) | Found::Left(entry, state) => (entry, state),
        };
        if state.stage == Stage::Begun {
            (state.stage, state.why) = (Stage::Aborted, "its coordinator ended before it had decided".to_owned());
            decide(&entry, &state).await?;
        }
        self.complete(entry, state).await
    }

    async fn complete(&self, entry: Entry, mut state: Transaction) -> Result<Transaction, Error> {
        if state.stage == Stage::Precommitted {
            // Participants may have timed out meanwhile, and one that is silent may have done so alone.
            let stages: Vec<_> = self.tell(&entry, &mut state).await.into_values().collect();
            if stages.contains(&Stage::Aborted) && !stages.contains(&Stage::Committed) {
                (state.stage, state.why) = (Stage::Aborted, "its participants timed out".to_owned());
            } else if stages.contains(&Stage::Committed) || state.waiting.is_empty() {
                state.stage = Stage::Committed;
            } else {
                let blocked = entry.blocked(format_args!("it waits for {:?}", state.waiting));
                return entry.leave(&state).await.and(Err(blocked));
            }
            decide(&entry, &state).await?;
        }
        let mut split = None;
        for (participant, stage) in self.tell(&entry, &mut state).await {
            if stage != state.stage {
                state.waiting.insert(participant.clone(), format!("split: it is {stage:?} there"));
                split = Some(Error::Split { id: entry.name(), participant });
            }
        }
        let noted = if state.waiting.is_empty() { entry.finish(&state).await } else { entry.leave(&state).await };
        if let Err(error) = noted {
            tracing::debug!(%error, "a transaction is decided, and will be told again");
        }
        split.map_or(Ok(state), Err)
    }

    /// Where those stand who answer; the others are `waiting`.
    async fn tell(&self, entry: &Entry, state: &mut Transaction) -> BTreeMap<String, Stage> {
        let mut stages = BTreeMap::new();
        state.waiting.clear();
        for name in &state.participants {
            let answer = match self.participant(name) {
                Ok(participant) => self.in_time(participant.advance(&entry.name(), state.stage)).await,
                Err(unknown) => Err(unknown.to_string()),
            };
            match answer {
                Ok(stage) => stages.extend([(name.clone(), stage)]),
                Err(why) => state.waiting.extend([(name.clone(), why)]),
            }
        }
        stages
    }

    fn participant(&self, name: &str) -> Result<&Arc<dyn Participant>, Error> {
        self.participants.get(name).ok_or_else(|| Error::NoSuch(format!("participant {name:?}")))
    }

    async fn in_time<T>(&self, answer: BoxFuture<'_, Result<T, String>>) -> Result<T, String> {
        let answer = before(self.journal.0.store.pause(millis(self.options.patience)), answer).await;
        answer.ok_or("it did not answer in time")?.map_err(|why| brief(&why))
    }
}

/// Without the log nobody may be told anything: this write may have been done, or another coordinator's may be.
async fn decide(entry: &Entry, state: &Transaction) -> Result<(), Error> {
    entry.note(state).await.map_err(|error| match error {
        Error::SessionLost => error,
        _ => entry.blocked(format_args!("its participants hold their locks until the log can be written: {error}")),
    })
}
