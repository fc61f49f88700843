//! Derives the settings of the *node*, the member's Raft, log and store, from the server's configuration.

use conclave_net::url::Endpoint;
use conclave_node::{
    maintenance::{history::ReclaimThrottle, integrity::IntegrityOptions},
    stages::reclaim::KeepLog,
    startup::{InitialMember, Mode, NodeConfig},
};
use conclave_replica::{
    host::Host, housekeeping::compactor::AutoCompaction, raft::driver::Elections, throttle::ThrottleRates,
};
use conclave_state::{
    memory::{Budget, Pool},
    watch::MaxWatchers,
};
use conclave_storage::{
    engine::EngineOptions,
    types::{ClusterId, MemberId},
};

use crate::config::{self, Config, RaftLogConfig};

/// Creates the memory budget that the node and the services share.
pub(crate) fn memory_budget(config: &Config) -> Budget {
    let total = config
        .limits
        .client_memory_bytes
        .unwrap_or_else(|| conclave_state::memory::default_budget(config.block_cache_bytes));
    tracing::info!(max_client_memory_bytes = total, "set the memory budget for clients");
    Budget::new(total, config.limits.incomplete_bytes, config.limits.reply_bytes)
}

/// Derives the node's configuration.
pub(crate) fn node_config(config: &Config, memory: &Budget) -> NodeConfig {
    let url_strings = |urls: &[Endpoint]| urls.iter().map(Endpoint::to_string).collect();
    NodeConfig {
        data_dir: config.data_dir.clone(),
        log_dir: config.log_dir.clone(),
        unsafe_no_sync: config.forced.no_sync,
        name: config.name.clone(),
        client_urls: url_strings(&config.advertise_client),
        mode: mode(&config.mode),
        initial: config.initial_cluster.clone().map(|members| {
            members
                .iter()
                .map(|(name, urls)| InitialMember { name: name.clone(), peer_urls: url_strings(urls) })
                .collect()
        }),
        token: config.initial_cluster_token.clone(),
        join_grant: None,
        bootstrap_delay: config.bootstrap_delay,
        host: Host::default(),
        engine: EngineOptions {
            block_cache_bytes: config.block_cache_bytes,
            memtable_bytes: config.memtable_bytes,
            // -1 keeps all files open.
            max_open_files: config.max_open_files.map_or(-1, |files| i32::try_from(files).expect("checked by config")),
            format_guard: None,
        },
        log_segment_bytes: config.raft_log.segment_bytes,
        // Reserve disk space in a file that is released when the disk is full.
        hold_ballast: true,
        keep_log: keep_log(config.raft_log),
        reclaim_throttle: ReclaimThrottle {
            batch: config.compaction.batch,
            pause_ms: milliseconds(config.compaction.pause),
        },
        throttle: ThrottleRates {
            recovery_bytes: config.throttle.recovery_bytes,
            background_bytes: config.throttle.background_bytes,
            expired_leases: config.throttle.expired_leases,
            exempt_idle_backups: config.throttle.exempt_idle_backups,
        },
        integrity: IntegrityOptions { scrub: config.checks.scrub, heals: config.checks.heals },
        watch_progress_interval_ms: milliseconds(config.watch_progress_interval),
        memory: memory.clone(),
        max_watchers: MaxWatchers {
            total: config.limits.watchers,
            per_connection: config.limits.watchers_per_connection,
        },
        heartbeat_ms: milliseconds(config.heartbeat),
        election_ms: milliseconds(config.election_timeout),
        max_request_bytes: config.max_request_bytes,
        max_reply_bytes: memory.largest(Pool::Replies),
        max_writes: config.limits.writes,
        // A negative quota means unlimited.
        quota_bytes: u64::try_from(config.quota_bytes).ok(),
        auto_disarm_nospace: config.compaction.auto_disarm_nospace,
        auto_compaction: config.compaction.automatic.and_then(|mode| match mode {
            config::AutoCompaction::NearQuota => None,
            config::AutoCompaction::Periodic(retention) => {
                Some(AutoCompaction::Periodic { retention_ms: milliseconds(retention) })
            }
            config::AutoCompaction::Revisions(retention) => Some(AutoCompaction::Revisions { retention }),
        }),
        compacts_near_quota: config.compaction.automatic == Some(config::AutoCompaction::NearQuota),
        token_ttl_ms: milliseconds(config.token_ttl),
        downgrade_check_ms: milliseconds(config.downgrade_check),
        elections: Elections { early: config.early_election, pre_vote: config.pre_vote },
        slow_apply_ms: milliseconds(config.log.slow_apply),
        timeline: None,
    }
}

fn mode(mode: &config::Mode) -> Mode {
    match mode {
        config::Mode::New => Mode::New,
        config::Mode::Bootstrap | config::Mode::BootstrapOrJoin => Mode::Bootstrap,
        config::Mode::Existing | config::Mode::Join(_) => Mode::Join,
        config::Mode::Resume { cluster, member } => Mode::Resume {
            cluster: cluster.map(ClusterId),
            member: member.map(MemberId),
            missing_hint: "--resume requires an existing member: restore the directory, or replace this member \
                 (docs/operations/replacing-a-member.md)",
        },
    }
}

/// Decides how much of the Raft log is kept. An explicit `keep_entries` sets both the number of entries that are
/// normally kept and the maximum that is kept for a lagging follower.
fn keep_log(config: RaftLogConfig) -> KeepLog {
    let KeepLog { entries, follower_entries, flush_entries, .. } = KeepLog::DEFAULT;
    KeepLog {
        entries: config.keep_entries.unwrap_or(entries),
        follower_entries: config.keep_entries.unwrap_or(follower_entries),
        bytes: config.keep_bytes,
        flush_entries: config.flush_entries.unwrap_or(flush_entries),
    }
}

fn milliseconds(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
