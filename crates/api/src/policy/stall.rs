//! Detects a connection that holds memory which other clients need, and makes no progress.
//!
//! Closing it frees its buffers in every layer. While the budget has enough memory, a client may be as slow as it likes.

use std::{future::poll_fn, net::SocketAddr, time::Duration};

use conclave_state::memory::{Backlog, Budget};

/// Counts ticks instead of elapsed time, so that a pause of the server is not blamed on the client.
const TICK: Duration = Duration::from_secs(1);
const STALLED_TICKS: u32 = 3;

/// A client has made progress once it has transferred 1/32 of its backlog.
const PROGRESS_DIVISOR: usize = 32;

/// Completes when the connection should be closed. For a healthy connection, it never completes.
///
/// The *backlog* is the memory that only this client can free, by reading responses or finishing requests. The
/// connection is closed if the backlog has stayed large for three ticks without progress, and the budget has refused
/// memory to any client during the latest tick.
pub async fn stalled(backlog: Backlog, memory: Budget, origin: Option<SocketAddr>) {
    loop {
        // The backlog wakes this task when it becomes large. Bytes transferred before that do not count.
        poll_fn(|cx| backlog.poll_large(cx)).await;
        backlog.take_transferred();
        let mut transferred = 0;
        for tick in 1_u64.. {
            let shortages = memory.shortages();
            tokio::time::sleep(TICK).await;
            transferred += backlog.take_transferred();
            let bytes = backlog.bytes();
            if bytes < Backlog::LARGE_BYTES || transferred >= bytes / PROGRESS_DIVISOR {
                break;
            }
            if tick >= STALLED_TICKS.into() && memory.shortages() > shortages {
                tracing::warn!(
                    remote = origin.map(|origin| origin.to_string()).unwrap_or_default(),
                    held_bytes = bytes,
                    "closing a stalled client connection because client memory is exhausted"
                );
                return;
            }
        }
    }
}
