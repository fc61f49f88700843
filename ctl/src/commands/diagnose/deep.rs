//! The *deep inspection*: the data that `doctor` collects after it has each member's status.
//!
//! Seven read-only checks run concurrently. They probe each of `--endpoints`, scrape the metrics, test how far back the
//! history reaches, list the users, sample the sizes of values, watch which keys change, and look for blocked locks.
//! This module only stores the results in the report. The rules in `findings` evaluate them afterwards.

use std::time::{Duration, Instant};

use bytes::Bytes;
use conclave_wire::{
    conclave::admin::v1::{BlockedLocks, OverviewRequest, inspect_client::InspectClient},
    etcdserverpb::{self as pb, auth_client::AuthClient, kv_client::KvClient},
};

use super::{
    ChangeStream, ClusterReport, EndpointProbe, Keys, LONG_HISTORY, MetricsScraper, ProbeError, Tally, Users,
    attach_pages, name, traffic::ALL_KEYS,
};
use crate::{
    cli::Globals,
    client::{Client, Endpoint, Fault, Repeat, rpc},
    commands::endpoint,
    invocation::Invocation,
    server_error::{Kind, ServerError},
};

/// How long changes are followed.
const WATCH_DURATION: Duration = Duration::from_secs(2);
/// The scan for large values stops at this many keys or `MAX_BYTES_READ`.
const MAX_KEYS_READ: u64 = 10_000;
const MAX_BYTES_READ: u64 = 32 << 20;
/// Target response size.
const PAGE_BYTES: u64 = 1 << 20;
const PAGE_KEYS: u64 = 1_000;
/// Keys in the first page, before sizes are known.
const FIRST_PAGE_KEYS: u64 = 16;
/// Number of largest values to report.
const LARGEST_VALUES: usize = 3;

/// Runs the checks and adds their results to `report`.
///
/// A check can fail, for example because the user may not read all keys. It is then listed with the reason in
/// `report.inspection.unseen`, which `doctor` prints under "Not checked".
pub(in crate::commands) async fn inspect_deeply(
    invocation: &Invocation,
    globals: &Globals,
    metrics_endpoints: &[Endpoint],
    report: &mut ClusterReport,
) {
    if report.members.is_empty() {
        // No member responded.
        report.inspection.probes = probe_endpoints(invocation, globals).await;
        return;
    }

    let revision = report.revision();
    let scraper = MetricsScraper::new(&invocation.config, metrics_endpoints, &report.members);
    let is_conclave = report.level.is_some();
    let (probes, metrics_pages, old, users, keys, changes, locks) = tokio::join!(
        probe_endpoints(invocation, globals),
        scraper.scrape(),
        old_revision(invocation, revision),
        list_users(invocation),
        sample_value_sizes(invocation),
        count_changes(invocation),
        async { if is_conclave { Some(find_blocked_locks(invocation).await) } else { None } },
    );

    report.inspection.now = chrono::Utc::now().timestamp();
    report.inspection.skips_tls_verification = globals.insecure_skip_tls_verify;
    report.inspection.probes = probes;
    attach_pages(report, metrics_pages);
    let unseen = &mut report.inspection.unseen;
    report.inspection.old_revision = or_note_failure(unseen, "the length of history", old).flatten();
    report.inspection.users = or_note_failure(unseen, "users", users);
    report.inspection.keys = or_note_failure(unseen, "sizes of values", keys);
    report.inspection.changes = or_note_failure(unseen, "which keys change", changes);
    if let Some(locks) = locks.and_then(|locks| or_note_failure(unseen, "blocked locks", locks)) {
        match &locks {
            None => unseen.push("blocked locks: the member needs Conclave 0.8".to_owned()),
            Some(found) if found.incomplete => unseen.push("some locks: there are too many locks or keys".to_owned()),
            Some(_) => {}
        }
        report.inspection.blocked_locks = locks;
    }
    if is_conclave {
        note_unknown_refusals(report);
    }
}

fn note_unknown_refusals(report: &mut ClusterReport) {
    let unknown = report.members.iter().filter(|seen| seen.is_running() && seen.refused_registrations.is_none());
    let names: Vec<_> = unknown.map(|seen| name(&seen.member)).collect();
    if !names.is_empty() {
        let needs = "that needs root and Conclave 0.8, and with --console=off the member's own client URL";
        report.inspection.unseen.push(format!("refused registrations on {}: {needs}", names.join(", ")));
    }
}

/// Returns `None` if the member is too old to look for them.
async fn find_blocked_locks(invocation: &Invocation) -> Result<Option<BlockedLocks>, Fault> {
    let request = OverviewRequest { inspect_locks: true, ..Default::default() };
    Ok(rpc!(invocation.client(), Repeat::Yes, InspectClient.overview, request)?.blocked_locks)
}

