//! Generates concurrent load and records latencies for `bench` and `check`, which define the requests.
//!
//! With a target rate, requests are due at fixed times and latency counts from the due time, which avoids coordinated
//! omission. Without one, each worker sends its next request after the previous response, so latencies reflect only
//! that concurrency.
//!
//! *Invariants*
//!
//! - Each worker has at most one request in flight, and none starts after the end (`pacer`).
//! - A stopped run waits for in-flight requests, so that cleanup follows the last write ([`run`]).
//! - Memory is bounded: latencies go into a histogram (`times`).

mod pacer;
mod times;

use std::{
    cell::RefCell,
    collections::BTreeMap,
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_state::state;
use conclave_supervisor::Stop;
use conclave_wire::etcdserverpb::{self as pb, kv_client::KvClient};

use crate::{
    client::{Client, Deadline, Fault, Repeat, rpc},
    failure::Failure,
    invocation::Invocation,
    print::Progress,
};

pub(crate) use pacer::Pacer;
pub(crate) use times::Times;

/// Interval between progress updates.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Timer lateness that is not counted as latency.
const TIMER_SLACK: Duration = Duration::from_millis(2);
/// Maximum distinct errors tracked.
const MAX_ERRORS: usize = 20;
/// Timeout for deleting the written keys.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends requests sequentially.
pub(crate) trait Worker {
    /// Sends one request and waits for its response.
    async fn send_one(&mut self) -> Result<(), Fault>;
}

/// The results of a run.
#[derive(Default)]
pub(crate) struct Load {
    /// For each successful request, the time from when it was due until its response. This includes queueing.
    pub(crate) latency: Times,
    /// For each successful request, the time from when it was sent until its response.
    pub(crate) service_time: Times,
    pub(crate) errors: BTreeMap<String, u64>,
    pub(crate) seconds: f64,
    /// The run was interrupted.
    pub(crate) stopped: bool,
}

impl Load {
    fn add(&mut self, due: Instant, sent: Instant, response: Result<(), Fault>) {
        match response {
            Ok(()) => {
                self.latency.add(due.elapsed());
                self.service_time.add(sent.elapsed());
            }
            Err(fault) => {
                let text = fault.text();
                let is_tracked = self.errors.len() < MAX_ERRORS || self.errors.contains_key(&text);
                *self.errors.entry(if is_tracked { text } else { "others".to_owned() }).or_default() += 1;
            }
        }
    }

    pub(crate) fn failed(&self) -> u64 {
        self.errors.values().sum()
    }

    pub(crate) fn per_second(&self) -> f64 {
        if self.seconds > 0.0 { self.service_time.count() as f64 / self.seconds } else { 0.0 }
    }
}

/// Runs the workers until the schedule ends or a stop signal arrives, then waits for in-flight requests.
pub(crate) async fn run<W: Worker + 'static>(pacer: Pacer, workers: Vec<W>, stop: &mut Stop) -> Load {
    let pacer = Rc::new(RefCell::new(pacer));
    let load = Rc::new(RefCell::new(Load::default()));
    let started = Instant::now();
    pacer.borrow_mut().begin(started);
    let tasks: Vec<_> = workers
        .into_iter()
        .map(|worker| tokio::task::spawn_local(run_worker(worker, pacer.clone(), load.clone())))
        .collect();
    let all_finished = async {
        for task in tasks {
            task.await.expect("the task neither panics nor is aborted");
        }
    };
    tokio::pin!(all_finished);

    let mut progress = Progress::new();
    let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
    loop {
        tokio::select! {
            () = &mut all_finished => break,
            () = stop.requested() => {
                pacer.borrow_mut().end();
                load.borrow_mut().stopped = true;
            }
            _ = ticks.tick() => progress.report(|| {
                let load = load.borrow();
                let position = pacer.borrow().progress(started.elapsed());
                let done = load.service_time.count();
                format!("{position}, {done} done, {} failed", load.failed())
            }),
        }
    }
    progress.end();

    let mut load = load.take();
    load.seconds = started.elapsed().as_secs_f64();
    load
}

