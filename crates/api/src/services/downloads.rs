//! Decides when a download must give way to writes.
//!
//! A backup or a large range reads from a view of the store, whose space cannot be reclaimed meanwhile. While the member
//! has enough space, its client may be as slow as it likes.

use std::time::Duration;

use conclave_node::handle::Handle;

/// Counts ticks instead of elapsed time, so that a pause of the member is not blamed on the client.
const TICK: Duration = Duration::from_secs(1);
const STALLED_TICKS: u32 = 30;

/// Completes when the download is stalled and space is short. `has_progressed` tells what happened since its last call.
///
/// This needs a task of its own, because a stalled call is not polled.
pub(super) async fn must_give_way(handle: &Handle, mut has_progressed: impl FnMut() -> bool) {
    let mut idle_ticks = 0;
    while idle_ticks < STALLED_TICKS || !handle.is_short_of_space() {
        tokio::time::sleep(TICK).await;
        idle_ticks = if has_progressed() { 0 } else { idle_ticks.saturating_add(1) };
    }
}