fn or_note_failure<T>(unseen: &mut Vec<String>, description: &str, result: Result<T, Fault>) -> Option<T> {
    result.map_err(|fault| unseen.push(format!("{description}: {}", fault.reason()))).ok()
}

/// Probes each of `--endpoints` separately, as given.
async fn probe_endpoints(invocation: &Invocation, globals: &Globals) -> Vec<EndpointProbe> {
    let has_certificates = !globals.cacert.is_empty() || !globals.cert.is_empty();
    let mut tasks = Vec::new();
    for target in invocation.config.targets.clone() {
        let config = invocation.config.with_targets(vec![target.clone()]);
        tasks.push(tokio::task::spawn_local(async move {
            let mut client = Client::new(config.clone());
            let deadline = client.deadline();
            let response =
                endpoint::status(&mut client, deadline).await.map_err(|fault| ProbeError::new(fault.reason()));
            let response = response.map(|status| {
                let header = status.header.unwrap_or_default();
                (header.cluster_id, header.member_id)
            });
            let other_scheme = if response.is_err() { config.detect_other_scheme(&target).await } else { None };
            let ignores_certificates = has_certificates && target.text.starts_with("http://");
            EndpointProbe { endpoint: target.text, response, other_scheme, ignores_certificates }
        }));
    }

    let mut probes = Vec::new();
    for task in tasks {
        probes.push(task.await.expect("the task neither panics nor is aborted"));
    }
    probes
}

/// Returns the revision that is `LONG_HISTORY` before `newest`, or `None` if it has been compacted.
async fn old_revision(invocation: &Invocation, newest: i64) -> Result<Option<i64>, Fault> {
    let revision = (newest - LONG_HISTORY).max(1);
    let request = pb::RangeRequest { key: "\0".into(), revision, serializable: true, ..Default::default() };
    match rpc!(invocation.client(), Repeat::Yes, KvClient.range, request) {
        Ok(_) => Ok(Some(revision)),
        Err(fault) if fault.is(Kind::Compacted) => Ok(None),
        Err(fault) => Err(fault),
    }
}

async fn list_users(invocation: &Invocation) -> Result<Users, Fault> {
    let mut client = invocation.client();
    let status = rpc!(client, Repeat::Yes, AuthClient.auth_status, pb::AuthStatusRequest {})?;
    let list = rpc!(client, Repeat::Yes, AuthClient.user_list, pb::AuthUserListRequest {})?;
    Ok(Users { enabled: status.enabled, names: list.users })
}

/// Samples keys from the start, sizing each page by the average entry size so far.
async fn sample_value_sizes(invocation: &Invocation) -> Result<Keys, Fault> {
    let mut client = invocation.client();
    let mut keys = Keys::default();
    let mut bytes = 0;
    let mut from = Bytes::from_static(b"\0");
    while keys.read < MAX_KEYS_READ && bytes < MAX_BYTES_READ {
        let page_keys = if keys.read == 0 { FIRST_PAGE_KEYS } else { PAGE_BYTES * keys.read / bytes.max(1) };
        let request = pb::RangeRequest {
            key: from,
            range_end: Bytes::from_static(b"\0"),
            limit: i64::try_from(page_keys.clamp(1, PAGE_KEYS)).expect("a thousand at most"),
            serializable: true,
            ..Default::default()
        };
        let response = rpc!(client, Repeat::Yes, KvClient.range, request)?;

        // `count` includes all keys from this page on, regardless of the limit.
        keys.all = keys.read + u64::try_from(response.count).unwrap_or_default();
        for kv in &response.kvs {
            keys.read += 1;
            bytes += (kv.key.len() + kv.value.len()) as u64;
            keys.largest.push((kv.key.to_vec(), kv.value.len() as u64));
        }
        keys.largest.sort_by_key(|(_, size)| std::cmp::Reverse(*size));
        keys.largest.truncate(LARGEST_VALUES);

        if !response.more {
            break;
        }
        let Some(last) = response.kvs.last() else { break };
        from = [&last.key[..], b"\0"].concat().into();
    }
    Ok(keys)
}

async fn count_changes(invocation: &Invocation) -> Result<Tally, Fault> {
    let mut client = invocation.client();
    let deadline = client.deadline();
    let mut stream = ChangeStream::open(&mut client, ALL_KEYS, deadline).await?;
    let mut tally = Tally::default();
    let started = Instant::now();
    // The timeout is the normal end. If the watch ends sooner, the counts cover that shorter time.
    let _ = tokio::time::timeout(WATCH_DURATION, async { while stream.next(&mut tally).await {} }).await;
    tally.seconds = started.elapsed().as_secs_f64();
    Ok(tally)
}
