//! Compares the members' data at start-up (`InitialCorruptCheck`), periodically on the leader (`--corrupt-check-time`),
//! and at the last compaction (`CompactHashCheck`). As in etcd, these checks are off by default, because each reads
//! every member's entire key space.
//!
//! Each member reports its hash at a revision on its peer port (`/members/hashkv`, see `http`). A mismatch raises the
//! CORRUPT alarm for members that differ from the majority, or for member 0 if there is no majority. All members then
//! reject writes, and the named member stops serving (see `fence`). Unreachable or lagging members are compared next
//! time.

mod decision;
mod fence;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use conclave_net::tls::Dialer;
use conclave_node::{handle::Handle, startup::error::EXIT_IDENTITY};
use conclave_state::{
    alarm::{Alarm, Kind},
    members, mvcc,
};
use conclave_storage::{
    failure::Failure,
    types::{MemberId, Revision},
};
use tokio::task::{JoinSet, spawn_blocking};

use crate::{config::Config, peer::http_get};
use decision::{Decision, Sample, decide};

/// Timeout for a hash request. Hashing ten million keys takes about as long as etcd's 7 s request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the start-up check (etcd's request timeout). Slower members are skipped.
const FIRST_TIMEOUT: Duration = Duration::from_secs(7);

/// Compares this member with the others before it serves clients.
///
/// # Errors
/// Fails if the data differs at the same revision and this member does not agree with a majority.
pub(super) async fn before_serving(handle: &Handle, tls: &Arc<Dialer>, config: &Config) -> Result<(), Failure> {
    if !config.checks.initial {
        return Ok(());
    }
    let Some((revision, result)) = compare(handle, tls, Revision(0), FIRST_TIMEOUT).await else { return Ok(()) };
    tracing::info!(?result, revision = revision.0, "compared the key space with the other members");
    let local = handle.status().member;
    match result {
        Decision::Same => {
            tracing::info!("initial corruption checking passed; no corruption");
            Ok(())
        }
        Decision::Partly | Decision::TooFew => Ok(()),
        Decision::Corrupt(members) if !members.contains(&local) => Ok(()),
        Decision::Corrupt(_) | Decision::NoMajority => Err(Failure {
            code: EXIT_IDENTITY,
            cause: "data-corrupt",
            text: format!(
                "this member's keys differ from the other members' at revision {revision} (--feature-gates \
                 InitialCorruptCheck). Nothing was changed. Save a copy of the data directory, then remove this \
                 member from the cluster and add it again with an empty data directory"
            ),
        }),
    }
}

/// Starts the periodic checks. Must be called within a `LocalSet`.
pub(super) fn start(handle: &Handle, tls: &Arc<Dialer>, config: &Config) {
    fence::start(handle, tls, config);
    if !config.checks.periodic.is_zero() {
        let (handle, tls, interval) = (handle.clone(), Arc::clone(tls), config.checks.periodic);
        tokio::task::spawn_local(async move {
            loop {
                tokio::time::sleep(interval).await;
                if is_leader(&handle) && compare_members(&handle, &tls, Revision(0)).await {
                    tracing::info!("finished peer corruption check");
                }
            }
        });
    }
    if let Some(interval) = config.checks.compacted {
        let (handle, tls) = (handle.clone(), Arc::clone(tls));
        tokio::task::spawn_local(async move {
            let mut checked = Revision::NEVER;
            loop {
                tokio::time::sleep(interval).await;
                let compacted = handle.read_view().position.compacted;
                if is_leader(&handle)
                    && compacted > checked.max(Revision(0))
                    && compare_members(&handle, &tls, compacted).await
                {
                    tracing::info!(revision = compacted.0, "finished compaction hash check");
                    checked = compacted;
                }
            }
        });
    }
}

fn is_leader(handle: &Handle) -> bool {
    let status = handle.status();
    status.leader == Some(status.member)
}

/// True if all members could be compared.
async fn compare_members(handle: &Handle, tls: &Arc<Dialer>, revision: Revision) -> bool {
    // A member clears its alarm when it exits to repair itself, which may happen during the comparison.
    let known = handle.alarms();
    let Some((revision, result)) = compare(handle, tls, revision, REQUEST_TIMEOUT).await else { return false };
    let corrupt = match result {
        Decision::Same => return true,
        Decision::Partly | Decision::TooFew => {
            tracing::warn!(revision = revision.0, "not all members could be compared");
            return false;
        }
        Decision::Corrupt(members) => members,
        // There is no majority. ID 0 raises the alarm for the entire cluster.
        Decision::NoMajority => vec![MemberId(0)],
    };
    for member in corrupt.into_iter().filter(|&member| !known.contains(&Alarm { kind: Kind::CORRUPT, member })) {
        let id = format_args!("{:x}", member.0);
        tracing::error!(member = %id, revision = revision.0, "a member's data differs from the other members'");
        if let Err(error) = handle.report_corrupt(member).await {
            tracing::error!(member = %id, %error, "cannot raise the CORRUPT alarm; the next check will retry");
        }
    }
    true
}

