//! Decides whether this member is *catching up*, which fails the readiness probes of every port.
//!
//! A rolling restart stops the next member once a probe passes. If this one were still far behind, no write could
//! commit until it had caught up. Hearing from the leader does not show that it has, but a prompt linearizable read does.
//!
//! After such a read, the member counts as current until there is a specific reason for doubt. An election is none, and
//! neither is a slow read, so a busy member keeps passing its probes. A current member makes no reads for this.

use std::time::Duration;

use conclave_node::{handle::Handle, runtime::readiness::Readiness};
use conclave_replica::raft::driver::lag_limit_ms;
use tokio::time::{Instant, sleep, timeout};

const RETRY_INTERVAL: Duration = Duration::from_millis(20);
const PAUSE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps [`Readiness::is_catching_up`] up to date. The caller sets it before any port opens.
pub(crate) async fn track(handle: Handle, election_timeout: Duration) {
    let lag_limit = Duration::from_millis(lag_limit_ms(election_timeout.as_millis() as u64));
    let readiness = handle.readiness();
    loop {
        until_current(&handle, lag_limit).await;
        readiness.set_catching_up(false);

        tokio::select! {
            () = readiness.wait_for(may_miss_writes) => {}
            () = until_paused(lag_limit) => {}
        }
        readiness.set_catching_up(true);
    }
}

fn may_miss_writes(readiness: Readiness) -> bool {
    readiness.sheds_sessions() || readiness.lacks_entries
}

/// Completes when this member has every write that is older than `lag_limit`.
async fn until_current(handle: &Handle, lag_limit: Duration) {
    loop {
        handle.readiness().wait_for(|readiness| !may_miss_writes(readiness)).await;
        if let Ok(Ok(_)) = timeout(lag_limit, handle.linearizable()).await {
            return;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Completes when the process has not run for `limit`. Raft counts ticks, and so does not notice that.
async fn until_paused(limit: Duration) {
    loop {
        let started = Instant::now();
        sleep(PAUSE_CHECK_INTERVAL).await;
        if started.elapsed() > limit {
            return;
        }
    }
}
