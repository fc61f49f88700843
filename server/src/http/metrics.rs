//! `/metrics`: the etcd metrics that apply to Conclave, and its own.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use conclave_net::tls::{Certificates, Loaded};
use conclave_node::{
    handle::Handle,
    metrics::{self, AuditCounters, CheckCounters, DropReason, Kind, Text},
    peers::membership::MemberList,
    runtime::stats::{BUCKETS_US, Histogram, ROUND_TRIPS_US, Traffic},
};
use conclave_replica::throttle::WorkClass;
use conclave_state::{
    auth, members, mvcc,
    version::{self, Version},
};

use super::{
    Checks, Shared,
    call_metrics::{self, CallCollector},
    health::PROBES,
};
use crate::server::logging;

/// Name and help of the gauge that is 1 during recovery from peers, and 0 while serving.
pub(super) const RECOVERING: (&str, &str) =
    ("conclave_server_recovering", "1 while this member recovers lost data from its peers, otherwise 0.");

pub(super) fn render(handle: &Handle, shared: &Shared) -> String {
    let mut text = Text::new();
    member(&mut text, handle);
    consensus(&mut text, handle);
    disk_latencies(&mut text, handle);
    integrity(&mut text, handle);
    throttle(&mut text, handle);
    super::pool_metrics::write(&mut text, &shared.pools);
    shared.admission.write_metrics(&mut text);
    peers(&mut text, handle);
    store(&mut text, handle, shared);
    store_memory(&mut text, handle);
    watchers(&mut text, handle);
    sessions(&mut text, handle);
    health(&mut text, &shared.health);
    certificates(&mut text, &shared.certificates);
    settings(&mut text, handle, shared);
    shared.issuers.write_metrics(&mut text);
    text.collect(&CallCollector(shared));
    handle.stats().applied.write(&mut text, shared.calls.iter().map(|calls| calls.reads.get()).sum());
    contents(&mut text, handle);
    znodes(&mut text, handle);
    feature_gates(&mut text, shared);
    let help = "Log lines that were dropped because an output was not read in time.";
    text.single("conclave_log_lines_dropped_total", Kind::Counter, help, logging::dropped_lines());

    if let Some(counts) = &shared.audit_counters {
        audit_log(&mut text, counts);
    }
    if let Some(counts) = &shared.check_counters {
        service_health_checks(&mut text, counts);
    }
    shared.registry.write_metrics(&mut text, &handle.read_view());
    if let Some(frontend) = shared.zookeeper.get() {
        frontend.write_metrics(&mut text);
    }
    shared.front_ends.dns.iter().for_each(|counts| counts.write(&mut text));
    shared.front_ends.consul.iter().for_each(|counts| counts.write(&mut text));
    shared.front_ends.http_sd.iter().for_each(|counts| counts.write(&mut text));
    metrics::process(&mut text);
    text.finish()
}

/// Renders the part of the metrics that the web console needs from every member.
pub(super) fn render_summary(handle: &Handle, shared: &Shared) -> String {
    let mut text = Text::new();
    member(&mut text, handle);
    consensus(&mut text, handle);
    disk_latencies(&mut text, handle);
    store(&mut text, handle, shared);
    watchers(&mut text, handle);
    certificates(&mut text, &shared.certificates);
    settings(&mut text, handle, shared);
    shared.issuers.write_metrics(&mut text);
    call_metrics::durations(&mut text, shared);
    contents(&mut text, handle);
    text.finish()
}

