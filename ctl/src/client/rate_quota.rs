//! Waits out a user's rate quota, for commands that send many requests.

use conclave_client::{Backoff, Error};

use crate::{print::warn, server_error::ServerError};

/// Repeats `write` until the rate quota admits it.
pub(crate) async fn within_rate_quota<T>(mut write: impl AsyncFnMut() -> Result<T, Error>) -> Result<T, Error> {
    let mut backoff = Backoff::default();
    loop {
        match write().await {
            Err(error) if error.is_rate_error() => warn(format_args!("{error}; waiting")),
            done => return done,
        }
        backoff.wait().await;
    }
}
