//! Scenarios for reads, writes, watches, leases and permissions.

use std::{
    process::Command,
    sync::atomic::Ordering::SeqCst,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, Code, Delete, Error, Event, EventType, Get, Keys, Put, RequestOp, Watcher};
use conclave_sim::situation::Access;
use conclave_tests::{
    chaos::{clients::Clients, final_checks, watchers},
    client::{self, in_time},
    cluster::{APP, Cluster, ELECTION_TIMEOUT, FORBIDDEN_KEY, PASSWORD, eventually},
    history,
    process::run_async,
};
use conclave_wire::etcdserverpb as pb;

const CLIENTS: usize = 4;
const RESPONSES_PER_PHASE: usize = 60;
const LEASE_TTL: Duration = Duration::from_secs(4);

/// Concurrent clients use two members, while the cluster is disturbed and the member under test crashes.
pub(crate) async fn history(cluster: &mut Cluster) -> Result<()> {
    let subject = cluster.subject();
    let base = cluster.status(subject).await?.header.context("missing header")?.revision;
    let urls = vec![cluster.app_endpoint(subject)?.url(), cluster.app_endpoint(cluster.voter_besides(subject))?.url()];
    let clients = Clients::start(urls, CLIENTS, 1);
    let progress = async || {
        let enough = clients.progress.done.load(SeqCst) + RESPONSES_PER_PHASE;
        eventually("progress", async || {
            (clients.progress.done.load(SeqCst) >= enough).then_some(()).context("too few responses")
        })
        .await
    };

    let outcome = async {
        progress().await?;
        cluster.disturb().await?;
        cluster.attempt(progress()).await?;
        cluster.kill(subject)?;
        cluster.heal().await?;
        progress().await
    };
    let outcome = outcome.await;
    let zero = clients.zero;
    let mut ops = clients.stop()?;
    outcome?;

    let (op, last) = final_checks::last_write(cluster, zero, CLIENTS).await?;
    ops.push(op);
    let events = watchers::all_events(&cluster.members[subject].url(), base + 1, last).await?;
    history::check(&ops, &final_checks::committed_history(cluster, base, &events)?).map_err(anyhow::Error::msg)?;
    Ok(())
}

/// A client that never retries sends a delete, which NOSPACE permits too.
pub(crate) async fn lost_write(cluster: &mut Cluster) -> Result<()> {
    cluster.app().await?.put("forwarded", "").await?;
    cluster.disturb().await?;
    let mut client = client::Client::connect(&cluster.app_endpoint(cluster.subject())?.url()).await?;
    cluster.settle().await?;
    cluster.server(cluster.leader().await?)?.pause(true)?;

    let delete = pb::DeleteRangeRequest { key: "forwarded".into(), ..Default::default() };
    match in_time("response", client.kv.delete_range(delete)).await? {
        Ok(response) => ensure!(response.get_ref().deleted == 1, "{response:?}"),
        Err(status) => {
            let has_waited = status.message() == "etcdserver: request timed out";
            ensure!(status.code() == Code::Unavailable && !has_waited, "{status:?}");
        }
    }
    Ok(())
}

/// A client gives up a delete while no leader exists. The next leader must not get it.
pub(crate) async fn ended_call(cluster: &mut Cluster) -> Result<()> {
    let subject = cluster.subject();
    cluster.app().await?.put("spared", "").await?;
    let url = cluster.app_endpoint(subject)?.url();
    let earlier_login = client::Client::connect(&url).await?;
    cluster.disturb().await?;
    let mut client = cluster.attempt(client::Client::connect(&url)).await?.unwrap_or(earlier_login);

    cluster.voters().filter(|n| *n != subject).try_for_each(|n| cluster.kill(n))?;
    eventually("loss of the leader", async || {
        (cluster.status(subject).await?.leader == 0).then_some(()).context("it has one")
    })
    .await?;
    let delete = pb::DeleteRangeRequest { key: "spared".into(), ..Default::default() };
    let _ = tokio::time::timeout(ELECTION_TIMEOUT, client.kv.delete_range(delete)).await;
    drop(client);

    cluster.heal().await?;
    cluster.write_record().await?;
    ensure!(cluster.app().await?.get("spared").await?.is_some(), "the delete was proposed after its call had ended");
    Ok(())
}

