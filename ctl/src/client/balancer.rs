//! Limits the waits of commands without a deadline behind a gRPC balancer.
//!
//! Such a balancer picks a member for each call. The health probe can therefore pass while a call waits for a silent
//! member, and only the call's own silence reveals that.

use std::{future::pending, time::Duration};

use super::Client;

const FIRST_LIMIT: Duration = Duration::from_secs(3);
const MAX_DOUBLINGS: u32 = 5;

impl Client {
    /// Whether a balancer may choose the member of each call on the current connection.
    pub(crate) fn may_be_balanced(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.may_be_balanced())
    }
}

/// Completes when a response is overdue, and never on a connection to a single member. The limit doubles with each of
/// the `earlier_timeouts`, so that a response that is only slow or large still arrives.
pub(crate) async fn overdue(may_be_balanced: bool, earlier_timeouts: u32) {
    if !may_be_balanced {
        return pending().await;
    }
    tokio::time::sleep(FIRST_LIMIT * (1 << earlier_timeouts.min(MAX_DOUBLINGS))).await;
}
