//! Runs clients and watchers during cluster operations and checks their history.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    chaos::{
        clients::{self, Clients},
        watchers::{self, Watchers},
    },
    client::Client,
    cluster::eventually,
    history::{Call, CommittedHistory, Op, OpResult, Outcome, Summary, check},
};
use conclave_wire::mvccpb::Event;

const CLIENTS: usize = 6;
const WATCHERS: usize = 2;

/// Running clients, all through one address.
#[derive(Debug)]
pub(crate) struct Load {
    url: String,
    clients: Clients,
    watchers: Watchers,
}

/// The results of a load.
#[derive(Debug)]
pub(crate) struct LoadResults {
    pub history: Summary,
    zero: Instant,
    /// Sorted times of the responses to writes, in nanoseconds since `zero`.
    responses: Vec<u64>,
}

impl Load {
    /// The cluster must be new: watchers begin with revision 1.
    #[must_use]
    pub(crate) fn start(url: &str, seed: u64) -> Self {
        let clients = Clients::start(vec![url.to_owned()], CLIENTS, seed);
        let watchers = Watchers::start(vec![url.to_owned(); WATCHERS], seed);
        Self { url: url.to_owned(), clients, watchers }
    }

    /// Stops the load. Checks that the history is strictly serializable and that the cluster still has all of it.
    ///
    /// # Errors
    /// Returns the first violation.
    pub(crate) async fn check(self) -> Result<LoadResults> {
        let zero = self.clients.zero;
        let mut ops = self.clients.stop()?;
        let (last_op, last) = last_write(&self.url, zero).await?;
        ops.push(last_op);
        let watchers = self.watchers;
        let (seen, _) = tokio::task::spawn_blocking(move || watchers.stop(last)).await??;
        let events = &seen[0];
        ensure!(seen.iter().all(|seen| seen == events), "two watchers saw different events");
        let delivered: Vec<Event> = watchers::all_events(&self.url, 1, last).await?;
        ensure!(delivered == *events, "the cluster's history differs from the events that the watchers saw");
        let committed = CommittedHistory::new(events).map_err(|reason| anyhow::anyhow!("the watcher: {reason}"))?;
        let history = check(&ops, &committed).map_err(|reason| anyhow::anyhow!("the history: {reason}"))?;
        ensure!(history.writes > 0 && history.reads > 0, "nothing happened: {history:?}");
        let mut responses: Vec<_> = ops.iter().filter_map(returned).collect();
        responses.sort_unstable();
        Ok(LoadResults { history, zero, responses })
    }
}

/// Returns the response time of a write.
fn returned(op: &Op) -> Option<u64> {
    match (&op.call, &op.outcome) {
        (Call::Read { .. }, _) => None,
        (_, Outcome::Done { returned, .. }) => Some(*returned),
        _ => None,
    }
}

async fn last_write(url: &str, zero: Instant) -> Result<(Op, i64)> {
    eventually("response to the last write", async || {
        let called = clients::now(zero);
        let call = Call::Put { key: "last".into(), value: format!("at {called}").into() };
        let (revision, response) = clients::send_request(&mut Client::connect(url).await?, &call).await?;
        ensure!(matches!(response, OpResult::Put { prev: None }), "an earlier attempt was applied: {response:?}");
        let outcome = Outcome::Done { returned: clients::now(zero), revision, response };
        Ok((Op { client: CLIENTS, member: 0, called, call, outcome }, revision))
    })
    .await
}

impl LoadResults {
    /// Returns the longest gap between acknowledged writes in an interval. Clients send hundreds of requests per second.
    ///
    /// # Errors
    /// Never fails: without responses, the gap is the full interval.
    pub(crate) fn longest_gap(&self, from: Instant, to: Instant) -> Result<Duration> {
        let nanos = |at: Instant| u64::try_from(at.saturating_duration_since(self.zero).as_nanos()).unwrap_or(u64::MAX);
        let (from, to) = (nanos(from), nanos(to));
        let within = self.responses.iter().copied().filter(|at| (from..to).contains(at));
        let times: Vec<_> = std::iter::once(from).chain(within).chain(std::iter::once(to)).collect();
        let max = times.windows(2).map(|pair| pair[1] - pair[0]).max().context("fewer than two samples")?;
        Ok(Duration::from_nanos(max))
    }
}
