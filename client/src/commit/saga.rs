//! Sagas: steps that either all complete or are undone in reverse order (Garcia-Molina and Salem, *Sagas*, 1987).

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    Recovered, Unfinished,
    journal::{ClaimOutcome, Coordinator, Entry, Journal},
    recovery::{self, Callee, Lanes},
    truncate_message,
};
use crate::{
    Error,
    store::{BoxFuture, KeyPrefix, Lease, MAX_BATCH, Store, cancel_on, encode, millis, require},
};

const RECIPE: &str = "saga";
/// Small enough for the outputs of all steps to fit in one request.
const MAX_OUTPUT_BYTES: usize = 16 << 10;
/// How often [`SagaOptions::pause`] is doubled at most.
const MAX_DOUBLINGS: u32 = 10;
/// Limit on unfinished sagas. Concurrent starts may exceed it.
const MAX_UNFINISHED: u32 = 1_000;
/// The setback that is stored before an attempt. It remains if the process crashes.
const NOT_ENDED: &str = "it did not come to an end";
/// Separates [`NOT_ENDED`] from the setback of the attempt before.
const EARLIER: &str = "; the attempt before: ";

/// The options of one process. They are not stored, and also apply to the sagas that the process resumes.
#[derive(Clone, Copy, Debug)]
pub struct SagaOptions {
    /// Maximum attempts per step, including those interrupted by a crash. Defaults to 5.
    pub attempts: u32,
    /// Delay before the second attempt, doubled for each of the next ten. Defaults to 100 ms.
    pub pause: Duration,
    /// Timeout per attempt. Defaults to 30 s.
    pub patience: Duration,
}

impl Default for SagaOptions {
    fn default() -> Self {
        Self { attempts: 5, pause: Duration::from_millis(100), patience: Duration::from_secs(30) }
    }
}

/// An error from a saga step.
#[derive(Clone, Debug)]
pub enum StepError {
    /// A transient error; a retry may succeed.
    Passing(String),
    Final(String),
}

/// The inputs to a step.
#[derive(Debug)]
pub struct Context<'a> {
    /// Idempotency key for the external system, shared by all attempts of this step and its undo.
    pub key: String,
    /// Fencing token, which increases each time a process resumes the saga.
    pub token: i64,
    pub input: &'a Value,
    /// Outputs of the completed steps.
    pub outputs: &'a [Value],
}

/// A saga step. Both methods may be called more than once.
pub trait Step: Send + Sync {
    /// Runs the step. Its output, at most 16 KiB, is stored for later steps and for undo.
    fn run<'a>(&'a self, context: &'a Context<'a>) -> BoxFuture<'a, Result<Value, StepError>>;

    /// Undoes the step. Also called for the failed step, which may have partly run. A `run` that arrives afterwards
    /// must do nothing.
    fn undo<'a>(&'a self, context: &'a Context<'a>) -> BoxFuture<'a, Result<(), StepError>>;
}

/// The logged state of a saga.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SagaRecord {
    pub steps: Vec<String>,
    pub input: Value,
    pub outputs: Vec<Value>,
    /// The reason for rollback, or `None` if the saga is progressing or has succeeded.
    pub failure: Option<String>,
    /// How many steps are still to be undone.
    pub to_undo: usize,
    /// Attempts of the current step.
    pub attempts: u32,
    /// Why the current step's last attempt failed.
    pub setback: String,
}

impl SagaRecord {
    /// Returns the name of the step to run or undo, or `None` if the saga has ended.
    #[must_use]
    pub fn current_step(&self) -> Option<&str> {
        self.next_step().map(|index| self.steps[index].as_str())
    }

    /// Counts an attempt before it starts, so that a step that crashes the process is not retried forever.
    fn begin_attempt(&mut self) {
        self.attempts += 1;
        self.setback = match self.setback.as_str() {
            "" => NOT_ENDED.to_owned(),
            earlier if earlier.starts_with(NOT_ENDED) => format!("{NOT_ENDED}{EARLIER}{NOT_ENDED}"),
            earlier => format!("{NOT_ENDED}{EARLIER}{earlier}"),
        };
    }

    /// Returns the index of the step to run or undo next, or `None` if the saga has ended.
    fn next_step(&self) -> Option<usize> {
        // Steps are undone from the last to the first. Going forward, each completed step has left one output.
        let step = if self.failure.is_some() { self.to_undo.checked_sub(1)? } else { self.outputs.len() };
        (step < self.steps.len()).then_some(step)
    }
}

