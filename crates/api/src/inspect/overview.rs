//! Overview: turns the members' samples into a cluster report, and diagnoses it.

use bytes::Bytes;
use conclave_diagnosis::{
    ClusterReport, DeepInspection, Finding, LONG_HISTORY, MemberReport, Page, ProbeError, Severity, Users,
};
use conclave_state::{
    auth::{self, Access, PermittedRanges},
    members::Member,
    mvcc::ReadView,
    state::{self, Request},
    version,
};
use conclave_wire::{
    conclave::admin::v1::{self as pb, finding},
    etcdserverpb::{AlarmMember, StatusResponse},
};

use super::{
    PAGE_BYTES, key_checks,
    members::{ClusterSample, Probed},
};
use crate::{
    Api,
    pipeline::{codec, metadata::Metadata, status::Status},
    services::cluster,
};

pub(crate) async fn overview(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::OverviewRequest = codec::decode(message)?;
    let caller = api.permit(&metadata, if request.inspect_keys { &Request::Root } else { &Request::AnyUser }).await?;
    let store = api.handle.read_view();
    let root = state::authorize(&store.view, caller.as_ref(), &Request::Root).is_ok();
    let user = caller.and_then(|caller| auth::user(&store.view, &caller.user));
    let [readable, writable] = [Access::Read, Access::Write].map(|access| match &user {
        _ if root => encode_spans(&PermittedRanges::all()),
        Some(user) => encode_spans(&PermittedRanges::of(&store.view, user, access)),
        None => Vec::new(),
    });

    let mut inspection = inspect_store(&store, root);
    if request.inspect_keys {
        inspection.keys = Some(api.readers.run(move || key_checks::largest_values(&store)).await?);
        inspection.changes = Some(key_checks::changes(api).await?);
    }

    let sample = api.inspector.samples.recent(&api.handle).await;
    let alarms = api.handle.alarms().into_iter();
    let report = ClusterReport {
        cluster: api.cluster.0,
        members: member_reports(&sample),
        read_replicas: sample
            .members
            .iter()
            .filter_map(|(member, _)| member.read_replica.then_some(member.id.0))
            .collect(),
        alarms: alarms.map(|alarm| AlarmMember { member_id: alarm.member.0, alarm: alarm.kind.0 }).collect(),
        is_linearizable: sample.leader.is_some(),
        finalizable_level: version::finalizable_level(&api.handle.read_view().view),
        inspection,
    };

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
        root,
        readable,
        writable,
        backups: if root { api.inspector.backups.newest_first() } else { Vec::new() },
    }))
}

/// Beyond the size of a page, one last span without an end stands for all the others.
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
fn inspect_store(store: &ReadView, root: bool) -> DeepInspection {
    let old_revision = (store.position.revision.0 - LONG_HISTORY).max(1);
    DeepInspection {
        now: chrono::Utc::now().timestamp(),
        old_revision: (old_revision >= store.position.compacted.0).then_some(old_revision),
        users: root.then(|| Users { enabled: store.guarded, names: auth::users(&store.view) }),
        ..Default::default()
    }
}

fn member_reports(cluster: &ClusterSample) -> Vec<MemberReport> {
    let members = cluster::listed(cluster.members.iter().map(|(member, _)| member.clone()));
    let report = |(member, (_, probed)): (_, &(Member, Probed))| match probed {
        Err(reason) => MemberReport::new(member, Err(ProbeError::new(reason.clone()))),
        // The member is up, and nothing more is known. No rule objects to this status.
        Ok(None) => {
            let status = StatusResponse {
                version: version::ETCD.to_string(),
                raft_applied_index: u64::MAX,
                ..Default::default()
            };
            MemberReport::new(member, Ok(status))
        }
        Ok(Some(sample)) => {
            let ahead_of = |local_ms: i64| sample.time_ms.saturating_sub(local_ms) as f64 / 1e3;
            MemberReport {
                page: Some(Page::parse(&sample.metrics)),
                clock_offset: Some((ahead_of(cluster.period_ms.1), ahead_of(cluster.period_ms.0))),
                ..MemberReport::new(member, Ok(sample.status.clone().unwrap_or_default()))
            }
        }
    };
    members.into_iter().zip(&cluster.members).map(report).collect()
}

fn encode_member((member, probed): &(Member, Probed), report: MemberReport) -> pb::MemberOverview {
    let sample = probed.as_ref().ok().and_then(Option::as_ref);
    pb::MemberOverview {
        member: Some(report.member),
        error: report.status.err().map(|error| error.to_string()).unwrap_or_default(),
        details: sample.zip(report.page).map(|(sample, page)| details(sample, &page)),
        read_replica: member.read_replica,
    }
}

fn details(sample: &pb::MemberSample, page: &Page) -> pb::MemberDetails {
    const REQUESTS: &str = "etcd_server_request_duration_seconds";
    let gauge = |name| page.value(name).unwrap_or_default() as u64;
    let timings = |name: &str, series: &[&[(&str, &str)]]| {
        let total = |suffix: &str| {
            series.iter().filter_map(|labels| page.sum(&format!("{name}_{suffix}"), labels)).sum::<f64>()
        };
        Some(pb::Timings { count: total("count") as u64, seconds: total("sum") })
    };
    pb::MemberDetails {
        status: sample.status.clone(),
        version: sample.version.clone(),
        time_ms: sample.time_ms,
        keys: gauge("etcd_debugging_mvcc_keys_total"),
        leases: gauge("conclave_leases"),
        watchers: gauge("etcd_debugging_mvcc_watcher_total"),
        disk_free_bytes: gauge("conclave_disk_free_bytes"),
        disk_total_bytes: gauge("conclave_disk_total_bytes"),
        reads: timings(REQUESTS, &[&[("type", "Range")]]),
        writes: timings(REQUESTS, &[&[("type", "Put")], &[("type", "DeleteRange")], &[("type", "Txn")]]),
        syncs: timings("etcd_disk_wal_fsync_duration_seconds", &[&[]]),
    }
}

fn encode_finding(Finding { rule, weight, what, consequence, todo }: Finding) -> pb::Finding {
    let severity = match weight {
        Severity::Wrong => finding::Severity::Error,
        Severity::Soon => finding::Severity::Warning,
        Severity::Note => finding::Severity::Note,
    };
    pb::Finding { rule: rule.to_owned(), severity: severity.into(), evidence: what, consequence, remedy: todo }
}
