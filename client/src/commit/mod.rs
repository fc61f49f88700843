//! Work over several systems that is done in all of them or in none, whoever dies when.
//!
//! | | asks of each system | others see | when one is away |
//! |---|---|---|---|
//! | [`TwoPhase`] | to promise, and to hold locks until it is told | nothing before it is decided | it is aborted, or told later |
//! | [`Saga`] | steps that may be repeated, and undone | each step at once | it is tried again, then undone |
//!
//! *Invariants*
//! - What is about to be done stands in the store before it is done, so any process can go on with it.
//! - One session at a time drives a transaction or a saga, and only that one can write what became of it.
//! - An id is run once: who asks again within a day is told the outcome.
//!
//! Guarantees, costs and failures: `docs/clients/recipes.md`.

mod journal;
mod participant;
mod saga;
#[cfg(feature = "sqlite")]
mod sqlite;
mod two_phase;

pub use journal::{Recovered, Unfinished};
pub use participant::{Participant, Stage, time_out};
pub use saga::{Context, Saga, SagaOptions, SagaRecord, Step, StepError};
#[cfg(feature = "sqlite")]
pub use sqlite::Sqlite;
pub use two_phase::{Transaction, TwoPhase, TwoPhaseOptions};

#[doc(hidden)]
pub use StepError as Setback;
#[deprecated(note = "renamed to `SagaRecord`")]
pub type Story = SagaRecord;

/// What others said, as it is kept in the store.
fn brief(words: &str) -> String {
    words.chars().take(256).collect()
}