/// A saga definition, which processes can share by name. A started saga keeps its original list of steps.
#[derive(Clone)]
pub struct Saga {
    journal: Journal,
    options: SagaOptions,
    steps: Vec<(String, Arc<dyn Step>)>,
}

debug_fields!(Saga { journal: journal, options: options });

impl Saga {
    /// Declares a saga, which owns all keys under `name/`.
    ///
    /// # Errors
    /// [`Error::BadArgument`], [`Error::Foreign`], or any request error.
    pub async fn declare(store: &(impl Store + Clone), name: &str, options: SagaOptions) -> Result<Self, Error> {
        require(options.attempts > 0, "a step needs at least one attempt")?;
        let prefix = KeyPrefix::new(store, name);
        prefix.declare(RECIPE, json!({}), None).await?;
        Ok(Self { journal: Journal::new(prefix), options, steps: Vec::new() })
    }

    /// Lists running and blocked sagas with their state. While a step runs, the setback is that of its attempt before.
    ///
    /// # Errors
    /// [`Error::NoSuch`] or [`Error::Foreign`].
    pub async fn unfinished(store: &(impl Store + Clone), name: &str) -> Result<Vec<Unfinished<SagaRecord>>, Error> {
        let prefix = KeyPrefix::new(store, name);
        prefix.settings::<Value>(RECIPE).await?;

        let mut all = Journal::new(prefix).unfinished::<SagaRecord>().await?;
        for saga in all.iter_mut().filter(|saga| saga.is_driven) {
            if let Some(rest) = saga.state.setback.strip_prefix(NOT_ENDED) {
                saga.state.setback = rest.strip_prefix(EARLIER).unwrap_or_default().to_owned();
            }
        }
        Ok(all)
    }

    /// Sets how long a finished saga is kept, with its input and outputs. Defaults to a day. Afterwards, its ID can run
    /// again. The period applies to the sagas that this process finishes from now on.
    #[must_use]
    pub fn remember_for(mut self, period: Duration) -> Self {
        self.journal.remember_ms = millis(period);
        self
    }

    #[must_use]
    pub fn then(mut self, name: impl Into<String>, step: Arc<dyn Step>) -> Self {
        self.steps.push((name.into(), step));
        self
    }

    /// Runs the saga until all steps are done or undone ([`SagaRecord::failure`]). A known ID resumes where it stopped.
    ///
    /// # Errors
    /// After [`Error::Blocked`] (a step cannot be undone) or [`Error::SessionLost`], the saga is left for
    /// [`recover`](Self::recover). [`Error::Held`] if another call is running it. After [`Error::Full`] or
    /// [`Error::TooLarge`], it was not started.
    pub async fn run(&self, session: &dyn Lease, id: &str, input: Value) -> Result<SagaRecord, Error> {
        let steps: Vec<_> = self.steps.iter().map(|(name, _)| name.clone()).collect();
        let are_distinct = (0..steps.len()).all(|step| !steps[..step].contains(&steps[step]));
        require(
            (1..=MAX_BATCH).contains(&steps.len()) && are_distinct,
            "a saga must have 1 to 64 steps with unique names",
        )?;

        let initial = SagaRecord { steps, input, ..SagaRecord::default() };
        let claimed = self.journal.claim(self, session, id, Some(&initial)).await?;
        self.drive(session, &Lanes::default(), claimed).await
    }