pub(crate) async fn watch(cluster: &mut Cluster) -> Result<()> {
    let keys = Keys::prefix("watched/");
    let app = cluster.app().await?;
    let other = cluster.root(cluster.voter_besides(cluster.subject())).await?;
    let first = put_pair(&other, "watched", 0).await?;
    let mut watcher = app.watch(keys.clone(), first);
    let mut events = pairs_until(&mut watcher, first).await?;

    cluster.disturb().await?;
    cluster.attempt(put_pair(&other, "watched", 0)).await?;
    cluster.heal().await?;
    events.extend(pairs_until(&mut watcher, put_pair(&other, "watched", 0).await?).await?);
    cluster.kill(cluster.subject())?;
    let last = put_pair(&other, "watched", 0).await?;
    cluster.heal().await?;
    events.extend(pairs_until(&mut watcher, last).await.context("after a restart")?);

    let versions: Vec<_> = events.iter().flat_map(|event| &event.kv).map(|kv| kv.version).collect();
    ensure!(versions.chunks(2).zip(1..).all(|(pair, version)| pair == [version; 2]), "versions {versions:?}");
    for n in cluster.indexes() {
        let resumed = pairs_until(&mut cluster.root(n).await?.watch(keys.clone(), first + 1), last).await?;
        ensure!(resumed == events[2..], "m{} has other events: {resumed:?}", n + 1);
    }

    cluster.root(cluster.subject()).await?.admin().compact(last).await?;
    let late = in_time("cancellation", app.watch(keys, first).next()).await?;
    ensure!(matches!(late, Err(Error::Compacted)), "a watch of compacted history got {late:?}");
    Ok(())
}

/// Puts two keys in one revision, and returns it.
async fn put_pair(client: &Client, prefix: &str, lease: i64) -> Result<i64> {
    let put = |name: &str| Put::new(format!("{prefix}/{name}"), "").lease(lease);
    Ok(client.transaction().then(put("a")).then(put("b")).commit().await?.revision)
}

