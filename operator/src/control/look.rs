//! Observes one cluster.

use std::time::SystemTime;

use crate::{
    certificates::credentials,
    members::{Answers, Silences, ask},
    observe::Objects,
    plan::Observed,
    resource::Unreadable,
};

/// One observation of a cluster: its Kubernetes objects, its members' responses, and the planner input derived from
/// both.
pub struct Look {
    pub objects: Objects,
    pub answers: Answers,
    pub seen: Observed,
}

impl Look {
    /// Queries the members at `urls`. Inside Kubernetes, these are [`Objects::urls`].
    ///
    /// # Errors
    /// Fails if the state cannot be interpreted.
    pub async fn through(urls: Vec<String>, objects: Objects, silences: &mut Silences) -> Result<Self, Unreadable> {
        let answers = ask(urls, credentials(&objects, now_s()).as_ref()).await;
        let now_s = now_s();
        silences.note(now_s, &answers);
        let seen = objects.observed(now_s, &answers, silences)?;
        Ok(Self { objects, answers, seen })
    }
}

/// Returns the Unix time in seconds.
pub(super) fn now_s() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |time| time.as_secs())
}