fn member(text: &mut Text, handle: &Handle) {
    let status = handle.status();
    let is_leader = status.leader == Some(status.member);
    let mut gauge = |name, help, value: u64| text.single(name, Kind::Gauge, help, value);
    // A member that serves this page is not recovering. During a recovery, `starting` serves the gauge.
    let (recovering_name, recovering_help) = RECOVERING;
    gauge(recovering_name, recovering_help, 0);
    gauge("conclave_leases", "Number of leases, including sessions.", handle.stats().leases.load(Relaxed));
    gauge(
        "etcd_server_has_leader",
        "Whether or not a leader exists. 1 is existence, 0 is not.",
        u64::from(status.leader.is_some()),
    );
    gauge(
        "etcd_server_is_leader",
        "Whether or not this member is a leader. 1 if is, 0 otherwise.",
        u64::from(is_leader),
    );
    gauge(
        "etcd_server_is_learner",
        "Whether or not this member is a learner. 1 if is, 0 otherwise.",
        u64::from(status.learner),
    );
    gauge(
        "etcd_server_proposals_committed_total",
        "The total number of consensus proposals committed.",
        status.committed.0,
    );
    gauge("etcd_server_proposals_applied_total", "The total number of consensus proposals applied.", status.applied.0);

    text.family("etcd_server_id", Kind::Gauge, "Server or member ID in hexadecimal format. 1 for 'server_id' label.");
    text.sample(&[("server_id", &format!("{:x}", status.member.0))], 1);
    text.family("etcd_server_version", Kind::Gauge, "Which version is running. 1 for 'server_version' label.");
    text.sample(&[("server_version", &version::ETCD.to_string())], 1);
    text.family("etcd_cluster_version", Kind::Gauge, "Which version is running. 1 for 'cluster_version' label.");
    let agreed = handle.agreed_versions();
    if let Some(Version { major, minor, .. }) = agreed.cluster {
        text.sample(&[("cluster_version", &format!("{major}.{minor}"))], 1);
    }

    let help = "Feature level that the cluster uses.";
    text.single("conclave_feature_level", Kind::Gauge, help, u64::from(agreed.level));
    let is_pending = version::finalizable_level(&handle.read_view().view).is_some();
    let help = "1 if all voters were upgraded, and the upgrade has not been finalized.";
    text.single("conclave_upgrade_finalization_pending", Kind::Gauge, help, u64::from(is_pending));

    let alarms = handle.alarms();
    text.family(
        "etcd_debugging_server_alarms",
        Kind::Gauge,
        "Alarms for every member in cluster. 1 for 'server_id' label.",
    );
    for alarm in alarms {
        let kind = alarm.kind.name().map_or_else(|| alarm.kind.0.to_string(), str::to_owned);
        text.sample(&[("server_id", &format!("{:x}", alarm.member.0)), ("alarm_type", &kind)], 1);
    }
}

/// Writes the facts about this member's settings that a diagnosis needs.
fn settings(text: &mut Text, handle: &Handle, shared: &Shared) {
    let store = handle.read_view();
    let mut gauge = |name, help, value: bool| text.single(name, Kind::Gauge, help, u64::from(value));

    let help = "1 if authentication is off although this member has a root password or requires ZooKeeper logins.";
    gauge("conclave_auth_missing", help, shared.expects_auth && !store.is_auth_enabled);

    let is_protected = shared.requires_peer_certificates || MemberList::of(&store).is_guarded;
    let help = "1 if authentication is on, but the peer port admits any caller until the upgrade is finalized.";
    gauge("conclave_peer_port_unguarded", help, store.is_auth_enabled && !is_protected);

    let anonymous_user = &shared.registry.options().anonymous_user;
    let lacks_user = match anonymous_user {
        Some(user) => auth::user(&store.view, user).is_none(),
        None => shared.front_ends.dns.is_some(),
    };
    let help =
        "1 if authentication is on, and the anonymous user that this member names or needs for DNS does not exist.";
    gauge("conclave_anonymous_user_missing", help, store.is_auth_enabled && lacks_user);

    let help = "1 if this member compacts history by itself, after a retention or near the quota.";
    gauge("conclave_auto_compaction_enabled", help, shared.compacts_history);

    let help = "1 if this member would lack an anonymous user with authentication on, by cause: \
                --registry-anonymous-user is unset although it serves DNS, or names a nonexistent user.";
    text.family("conclave_anonymous_user_problem", Kind::Gauge, help);
    for (cause, applies) in [("unset", anonymous_user.is_none()), ("nonexistent", anonymous_user.is_some())] {
        text.sample(&[("cause", cause)], u64::from(lacks_user && applies));
    }
}

fn integrity(text: &mut Text, handle: &Handle) {
    let stats = handle.stats();
    let mut write = |name, kind, help, value: &AtomicU64| text.single(name, kind, help, value.load(Relaxed));
    let help = "Entries whose result on this member matched the majority's.";
    write("conclave_entries_compared_total", Kind::Counter, help, &stats.entries_compared);
    write("conclave_scrubs_total", Kind::Counter, "Checksum scans of the log and the store.", &stats.scrubs);
    write("conclave_data_damaged", Kind::Gauge, "1 if the last scrub found unrepaired corruption.", &stats.damaged);
    let help = "Leadership transfers that this member made because its disk was slow.";
    write("conclave_slow_disk_hand_overs_total", Kind::Counter, help, &stats.slow_disk_transfers);
}

fn throttle(text: &mut Text, handle: &Handle) {
    let help = "Total time by which rate limits delayed each class of background work.";
    text.family("conclave_throttle_wait_seconds_total", Kind::Counter, help);
    for class in WorkClass::ALL {
        text.sample(&[("class", class.label())], handle.throttle().waited(class).as_secs_f64());
    }
}

