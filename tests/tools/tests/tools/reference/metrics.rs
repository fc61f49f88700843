//! The metric reference, from the metrics that members, the gRPC proxy, the operator and the sync export.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    process::Command,
};

use anyhow::{Result, ensure};
use conclave_operator::metrics::{Health, Metrics, ScheduleHealth};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    consul::Ports,
    drop_in::Started,
    http1::get,
    issuer::Issuer,
    process::{Kind, free_ports},
    secured::{TestCerts, secure},
};
use conclave_wire::etcdserverpb as pb;

use super::{check_page, inline, section};

/// Families that appear only after an event, possibly later than the response that reports it.
const LATE: [&str; 9] = [
    "etcd_cluster_version",
    "etcd_debugging_mvcc_watcher_total",
    "etcd_debugging_server_alarms",
    "etcd_network_peer_round_trip_time_seconds",
    "etcd_server_apply_duration_seconds",
    "etcd_server_client_requests_total",
    "etcd_server_range_duration_seconds",
    "etcd_server_request_duration_seconds",
    "grpc_server_handling_seconds",
];

fn describe(heading: &str, exposition: &str) -> String {
    let mut rows = BTreeMap::new();
    for family in exposition.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (name, help) = lines.next().and_then(|line| line.split_once(' ')).unwrap_or_default();
        let kind = lines.next().and_then(|line| line.rsplit(' ').next()).unwrap_or_default();
        let pairs = lines.filter_map(|sample| sample.split_once('{')).flat_map(|(_, labels)| labels.split("\","));
        let labels: BTreeSet<_> = pairs.filter_map(|pair| Some(pair.split_once('=')?.0)).collect();
        let labels: Vec<_> = labels.iter().filter(|label| **label != "le").map(|label| format!("`{label}`")).collect();
        rows.insert(name, [format!("`{name}`"), kind.to_owned(), labels.join(", "), inline(help)]);
    }
    section(heading, "", ["Metric", "Type", "Labels", "Description"], rows.into_values().collect())
}

async fn scrape(address: SocketAddr, path: &str, required: &[&str]) -> Result<String> {
    eventually("complete metrics", async || {
        let (_, text) = get(address, path)?;
        let missing = required.iter().find(|name| !text.contains(&format!("# HELP {name} ")));
        ensure!(missing.is_none(), "{missing:?} is missing");
        Ok(text)
    })
    .await
}

async fn member_metrics(address: SocketAddr) -> Result<String> {
    eventually("a read and an alarm", async || {
        let mut client = Client::connect(&format!("http://{address}")).await?;
        client.kv.range(pb::RangeRequest { key: "a".into(), ..Default::default() }).await?;
        client.kv.delete_range(pb::DeleteRangeRequest { key: "a".into(), ..Default::default() }).await?;
        let (action, alarm) = (pb::alarm_request::AlarmAction::Activate.into(), pb::AlarmType::Nospace.into());
        Ok(client.maintenance.alarm(pb::AlarmRequest { action, member_id: 1, alarm }).await?)
    })
    .await?;
    scrape(address, "/metrics", &LATE).await
}

/// Scrapes a member with TLS, an audit log, health checks, a token issuer and the discovery front ends.
async fn optional_metrics() -> Result<String> {
    let (certificates, (address, _)) = (TestCerts::new()?, free_ports()?);
    let mut flags = certificates.flags("", &certificates.good, false);
    flags.push(format!("--listen-metrics-urls=http://{address}"));
    flags.push(format!("--listen-xds-urls=http://{}", free_ports()?.0));
    flags.extend(["--audit-log=stderr", "--health-checks-targets=127.0.0.1/32"].map(str::to_owned));
    flags.push("--listen-zookeeper-urls=zk://127.0.0.1:0".to_owned());
    flags.extend(Ports::free()?.flags());
    flags.push("--enable-http-sd".to_owned());
    let issuer = Issuer::new();
    flags.push(issuer.flag());
    let _server = secure(Kind::Conclave, flags)?;
    scrape(address, "/metrics", &["conclave_tls_certificate_not_after_seconds"]).await
}

async fn proxy_metrics(member: SocketAddr) -> Result<String> {
    let (mut command, (address, _)) = (Command::new(Kind::Conclave.program()?), free_ports()?);
    command.args(["grpc-proxy", "start", &format!("--endpoints={member}"), &format!("--listen-addr={address}")]);
    command.arg(format!("--advertise-client-url={address}"));
    let _proxy = Started::new(command)?;
    scrape(address, "/proxy/metrics", &["etcd_grpc_proxy_cache_hits_total"]).await
}

fn operator_metrics() -> Result<String> {
    let (metrics, conditions) = (Metrics::default(), [("Ready".to_owned(), true)].into());
    metrics.record_step("step");
    metrics.set_health("namespace", "cluster", Health { conditions, ..Health::default() });
    metrics.set_schedule("namespace", "schedule", Some(ScheduleHealth::default()));
    Ok(metrics.text()?)
}

fn sync_metrics() -> Result<String> {
    let metrics = conclave_operator::sync::Metrics::default();
    let _leading = metrics.lead();
    Ok(metrics.text()?)
}

#[tokio::test]
async fn the_metric_reference_is_current() -> Result<()> {
    let cluster = Cluster::unproxied(Kind::Conclave, 2, vec!["--metrics=extensive".to_owned()])?;
    let member = cluster.members[0].client;
    let sections = [
        describe("## Member", &(optional_metrics().await? + &member_metrics(member).await?)),
        describe("## gRPC proxy", &proxy_metrics(member).await?),
        describe("## Operator", &operator_metrics()?),
        describe("## Sync", &sync_metrics()?),
    ];
    check_page("docs/reference/metrics.md", &sections.concat())
}
