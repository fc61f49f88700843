//! Tracks the leader by polling all members.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use conclave_wire::etcdserverpb as pb;

use crate::client::Client;

/// Shorter than any election.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_millis(250);

/// The leaders observed so far.
#[derive(Debug, Default)]
pub struct LeaderHistory {
    /// Index of the leader of the highest observed term.
    pub current: Option<usize>,
    /// Leader ID and index by term.
    pub terms: BTreeMap<u64, (u64, usize)>,
    /// Description of a term with two leaders.
    pub violation: Option<String>,
}

/// Polls the members until dropped.
#[derive(Debug)]
pub struct Leaders {
    history: Arc<Mutex<LeaderHistory>>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Leaders {
    /// Starts polling. Must be called within a runtime.
    #[must_use]
    pub fn start(urls: Vec<String>) -> Self {
        let history = Arc::<Mutex<LeaderHistory>>::default();
        let tasks = urls.into_iter().enumerate();
        let tasks = tasks.map(|(n, url)| tokio::spawn(poll(n, url, Arc::clone(&history)))).collect();
        Self { history, tasks }
    }

    /// The member that led last.
    #[must_use]
    pub fn current(&self) -> Option<usize> {
        self.history.lock().expect("the lock is not poisoned").current
    }

    /// Returns the number of terms with a leader.
    ///
    /// # Errors
    /// Fails if a term had two leaders.
    pub fn terms(&self) -> Result<usize, String> {
        let history = self.history.lock().expect("the lock is not poisoned");
        history.violation.clone().map_or(Ok(history.terms.len()), Err)
    }
}

impl Drop for Leaders {
    fn drop(&mut self) {
        self.tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

async fn poll(n: usize, url: String, history: Arc<Mutex<LeaderHistory>>) {
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    let mut client = None;
    let mut previous_led_term = None;
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        let status = async {
            if client.is_none() {
                client = Some(Client::connect(&url).await.ok()?);
            }
            Some(client.as_mut()?.maintenance.status(pb::StatusRequest {}).await.ok()?.into_inner())
        };
        let Ok(Some(status)) = tokio::time::timeout(TIMEOUT, status).await else {
            (client, previous_led_term) = (None, None);
            continue;
        };
        let own_id = status.header.map_or(0, |header| header.member_id);
        let led_term = (status.leader == own_id).then_some(status.raft_term);
        // Term and leader are not read atomically, so require two equal responses.
        if let Some(term) = led_term
            && previous_led_term == led_term
        {
            record(&mut history.lock().expect("the lock is not poisoned"), term, own_id, n);
        }
        previous_led_term = led_term;
    }
}

fn record(history: &mut LeaderHistory, term: u64, id: u64, n: usize) {
    let (first, _) = *history.terms.entry(term).or_insert((id, n));
    if first != id {
        history.violation = Some(format!("members {first:x} and {id:x} both led term {term}"));
    }
    history.current = history.terms.last_key_value().map(|(_, (_, n))| *n);
}