fn consensus(text: &mut Text, handle: &Handle) {
    let stats = handle.stats();
    let mut counter = |name, help, value: &AtomicU64| text.single(name, Kind::Counter, help, value.load(Relaxed));
    counter("etcd_server_leader_changes_seen_total", "The number of leader changes seen.", &stats.leader_changes);
    counter(
        "etcd_server_proposals_failed_total",
        "The total number of failed proposals seen.",
        &stats.proposals_failed,
    );
    counter(
        "etcd_server_slow_apply_total",
        "The total number of slow apply requests (likely overloaded from slow disk).",
        &stats.slow_applies,
    );
    counter(
        "etcd_server_slow_read_indexes_total",
        "The total number of pending read indexes not in sync with leader's or timed out read index requests.",
        &stats.slow_reads,
    );
    counter(
        "etcd_server_heartbeat_send_failures_total",
        "The total number of leader heartbeat send failures (likely overloaded from slow disk).",
        &stats.late_heartbeats,
    );
    counter("conclave_peer_messages_refused_total", "Invalid messages received from peers.", &stats.messages_rejected);
    counter(
        "conclave_peer_messages_dropped_total",
        "Messages for other members that were dropped before they were sent.",
        &stats.messages_dropped,
    );
    counter(
        "conclave_archives_installed_total",
        "Snapshots received from a leader and installed.",
        &stats.snapshots_installed,
    );
    counter("etcd_debugging_server_lease_expired_total", "The total number of expired leases.", &stats.leases_expired);
    counter("conclave_write_turns_total", "Expensive writes that were given a turn.", &stats.write_turns);

    let help = "Expensive writes that wait for a turn.";
    text.single("conclave_writes_waiting", Kind::Gauge, help, stats.writes_waiting.load(Relaxed));
    let pending = handle.proposals_pending();
    let help = "The current number of pending proposals to commit.";
    text.single("etcd_server_proposals_pending", Kind::Gauge, help, pending);
    let help = "Total number of bytes written in WAL.";
    text.single("etcd_disk_wal_write_bytes_total", Kind::Gauge, help, stats.log_bytes.load(Relaxed));
}

fn sessions(text: &mut Text, handle: &Handle) {
    let help = "Delay of session renewals as a share of its limit. From 1 on, this member refuses new sessions.";
    text.single(
        "conclave_session_load_ratio",
        Kind::Gauge,
        help,
        handle.with_session_load(|load, now_ms| load.get(now_ms)),
    );
    let help = "New sessions that this member refused because renewals were late.";
    text.single("conclave_sessions_refused_total", Kind::Counter, help, handle.stats().sessions_refused.load(Relaxed));
}

fn disk_latencies(text: &mut Text, handle: &Handle) {
    let stats = handle.stats();
    let mut histogram = |name, help, durations: &Histogram| {
        let (counts, sum_us) = durations.read();
        text.family(name, Kind::Histogram, help);
        text.histogram(&[], &BUCKETS_US.map(seconds), &counts, seconds(sum_us));
    };

    let help = "The latency distributions of fsync called by WAL.";
    histogram("etcd_disk_wal_fsync_duration_seconds", help, &stats.log_syncs);
    // An etcd backend commit makes applied entries both readable and durable. Alerts concern the former, which this
    // metric reports. Flushes are rarer and larger, so they have their own metric.
    let help = "Time to write a batch of committed entries to the store.";
    histogram("etcd_disk_backend_commit_duration_seconds", help, &stats.applies);
    histogram("conclave_store_flush_duration_seconds", "Time to flush the store to disk.", &stats.flushes);
}

