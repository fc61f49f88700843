//! Lets `lock --ready-url` start while the cluster is down.
//!
//! A Pod that exited instead would be restarted ever more slowly, and could be minutes late once the cluster is back.
//! Without a probe, nothing would show that the command only waits, so a script's `lock` fails at once.

use conclave_supervisor::Stop;

use crate::{
    cli::Lock,
    client::Deadline,
    failure::Failure,
    holding::startup::{retry, unless_stopped},
};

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

    let mut stop = stop.subscribe()?;
    let outcome = unless_stopped(&mut stop, step()).await?;
    let warning = |failure: &Failure| {
        failure.is_retryable.then(|| format!("{}; trying again", failure.cause.as_deref().unwrap_or(failure.text())))
    };
    retry(outcome, &mut stop, deadline, warning, step).await
}
