//! Transaction participants.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::store::BoxFuture;

/// The state of a transaction at a participant or in the coordinator's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// Not yet prepared. A participant may not know the transaction.
    #[default]
    Begun,
    /// The participant can either commit or abort, even after a crash.
    Prepared,
    /// Three-phase commit only: all participants are known to be prepared.
    Precommitted,
    Committed,
    Aborted,
}

impl Stage {
    #[must_use]
    pub fn is_final(self) -> bool {
        matches!(self, Self::Committed | Self::Aborted)
    }

    /// Returns `goal` if the transition to it is allowed, and `self` otherwise.
    #[must_use]
    pub fn towards(self, goal: Self) -> Self {
        match (self, goal) {
            (Self::Begun, Self::Aborted)
            | (Self::Prepared | Self::Precommitted, Self::Precommitted | Self::Committed | Self::Aborted) => goal,
            _ => self,
        }
    }
}

/// A database or other system that can prepare transactions. Errors are human-readable messages.
///
/// Every reported stage must be durable. Final stages must be kept for longer than a transaction can stay unfinished,
/// in order to reject a `prepare` that arrives after the abort and to handle repeated requests.
pub trait Participant: Send + Sync {
    /// Votes yes by moving from [`Stage::Begun`] to [`Stage::Prepared`], or no by returning an error.
    fn prepare<'a>(&'a self, id: &'a str, work: &'a Value) -> BoxFuture<'a, Result<(), String>>;

    /// Moves atomically [towards](Stage::towards) `goal` and returns the resulting stage. With [`Stage::Begun`], only
    /// returns the stage.
    fn advance<'a>(&'a self, id: &'a str, goal: Stage) -> BoxFuture<'a, Result<Stage, String>>;
}

/// Applies the timeout rule of three-phase commit (Skeen, *Nonblocking Commit Protocols*, 1981) when the coordinator is
/// unreachable. The reachable participants commit if one is precommitted, and abort otherwise. Requires
/// [`three_phases`](super::TwoPhaseOptions::three_phases).
///
/// **This is safe only if the coordinator and all omitted participants have stopped.** In a partition, the two sides
/// may decide differently, and recovery reports [`Error::Split`](crate::Error::Split). Rarely, that also happens when
/// all processes that knew the decision stop together.
///
/// # Errors
/// Fails if a participant fails. Retry without that participant.
pub async fn resolve_in_doubt(id: &str, reachable: &[&dyn Participant]) -> Result<Stage, String> {
    let mut stages = Vec::new();
    for participant in reachable {
        stages.push(participant.advance(id, Stage::Begun).await?);
    }
    let commits = stages.contains(&Stage::Committed)
        || (stages.contains(&Stage::Precommitted) && !stages.contains(&Stage::Aborted));
    let outcome = if commits { Stage::Committed } else { Stage::Aborted };

    // All precommit before any commits, so that an interrupted call reaches the same outcome again.
    let rounds: &[Stage] = if commits { &[Stage::Precommitted, Stage::Committed] } else { &[Stage::Aborted] };
    for &goal in rounds {
        for participant in reachable {
            let stage = participant.advance(id, goal).await?;
            if stage != goal && stage != outcome {
                return Err(format!("conflicting decision by another coordinator: one participant is {stage:?}"));
            }
        }
    }
    Ok(outcome)
}
