//! Benchmarks the store under a real Kubernetes. Workers create, update, list and delete objects while one client
//! watches them, the API server compacts, and the store's leader is killed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use conclave_tests::{
    client,
    cluster::{Cluster, eventually},
    process::{Kind, Kubernetes, metric, peak_memory_mb},
};
use conclave_wire::etcdserverpb as pb;
use futures::{TryStreamExt, future::try_join_all};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, ListParams, PostParams, WatchEvent, WatchParams},
};
use serde_json::json;

use super::{
    cpu::seconds_of,
    rank,
    report::{Column, Report},
};
use crate::control_plane::{ControlPlane, consistency_checks};

#[derive(Clone, Debug, clap::Args)]
pub(super) struct Plan {
    #[arg(long, default_value_t = 10_000)]
    objects: usize,
    #[arg(long, default_value_t = 20)]
    workers: usize,
    /// Versions of Kubernetes.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "1.36,1.37")]
    kubernetes: Vec<Kubernetes>,
}

const PREFIX: &str = "object-";
const UNHARMED: &str = "the lock is not poisoned";
/// How many ranges a member has streamed since it started.
const STREAMS: &str =
    r#"grpc_server_started_total{grpc_method="RangeStream",grpc_service="etcdserverpb.KV",grpc_type="server_stream"}"#;
/// Objects per page.
const PAGE: u32 = 500;
/// How long to retry a call while the store has no leader.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The milliseconds of each write with its retries, and the failed attempts by error message.
type WriteStats = Mutex<(Vec<f64>, BTreeMap<String, usize>)>;
/// Names and versions.
type Mirror = Arc<Mutex<BTreeMap<String, String>>>;

/// Runs both stores under each version.
///
/// # Errors
/// Fails if an object is lost or reappears, a watcher misses a change, or the API server's cache differs from the
/// store.
pub(super) async fn report(plan: &Plan) -> Result<()> {
    let mut report = Report::default();
    for version in &plan.kubernetes {
        for kind in [Kind::Conclave, Kind::Etcd] {
            let name = format!("Kubernetes {} on {}", named(*version), kind.name());
            store_in(kind, *version, plan, report.add_column(&name)).await.context(name)?;
        }
    }
    report.finish("apiserver")
}