async fn run_worker<W: Worker>(mut worker: W, pacer: Rc<RefCell<Pacer>>, load: Rc<RefCell<Load>>) {
    loop {
        let next = pacer.borrow_mut().next(Instant::now());
        let Some(mut due) = next else { return };
        let was_idle = due > Instant::now();
        // Sleep in steps, to notice when the run is stopped.
        while due > Instant::now() && !pacer.borrow().was_stopped() {
            tokio::time::sleep_until(due.min(Instant::now() + PROGRESS_INTERVAL).into()).await;
        }
        // The worker was ready in time, so a slightly late timer is not the cluster's latency.
        if was_idle && due.elapsed() < TIMER_SLACK {
            due = Instant::now();
        }
        if pacer.borrow().was_stopped() {
            return;
        }

        let sent = Instant::now();
        let response = worker.send_one().await;
        load.borrow_mut().add(due, sent, response);
    }
}

/// Returns `clients` clients that share at most `connections` connections, which are spread over the endpoints.
///
/// # Errors
/// If one of the connections cannot be made.
pub(crate) async fn connect_clients(
    invocation: &Invocation,
    clients: usize,
    connections: usize,
) -> Result<Vec<Client>, Failure> {
    let mut created: Vec<Client> = Vec::new();
    for number in 0..connections.min(clients) {
        let mut targets = invocation.config.targets.clone();
        let first = number % targets.len();
        targets.rotate_left(first);
        let mut client = Client::new(invocation.config.with_targets(targets));
        let deadline = client.deadline();
        client.connected(deadline).await?;
        created.push(client);
    }
    Ok((0..clients).map(|number| created[number % created.len()].clone()).collect())
}

/// Deletes all keys with `prefix` and returns the revision.
pub(crate) async fn delete_prefix(client: &mut Client, prefix: &[u8]) -> Result<i64, Fault> {
    let key = Bytes::copy_from_slice(prefix);
    let request = pb::DeleteRangeRequest { range_end: state::prefix_end(&key), key, prev_kv: false };
    let deadline = Deadline::after(CLEANUP_TIMEOUT);
    // Safe to retry.
    let response = rpc!(client, by deadline, Repeat::Yes, KvClient.delete_range, request)?;
    Ok(response.header.unwrap_or_default().revision)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    /// Responds immediately, except that the 10th request takes 200 ms. The 20th fails.
    struct Stalls {
        requests: u32,
    }

    impl Worker for Stalls {
        async fn send_one(&mut self) -> Result<(), Fault> {
            self.requests += 1;
            if self.requests == 10 {
                let _ = tokio::time::timeout(Duration::from_millis(200), std::future::pending::<()>()).await;
            }
            if self.requests == 20 { Err(Fault::Rejected("no".to_owned())) } else { Ok(()) }
        }
    }

    async fn load(pacer: Pacer) -> Load {
        let mut stop = Stop::new().unwrap();
        tokio::task::LocalSet::new().run_until(run(pacer, vec![Stalls { requests: 0 }], &mut stop)).await
    }

    /// A 200 ms stall at 500 requests per second delays the 100 requests due during it.
    #[tokio::test]
    async fn a_stall_delays_all_requests_due_during_it() {
        let load = load(Pacer::new(Some(500.0), None, Some(250))).await;
        assert_eq!((load.latency.count(), load.failed(), load.errors["no"]), (249, 1, 1));
        assert!(load.latency.quantile(0.8) > 0.05, "{}", load.latency.quantile(0.8));
        assert!(load.service_time.quantile(0.8) < 0.05, "{}", load.service_time.quantile(0.8));
        assert!(load.latency.max() >= 0.2 && load.service_time.max() >= 0.2);
    }

    #[tokio::test]
    async fn without_a_rate_latency_starts_at_send_time() {
        let load = load(Pacer::new(None, None, Some(100))).await;
        assert_eq!(load.latency.count(), 99);
        assert!(load.latency.quantile(0.8) < 0.05, "{}", load.latency.quantile(0.8));
    }
}