async fn pairs_until(watcher: &mut Watcher, last: i64) -> Result<Vec<Event>> {
    let mut events: Vec<Event> = Vec::new();
    while events.last().map_or(0, revision_of) < last {
        events.extend(in_time("event", watcher.next()).await??.events);
        ensure!(events.len().is_multiple_of(2), "a revision was split: {events:?}");
    }
    Ok(events)
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

pub(crate) async fn lease(cluster: &mut Cluster) -> Result<()> {
    let app = cluster.app().await?;
    let other = cluster.root(cluster.voter_besides(cluster.subject())).await?;
    let mut promised_until = Instant::now() + LEASE_TTL;
    let lease = app.grant_lease(LEASE_TTL).await?;
    let mut watcher = other.watch(Keys::prefix("leased/"), put_pair(&app, "leased", lease).await? + 1);
    let expiry = tokio::spawn(async move { (watcher.next().await, Instant::now()) });

    cluster.disturb().await?;
    let mut renewals = tokio::time::interval(2 * ELECTION_TIMEOUT);
    for _ in 0..2 {
        renewals.tick().await;
        let sent = Instant::now();
        if let Ok(Ok(ttl)) = tokio::time::timeout(renewals.period(), app.renew_lease(lease)).await {
            promised_until = promised_until.max(sent + ttl);
        }
    }
    cluster.heal().await?;

    let (changes, noticed) = in_time("expiry", expiry).await??;
    let events = changes?.events;
    ensure!(noticed >= promised_until, "the lease expired {:?} early", promised_until - noticed);
    ensure!(events.iter().all(|event| event.r#type() == EventType::Delete), "{events:?}");
    ensure!(matches!(&events[..], [a, b] if revision_of(a) == revision_of(b)), "not one revision: {events:?}");
    Ok(())
}

pub(crate) async fn renewals(cluster: &mut Cluster) -> Result<()> {
    // A new login would wait for apply.
    let holder = match cluster.situation().access {
        Access::Changed => cluster.root(cluster.subject()).await?,
        _ => cluster.app().await?,
    };
    let other = cluster.root(cluster.voter_besides(cluster.subject())).await?;
    let lease = holder.grant_lease(Duration::from_secs(600)).await?;
    holder.renew_lease(lease).await?;

    cluster.disturb().await?;
    holder.renew_lease(lease).await.context("renewing a live lease")?;
    other.revoke_lease(lease).await?;
    let renewed = tokio::time::timeout(2 * ELECTION_TIMEOUT, holder.renew_lease(lease)).await;
    ensure!(!matches!(renewed, Ok(Ok(_))), "a revoked lease was renewed: {renewed:?}");
    Ok(())
}

pub(crate) async fn permissions(cluster: &mut Cluster) -> Result<()> {
    let app = cluster.app().await?;
    let root = cluster.root(cluster.subject()).await?;
    let written = root.put(FORBIDDEN_KEY, "secret").await?;
    app.put("permitted", "").await?;

    cluster.disturb().await?;
    let key = if cluster.situation().access == Access::Revoked { "permitted" } else { FORBIDDEN_KEY };
    // A disturbed cluster may fail these calls for other reasons, or not answer.
    let mut outcomes = Vec::new();
    let _ = tokio::time::timeout(3 * ELECTION_TIMEOUT, use_key(&app, key, &mut outcomes)).await;
    ensure!(outcomes.iter().all(Result::is_err), "{key} is not protected: {outcomes:?}");

    cluster.heal().await?;
    outcomes.clear();
    use_key(&app, FORBIDDEN_KEY, &mut outcomes).await;
    let is_denied =
        |outcome: &Result<(), Error>| matches!(outcome, Err(Error::Refused { code: Code::PermissionDenied, .. }));
    ensure!(outcomes.iter().all(is_denied), "{outcomes:?}");
    let watched = in_time("refusal", app.watch(Keys::one(FORBIDDEN_KEY), written).next()).await?;
    ensure!(watched.is_err(), "a watch delivered {watched:?}");
    ensure!(root.get(FORBIDDEN_KEY).await?.is_some_and(|kv| kv.mod_revision == written), "the key has changed");
    Ok(())
}

async fn use_key(client: &Client, key: &'static str, outcomes: &mut Vec<Result<(), Error>>) {
    outcomes.push(client.range(Get::key(key).serializable().into()).await.map(drop));
    outcomes.push(client.delete(&Keys::one(key)).await.map(drop));
    outcomes.push(client.put(key, "").await.map(drop));
    for operation in [RequestOp::from(Get::key(key)), Put::new(key, "").into(), Delete::key(key).into()] {
        outcomes.push(client.transaction().otherwise(operation).commit().await.map(drop));
    }
}

pub(crate) async fn secrets(cluster: &mut Cluster) -> Result<()> {
    let subject = cluster.subject();
    let login = pb::AuthenticateRequest { name: APP.into(), password: PASSWORD.into() };
    let token =
        eventually("login", async || Ok(cluster.client(subject).await?.auth.authenticate(login.clone()).await?));
    let token = token.await?.into_inner().token;
    cluster.disturb().await?;
    cluster.attempt_record().await?;
    cluster.heal().await?;

    for (n, member) in cluster.members.iter().enumerate() {
        let mut grep = Command::new("grep");
        // `member` holds the files that etcd wrote before a conversion.
        grep.args(["-rlF", "--exclude-dir=member", "--exclude=ballast", "-e", PASSWORD, "-e", &token]);
        grep.arg(&member.data_dir).args(&member.log);
        let files = run_async(grep).await?.stdout;
        ensure!(files.is_empty(), "a secret is in {files}");
        let (_, metrics) = cluster.http_get(n, "/metrics")?;
        ensure!(!metrics.contains(PASSWORD) && !metrics.contains(&token), "a secret is in the metrics");
    }
    Ok(())
}
