//! Identifies one run of a member's process.

use std::{sync::LazyLock, time::Instant};

use conclave_state::state::Recipients;
use conclave_storage::types::{ClusterId, MemberId};

/// This member's identity for the current boot.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    pub cluster: ClusterId,
    pub member: MemberId,
    /// Chosen at random on each start, so that request IDs from different boots are distinct.
    pub boot: u64,
}

impl Identity {
    /// Tells the state machine that only the entries proposed by this process have a client that waits for the
    /// response. `max_bytes` limits the key-values in the responses to one batch.
    pub(crate) fn recipients(self, max_bytes: usize) -> Recipients {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        let now_ms = || u64::try_from(START.elapsed().as_millis()).unwrap_or(u64::MAX);
        Recipients::Local { member: self.member, boot: self.boot, max_bytes, now_ms }
    }
}