fn named(version: Kubernetes) -> String {
    version.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

async fn store_in(kind: Kind, version: Kubernetes, plan: &Plan, column: &mut Column) -> Result<()> {
    let mut store = Cluster::unproxied(kind, 3, Vec::new())?;
    let (mut plane, client) = ControlPlane::start(version, &store.urls()).await?;
    let maps: Api<ConfigMap> = Api::default_namespaced(client.clone());
    let from = eventually("namespace", async || Ok(maps.list(&ListParams::default().limit(1)).await?)).await?;
    let (stats, mirror, started) = (WriteStats::default(), Mirror::default(), Instant::now());
    let from = from.metadata.resource_version.context("a list has a version")?;
    let watching = tokio::spawn(watch(maps.clone(), from, Arc::clone(&mirror)));
    let each = plan.objects / plan.workers;
    let workers = try_join_all((0..plan.workers).map(|worker| work(&maps, worker, each, &stats)));
    let (remaining, mut cpu_s) = tokio::try_join!(workers, kill_leader(&mut store, &stats, plan.objects))?;
    let elapsed = started.elapsed();

    let expected: BTreeSet<String> = remaining.into_iter().flatten().collect();
    let listed = list(&maps).await?;
    let names: BTreeSet<_> = listed.keys().filter(|name| name.starts_with(PREFIX)).cloned().collect();
    ensure!(names == expected, "{} objects exist, expected {}", names.len(), expected.len());
    let same = async || {
        ensure!(*mirror.lock().expect(UNHARMED) == listed, "the watcher's state differs from the list");
        Ok(())
    };
    let reported = eventually("last change", same).await;
    if watching.is_finished() {
        watching.await??;
        bail!("the watch has ended");
    }
    watching.abort();
    reported?;
    let checks = eventually("cache consistency check", async || consistency_checks(&client).await).await?;
    plane.check_running()?;
    eventually("compaction", async || compacted(&store).await).await?;
    let (mut memory_mb, mut streams) = (0, 0.0);
    for server in store.members.iter().filter_map(|member| member.server.as_ref()) {
        streams += metric(server.client, STREAMS)?;
        cpu_s += seconds_of(server.pid())?;
        memory_mb = memory_mb.max(peak_memory_mb(server.pid())?);
    }
    ensure!(version == Kubernetes::V36 || streams > 0.0, "the API server did not use RangeStream");

    let (mut writes, errors) = stats.into_inner().expect(UNHARMED);
    eprintln!("{} writes, {checks} cache checks, {streams} streamed lists, failed attempts: {errors:?}", writes.len());
    column.add("Duration, s", elapsed.as_secs_f64());
    column.add("Write p50, ms", rank(&mut writes, 0.5));
    column.add("Write p99, ms", rank(&mut writes, 0.99));
    column.add("CPU of all members, s", cpu_s);
    column.add("Peak memory of a member, MB", memory_mb as f64);
    Ok(())
}

/// Kills and restarts the leader after `after` writes. Returns its CPU time in seconds.
async fn kill_leader(store: &mut Cluster, stats: &WriteStats, after: usize) -> Result<f64> {
    let mut ticker = tokio::time::interval(Duration::from_millis(50));
    while stats.lock().expect(UNHARMED).0.len() < after {
        ticker.tick().await;
    }
    let leader = store.leader().await?;
    let taken = seconds_of(store.members[leader].server.as_ref().context("the member is not running")?.pid())?;
    store.kill(leader)?;
    store.leader().await?;
    store.spawn(leader)?;
    Ok(taken)
}

/// Creates and updates objects, and deletes every second one. Returns the remaining names.
async fn work(maps: &Api<ConfigMap>, worker: usize, count: usize, stats: &WriteStats) -> Result<Vec<String>> {
    let mut remaining = Vec::new();
    for number in 0..count {
        let name = format!("{PREFIX}{worker}-{number}");
        let with = |text: &str| -> Result<ConfigMap> {
            let data = json!({ "metadata": { "name": name }, "data": { "text": text.repeat(100) } });
            Ok(serde_json::from_value(data)?)
        };
        let (first, second) = (with("first")?, with("second")?);
        retry(stats, async || maps.create(&PostParams::default(), &first).await.map(drop)).await?;
        retry(stats, async || maps.replace(&name, &PostParams::default(), &second).await.map(drop)).await?;
        if number % 2 == 0 {
            retry(stats, async || maps.delete(&name, &DeleteParams::default()).await.map(drop)).await?;
        } else {
            remaining.push(name);
        }
        if number % 100 == 0 {
            list(maps).await?;
        }
    }
    Ok(remaining)
}

/// Retries a write until it succeeds. A failed attempt may already have taken effect.
async fn retry(stats: &WriteStats, write: impl AsyncFn() -> kube::Result<()>) -> Result<()> {
    let (started, mut has_failed) = (Instant::now(), false);
    let mut attempts = tokio::time::interval(Duration::from_millis(50));
    loop {
        attempts.tick().await;
        let error = match write().await {
            Ok(()) => break,
            Err(kube::Error::Api(status)) if has_failed && matches!(status.code, 404 | 409) => break,
            Err(error) => error,
        };
        ensure!(started.elapsed() < RETRY_TIMEOUT, "{error}");
        let text = error.to_string();
        *stats.lock().expect(UNHARMED).1.entry(text).or_default() += 1;
        has_failed = true;
    }
    stats.lock().expect(UNHARMED).0.push(started.elapsed().as_secs_f64() * 1e3);
    Ok(())
}

/// Lists the names and versions of all objects. A page may fail while the store has no leader.
async fn list(maps: &Api<ConfigMap>) -> Result<BTreeMap<String, String>> {
    let (mut all, mut request) = (BTreeMap::new(), ListParams::default().limit(PAGE));
    loop {
        let page = eventually("page", async || Ok(maps.list(&request).await?)).await?;
        all.extend(page.items.iter().map(|map| (map.name_any(), map.resource_version().unwrap_or_default())));
        match page.metadata.continue_.filter(|token| !token.is_empty()) {
            Some(token) => request = request.continue_token(&token),
            None => return Ok(all),
        }
    }
}

/// Applies watch events to `mirror`. The watch must never fail: the API server has the full history.
async fn watch(maps: Api<ConfigMap>, mut from: String, mirror: Mirror) -> Result<()> {
    loop {
        let mut events = std::pin::pin!(maps.watch(&WatchParams::default().timeout(290), &from).await?);
        while let Some(event) = events.try_next().await? {
            let mut mirror = mirror.lock().expect(UNHARMED);
            match event {
                WatchEvent::Added(map) | WatchEvent::Modified(map) => {
                    from = map.resource_version().unwrap_or_default();
                    mirror.insert(map.name_any(), from.clone());
                }
                WatchEvent::Deleted(map) => {
                    from = map.resource_version().unwrap_or_default();
                    mirror.remove(&map.name_any());
                }
                WatchEvent::Bookmark(bookmark) => from = bookmark.metadata.resource_version,
                WatchEvent::Error(status) => bail!("the watch failed: {status:?}"),
            }
        }
    }
}

/// Checks that the API server compacted the store during the run.
async fn compacted(store: &Cluster) -> Result<()> {
    let mut client = client::Client::connect(&store.urls()[0]).await?;
    let request = pb::RangeRequest { key: "/".into(), revision: 2, ..Default::default() };
    let response = client.kv.range(request).await;
    let is_gone = response.as_ref().is_err_and(|status| status.message().contains("compacted"));
    ensure!(is_gone, "the store was not compacted: {response:?}");
    Ok(())
}
