//! All-or-nothing operations across several systems, tolerating crashes at any point.
//!
//! | | Each system must | Changes are visible | If a system is down |
//! |---|---|---|---|
//! | [`TwoPhase`] | prepare, and hold locks until the decision | after the decision | abort, or notify it later |
//! | [`Saga`] | offer idempotent, reversible steps | after each step | retry, then undo |
//!
//! *Invariants*
//!
//! - Each action is logged before it runs, so any process can resume it.
//! - One session at a time owns a transaction or saga, and only the owner can record its outcome.
//! - An ID runs once. Repeating it returns the original outcome, which is kept for a day by default.
//! - A stuck operation delays only those that need the same participant or step.
//!
//! Guarantees and failures: `docs/clients/recipes.md`. Costs: `docs/internals/recipe-keys.md`.

mod backlog;
mod journal;
mod participant;
mod recovery;
mod saga;
#[cfg(feature = "sqlite")]
mod sqlite;
mod two_phase;

pub use journal::{Recovered, Unfinished};
pub use participant::{Participant, Stage, resolve_in_doubt};
pub use saga::{Context, Saga, SagaOptions, SagaRecord, Step, StepError};
#[cfg(feature = "sqlite")]
pub use sqlite::Sqlite;
pub use two_phase::{Transaction, TwoPhase, TwoPhaseOptions};

/// Truncates an external error message for storage.
fn truncate_message(message: &str) -> String {
    message.chars().take(256).collect()
}
