//! Reaches the guide's leader on other paths: from outside Kubernetes, with `Local` traffic policies, and while the
//! active sync cannot reach the API server.

use std::{env, net::SocketAddr, time::Duration};

use anyhow::{Context, Result};
use serde_json::json;

use super::{
    Release,
    caller::Destination,
    node_failures::NODES,
    run,
    services::{await_success, gather_leaders, leader, leaders_process, measure},
};

/// The sync notices a silent API server within 20 s. The rest is for its successor and kube-proxy.
const SILENT_API_SERVER: Duration = Duration::from_secs(30);
const ENDPOINT_NODES: &str =
    "get endpointslices --selector=kubernetes.io/service-name=web --output=jsonpath={..nodeName}";

pub(super) async fn reach_the_leader(shop: &Release, web: &Release) -> Result<()> {
    resolve_from_outside(shop).await.context("DNS from outside")?;
    use_local_policies(web).await.context("`Local` policies")?;
    silence_api_server(shop, web).await
}

/// The lab has no load balancer, so this uses the node port that one would forward to.
async fn resolve_from_outside(shop: &Release) -> Result<()> {
    shop.kubectl("apply --filename=docs/kubernetes/examples/dns-service.yaml")?;
    let node = shop.kubectl("get pods --selector=conclave.dev/serves --output=jsonpath={.items[0].spec.nodeName}")?;
    let server = node_port(shop, "orders-outside-dns", &node)?;
    await_success(Destination::Name { server, service: "web-web", port: 8080 }).await
}

async fn use_local_policies(web: &Release) -> Result<()> {
    let node = leader(web, "spec.nodeName").await?;
    let import = |name: &str, mut spec: serde_json::Value| {
        spec["ports"] = json!([{ "port": 80 }]);
        let metadata = json!({ "annotations": { "conclave.dev/import": "web-web" } });
        web.apply("Service", name, json!({ "metadata": metadata, "spec": spec }))
    };
    import("external", json!({ "type": "NodePort", "externalTrafficPolicy": "Local" }))?;
    import("internal", json!({ "internalTrafficPolicy": "Local" }))?;

    await_success(Destination::Address(node_port(web, "external", &node)?)).await.context("externalTrafficPolicy")?;
    route_services_through(&node)?;
    await_success(cluster_ip(web, "internal")?).await.context("internalTrafficPolicy")?;
    println!("        both `Local` policies reach the leader from {node}");
    Ok(())
}

/// Only the node's packets to the API server are lost, so its sync keeps its session with Conclave.
async fn silence_api_server(shop: &Release, web: &Release) -> Result<()> {
    let node = gather_leaders(shop, web).await?;
    let holder = leaders_process(web).await?;
    // The node's own kube-proxy will hear of no change.
    route_services_through(NODES.into_iter().find(|other| *other != node).context("there is only one node")?)?;

    // The API server runs in this program's network namespace.
    let silence_and_stop_leader = async {
        run("nft add table inet silence")?;
        run("nft add chain inet silence input { type filter hook input priority 0 ; }")?;
        let pods =
            web.kubectl(&format!("get pods --field-selector=spec.nodeName={node} --output=jsonpath={{..podIP}}"))?;
        for source in pods.split_whitespace().chain([node_address(&node)?.as_str()]) {
            run(&format!("nft add rule inet silence input ip saddr {source} tcp dport 6443 drop"))?;
        }
        run(&format!("kill {holder}"))?;
        web.await_output(ENDPOINT_NODES, |nodes| !nodes.is_empty() && nodes != node).await.map(drop)
    };
    let service = cluster_ip(web, "web")?;
    let outcome = measure("a silent API server", service, SILENT_API_SERVER, silence_and_stop_leader).await;

    let repaired = run("nft delete table inet silence");
    web.kubectl("wait nodes --all --for=condition=Ready --timeout=2m")?;
    outcome.and(repaired.map(drop))
}

/// Makes this program's requests to a `ClusterIP` follow the rules of that node's kube-proxy.
fn route_services_through(node: &str) -> Result<()> {
    run(&format!("ip route replace {} via {}", env::var("LAB_SERVICES")?, node_address(node)?)).map(drop)
}

fn node_address(node: &str) -> Result<String> {
    Ok(format!("{}{}", env::var("LAB_HOST")?, node.trim_start_matches('n')))
}

fn node_port(release: &Release, service: &str, node: &str) -> Result<SocketAddr> {
    let port = release.kubectl(&format!("get service {service} --output=jsonpath={{.spec.ports[0].nodePort}}"))?;
    Ok(SocketAddr::new(node_address(node)?.parse()?, port.parse()?))
}

fn cluster_ip(web: &Release, service: &str) -> Result<Destination> {
    Ok(Destination::Address(SocketAddr::new(web.address_of(service)?.parse()?, 80)))
}