    /// Resumes all sagas that have no owner, like [`TwoPhase::recover`](super::TwoPhase::recover). The limits on
    /// concurrent calls apply to each step and to each undo.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub async fn recover(&self, session: &dyn Lease) -> Result<Recovered<SagaRecord>, Error> {
        recovery::recover(self, session).await
    }

    /// Waits until a saga needs recovery, like [`TwoPhase::needs_recovery`](super::TwoPhase::needs_recovery).
    ///
    /// # Errors
    /// [`Error::SessionLost`], or any request error.
    pub async fn needs_recovery(&self, session: &dyn Lease) -> Result<(), Error> {
        self.journal.wait_until_unowned(session).await
    }

    /// Runs or undoes the remaining steps of a claimed saga.
    ///
    /// The journal stores each saga's record in the cluster. A claim makes this session the saga's owner, and returns
    /// the `Entry` through which it updates the record.
    async fn drive(
        &self,
        session: &dyn Lease,
        lanes: &Lanes,
        claimed: ClaimOutcome<SagaRecord>,
    ) -> Result<SagaRecord, Error> {
        let (entry, mut record) = match claimed {
            ClaimOutcome::Finished(record) => return Ok(record),
            ClaimOutcome::New(entry, record) | ClaimOutcome::Resumed(entry, record) => (entry, record),
        };

        while let Some(step) = record.next_step() {
            let outcome = self.attempt_step(session, lanes, &entry, &mut record, step).await?;
            let is_undoing = record.failure.is_some();
            record.attempts = 0;
            // `outcome` is `None` if the step failed for good. Going forward, that starts the rollback. During the
            // rollback, it blocks the saga until a recovery tries again.
            match outcome {
                Some(_) if is_undoing => record.to_undo = step,
                Some(output) => record.outputs.push(output),
                None if !is_undoing => {
                    record.failure = Some(format!("{}: {}", record.steps[step], record.setback));
                    // The failed step may have partly run, so it is undone too.
                    record.to_undo = step + 1;
                }
                None => {
                    let blocked =
                        entry.blocked(format_args!("{} cannot be undone: {}", record.steps[step], record.setback));
                    entry.suspend(&record).await?;
                    return Err(blocked);
                }
            }
            record.setback.clear();
        }
        entry.finish(&record).await?;
        Ok(record)
    }

    /// Runs or undoes a step with retries. Returns its output, which is null for an undo. Returns `None` if it fails
    /// permanently or runs out of attempts, and leaves the reason in `record.setback`.
    async fn attempt_step(
        &self,
        session: &dyn Lease,
        lanes: &Lanes,
        entry: &Entry,
        record: &mut SagaRecord,
        index: usize,
    ) -> Result<Option<Value>, Error> {
        let store = &self.journal.prefix.store;
        // Look the step up by name, because the process that started the saga may have had another list of steps.
        let known = self.steps.iter().find(|(name, _)| *name == record.steps[index]);
        let (name, step) = known.ok_or_else(|| Error::NoSuch(format!("step {:?}", record.steps[index])))?;

        // An attempt that a crash interrupted says nothing about the step.
        let mut has_failed = !["", NOT_ENDED].contains(&record.setback.as_str());
        while record.attempts < self.options.attempts {
            let turn = async {
                if record.attempts > 0 {
                    let doublings = (record.attempts - 1).min(MAX_DOUBLINGS);
                    store.pause(millis(self.options.pause) << doublings).await;
                }
                let callee =
                    if record.failure.is_some() { Callee::Undo(name.clone()) } else { Callee::Step(name.clone()) };
                lanes.enter(callee, has_failed).await
            };
            // A saga that only waits for its turn loses no attempt with the session.
            let Some(_slot) = cancel_on(session.unprotected(), turn).await else { return Err(Error::SessionLost) };
            record.begin_attempt();
            entry.record(record).await?;

            let key = format!("{}/{name}", entry.name());
            let context = Context { key, token: entry.token, input: &record.input, outputs: &record.outputs };
            let attempt = async {
                if record.failure.is_some() {
                    step.undo(&context).await.map(|()| Value::Null)
                } else {
                    step.run(&context).await
                }
            };

            // The attempt is cancelled at its timeout, or as soon as another process may have taken over the saga.
            let attempt = cancel_on(store.pause(millis(self.options.patience)), attempt);
            let Some(outcome) = cancel_on(session.unprotected(), attempt).await else { return Err(Error::SessionLost) };
            let (reason, is_final) = match outcome {
                Some(Ok(output)) if encode(&output).len() <= MAX_OUTPUT_BYTES => return Ok(Some(output)),
                Some(Ok(_)) => (format!("its output has more than {MAX_OUTPUT_BYTES} bytes"), true),
                Some(Err(StepError::Final(reason))) => (reason, true),
                Some(Err(StepError::Passing(reason))) => (reason, false),
                // The attempt timed out.
                None => (NOT_ENDED.to_owned(), false),
            };
            has_failed = true;
            record.setback = truncate_message(&reason);
            if is_final {
                break;
            }
        }
        Ok(None)
    }
}

impl Coordinator for Saga {
    type State = SagaRecord;

    fn journal(&self) -> &Journal {
        &self.journal
    }

    fn admit<'a>(&'a self, _: &'a SagaRecord, unfinished: i64) -> BoxFuture<'a, Result<(), Error>> {
        let is_below_limit = unfinished < MAX_UNFINISHED.into();
        Box::pin(async move { if is_below_limit { Ok(()) } else { Err(Error::Full { most: MAX_UNFINISHED }) } })
    }

    fn resume<'a>(
        &'a self,
        session: &'a dyn Lease,
        lanes: &'a Lanes,
        claimed: ClaimOutcome<SagaRecord>,
    ) -> BoxFuture<'a, Result<SagaRecord, Error>> {
        Box::pin(self.drive(session, lanes, claimed))
    }
}
