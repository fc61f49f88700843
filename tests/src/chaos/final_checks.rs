//! Checks liveness and safety after all faults are healed.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_wire::{
    etcdserverpb as pb,
    mvccpb::{Event, KeyValue},
};

use super::{clients, lease_clients, watchers};
use crate::{
    client::Client,
    cluster::{Cluster, eventually},
    history::{Call, CommittedHistory, Op, OpResult, Outcome, Summary, check},
};

/// Waits until every member serves a linearizable read, and returns the time taken.
///
/// # Errors
/// Fails if that exceeds `bound`.
pub async fn check_liveness(cluster: &Cluster, bound: Duration) -> Result<Duration> {
    let healed = tokio::time::Instant::now();
    let until = healed + bound;
    for member in &cluster.members {
        let log = || member.server.as_ref().map(crate::process::Server::log).unwrap_or_default();
        let responded = tokio::time::timeout_at(until, wait_serving(&member.url())).await;
        responded.with_context(|| {
            format!("{} did not respond within {bound:?} after the faults ended\n{}", member.name, log())
        })??;
    }
    Ok(healed.elapsed())
}

/// Waits until a member answers a linearizable read.
///
/// # Errors
/// If it does not.
pub async fn wait_serving(url: &str) -> Result<()> {
    eventually("answer", async || {
        let range = pb::RangeRequest { key: "alive".into(), ..Default::default() };
        let response = async { Ok::<_, anyhow::Error>(Client::connect(url).await?.kv.range(range).await?) };
        tokio::time::timeout(Duration::from_secs(1), response).await??;
        Ok(())
    })
    .await
}

/// One more write by a client of its own; its revision is the last one.
///
/// # Errors
/// If it is not answered.
pub async fn last_write(cluster: &Cluster, zero: std::time::Instant, client: usize) -> Result<(Op, i64)> {
    let called = clients::now(zero);
    let call = Call::Put { key: "last".into(), value: "last".into() };
    let (revision, response) =
        clients::send_request(&mut Client::connect(&cluster.members[0].url()).await?, &call).await?;
    let done = Outcome::Done { returned: clients::now(zero), revision, response };
    Ok((Op { client, member: 0, called, call, outcome: done }, revision))
}

/// Checks the history, the watchers, and each member's events, keys and hash at revision `last`. Events up to
/// `compacted` come only from the watchers, which started after revision `base`.
///
/// # Errors
/// Returns the first violation.
pub async fn verify(
    cluster: &Cluster,
    ops: &mut Vec<Op>,
    seen: &[Vec<Event>],
    base: i64,
    compacted: i64,
    last: i64,
) -> Result<Summary> {
    let inside = |event: &Event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision <= last);
    let upto = |events: &[Event]| events.partition_point(inside);
    let first = seen.first().context("no watchers")?;
    let events = &first[..upto(first)];
    let committed = committed_history(cluster, base, events)?;
    ensure!(committed.last() == last, "the watcher saw revisions up to {}, not {last}", committed.last());
    for (n, seen) in seen.iter().enumerate() {
        same(events, &seen[..upto(seen)]).with_context(|| format!("watchers 0 and {n}"))?;
    }
    for member in &cluster.members {
        let url = member.url();
        let name = &member.name;
        eventually("caught-up member", async || {
            let mut client = Client::connect(&url).await?;
            let range = pb::RangeRequest { key: "last".into(), serializable: true, ..Default::default() };
            let revision = client.kv.range(range).await?.into_inner().header.context("missing header")?.revision;
            ensure!(revision >= last, "{name} is at {revision}, not at {last}");
            Ok(())
        })
        .await?;
        let reported = watchers::all_events(&url, compacted.max(base) + 1, last).await?;
        let before = events.partition_point(|event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision <= compacted));
        same(&events[before..], &reported)
            .with_context(|| format!("comparing the watcher with a new watch on {name}"))?;
        let all = Call::Read { from: "\0".into(), to: "\0".into(), linearizable: false, at: last };
        let (_, OpResult::Read { mut kvs }) = clients::send_request(&mut Client::connect(&url).await?, &all).await?
        else {
            unreachable!("a read")
        };
        kvs.retain(|kv| kv.mod_revision > base);
        kvs.iter_mut().for_each(|kv| strip_namespace(cluster, kv));
        kvs.sort_by(|a, b| a.key.cmp(&b.key));
        ensure!(kvs.iter().eq(committed.all(last)), "the keys on {name} do not match its events");
    }
    same_hashes(cluster, last).await?;
    ops.extend(lease_clients::deletes(events, ops.len()));
    check(ops, &committed).map_err(|reason| anyhow::anyhow!("the history: {reason}"))
}

/// Builds the history after revision `base`, with the keys as the application sees them.
///
/// # Errors
/// Fails if the events are inconsistent.
pub fn committed_history(cluster: &Cluster, base: i64, events: &[Event]) -> Result<CommittedHistory> {
    let mut events = events.to_vec();
    for event in &mut events {
        event.kv.iter_mut().chain(&mut event.prev_kv).for_each(|kv| strip_namespace(cluster, kv));
    }
    CommittedHistory::after(base, &events).map_err(|reason| anyhow::anyhow!("the watcher: {reason}"))
}

fn strip_namespace(cluster: &Cluster, kv: &mut KeyValue) {
    if kv.key.starts_with(cluster.namespace().as_bytes()) {
        kv.key = kv.key.slice(cluster.namespace().len()..);
    }
}

/// Waits for equal hashes. An unacknowledged compaction may make them differ briefly.
async fn same_hashes(cluster: &Cluster, last: i64) -> Result<()> {
    eventually("agreement on the hash", async || {
        let mut hashes = Vec::new();
        for member in &cluster.members {
            let mut client = Client::connect(&member.url()).await?;
            let hash = client.maintenance.hash_kv(pb::HashKvRequest { revision: last }).await?.into_inner();
            hashes.push((hash.hash, hash.compact_revision, hash.hash_revision));
        }
        ensure!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "members differ at {last}: {hashes:?}");
        Ok(())
    })
    .await
}

fn same(a: &[Event], b: &[Event]) -> Result<()> {
    let differ = a.iter().zip(b).find(|(a, b)| a != b);
    ensure!(differ.is_none(), "differ at {differ:?}");
    ensure!(a.len() == b.len(), "{} events and {}", a.len(), b.len());
    Ok(())
}
