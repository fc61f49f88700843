//! The Overview method: the state of the cluster, its problems, and the caller's permissions.
//!
//! This member collects a *sample* of every member: its status, metrics and clock. The samples become a [`ClusterReport`], in
//! which the rules of `conclavectl doctor` find the problems.

use bytes::Bytes;
use conclave_diagnosis::{ClusterReport, DeepInspection, Finding, LONG_HISTORY, MemberReport, Page, Severity, Users};
use conclave_state::{
    auth::{self, Access, PermittedRanges},
    members::Member,
    mvcc::ReadView,
    state::{self, Request},
    version,
};
use conclave_wire::{
    conclave::admin::v1::{self as pb, finding},
    etcdserverpb::{self, AlarmMember, StatusResponse},
};

use super::{
    PAGE_BYTES, Scope, blocked_locks, key_checks,
    members::{ClusterSample, Probed},
};
use crate::{
    Api,
    pipeline::{codec, metadata::Metadata, status::Status},
    services::cluster,
};

/// The label names and values that select series of a metric.
type Labels = &'static [(&'static str, &'static str)];

pub(crate) async fn overview(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::OverviewRequest = codec::decode(message)?;
    let required = if request.inspect_keys { &Request::Root } else { &Request::AnyUser };
    let caller = api.permit(&metadata, required).await?;

    let store = api.handle.read_view();
    // While authentication is disabled, every caller counts as root.
    let is_root = state::authorize(&store.view, caller.as_ref(), &Request::Root).is_ok();
    let user = caller.and_then(|caller| auth::user(&store.view, &caller.user));
    let readable = permitted_spans(&store, user.as_ref(), is_root, Access::Read);
    let writable = permitted_spans(&store, user.as_ref(), is_root, Access::Write);

    let mut inspection = inspect_store(&store, is_root);
    if request.inspect_keys {
        inspection.keys = Some(api.readers.run(move || key_checks::largest_values(&store)).await?);
        inspection.changes = Some(key_checks::changes(api).await?);
    }
    if request.inspect_keys || request.inspect_locks {
        let scope = Scope::in_current_view(api, &metadata)?;
        inspection.blocked_locks = Some(api.readers.run(move || blocked_locks::find(&scope)).await?);
    }

    let sample = api.inspector.samples.recent(&api.handle).await;
    let mut report = cluster_report(api, &sample, inspection);
    if !is_root {
        report.members.iter_mut().for_each(|member| member.refused_registrations = None);
    }

    Ok(codec::encode(&pb::OverviewResponse {
        header: Some(api.current_header()),
        leader: sample.leader.map_or(0, |leader| leader.0),
        findings: conclave_diagnosis::findings(&report).into_iter().map(encode_finding).collect(),
        members: sample
            .members
            .iter()
            .zip(report.members)
            .map(|(sampled, report)| encode_member(sampled, report))
            .collect(),
        alarms: report.alarms,
        root: is_root,
        readable,
        writable,
        blocked_locks: report.inspection.blocked_locks,
        backups: if is_root { api.inspector.backups.newest_first() } else { Vec::new() },
    }))
}

fn cluster_report(api: &Api, sample: &ClusterSample, inspection: DeepInspection) -> ClusterReport {
    let alarms = api.handle.alarms().into_iter();
    let read_replicas = sample.members.iter().filter(|(member, _)| member.read_replica);
    ClusterReport {
        cluster: api.cluster.0,
        members: member_reports(sample),
        read_replicas: read_replicas.map(|(member, _)| member.id.0).collect(),
        alarms: alarms.map(|alarm| AlarmMember { member_id: alarm.member.0, alarm: alarm.kind.0 }).collect(),
        // A sample names the leader only if a linearizable read succeeded.
        is_linearizable: sample.leader.is_some(),
        level: Some(api.handle.agreed_versions().level),
        finalizable_level: version::finalizable_level(&api.handle.read_view().view),
        inspection,
    }
}

/// Returns the spans of keys to which the caller has `access`.
fn permitted_spans(store: &ReadView, user: Option<&auth::User>, is_root: bool, access: Access) -> Vec<pb::KeySpan> {
    if is_root {
        return encode_spans(&PermittedRanges::all());
    }
    match user {
        Some(user) => encode_spans(&PermittedRanges::of(&store.view, user, access)),
        None => Vec::new(),
    }
}

/// Encodes all permitted ranges. An empty `end` means that a span has no upper bound.
///
/// After `PAGE_BYTES`, one such span stands for all remaining ranges, so a very long list overstates the permissions.
fn encode_spans(permitted: &PermittedRanges) -> Vec<pb::KeySpan> {
    let mut spans = Vec::new();
    let mut bytes = 0;
    for (start, end) in permitted.within(&[], None) {
        let end = if bytes < PAGE_BYTES { end.unwrap_or_default() } else { &[] };
        spans.push(pb::KeySpan { start: Bytes::copy_from_slice(start), end: Bytes::copy_from_slice(end) });
        bytes += start.len() + end.len();
        if end.is_empty() {
            break;
        }
    }
    spans
}

