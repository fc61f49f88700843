//! Lets the other voters repeat a probe that got no answer, because the fault may be the leader's own.
//!
//! A question names a stored check, so it cannot make a member connect anywhere else.
//!
//! The leader calls [`Registry::ask_others`], which sends a [`Question`] to each connected voter. The voter runs the
//! probe in [`Registry::answer`] and returns its [`Opinion`]. The best opinion wins, so an instance stays healthy if
//! any voter can reach it.

use std::{pin::Pin, sync::Arc, time::Duration};

use conclave_node::handle::Handle;
use conclave_state::{
    members::{self, Member},
    mvcc,
};
use conclave_storage::types::ClusterId;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    task::JoinSet,
    time::timeout,
};

use crate::{
    CHECKS_PREFIX, InstanceKey, Registry,
    probe::{Definition, Guard, Outcome},
    store,
};

/// Each open question is a connection to every voter's peer port, which accepts only a few from one address.
const MAX_QUESTIONS: usize = 32;
/// The time that a question may wait for its turn, and again for the network.
const MAX_DELAY: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub struct Question {
    /// The key of a registration, or of a check under [`CHECKS_PREFIX`].
    pub key: String,
    /// The ID of the check in a registration.
    pub check: String,
    /// A revision that includes the check. A member that lags further could probe a former target.
    pub revision: i64,
}

/// Ordered so that the least of several opinions decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Opinion {
    Passed,
    Warned,
    Failed,
    /// No member answered in time. Asking again may help.
    Unknown,
    /// No other member can run the check.
    Abstained,
}

/// How urgent a question is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    /// The check is stored as healthy, so the answer decides whether its instance leaves service.
    High,
    /// The check has already failed. Such questions are asked less often, and fewer of them at once.
    Low,
}

/// Carries questions to other members.
pub trait PeerClient: Send + Sync {
    /// Asks `member` for its own result of the check in `question`.
    fn ask(&self, cluster: ClusterId, member: Member, question: Question) -> Pin<Box<dyn Future<Output = Opinion>>>;
}

pub(crate) struct Opinions {
    peers: Option<Arc<dyn PeerClient>>,
    /// Limits the questions that this member has open as the leader. Holding a permit is called a *turn*.
    asking: Semaphore,
    /// A share of `asking`. Dead targets hold their turns for a whole timeout, and must leave some for healthy checks.
    asking_at_low_priority: Semaphore,
    /// Limits the probes that this member runs for the leader.
    answering: Semaphore,
}

impl Default for Opinions {
    fn default() -> Self {
        Self {
            peers: None,
            asking: Semaphore::new(MAX_QUESTIONS),
            asking_at_low_priority: Semaphore::new(MAX_QUESTIONS / 2),
            answering: Semaphore::new(4 * MAX_QUESTIONS),
        }
    }
}

impl Opinions {
    /// Returns the permits to hold during one question.
    async fn wait_for_turn(&self, priority: Priority) -> [Option<SemaphorePermit<'_>>; 2] {
        let share = if priority == Priority::High { None } else { self.asking_at_low_priority.acquire().await.ok() };
        [share, self.asking.acquire().await.ok()]
    }
}

impl Registry {
    #[must_use]
    pub fn with_peers(mut self, peers: Arc<dyn PeerClient>) -> Self {
        self.opinions.peers = Some(peers);
        self
    }

    /// Returns the best result that another voter gets for a probe with this time limit. Needs a `LocalSet`.
    pub(crate) async fn ask_others(
        &self,
        handle: &Handle,
        question: &Question,
        time_limit: Duration,
        priority: Priority,
    ) -> Opinion {
        let status = handle.status();
        let members = members::all(&handle.read_view().view);
        let others: Vec<_> = members.iter().filter(|member| !member.learner && member.id != status.member).collect();
        let Some(peers) = &self.opinions.peers else { return Opinion::Abstained };
        if others.is_empty() {
            return Opinion::Abstained;
        }
        let Ok(_turn) = timeout(MAX_DELAY, self.opinions.wait_for_turn(priority)).await else {
            return Opinion::Unknown;
        };

        let mut asked = JoinSet::new();
        for member in others.into_iter().filter(|member| handle.connected_for(member.id).is_some()) {
            asked.spawn_local(timeout(
                time_limit + MAX_DELAY,
                peers.ask(status.cluster, member.clone(), question.clone()),
            ));
        }

        // Start from `Abstained`, which any other answer beats. If no voter is connected, a later question may still
        // succeed, so the result is `Unknown`. One healthy answer (`Passed` or `Warned`) ends the wait.
        let mut best = if asked.is_empty() { Opinion::Unknown } else { Opinion::Abstained };
        while best > Opinion::Warned
            && let Some(answer) = asked.join_next().await
        {
            // The task may have failed or timed out.
            let opinion = if let Ok(Ok(opinion)) = answer { opinion } else { Opinion::Unknown };
            best = best.min(opinion);
        }
        best
    }

    /// Runs a stored check once, under this member's own rules for targets.
    pub async fn answer(&self, handle: &Handle, question: &Question) -> Opinion {
        let Ok(_slot) = self.opinions.answering.try_acquire() else { return Opinion::Unknown };
        if handle.read_view().position.revision.0 < question.revision {
            return Opinion::Unknown;
        }
        match self.repeat_probe(handle, question).await {
            Some(Outcome::Passed) => Opinion::Passed,
            Some(Outcome::Warned(_)) => Opinion::Warned,
            Some(_) => Opinion::Failed,
            None => Opinion::Abstained,
        }
    }

    /// Returns `None` if the check is gone, or if this member's settings do not let it run the check.
    async fn repeat_probe(&self, handle: &Handle, question: &Question) -> Option<Outcome> {
        if self.options.targets.is_empty() {
            return None;
        }

        let key = question.key.as_bytes();
        if key.starts_with(CHECKS_PREFIX) {
            let definition = Definition::parse(&mvcc::get(&handle.read_view().view, key)?.value).ok()?;
            return Some(definition.check(&self.options).await);
        }

        let instance = store::registration(&handle.read_view(), &InstanceKey::from_internal(key)?)?;
        let spec = instance.check(&question.check)?.probe()?;
        // The guard enforces the allowed targets, and also protects this member's machine and the cluster's own ports.
        let guard = Guard::strict(&self.options, &handle.read_view());
        guard.admit(&spec.probe, &spec.options).ok()?;
        Some(spec.probe.run(&spec.options, &guard, Duration::from_millis(spec.timeout_ms)).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn critical_checks_leave_turns_for_healthy_ones() {
        let opinions = Opinions::default();
        let mut held = Vec::new();
        while let Ok(turn) = timeout(Duration::ZERO, opinions.wait_for_turn(Priority::Low)).await {
            held.push(turn);
        }
        assert!(!held.is_empty() && timeout(Duration::ZERO, opinions.wait_for_turn(Priority::High)).await.is_ok());
    }
}
