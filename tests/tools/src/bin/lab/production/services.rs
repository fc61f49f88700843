//! Follows `docs/kubernetes/examples.md` to a Service that reaches the leader, and disrupts that leader while requests
//! go through kube-proxy. Also calls exported Pods through DNS during their rollout.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::{
    Release,
    caller::{Caller, Destination},
    examples::{CONCLAVECTL, WEB_LOCK},
    guide, run,
};
use crate::{
    charts::{OPERATOR, restricted},
    process,
    scenarios::connect_node,
    test_cluster::BOUND,
};

/// Every Pod of the sync has a key under this.
const SYNC_QUEUE: &str = "conclave-sync/web-conclave-sync/leaders";
const LIST_ENDPOINTS: &str = "get endpointslices --selector=kubernetes.io/service-name=web \
                              --output=jsonpath={.items[*].endpoints[*].addresses[0]}";

// Each bounds an outage, beyond the program's own start.
const HANDOVER: Duration = Duration::from_secs(2);
/// The lock's TTL, a second for its expiry, and a handover.
const CRASH: Duration = Duration::from_secs(13);
/// The node may also hold Raft's leader, whose successor gives every lease its TTL again. A sync that has just started
/// also keeps a missing instance for 15 s.
const LOST_NODE: Duration = Duration::from_secs(20);

/// Follows the guide, runs `scenario` with the cluster's namespace and the application's, and cleans up.
pub(super) async fn with_example(
    client: &kube::Client,
    scenario: impl AsyncFnOnce(&Release, &Release) -> Result<()>,
) -> Result<()> {
    let shop = Release::new(client, "shop", "orders");
    let web = Release::new(client, "web", "web");
    let deploy_and_run = async {
        guide::follow("Give the application access", None)?;
        restricted(client, "web").await?;
        guide::follow("Deploy it", Some("passing"))?;
        guide::follow("Reach the leader through a Service", Some("200"))?;
        scenario(&shop, &web).await
    };
    let outcome = deploy_and_run.await.with_context(|| describe(&shop, &web));

    // Later scenarios use the same namespaces.
    let cleaned = guide::follow("Clean up", None);
    restricted(client, OPERATOR).await?;
    outcome.and(cleaned)
}

