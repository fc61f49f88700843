//! What takes part in a transaction.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::store::BoxFuture;

/// How far a transaction is, at a participant or in the coordinator's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// Nothing is promised; a participant may not have heard of it.
    #[default]
    Begun,
    /// The participant can commit, and can abort, whatever happens to it.
    Prepared,
    /// Of three phases: it knows that all are prepared.
    Precommitted,
    Committed,
    Aborted,
}

impl Stage {
    #[must_use]
    pub fn is_final(self) -> bool {
        matches!(self, Self::Committed | Self::Aborted)
    }

    /// Where a participant stands that stood here, and is told to go there.
    #[must_use]
    pub fn towards(self, goal: Self) -> Self {
        match (self, goal) {
            (Self::Begun, Self::Aborted)
            | (Self::Prepared | Self::Precommitted, Self::Precommitted | Self::Committed | Self::Aborted) => goal,
            _ => self,
        }
    }
}

/// A database, or whatever else can keep a promise. Errors are words for people.
///
/// What it answers must be durable. It must remember final stages for longer than a transaction may stay unfinished: by them it refuses
/// a `prepare` that the abort has overtaken, and answers a coordinator that asks twice.
pub trait Participant: Send + Sync {
    /// Its vote: from [`Stage::Begun`] to [`Stage::Prepared`], or an error.
    fn prepare<'a>(&'a self, id: &'a str, work: &'a Value) -> BoxFuture<'a, Result<(), String>>;

    /// Goes [towards](Stage::towards) a stage in one step, and says where it stands then. With [`Stage::Begun`] it only says so.
    fn advance<'a>(&'a self, id: &'a str, goal: Stage) -> BoxFuture<'a, Result<Stage, String>>;
}

/// The time-out rule of three-phase commit (Skeen, *Nonblocking Commit Protocols*, 1981), for participants that hear of no coordinator:
/// those who reach each other commit if one of them is precommitted, and abort otherwise. Only for transactions of
/// [`three_phases`](super::TwoPhaseOptions::three_phases).
///
/// **It is right only if the coordinator, and each participant that is left out, has stopped.** If they are merely cut off, two sides may
/// decide differently; recovery then reports [`Error::Split`](crate::Error::Split). So it does, rarely, when all who knew the decision
/// stopped together.
///
/// # Errors
/// If one of them fails meanwhile: ask again, without it.
pub async fn time_out(id: &str, reachable: &[&dyn Participant]) -> Result<Stage, String> {
    let mut stages = Vec::new();
    for participant in reachable {
        stages.push(participant.advance(id, Stage::Begun).await?);
    }
    let commits = stages.contains(&Stage::Committed)
        || (stages.contains(&Stage::Precommitted) && !stages.contains(&Stage::Aborted));
    let outcome = if commits { Stage::Committed } else { Stage::Aborted };
    for goal in commits.then_some(Stage::Precommitted).into_iter().chain([outcome]) {
        for participant in reachable {
            let stage = participant.advance(id, goal).await?;
            if stage != goal && stage != outcome {
                return Err(format!("somebody else decides too: one participant is {stage:?}"));
            }
        }
    }
    Ok(outcome)
}