/// Writes the peer traffic metrics.
fn peers(text: &mut Text, handle: &Handle) {
    let local = format!("{:x}", handle.status().member.0);
    let all: Vec<_> =
        handle.stats().traffic().into_iter().map(|(id, traffic)| (format!("{:x}", id.0), traffic)).collect();

    type Value = fn(&Traffic) -> &AtomicU64;
    // Name, help, the label that holds the peer's ID, and the counter.
    let counters: [(&str, &str, &str, Value); 4] = [
        ("etcd_network_peer_sent_bytes_total", "The total number of bytes sent to peers.", "To", |t| &t.sent_bytes),
        ("etcd_network_peer_received_bytes_total", "The total number of bytes received from peers.", "From", |t| {
            &t.received_bytes
        }),
        ("etcd_network_peer_sent_failures_total", "The total number of send failures to peers.", "To", |t| {
            &t.send_failures
        }),
        (
            "etcd_network_peer_received_failures_total",
            "The total number of receive failures from peers.",
            "From",
            |t| &t.receive_failures,
        ),
    ];
    for (name, help, label, value) in counters {
        text.family(name, Kind::Counter, help);
        for (id, traffic) in &all {
            text.sample(&[(label, id)], value(traffic).load(Relaxed));
        }
    }

    let help = "Round-Trip-Time histogram between peers";
    text.family("etcd_network_peer_round_trip_time_seconds", Kind::Histogram, help);
    for (id, traffic) in &all {
        let (counts, sum_us) = traffic.round_trips();
        text.histogram(&[("To", id)], &ROUND_TRIPS_US.map(seconds), &counts, seconds(sum_us));
    }

    text.family("etcd_network_known_peers", Kind::Gauge, "The current number of known peers.");
    for member in members::all(&handle.read_view().view) {
        text.sample(&[("Local", &local), ("Remote", &format!("{:x}", member.id.0))], 1);
    }
    text.family("etcd_network_active_peers", Kind::Gauge, "The current number of active peer connections.");
    for (id, traffic) in &all {
        text.sample(&[("Local", &local), ("Remote", id)], u64::from(traffic.connected.load(Relaxed) > 0));
    }
    text.family("etcd_network_disconnected_peers_total", Kind::Counter, "The total number of disconnected peers.");
    for (id, traffic) in &all {
        text.sample(&[("Local", &local), ("Remote", id)], traffic.disconnects.load(Relaxed));
    }
}

#[expect(clippy::cast_precision_loss, reason = "microseconds over years, shown as seconds")]
pub(super) fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

fn store(text: &mut Text, handle: &Handle, shared: &Shared) {
    // etcd's metrics report the size as the quota counts it, because tools compare the two.
    let size = handle.logical_size();
    let position = handle.read_view().position;
    text.single(
        "etcd_mvcc_db_total_size_in_bytes",
        Kind::Gauge,
        "Total size of the underlying database physically allocated in bytes.",
        size.on_disk,
    );
    text.single(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        Kind::Gauge,
        "Total size of the underlying database logically in use in bytes.",
        size.in_use,
    );
    text.single(
        "etcd_server_quota_backend_bytes",
        Kind::Gauge,
        "Current backend storage quota size in bytes.",
        handle.storage_quota().unwrap_or(shared.quota_bytes),
    );
    let help = "Size of the store on disk in bytes, including writes that are not flushed yet.";
    text.single("conclave_store_disk_bytes", Kind::Gauge, help, handle.size().on_disk);

    let space = handle.space();
    let mut gauge = |name, help, value: u64| text.single(name, Kind::Gauge, help, value);
    gauge(
        "conclave_client_memory_bytes",
        "Memory held for client requests, responses and watches.",
        shared.memory.used() as u64,
    );
    gauge(
        "conclave_client_memory_limit_bytes",
        "Value of --max-client-memory-bytes in effect.",
        shared.memory.total() as u64,
    );
    gauge("conclave_disk_free_bytes", "Free bytes on the data directory's file system.", space.free);
    gauge("conclave_disk_scarce", "Whether this member is low on disk space (1) or not (0).", space.is_low.into());
    gauge("conclave_disk_total_bytes", "Size of the file system of the data directory.", space.total);
    text.single(
        "etcd_debugging_mvcc_current_revision",
        Kind::Gauge,
        "The current revision of store.",
        position.revision.0,
    );
    text.single(
        "etcd_debugging_mvcc_compact_revision",
        Kind::Gauge,
        "The revision of the last compaction in store.",
        position.compacted.0,
    );
}

fn store_memory(text: &mut Text, handle: &Handle) {
    let memory = handle.store_memory();
    let mut gauge = |name, help, value: u64| text.single(name, Kind::Gauge, help, value);
    gauge("conclave_store_block_cache_bytes", "Memory in the block cache, including memtables.", memory.block_cache);
    gauge("conclave_store_memtable_bytes", "Memory in memtables, which hold unflushed writes.", memory.memtables);
    gauge("conclave_store_value_cache_bytes", "Memory in the cache of recently written values.", memory.value_cache);
}

fn contents(text: &mut Text, handle: &Handle) {
    let view = &handle.read_view().view;
    text.single("etcd_debugging_mvcc_keys_total", Kind::Gauge, "Keys at the current revision.", mvcc::count_all(view));
    text.single(
        "etcd_debugging_auth_revision",
        Kind::Gauge,
        "Revision of users and roles.",
        auth::status(view).revision,
    );
}

