//! The only place where a test may sleep. Everything else waits for a condition.

use std::time::Duration;

/// Lets `time` pass, where that is the point: to delay a fault, or to show that something does not happen.
///
/// `_reason` tells the reader why no condition can be awaited instead.
pub async fn delay(time: Duration, _reason: &'static str) {
    tokio::time::sleep(time).await;
}
