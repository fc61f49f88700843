//! Tests the charts' alerts and dashboards with a real Prometheus while a member is lost.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::delay::delay;
use k8s_openapi::{
    api::core::v1::{ConfigMap, Pod, Service},
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
};
use kube::{
    Api, Client, ResourceExt,
    api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, PostParams},
};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::{
    TestCluster,
    charts::{helm, restricted},
    test_cluster::BOUND,
};
use conclave_tests::{cluster::eventually, drop_in::Started, http1::send_request, process::root};

const NAMESPACE: &str = "watched";
const CLUSTER: &str = "orders";
const PROMETHEUS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 9090);
/// Baseline time before and after the fault.
const QUIET: Duration = Duration::from_secs(20);
const GROUP: &str = "monitoring.coreos.com";

/// Draws the dashboards into `charts`.
///
/// # Errors
/// Fails if Prometheus cannot scrape a target or evaluate an alert, or a panel has no data.
pub(crate) async fn watch(client: &Client, state: &Path, charts: &Path) -> Result<()> {
    for kind in ["PodMonitor", "ServiceMonitor", "PrometheusRule"] {
        define(client, kind).await?;
    }
    restricted(client, NAMESPACE).await?;
    let all = ["--namespace", NAMESPACE, "--set=metrics.prometheusRule.enabled=true"];
    let more = ["--set=metrics.serviceMonitor.enabled=true", "--set=metrics.dashboards.enabled=true", "--wait"];
    helm(&[&["install", "conclave", "conclave-operator", "--take-ownership"], &all[..], &more].concat())?;
    let more = ["--set=metrics.podMonitor.enabled=true", "--set=storage.whenDeleted=Delete"];
    helm(&[&["install", CLUSTER, "conclave-cluster"], &all[..], &more].concat())?;
    let subject = TestCluster::new(client, NAMESPACE, CLUSTER);
    subject.settled(BOUND).await?;

    let _prometheus = prometheus(client, state).await?;
    eventually("response from every scrape target", async || check_scrape_targets()).await?;
    let from = seconds(SystemTime::now())?;
    // etcdctl's own load, which lasts a minute.
    let mut load = Command::new("kubectl-conclave");
    load.args(["connect", CLUSTER, "--namespace", NAMESPACE, "--", "etcdctl", "check", "perf", "--load=s"]);
    let load = Started::new(load)?;
    delay(QUIET, "the graphs need samples from before the leader fails").await;
    subject.kill_pod(&subject.leader().await?).await?;
    subject.settled(BOUND).await?;
    delay(QUIET, "the graphs need samples from after the recovery").await;
    drop(load);

    let alerts = check_alert_rules()?;
    let boards: Api<ConfigMap> = Api::namespaced(client.clone(), NAMESPACE);
    let boards = boards.get("conclave-operator-dashboards").await?.data.context("no dashboards")?;
    let mut draw = Command::new("python3");
    draw.arg(root().join("tests/lab/draw.py")).arg(format!("http://{PROMETHEUS}"));
    draw.args([from, seconds(SystemTime::now())?]).arg(charts);
    for (name, text) in &boards {
        fs::write(state.join(name), text)?;
        draw.arg(state.join(name));
    }
    draw.args([format!("namespace={NAMESPACE}"), format!("cluster={CLUSTER}")]);
    ensure!(draw.status()?.success(), "the dashboards cannot be drawn");
    println!("        {alerts} alerts and {} dashboards, by a real Prometheus", boards.len());
    helm(&["uninstall", CLUSTER, "--namespace", NAMESPACE, "--wait"])?;
    helm(&["uninstall", "conclave", "--namespace", NAMESPACE])
}

fn seconds(time: SystemTime) -> Result<String> {
    Ok(time.duration_since(UNIX_EPOCH)?.as_secs().to_string())
}

fn objects(client: &Client, kind: &str) -> Api<DynamicObject> {
    Api::all_with(client.clone(), &ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, "v1", kind)))
}

/// Defines a Prometheus operator CRD that accepts any spec.
async fn define(client: &Client, kind: &str) -> Result<()> {
    let names = ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, "v1", kind));
    let any = json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true });
    let schema = json!({ "openAPIV3Schema": { "type": "object", "properties": { "spec": any } } });
    let definition = json!({
        "metadata": { "name": format!("{}.{GROUP}", names.plural) },
        "spec": {
            "group": GROUP, "scope": "Namespaced", "names": { "kind": kind, "plural": names.plural },
            "versions": [{ "name": "v1", "served": true, "storage": true, "schema": schema }],
        },
    });
    let definitions: Api<CustomResourceDefinition> = Api::all(client.clone());
    definitions.create(&PostParams::default(), &serde_json::from_value(definition)?).await?;
    let served = async || Ok(objects(client, kind).list(&ListParams::default()).await?);
    eventually("served resource kind", served).await.map(drop)
}

