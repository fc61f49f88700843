//! Aligns the periodic checks of all streams, so that they share their wake-ups and their ReadIndex rounds.

use std::time::Duration;

use tokio::time::sleep_until;

use crate::Api;

/// The checks run on multiples of this. With more, a large fleet's checks would arrive in long bursts.
const GRID_MS: u64 = 250;

/// Sleeps for `interval`, which must be longer than [`GRID_MS`], or up to that much less.
pub(super) async fn sleep_aligned(api: &Api, interval: Duration) {
    let due_ms = (api.started.elapsed() + interval).as_millis() as u64;
    sleep_until(api.started + Duration::from_millis(due_ms - due_ms % GRID_MS)).await;
}
