//! Closes a read replica to clients while its data may be older than `--read-replica-max-staleness`.
//!
//! A *read replica* is a member that receives the log and serves reads, but never votes. To learn the age of its data,
//! it repeatedly makes a linearizable read. A successful read is a *proof* that the replica has every write that was
//! acknowledged before the read began. With a limit of 5 s, a read that began at second 10 lets the replica serve until
//! second 15.
//!
//! Heartbeats would not do as a proof: a replica that hears its leader can still be far behind.

use std::time::Duration;

use conclave_node::handle::Handle;
use conclave_state::members;
use tokio::time::{Instant, sleep, timeout};

const MAX_PROOF_INTERVAL: Duration = Duration::from_millis(250);

/// Starts to enforce `limit`, unless it is 0.
pub(crate) fn enforce(handle: &Handle, limit: Duration) {
    if !limit.is_zero() {
        // The data on disk can have any age.
        handle.readiness().set_stale(is_read_replica(handle));
        tokio::task::spawn_local(run(handle.clone(), limit));
    }
}

/// Marks the replica as stale whenever its latest proof is older than `limit`. Returns only if this is no read replica.
///
/// Each round waits for a proof, serves clients for as long as further proofs arrive in time, and then rejects them.
async fn run(handle: Handle, limit: Duration) {
    let readiness = handle.readiness();
    let interval = MAX_PROOF_INTERVAL.min(limit / 4);
    loop {
        let Ok(mut current_at) = timeout(limit, prove_current(&handle, interval)).await else {
            // A replica that has just joined was not yet in its own member table when `enforce` ran, so it was not
            // marked as stale. It must be marked now, in case it lost its leader before the first proof.
            readiness.set_stale(is_read_replica(&handle));
            continue;
        };

        // After a proof, the member table is current and shows this member's role. No other kind of member ever becomes
        // a read replica, so for those the task can end.
        if !is_read_replica(&handle) {
            return;
        }

        while let Some(remaining) = limit.checked_sub(current_at.elapsed()) {
            readiness.set_stale(false);
            // After a timeout, `current_at` stays as it is and has become too old, which ends this loop.
            current_at = timeout(remaining, prove_current(&handle, interval)).await.unwrap_or(current_at);
        }
        if !readiness.get().is_stale {
            tracing::warn!(?limit, "rejecting clients until this read replica has caught up with the leader");
        }
        readiness.set_stale(true);
    }
}

/// Reads the member table, which a proof has made current. The member's status can lag behind it.
fn is_read_replica(handle: &Handle) -> bool {
    members::get(&handle.read_view().view, handle.status().member).is_some_and(|member| member.read_replica)
}

/// Returns a time up to which this member has every acknowledged write. Retries until a read succeeds, so it never
/// completes without a leader.
async fn prove_current(handle: &Handle, interval: Duration) -> Instant {
    loop {
        sleep(interval).await;
        let started = Instant::now();
        if handle.linearizable().await.is_ok() {
            return started;
        }
    }
}
