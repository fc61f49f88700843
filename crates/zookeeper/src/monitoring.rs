//! The fields of `mntr`: those that exporters and dashboards read, where Conclave has the same quantity.

use std::{fmt::Display, sync::atomic::Ordering::Relaxed};

use conclave_node::{
    handle::Handle,
    metrics::{file_limit, open_files},
    runtime::stats::{BUCKETS_US, Histogram},
};
use conclave_state::{alarm::Kind, members};

use crate::{
    Worker,
    close::Category,
    commands::{VERSION, connections, has_alarm},
};

/// The first bucket bound above ZooKeeper's `fsync.warningthresholdms`.
const SLOW_SYNC_US: u64 = 1_024_000;

#[derive(Default)]
struct Fields(Vec<String>);

pub(crate) fn lines(worker: &Worker, mode: &str, now_ms: u64) -> Vec<String> {
    let mut fields = Fields::default();
    fields.add("version", VERSION);
    fields.add("server_state", mode);
    match mode {
        "leader" => fields.add("peer_state", "leading - broadcast"),
        "follower" => fields.add("peer_state", "following - broadcast"),
        "observer" => fields.add("peer_state", "observing - broadcast"),
        _ => {}
    }
    fields.add("uptime", now_ms);
    fields.add("nospace_alarm", u8::from(has_alarm(worker, Kind::NO_SPACE)));

    fields.add_clients(worker);
    fields.add_member(&worker.handle);
    if mode == "leader" {
        fields.add_followers(&worker.handle);
    }
    fields.0
}

impl Fields {
    fn add(&mut self, name: &str, value: impl Display) {
        self.0.push(format!("zk_{name}\t{value}"));
    }

    fn add_clients(&mut self, worker: &Worker) {
        let registry = &worker.frontend.registry;
        let (traffic, outstanding) = registry.traffic();
        self.add("avg_latency", format_args!("{:.4}", traffic.mean_latency_ms()));
        self.add("max_latency", traffic.max_latency_ms);
        self.add("min_latency", traffic.min_latency_ms);
        self.add("packets_received", traffic.received);
        self.add("packets_sent", traffic.sent());
        self.add("num_alive_connections", connections(worker));
        self.add("outstanding_requests", outstanding);
        self.add("watch_count", registry.counts().watches);

        let closed = |category| worker.frontend.metrics.closed(category);
        self.add("auth_failed_count", closed(Category::Authentication));
        self.add("connection_rejected", closed(Category::Limit));
        self.add("connection_drop_count", closed(Category::Unavailable) + closed(Category::Protocol));

        let summary = registry.tree().summary();
        self.add("znode_count", summary.nodes);
        self.add("ephemerals_count", summary.ephemerals);
        self.add("approximate_data_size", summary.bytes);
        self.add("global_sessions", summary.sessions);
        self.add("local_sessions", 0);
    }

    fn add_member(&mut self, handle: &Handle) {
        if let Some((open, limit)) = open_files().zip(file_limit()) {
            self.add("open_file_descriptor_count", open);
            self.add("max_file_descriptor_count", limit);
        }

        let stats = handle.stats();
        self.add("quorum_size", members::all(&handle.read_view().view).voters().size());
        self.add("looking_count", stats.leader_changes.load(Relaxed));
        self.add("proposal_count", stats.log_entries.load(Relaxed));
        self.add("commit_count", stats.applied_entries.load(Relaxed));
        self.add("stale_sessions_expired", stats.zookeeper_sessions_expired.load(Relaxed));

        let first_slow = BUCKETS_US.partition_point(|bound| *bound <= SLOW_SYNC_US);
        let (sync_buckets, _) = stats.log_syncs.read();
        self.add("fsync_threshold_exceed_count", sync_buckets[first_slow..].iter().sum::<u64>());
        self.add_durations("fsynctime", &stats.log_syncs);
        self.add_durations("snapshottime", &stats.flushes);
    }

    /// Adds a summary in milliseconds. A histogram has no exact minimum or maximum, so both come from `BUCKETS_US`,
    /// the buckets' upper bounds. The minimum is the bound of the bucket below the first occupied one. The maximum is
    /// the bound of the last occupied bucket, or the highest bound if that is the overflow bucket.
    fn add_durations(&mut self, name: &str, histogram: &Histogram) {
        let (buckets, sum_us) = histogram.read();
        let count: u64 = buckets.iter().sum();
        let bound_ms = |bucket: usize| BUCKETS_US[bucket.min(BUCKETS_US.len() - 1)] / 1_000;
        let below_first = buckets.iter().position(|count| *count > 0).and_then(|first| first.checked_sub(1));

        self.add(&format!("avg_{name}"), format_args!("{:.4}", sum_us as f64 / 1e3 / count.max(1) as f64));
        self.add(&format!("min_{name}"), below_first.map_or(0, bound_ms));
        self.add(&format!("max_{name}"), buckets.iter().rposition(|count| *count > 0).map_or(0, bound_ms));
        self.add(&format!("cnt_{name}"), count);
        self.add(&format!("sum_{name}"), sum_us / 1_000);
    }

    fn add_followers(&mut self, handle: &Handle) {
        let members = members::all(&handle.read_view().view);
        let connected = || members.iter().filter(|member| handle.connected_for(member.id).is_some());
        let (voters, observers) = handle.zk_count_synced();
        // In ZooKeeper, a learner is any server other than the leader.
        self.add("learners", connected().count());
        // The same number, under its name before 3.6.
        self.add("followers", connected().count());
        self.add("synced_followers", voters);
        self.add("synced_observers", observers);
        self.add("synced_non_voting_followers", 0);
        // ZooKeeper's leader holds a `sync` until its open proposals commit. Conclave has no such queue.
        self.add("pending_syncs", 0);
    }
}
