//! The settings of a member.

use std::{path::PathBuf, sync::Arc, time::Duration};

use conclave_net::initial_cluster::InitialClusterError;
use conclave_replica::{
    host::Host,
    housekeeping::compactor::AutoCompaction,
    log::LogOptions,
    raft::{driver::Elections, request::MAX_IN_FLIGHT},
    throttle::ThrottleRates,
};
use conclave_state::{memory::Budget, watch::MaxWatchers};
use conclave_storage::{
    engine::EngineOptions,
    types::{ClusterId, MemberId},
};

use super::join::JoinGrant;
use crate::{
    maintenance::{history::ReclaimThrottle, integrity::IntegrityOptions},
    stages::reclaim::KeepLog,
    timeline_feed::TimelineFeed,
};

/// An initial member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    pub name: String,
    pub peer_urls: Vec<String>,
}

/// The expected contents of the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Any member. An empty directory is bootstrapped.
    New,
    /// Only the configured initial member. An empty directory is bootstrapped.
    Bootstrap,
    /// Any member. With an empty directory, the member joins an existing cluster ([`Opening::claim`]).
    Join,
    /// A member that has run before, with these IDs if given.
    Resume {
        cluster: Option<ClusterId>,
        member: Option<MemberId>,
        /// Advice to include in the error if there is no such member.
        missing_hint: &'static str,
    },
}

/// A member's configuration. Times are in milliseconds, and sizes in bytes.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    pub data_dir: PathBuf,
    /// Where to create a new member's Raft log, if outside its data directory.
    pub log_dir: Option<PathBuf>,
    /// Disables log syncs, so a power failure may lose acknowledged writes.
    pub unsafe_no_sync: bool,
    pub name: String,
    /// The advertised client URLs.
    pub client_urls: Vec<String>,
    pub mode: Mode,
    /// The initial members, among which `name` identifies this one. Used at the first start, and an error is reported
    /// only then.
    pub initial: Result<Vec<InitialMember>, InitialClusterError>,
    /// The cluster token, from which the IDs of the initial members are derived.
    pub token: String,
    /// The membership received when joining. See [`Opening::record_admission`].
    pub join_grant: Option<JoinGrant>,
    /// How long the only initial member listens for former peers before its first start.
    pub bootstrap_delay: Duration,
    /// The clock and the randomness, which the simulator replaces.
    pub host: Host,
    pub engine: EngineOptions,
    pub log_segment_bytes: u64,
    /// Whether to reserve disk space with a *ballast* file, which is released when the disk is full.
    pub hold_ballast: bool,
    /// How much of the Raft log to keep once the store has flushed it, and when to flush.
    pub keep_log: KeepLog,
    /// The pause between chunks while the space of compacted history is freed.
    pub reclaim_throttle: ReclaimThrottle,
    /// The rate limit of each class of background work.
    pub throttle: ThrottleRates,
    pub integrity: IntegrityOptions,
    pub watch_progress_interval_ms: u64,
    pub max_watchers: MaxWatchers,
    /// The memory budget of all clients.
    pub memory: Budget,
    pub heartbeat_ms: u64,
    pub election_ms: u64,
    pub max_request_bytes: usize,
    /// Limit on the key-values in the responses to one batch of writes.
    pub max_reply_bytes: usize,
    /// Maximum client writes in flight.
    pub max_writes: usize,
    /// The storage quota, or `None` for no limit.
    pub quota_bytes: Option<u64>,
    /// Whether to clear a NOSPACE alarm for the quota once space has returned.
    pub auto_disarm_nospace: bool,
    pub auto_compaction: Option<AutoCompaction>,
    /// Whether to compact the oldest history when the store nears its quota.
    pub compacts_near_quota: bool,
    /// How often the leader checks whether a downgrade is complete. 0 disables the check.
    pub downgrade_check_ms: u64,
    pub elections: Elections,
    /// A batch that takes longer to apply logs a warning.
    pub slow_apply_ms: u64,
    /// How long an unused simple token stays valid.
    pub token_ttl_ms: u64,
    /// Receives the timeline's facts. Without it, this member adds no notes to its entries either.
    pub timeline: Option<Arc<TimelineFeed>>,
}

impl NodeConfig {
    /// A cluster of one, with etcd's defaults.
    #[must_use]
    pub fn sole(data_dir: PathBuf, name: &str, peer_url: &str, client_url: &str, engine: EngineOptions) -> Self {
        let this = InitialMember { name: name.to_owned(), peer_urls: vec![peer_url.to_owned()] };
        Self {
            data_dir,
            log_dir: None,
            unsafe_no_sync: false,
            name: name.to_owned(),
            client_urls: vec![client_url.to_owned()],
            mode: Mode::New,
            initial: Ok(vec![this]),
            token: "etcd-cluster".to_owned(),
            join_grant: None,
            bootstrap_delay: super::bootstrap::BOOTSTRAP_DELAY,
            host: Host::default(),
            engine,
            log_segment_bytes: LogOptions::SEGMENT_BYTES,
            hold_ballast: false,
            keep_log: KeepLog::DEFAULT,
            reclaim_throttle: ReclaimThrottle::DEFAULT,
            throttle: ThrottleRates::default(),
            integrity: IntegrityOptions { scrub: Duration::ZERO, heals: false },
            watch_progress_interval_ms: 600_000,
            max_watchers: MaxWatchers::DEFAULT,
            memory: Budget::unlimited(),
            heartbeat_ms: 100,
            election_ms: 1_000,
            max_request_bytes: 1_572_864,
            max_reply_bytes: 1 << 30,
            max_writes: MAX_IN_FLIGHT,
            quota_bytes: None,
            auto_disarm_nospace: false,
            auto_compaction: None,
            compacts_near_quota: false,
            downgrade_check_ms: 5_000,
            elections: Elections { early: true, pre_vote: true },
            slow_apply_ms: 100,
            token_ttl_ms: 300_000,
            timeline: None,
        }
    }
}
