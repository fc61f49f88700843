//! The clocks and the random source of a member. The server uses the system's; the simulator supplies its own.
//!
//! Start-up and the event loop must read time and randomness only through [`Host`], or a seed no longer determines a
//! simulated run.

use std::{
    fmt::Debug,
    sync::Arc,
    time::{Instant, SystemTime, UNIX_EPOCH},
};

use conclave_state::{
    members,
    snapshot::CHUNK_BYTES,
    state::{Applied, LEVEL},
};
use conclave_storage::types::MemberId;

use crate::raft::{core::FeedConfig, driver::Effects};

/// Replaces the system's clocks and random source, and observes the event loop.
pub trait Simulator: Debug + Send + Sync {
    /// A monotonic time.
    fn now(&self) -> Instant;
    /// The timestamp for the header of a new entry.
    fn wall_clock_ms(&self) -> i64;
    fn random(&self) -> u64;
    /// Called after each Raft step, before its effects are carried out.
    fn raft_stepped(&self, effects: &Effects);
    /// Called after each applied batch, before any response is sent.
    fn applied(&self, batch: &[Applied]);
}

/// The settings in which a simulated member differs from a real one. The default is the real one.
#[derive(Clone, Debug)]
pub struct Host {
    pub simulator: Option<Arc<dyn Simulator>>,
    /// The highest feature level that the member claims to support.
    pub level: u32,
    /// Derives an initial member's ID from its peer URLs and the cluster token.
    pub member_id: fn(&[String], &str) -> MemberId,
    /// Limits on the log entries that a leader caches and reads for followers that are catching up.
    pub feed: FeedConfig,
    /// Must be the same on all members.
    pub snapshot_chunk_bytes: usize,
    /// Caps each buffer of the watch hub, so that a short run can overflow it.
    pub watch_buffer_bytes: usize,
}

impl Default for Host {
    fn default() -> Self {
        Self {
            simulator: None,
            level: LEVEL,
            member_id: members::member_id,
            feed: FeedConfig::default(),
            snapshot_chunk_bytes: CHUNK_BYTES,
            watch_buffer_bytes: usize::MAX,
        }
    }
}

impl Host {
    pub fn now(&self) -> Instant {
        self.simulator.as_deref().map_or_else(Instant::now, Simulator::now)
    }

    pub fn random(&self) -> u64 {
        self.simulator.as_deref().map_or_else(rand::random, Simulator::random)
    }

    /// Milliseconds since 1970. Only the leader's clock affects the state, through ZooKeeper commands and
    /// the revision bump.
    pub fn wall_clock_ms(&self) -> i64 {
        let system = || {
            let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
        };
        self.simulator.as_deref().map_or_else(system, Simulator::wall_clock_ms)
    }
}