/// Starts Prometheus with the monitors' targets and the rules.
async fn prometheus(client: &Client, state: &Path) -> Result<Prometheus> {
    let mut monitors = Vec::new();
    for kind in ["PodMonitor", "ServiceMonitor"] {
        monitors.extend(objects(client, kind).list(&ListParams::default()).await?);
    }
    let rules = objects(client, "PrometheusRule").list(&ListParams::default()).await?;
    let groups: Vec<_> = rules.iter().filter_map(|rule| rule.data["spec"]["groups"].as_array()).flatten().collect();
    let jobs: Vec<_> = monitors.iter().map(|monitor| job(monitor, state)).collect();
    // JSON is YAML.
    let (config, rules) = (state.join("prometheus.yaml"), state.join("rules.yaml"));
    fs::write(&rules, json!({ "groups": groups }).to_string())?;
    let global = json!({ "scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "2s" });
    fs::write(&config, json!({ "global": global, "rule_files": [rules], "scrape_configs": jobs }).to_string())?;
    let mut program = Command::new("prometheus");
    program.arg(format!("--config.file={}", config.display()));
    program.arg(format!("--storage.tsdb.path={}", state.join("prometheus").display()));
    program.arg(format!("--web.listen-address={PROMETHEUS}"));
    let mut program = Started::new(program)?;
    program.until("Server is ready to receive web requests")?;
    let (client, state) = (client.clone(), state.to_owned());
    let finding = tokio::spawn(async move {
        let mut ticker = tokio::time::interval(Duration::from_millis(500));
        loop {
            ticker.tick().await;
            for monitor in &monitors {
                // Retry on the next poll.
                let Ok(found) = targets(&client, monitor).await else { continue };
                let file = targets_of(monitor, &state);
                let written = fs::write(file.with_extension("new"), Value::from(found).to_string());
                written
                    .and_then(|()| fs::rename(file.with_extension("new"), file))
                    .expect("the lab directory is writable");
            }
        }
    });
    Ok(Prometheus { _program: program, finding })
}

/// A running Prometheus, stopped on drop.
struct Prometheus {
    _program: Started,
    /// Discovers targets, as Debian's Prometheus lacks Kubernetes discovery.
    finding: JoinHandle<()>,
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        self.finding.abort();
    }
}

fn targets_of(monitor: &DynamicObject, state: &Path) -> PathBuf {
    state.join(format!("targets-{}.json", monitor.name_any()))
}

fn job(monitor: &DynamicObject, state: &Path) -> Value {
    json!({
        "job_name": format!("{}/{}", monitor.namespace().unwrap_or_default(), monitor.name_any()),
        "honor_labels": monitor.data["spec"]["endpoints"][0]["honorLabels"] == true,
        "file_sd_configs": [{ "files": [targets_of(monitor, state)] }],
    })
}

/// Returns a monitor's targets, with the Prometheus operator labels that the charts need.
async fn targets(client: &Client, monitor: &DynamicObject) -> Result<Vec<Value>> {
    let (spec, namespace) = (&monitor.data["spec"], monitor.namespace().context("missing namespace")?);
    let selector = |labels: &Value| {
        let labels = labels.as_object().into_iter().flatten();
        labels
            .map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or_default()))
            .collect::<Vec<_>>()
            .join(",")
    };
    let mut request = selector(&spec["selector"]["matchLabels"]);
    let mut endpoint = &spec["podMetricsEndpoints"][0];
    let mut labels = json!({ "namespace": namespace });
    if endpoint.is_null() {
        endpoint = &spec["endpoints"][0];
        let services: Api<Service> = Api::namespaced(client.clone(), &namespace);
        let service =
            services.list(&ListParams::default().labels(&request)).await?.items.pop().context("unknown service")?;
        labels["job"] = service.name_any().into();
        request = selector(&serde_json::to_value(service.spec.context("the Service has no spec")?.selector)?);
    }
    for one in endpoint["relabelings"].as_array().into_iter().flatten() {
        labels[one["targetLabel"].as_str().context("missing target label")?] = one["replacement"].clone();
    }
    let pods: Api<Pod> = Api::namespaced(client.clone(), &namespace);
    let mut found = Vec::new();
    for pod in pods.list(&ListParams::default().labels(&request)).await? {
        let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
        let mut ports = containers.flat_map(|container| container.ports.iter().flatten());
        let port = ports.find(|port| port.name.as_deref() == endpoint["port"].as_str());
        if let Some((ip, port)) = pod.status.as_ref().and_then(|status| status.pod_ip.as_ref()).zip(port) {
            labels["pod"] = pod.name_any().into();
            found.push(json!({ "targets": [format!("{ip}:{}", port.container_port)], "labels": labels }));
        }
    }
    Ok(found)
}

/// Queries the Prometheus HTTP API.
fn query(path: &str) -> Result<Value> {
    let response = send_request(TcpStream::connect(PROMETHEUS)?, "GET", &format!("/api/v1/{path}"), &[], "")?;
    Ok(response.value()?["data"].take())
}

/// Checks that three members and the operator are scraped.
fn check_scrape_targets() -> Result<()> {
    let mut reported = query("targets")?;
    let targets = reported["activeTargets"].take();
    let targets = targets.as_array().context("a list")?;
    let silent: Vec<_> = targets.iter().filter(|target| target["health"] != "up").collect();
    ensure!(targets.len() == 4 && silent.is_empty(), "{} targets, of which these are down: {silent:?}", targets.len());
    Ok(())
}

/// Checks that all rules evaluate, and returns their number.
fn check_alert_rules() -> Result<usize> {
    let reported = query("rules")?;
    let groups = reported["groups"].as_array().context("a list")?;
    let rules: Vec<_> = groups.iter().filter_map(|group| group["rules"].as_array()).flatten().collect();
    let broken: Vec<_> = rules.iter().filter(|rule| rule["health"] != "ok").collect();
    ensure!(!rules.is_empty() && broken.is_empty(), "{broken:?}");
    Ok(rules.len())
}
