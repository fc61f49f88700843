//! Lets `lock --ready-url` start while the cluster is down.
//!
//! A Pod that exited instead would be restarted ever more slowly, and could be minutes late once the cluster is back.
//! Without a probe, nothing would show that the command only waits, so a script's `lock` fails at once.

use conclave_client::Backoff;
use conclave_supervisor::Stop;

use crate::{cli::Lock, client::Deadline, failure::Failure, print::warn};

/// Runs a step of the start of `lock`. With `--ready-url`, repeats it while the cluster is unavailable, until `deadline`
/// or a signal. Each failure is logged, because a wrong address or certificate looks like an outage.
pub(super) async fn outlast_outage<T>(
    args: &Lock,
    stop: &Stop,
    deadline: Deadline,
    step: impl AsyncFn() -> Result<T, Failure>,
) -> Result<T, Failure> {
    if args.ready_url.is_none() {
        return step().await;
    }

    let attempts = async {
        let mut backoff = Backoff::default();
        let mut outcome = step().await;
        while let Some(failure) = outcome.as_ref().err().filter(|failure| failure.is_retryable)
            && !deadline.has_expired()
        {
            warn(format_args!("{}; trying again", failure.cause.as_deref().unwrap_or(failure.text())));
            let retry = async {
                backoff.wait().await;
                step().await
            };
            outcome = deadline.limit(retry).await.unwrap_or(outcome);
        }
        outcome
    };
    let mut stop = stop.subscribe()?;
    tokio::select! {
        biased;
        signal = stop.next_request() => Err(Failure::signalled(signal.as_raw())),
        outcome = Box::pin(attempts) => outcome,
    }
}