fn znodes(text: &mut Text, handle: &Handle) {
    let tree = handle.zk_tree().summary();
    for (name, help, value) in [
        ("conclave_zookeeper_znodes", "Znodes in the ZooKeeper tree.", tree.nodes),
        ("conclave_zookeeper_ephemerals", "Ephemeral znodes.", tree.ephemerals),
        ("conclave_zookeeper_data_bytes", "Size of the paths and data of all znodes.", tree.bytes),
        ("conclave_zookeeper_sessions", "ZooKeeper sessions in the cluster.", tree.sessions),
        ("conclave_zookeeper_zxid", "The last zxid that this member applied.", tree.zxid.unsigned_abs()),
    ] {
        text.single(name, Kind::Gauge, help, value);
    }
    let expired = handle.stats().zookeeper_sessions_expired.load(Relaxed);
    text.single(
        "conclave_zookeeper_sessions_expired_total",
        Kind::Counter,
        "ZooKeeper sessions that expired.",
        expired,
    );
}

fn feature_gates(text: &mut Text, shared: &Shared) {
    text.family("etcd_server_feature_enabled", Kind::Gauge, "1 if the feature gate is on, otherwise 0.");
    for (name, stage, enabled) in &shared.feature_gates {
        text.sample(&[("name", name), ("stage", stage)], u64::from(*enabled));
    }
}

fn watchers(text: &mut Text, handle: &Handle) {
    let Some(stats) = handle.stats().watching.get() else { return };
    let mut gauge = |name, help, value: u64| text.single(name, Kind::Gauge, help, value);
    gauge("etcd_debugging_mvcc_watch_stream_total", "Total number of watch streams.", stats.streams());
    gauge("etcd_debugging_mvcc_watcher_total", "Total number of watchers.", stats.watchers());
    gauge("etcd_debugging_mvcc_slow_watcher_total", "Total number of unsynced slow watchers.", stats.lagging());
    let help = "Total number of events sent by this member.";
    text.single("etcd_debugging_mvcc_events_total", Kind::Counter, help, stats.events());
}

fn health(text: &mut Text, checks: &Checks) {
    let mut counter = |name, help, value: u64| text.single(name, Kind::Counter, help, value);
    counter("etcd_server_health_success", "The total number of successful health checks", checks.success.load(Relaxed));
    counter("etcd_server_health_failures", "The total number of failed health checks", checks.failures.load(Relaxed));

    text.family("etcd_server_healthcheck", Kind::Gauge, "The result of each kind of healthcheck.");
    for (probe, counts) in PROBES.iter().zip(&checks.probes) {
        text.sample(&[("type", probe.kind), ("name", probe.name)], counts.healthy.load(Relaxed));
    }
    text.family("etcd_server_healthchecks_total", Kind::Counter, "The total number of each kind of healthcheck.");
    for (probe, counts) in PROBES.iter().zip(&checks.probes) {
        for (status, count) in [("success", &counts.success), ("error", &counts.error)] {
            text.sample(&[("type", probe.kind), ("name", probe.name), ("status", status)], count.load(Relaxed));
        }
    }
}

/// Writes the expiry of the certificates that this member presents. CA expiry is left to the CA's owner.
fn certificates(text: &mut Text, certificates: &Certificates) {
    let presented: Vec<_> = certificates.loaded().into_iter().filter(|loaded| !loaded.certificate.is_ca).collect();
    if presented.is_empty() {
        return;
    }
    let help = "Expiry of the certificate in use, in Unix seconds. The door label names the listener.";
    text.family("conclave_tls_certificate_not_after_seconds", Kind::Gauge, help);
    for Loaded { listener, certificate, .. } in presented {
        text.sample(&[("door", listener)], certificate.not_after);
    }
}

fn audit_log(text: &mut Text, counts: &AuditCounters) {
    let help = "Lines written to the audit log.";
    text.single("conclave_audit_lines_total", Kind::Counter, help, counts.read_written());
    text.family("conclave_audit_lines_missing_total", Kind::Counter, "Audit log lines dropped, by reason.");
    for ((_, reason), count) in DropReason::ALL.iter().zip(counts.read_missing()) {
        text.sample(&[("reason", reason)], count);
    }
}

fn service_health_checks(text: &mut Text, counts: &CheckCounters) {
    let [running, passed, failed] = counts.read();
    text.single("conclave_health_checks", Kind::Gauge, "Service instances that this member probes.", running);
    let help = "Probes of service instances, by result.";
    text.family("conclave_health_checks_answers_total", Kind::Counter, help);
    for (status, count) in [("success", passed), ("failure", failed)] {
        text.sample(&[("status", status)], count);
    }
}