/// Compares the members' hashes at a revision (0 means current). Returns `None` if there is no other member or no local
/// hash.
async fn compare(
    handle: &Handle,
    tls: &Arc<Dialer>,
    revision: Revision,
    timeout: Duration,
) -> Option<(Revision, Decision)> {
    let (local, cluster) = (handle.status().member, handle.status().cluster.0);
    let others: Vec<_> =
        members::all(&handle.read_view().view).into_iter().filter(|member| member.id != local).collect();
    if others.is_empty() {
        return None;
    }
    let published = handle.published().clone();
    let own = spawn_blocking(move || mvcc::hash_published(&published, revision)).await.ok()?;
    let (own, _) = own.ok()?;
    let mut calls = JoinSet::new();
    for member in &others {
        let (id, urls, tls) = (member.id, member.peer_urls.clone(), Arc::clone(tls));
        calls.spawn(async move {
            let found = tokio::time::timeout(timeout, fetch_hash(&tls, urls, cluster, id, own.revision)).await;
            (id, found.unwrap_or_else(|_| Err("request timed out".to_owned())))
        });
    }
    let mut samples = Vec::new();
    while let Some(responded) = calls.join_next().await {
        let (id, response) = responded.ok()?;
        if let Err(reason) = &response {
            tracing::warn!(member = %format_args!("{:x}", id.0), reason, "a member could not be compared");
        }
        samples.push((id, response.ok()));
    }
    debug_assert_eq!(samples.iter().map(|(id, _)| id).collect::<BTreeSet<_>>().len(), others.len());
    Some((own.revision, decide((local, Sample { hash: own.hash, compacted: own.compacted }), &samples)))
}

/// Fetches a member's hash from the first address at which that member responds.
async fn fetch_hash(
    tls: &Dialer,
    urls: Vec<String>,
    cluster: u64,
    member: MemberId,
    revision: Revision,
) -> Result<Sample, String> {
    let mut last = "the member has no address".to_owned();
    for url in urls {
        let response = http_get(tls, &url, &format!("/members/hashkv?revision={revision}")).await;
        match response.and_then(|response| read(&String::from_utf8_lossy(&response), cluster, member, revision)) {
            Ok(sample) => return Ok(sample),
            Err(error) => last = format!("{url}: {error}"),
        }
    }
    Err(last)
}

fn read(response: &str, cluster: u64, member: MemberId, revision: Revision) -> Result<Sample, String> {
    let (head, body) = response.split_once("\r\n\r\n").ok_or("invalid HTTP response")?;
    if !head.starts_with("HTTP/1.1 200") {
        return Err(body.trim().to_owned());
    }
    let found: serde_json::Value = serde_json::from_str(body.trim()).map_err(|error| error.to_string())?;
    let id = |field: &str| found[field].as_str().and_then(|text| u64::from_str_radix(text, 16).ok());
    if (id("cluster_id"), id("member_id")) != (Some(cluster), Some(member.0)) {
        return Err("a different member responded".to_owned());
    }
    if found["hash_revision"].as_i64() != Some(revision.0) {
        return Err("the hash is for a different revision".to_owned());
    }
    let hash = found["hash"].as_u64().and_then(|hash| u32::try_from(hash).ok());
    match (hash, found["compact_revision"].as_i64()) {
        (Some(hash), Some(compacted)) => Ok(Sample { hash, compacted: Revision(compacted) }),
        _ => Err("the response has no hash".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_responses_are_validated() {
        let response = |status: &str, body: &str| {
            read(&format!("HTTP/1.1 {status}\r\ncontent-type: x\r\n\r\n{body}"), 0xab, MemberId(0xcd), Revision(7))
        };
        let body = |member: &str, revision: i64| {
            format!(
                "{{\"cluster_id\":\"ab\",\"member_id\":\"{member}\",\"hash\":5,\"compact_revision\":-1,\"hash_revision\":{revision}}}"
            )
        };
        assert_eq!(response("200 OK", &body("cd", 7)), Ok(Sample { hash: 5, compacted: Revision(-1) }));
        assert_eq!(response("200 OK", &body("ce", 7)), Err("a different member responded".to_owned()));
        assert_eq!(response("200 OK", &body("cd", 8)), Err("the hash is for a different revision".to_owned()));
        assert_eq!(response("400 Bad Request", "it is a future revision\n"), Err("it is a future revision".to_owned()));
        assert!(response("200 OK", "{}").is_err() && read("nonsense", 1, MemberId(1), Revision(1)).is_err());
    }
}
