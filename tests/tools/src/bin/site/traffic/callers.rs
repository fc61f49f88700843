//! Reads what the caller of a route has reported.
//!
//! A caller sends 50 requests a second, each with a limit of 2 s. When one ends, the caller prints a line: the time at
//! which it was sent in Unix milliseconds, and then the address of the instance that served it, or `failed` and why.

use std::{
    collections::BTreeSet,
    fmt, fs,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Result, ensure};
use conclave_tests::{cluster::eventually_within, delay::delay, process::Process};

use super::POLL_PAUSE;

const REQUESTS_PER_SECOND: usize = 50;
/// Consul can take most of a minute to list its instances after an outage.
const BALANCE_TIMEOUT: Duration = Duration::from_secs(90);

pub(super) struct Caller {
    log: PathBuf,
    /// The number of requests that belong to earlier events.
    counted: usize,
    /// The caller and the programs of its route.
    _processes: Vec<Process>,
}

struct Request {
    sent_at: SystemTime,
    outcome: String,
}

/// The requests of one route during one event.
pub(super) struct Count {
    pub requests: usize,
    failed: usize,
    /// The failures that the goal does not allow.
    pub late: Vec<String>,
}

/// Shows the failures, and in parentheses those that the goal does not allow, if it allows any of them.
impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.late.len() == self.failed {
            write!(f, "{}", self.failed)
        } else {
            write!(f, "{} ({})", self.failed, self.late.len())
        }
    }
}

impl Caller {
    pub(super) fn new(log: PathBuf, processes: Vec<Process>) -> Self {
        Self { log, counted: 0, _processes: processes }
    }

    /// Returns the requests that have not been counted. Other lines are the messages of the caller's libraries.
    fn new_requests(&self) -> Result<Vec<Request>> {
        let parse = |line: &str| {
            let (millis, outcome) = line.strip_suffix('\n')?.split_once(' ')?;
            let sent_at = UNIX_EPOCH + Duration::from_millis(millis.parse().ok()?);
            Some(Request { sent_at, outcome: outcome.to_owned() })
        };
        Ok(fs::read_to_string(&self.log)?.split_inclusive('\n').filter_map(parse).skip(self.counted).collect())
    }

    /// Leaves out the requests so far, which failed while the route was starting.
    pub(super) fn skip_requests(&mut self) -> Result<()> {
        self.counted += self.new_requests()?.len();
        Ok(())
    }

    /// Counts the requests since the last call. Those sent within `allowance` of `began` may fail.
    pub(super) fn count(&mut self, began: SystemTime, allowance: Duration) -> Result<Count> {
        let requests = self.new_requests()?;
        self.counted += requests.len();
        let expected = usize::try_from(began.elapsed()?.as_secs())? * REQUESTS_PER_SECOND;
        ensure!(requests.len() >= expected / 2, "{} has only {} new requests", self.log.display(), requests.len());

        let mut count = Count { requests: requests.len(), failed: 0, late: Vec::new() };
        for Request { sent_at, outcome } in requests.iter().filter(|request| request.outcome.starts_with("failed")) {
            let offset = sent_at.duration_since(began).unwrap_or_default();
            count.failed += 1;
            if offset >= allowance {
                count.late.push(format!("after {offset:.1?}, {outcome}"));
            }
        }
        Ok(count)
    }

    /// Returns when the failed requests were sent that have not been counted.
    pub(super) fn failure_times(&self) -> Result<Vec<SystemTime>> {
        let failed = self.new_requests()?.into_iter().filter(|request| request.outcome.starts_with("failed"));
        Ok(failed.map(|request| request.sent_at).collect())
    }

    /// Waits until each of these instances has served a request, and they have served all of the last second.
    pub(super) async fn wait_until_it_reaches(&self, instances: &BTreeSet<String>) -> Result<()> {
        let check = || -> Result<()> {
            let requests = self.new_requests()?;
            let served: BTreeSet<_> = requests.iter().map(|request| &request.outcome).collect();
            ensure!(instances.iter().all(|instance| served.contains(instance)), "it has reached only {served:?}");

            let recent = requests.iter().rev().take(REQUESTS_PER_SECOND);
            let stray = recent.map(|request| &request.outcome).find(|outcome| !instances.contains(*outcome));
            ensure!(stray.is_none(), "{stray:?}");
            Ok(())
        };

        let description = format!("requests to all instances in {}", self.log.display());
        eventually_within(BALANCE_TIMEOUT, &description, async || {
            let outcome = check();
            if outcome.is_err() {
                delay(POLL_PAUSE, "each attempt reads the whole log").await;
            }
            outcome
        })
        .await
    }
}
