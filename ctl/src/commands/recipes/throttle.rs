//! `throttle`: sets a rate limit, and takes one permit from it.

use conclave_client::{Backoff, Error, Rate, RateLimiter};

use super::{RecipeContext, duration_argument};
use crate::{
    failure::Failure,
    print::{notice, warn},
};

const DEFAULT_BURST: u32 = 1;

/// Creates the limiter, or changes its rate. An absent burst keeps its stored value.
pub(super) async fn declare(
    context: &RecipeContext,
    name: &str,
    permits: u32,
    per_ms: u32,
    burst: Option<u32>,
) -> Result<RateLimiter, Failure> {
    let former = match RateLimiter::open(&context.client, name).await {
        Err(Error::NoSuch(_)) => None,
        opened => Some(opened?),
    };
    let former_burst = former.as_ref().map(|former| former.rate().burst);
    let rate = Rate { permits, per_ms, burst: burst.or(former_burst).unwrap_or(DEFAULT_BURST) };

    match former {
        Some(former) if former.rate() == rate => Ok(former),
        former => {
            let limiter = RateLimiter::declare(&context.client, name, rate).await?;
            // Scripts run this command for every permit, so it reports only a change.
            if former.is_some() {
                let period = duration_argument(per_ms.into());
                notice(format_args!("The limit is now {permits} per {period}, with --burst={}", rate.burst));
            }
            Ok(limiter)
        }
    }
}

/// Waits for a permit, also through an outage.
pub(super) async fn wait(context: &RecipeContext, limiter: &RateLimiter) -> Result<(), Failure> {
    let mut backoff = Backoff::default();
    loop {
        match limiter.acquire(1).await {
            Err(error) if context.invocation.config.can_retry(&error) => warn(format_args!("{error}; retrying")),
            outcome => return Ok(outcome?),
        }
        backoff.wait().await;
    }
}
