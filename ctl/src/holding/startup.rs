//! Repeats a step of a command's start until it succeeds, a deadline passes or a signal arrives.

use conclave_client::Backoff;
use conclave_supervisor::Stop;

use crate::{client::Deadline, failure::Failure, print::warn};

/// Runs `work`, unless a signal stops the command first.
pub(crate) async fn unless_stopped<T>(stop: &mut Stop, work: impl Future<Output = T>) -> Result<T, Failure> {
    tokio::select! {
        biased;
        signal = stop.next_request() => Err(Failure::signalled(signal.as_raw())),
        done = Box::pin(work) => Ok(done),
    }
}

/// Repeats `step`, which has just had `outcome`. `retry_warning` returns the warning for a failure that may pass, or
/// `None` for one that is final. At `deadline`, this returns the last failure.
pub(crate) async fn retry<T>(
    mut outcome: Result<T, Failure>,
    stop: &mut Stop,
    deadline: Deadline,
    retry_warning: impl Fn(&Failure) -> Option<String>,
    step: impl AsyncFn() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let mut backoff = Backoff::default();
    while let Some(warning) = outcome.as_ref().err().and_then(&retry_warning)
        && !deadline.has_expired()
    {
        warn(warning);
        let attempt = async {
            backoff.wait().await;
            step().await
        };
        let Some(next) = unless_stopped(stop, deadline.limit(attempt)).await? else { break };
        outcome = next;
    }
    outcome
}