/// Runs the checks of stored data that read no keys.
fn inspect_store(store: &ReadView, is_root: bool) -> DeepInspection {
    // A rule reports a lack of compaction if an old revision can still be read. The first revision is 1.
    let old_revision = (store.position.revision.0 - LONG_HISTORY).max(1);
    let is_still_readable = old_revision >= store.position.compacted.0;
    DeepInspection {
        now: chrono::Utc::now().timestamp(),
        old_revision: is_still_readable.then_some(old_revision),
        users: is_root.then(|| Users { enabled: store.is_auth_enabled, names: auth::users(&store.view) }),
        ..Default::default()
    }
}

/// Returns a report for each member, in the order of the sample.
fn member_reports(sample: &ClusterSample) -> Vec<MemberReport> {
    let members = cluster::encode_members(sample.members.iter().map(|(member, _)| member.clone()));
    members
        .into_iter()
        .zip(&sample.members)
        .map(|(member, (_, probed))| member_report(member, probed, sample))
        .collect()
}

fn member_report(member: etcdserverpb::Member, probed: &Probed, cluster: &ClusterSample) -> MemberReport {
    match probed {
        // The member did not respond.
        Err(reason) => MemberReport::new(member, Err(reason.clone())),
        // The member responded, but does not share its status. This placeholder causes no finding, such as one about lag.
        Ok(None) => {
            let status = StatusResponse {
                version: version::ETCD.to_string(),
                raft_applied_index: u64::MAX,
                ..Default::default()
            };
            MemberReport::new(member, Ok(status))
        }
        Ok(Some(sample)) => {
            // The member read its clock at some time during the collection, so only bounds of its offset are known.
            let seconds_ahead_of = |local_ms: i64| sample.time_ms.saturating_sub(local_ms) as f64 / 1e3;
            let min_offset = seconds_ahead_of(cluster.ended_ms);
            let max_offset = seconds_ahead_of(cluster.began_ms);
            MemberReport {
                page: Some(Page::parse(&sample.metrics)),
                due_index: sample.due_index,
                is_draining: sample.draining,
                anonymous_access: Some(sample.anonymous_access.clone().unwrap_or_default()),
                refused_registrations: sample.refused_registrations.clone(),
                release: Some(sample.version.clone()),
                clock_offset: Some((min_offset, max_offset)),
                ..MemberReport::new(member, Ok(sample.status.clone().unwrap_or_default()))
            }
        }
    }
}

fn encode_member((member, probed): &(Member, Probed), report: MemberReport) -> pb::MemberOverview {
    let details = match (probed, report.page) {
        (Ok(Some(sample)), Some(metrics)) => Some(pb::MemberDetails {
            refused_registrations: report.refused_registrations,
            ..encode_details(sample, &metrics)
        }),
        _ => None,
    };
    pb::MemberOverview {
        member: Some(report.member),
        error: report.status.err().map(|error| error.to_string()).unwrap_or_default(),
        details,
        read_replica: member.read_replica,
    }
}

/// `metrics` is the member's parsed `/metrics` page.
fn encode_details(sample: &pb::MemberSample, metrics: &Page) -> pb::MemberDetails {
    const REQUESTS: &str = "etcd_server_request_duration_seconds";
    const READS: &[Labels] = &[&[("type", "Range")]];
    const WRITES: &[Labels] = &[&[("type", "Put")], &[("type", "DeleteRange")], &[("type", "Txn")]];
    const NO_LABELS: Labels = &[];

    let gauge = |name| metrics.value(name).unwrap_or_default() as u64;
    pb::MemberDetails {
        status: sample.status.clone(),
        version: sample.version.clone(),
        time_ms: sample.time_ms,
        keys: gauge("etcd_debugging_mvcc_keys_total"),
        leases: gauge("conclave_leases"),
        watchers: gauge("etcd_debugging_mvcc_watcher_total"),
        disk_free_bytes: gauge("conclave_disk_free_bytes"),
        disk_total_bytes: gauge("conclave_disk_total_bytes"),
        reads: Some(timings(metrics, REQUESTS, READS)),
        writes: Some(timings(metrics, REQUESTS, WRITES)),
        syncs: Some(timings(metrics, "etcd_disk_wal_fsync_duration_seconds", &[NO_LABELS])),
        refused_registrations: None,
    }
}

/// Adds up the number and the duration of the events in some series of a histogram.
fn timings(metrics: &Page, histogram: &str, series: &[Labels]) -> pb::Timings {
    let total = |suffix: &str| {
        series.iter().filter_map(|labels| metrics.sum(&format!("{histogram}_{suffix}"), labels)).sum::<f64>()
    };
    pb::Timings { count: total("count") as u64, seconds: total("sum") }
}

fn encode_finding(Finding { rule, severity, description, consequence, remedy }: Finding) -> pb::Finding {
    let severity = match severity {
        Severity::Error => finding::Severity::Error,
        Severity::Warning => finding::Severity::Warning,
        Severity::Note => finding::Severity::Note,
    };
    pb::Finding { rule: rule.to_owned(), severity: severity.into(), evidence: description, consequence, remedy }
}
