//! Decides which errors a waiter retries, and how etcd's lock and election services report the others.

use std::time::Duration;

use conclave_state::error::{Code, Error};

use crate::pipeline::status::Status;

/// Retry delay after a transient error.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Retries transient errors indefinitely, because a waiter has no time limit here.
pub(crate) async fn retry_transient<T>(mut send: impl AsyncFnMut() -> Result<T, Error>) -> Result<T, Error> {
    loop {
        match send().await {
            Err(error) if has_unknown_outcome(error) || error == Error::RequestTooManyRequests => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            outcome => return outcome,
        }
    }
}

/// Returns whether a write that failed with `error` may still have been applied.
pub(crate) fn has_unknown_outcome(error: Error) -> bool {
    error.code() == Code::Unavailable && error != Error::Stopped
}

/// Converts an error as etcd's lock and election services do: their internal client keeps the text but loses the code.
/// The errors of a shutdown, a deadline and an outdated login keep their codes.
pub(crate) fn etcd_status(error: Error) -> Status {
    match error {
        Error::Stopped | Error::ContextDeadlineExceeded | Error::LoginOutdated => error.into(),
        _ => Status::new(Code::Unknown, error.text()),
    }
}