pub(super) async fn disrupt(shop: &Release, web: &Release) -> Result<()> {
    let service = Destination::Address(SocketAddr::new(web.address_of("web")?.parse()?, 80));
    let start = program_start(web)?;
    println!("        the program takes {start:.2?} to start");

    // Each result is reported, even if an earlier one misses its bound.
    let results = [
        // The rollout then replaces the restarted container, which `kill_leader` would take for its own.
        measure("a handover", service, start + HANDOVER, hand_over(shop, web)).await,
        measure("a rollout", service, start + HANDOVER, roll_out(web, "web")).await,
        roll_out_exported_pods(shop, web).await,
        measure("a killed Pod", service, start + CRASH, kill_leader(web)).await,
        lose_leaders_node(shop, web, service, start + LOST_NODE).await,
    ];
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Returns how long the example's server takes to load, in one of its Pods.
fn program_start(web: &Release) -> Result<Duration> {
    let load = "__import__('subprocess').check_output(['python3','-m','http.server','--help'])";
    let report = web.kubectl(&format!("exec deployment/web -- python3 -m timeit -n1 -r1 -usec {load}"))?;
    let seconds = report.split_whitespace().take_while(|word| *word != "sec").last().context("timeit is silent")?;
    Ok(Duration::from_secs_f64(seconds.parse()?))
}

/// Sends requests during an event and until they succeed again. No outage may be longer than `bound`.
pub(super) async fn measure(
    name: &str,
    destination: Destination,
    bound: Duration,
    event: impl Future<Output = Result<()>>,
) -> Result<()> {
    await_success(destination).await.with_context(|| format!("before {name}"))?;
    let caller = Caller::start(destination);
    event.await.with_context(|| format!("during {name}"))?;
    await_success(destination).await.with_context(|| format!("after {name}"))?;

    let report = caller.finish()?;
    let outages = &report.outages;
    println!(
        "        {name}: {} of {} requests failed, in outages of {outages:.2?}",
        report.errors.len(),
        report.requests
    );
    ensure!(
        outages.iter().all(|outage| *outage <= bound),
        "{name} allows outages of {bound:.2?}, but had {outages:.2?}; the first error was {:?}",
        report.errors.first().map(|error| format!("{error:#}")),
    );
    Ok(())
}

/// Waits for a run of successes, because one could be luck while a dead endpoint is still listed.
pub(super) async fn await_success(destination: Destination) -> Result<()> {
    let started = Instant::now();
    let mut ticker = tokio::time::interval(Duration::from_millis(100));
    let mut successes = 0;
    while successes < 20 {
        ticker.tick().await;
        successes += 1;
        if let Err(error) = destination.request() {
            ensure!(started.elapsed() < BOUND / 3, "requests still fail: {error:#}");
            successes = 0;
            ticker.reset();
        }
    }
    Ok(())
}

/// Hands the lock to the standby's Pod, and waits until the Service has followed and the old leader stands by.
async fn hand_over(shop: &Release, web: &Release) -> Result<()> {
    await_candidates(shop, WEB_LOCK, 2).await?;
    let others = format!("--selector=app=web --field-selector=metadata.name!={}", leader(web, "metadata.name").await?);
    let standby = web.kubectl(&format!("get pods {others} --output=jsonpath={{.items[0].metadata.name}}"))?;
    let address = web.kubectl(&format!("get pod {standby} --output=jsonpath={{.status.podIP}}"))?;

    let printed = shop.kubectl(&format!("{CONCLAVECTL} handover {WEB_LOCK} --to={standby}"))?;
    ensure!(printed.contains(&format!("{standby} now holds")), "{printed}");
    web.await_output(LIST_ENDPOINTS, |addresses| addresses == address).await?;
    await_candidates(shop, WEB_LOCK, 2).await
}

/// Replaces both Pods of a Deployment, and waits until the old ones are gone.
async fn roll_out(web: &Release, deployment: &str) -> Result<()> {
    web.kubectl(&format!("rollout restart deployment/{deployment}"))?;
    web.kubectl(&format!("rollout status deployment/{deployment} --timeout=2m"))?;
    let list = format!("get pods --selector=app={deployment} --output=name");
    web.await_output(&list, |pods| pods.lines().count() == 2).await.map(drop)
}

/// Returns a field of the one endpoint of the Service.
pub(super) async fn leader(web: &Release, field: &str) -> Result<String> {
    let address = web.await_output(LIST_ENDPOINTS, |addresses| addresses.split_whitespace().count() == 1).await?;
    web.kubectl(&format!("get pods --field-selector=status.podIP={address} --output=jsonpath={{.items[0].{field}}}"))
}

/// Returns the first process of the leader's container.
pub(super) async fn leaders_process(web: &Release) -> Result<u32> {
    let bind = format!("--bind={}", leader(web, "status.podIP").await?);
    process(|arguments| arguments.get(1) == Some(&&b"lock"[..]) && arguments.contains(&bind.as_bytes()))
}

/// Kills the leader, so that nothing releases the lock.
async fn kill_leader(web: &Release) -> Result<()> {
    run(&format!("kill -KILL {}", leaders_process(web).await?))?;
    let restarts = "get pods --selector=app=web --output=jsonpath={..containerStatuses..restartCount}";
    web.await_output(restarts, |counts| counts.contains('1')).await.map(drop)
}

/// Moves Pods until one node holds the application's leader and the active sync, but neither standby. Returns it.
pub(super) async fn gather_leaders(shop: &Release, web: &Release) -> Result<String> {
    let node = leader(web, "spec.nodeName").await?;
    let pod = leader(web, "metadata.name").await?;
    let other_nodes = format!("--selector=kubernetes.io/hostname!={node}");

    web.kubectl("scale deployment/conclave-sync --replicas=0")?;
    await_candidates(shop, SYNC_QUEUE, 0).await?;
    web.kubectl(&format!("cordon {other_nodes}"))?;
    web.kubectl("scale deployment/conclave-sync --replicas=1")?;
    await_candidates(shop, SYNC_QUEUE, 1).await?;
    web.kubectl(&format!("uncordon {other_nodes}"))?;

    web.kubectl(&format!("cordon {node}"))?;
    web.kubectl("scale deployment/conclave-sync --replicas=2")?;
    web.kubectl(&format!("delete pods --selector=app=web --field-selector=spec.nodeName={node},metadata.name!={pod}"))?;
    await_candidates(shop, SYNC_QUEUE, 2).await?;
    await_candidates(shop, WEB_LOCK, 2).await?;
    web.kubectl(&format!("uncordon {node}"))?;
    Ok(node)
}

async fn lose_leaders_node(shop: &Release, web: &Release, service: Destination, bound: Duration) -> Result<()> {
    let node = gather_leaders(shop, web).await?;
    let raft_leader = shop.cluster.leader().await?;
    let raft_node = shop.kubectl(&format!("get pod {raft_leader} --output=jsonpath={{.spec.nodeName}}"))?;
    println!("        {node} is cut off, and Raft's leader is on {raft_node}");
    let outcome = measure("a lost node", service, bound, async { connect_node(&node, "down") }).await;
    connect_node(&node, "up")?;
    web.kubectl("wait nodes --all --for=condition=Ready --timeout=2m")?;
    outcome
}

async fn await_candidates(shop: &Release, lock: &str, count: usize) -> Result<()> {
    let queue = format!("{CONCLAVECTL} get {lock}/ --prefix --keys-only");
    shop.await_output(&queue, |keys| keys.split_whitespace().count() == count).await.map(drop)
}

async fn roll_out_exported_pods(shop: &Release, web: &Release) -> Result<()> {
    for (user, access) in [("sync", "ReadWrite"), ("dns", "Read")] {
        let patch =
            json!([{ "op": "add", "path": "/spec/permissions/-", "value": { "access": access, "prefix": "api/" } }]);
        shop.kubectl(&format!("patch conclaveuser {user} --type=json --patch={patch}"))?;
    }
    web.kubectl("apply --filename=tests/lab/exported.yaml")?;
    web.kubectl("rollout status deployment/api --timeout=2m")?;

    let name = Destination::Name {
        server: SocketAddr::new(shop.address_of("orders-dns")?.parse()?, 53),
        service: "api",
        port: 8080,
    };
    measure("a rollout of exported Pods", name, Duration::ZERO, roll_out(web, "api")).await
}

/// Returns what explains a failure.
fn describe(shop: &Release, web: &Release) -> String {
    let logs = "logs --prefix --timestamps --ignore-errors --selector";
    let outputs = [
        shop.kubectl("get conclave,pods --output=wide"),
        web.kubectl("get pods,endpointslices --output=wide"),
        web.kubectl("get events --field-selector=type=Warning"),
        web.kubectl(&format!("{logs}=app.kubernetes.io/name=conclave-sync --tail=40")),
        web.kubectl(&format!("{logs}=app=web --tail=-1")),
    ];
    let text = outputs.map(|output| output.unwrap_or_else(|error| error.to_string())).join("\n");
    text.lines().filter(|line| !line.contains("GET / HTTP")).collect::<Vec<_>>().join("\n")
}
