//! Optional features, reached through their Services.

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    process::Command,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::TIMEOUT,
    drop_in::{Started, retry_until_ok},
    process::{free_ports, root},
};
use kube::ResourceExt;
use serde_json::json;

use super::{Release, run, writer::Writer};
use crate::pauses::Step;

pub(super) async fn read_replicas(release: &Release) -> Result<()> {
    release.install(&json!({})).await?;
    let (voters, disks, cluster) = (release.pod_uids().await?, release.disks()?, &release.cluster);
    let writer = Writer::start(release.target()).await?;
    release.install(&json!({ "readReplicas": 2 })).await?;
    release.target_of("orders-read").verify(&writer.progress().await?).await?;
    let budgeted = release.kubectl("get pdb orders --output=jsonpath={.status.currentHealthy}")?;
    ensure!(budgeted == "3", "the disruption budget counts {budgeted} Pods");
    writer.end_step(Step::Planned, "replicas are added").await?;

    release.kubectl("delete pvc/orders-3 pod/orders-3")?;
    let names = async || anyhow::Ok(cluster.members().await?.iter().map(ResourceExt::name_any).collect::<Vec<_>>());
    release.until("to replace a replica", async || Ok(names().await?.contains(&"orders-5".to_owned()))).await?;
    release.reports("Serving").await?;
    ensure!(cluster.get().await?.status.and_then(|status| status.read_replicas) == Some(2), "a replica is missing");
    release.target_of("orders-read").verify(&writer.progress().await?).await?;
    writer.end_step(Step::Failure, "a replica loses its disk").await?;

    release.install(&json!({})).await?;
    release.kubectl("wait service/orders-read pvc/orders-4 pvc/orders-5 --for=delete --timeout=2m")?;
    ensure!(release.pod_uids().await? == voters && release.disks()? == disks, "a voter was restarted or replaced");
    writer.end_step(Step::Planned, "replicas are removed").await?;
    writer.finish().await
}

pub(super) async fn front_ends(release: &Release, state: &Path) -> Result<()> {
    release.secret("zookeeper", &json!({ "users": "kafka:secret\n" }))?;
    let discovery = json!({
        "dns": true, "httpSd": true, "consul": true, "xds": true, "healthCheckTargets": ["10.244.0.0/16", "fd00:244::/32"],
    });
    let values = json!({
        "replicas": 1, "tls": { "mode": "Disabled" }, "console": "ReadOnly", "discovery": discovery,
        "zookeeper": { "enabled": true, "saslUsersSecret": { "name": "zookeeper", "key": "users" } },
    });
    release.install(&values).await?;
    let service_ip = release.address_of("orders")?.parse()?;
    let at = |port| SocketAddr::new(service_ip, port);
    let curl = |arguments: &str| {
        retry_until_ok(|| run(&format!("curl --silent --show-error --fail --max-time 10 {arguments}")))
    };
    // The operator's Pod is the instance. DNS lists it only after the health check has passed.
    let ip = run("kubectl get pods --namespace=conclave-system --output=jsonpath={.items[0].status.podIP}")?;
    let check = json!({ "TCP": SocketAddr::new(ip.parse()?, 8080).to_string(), "Interval": "1s" });
    let instance = json!({ "Name": "web", "Address": ip, "Port": 8080, "Check": check });
    curl(&format!("--request PUT --data {instance} {}/v1/agent/service/register", at(8500)))?;
    resolve_through_coredns(state, &release.address_of("orders-dns")?, &ip)?;
    ensure!(curl(&format!("{}/sd/prometheus", at(2379)))?.contains(&ip), "Prometheus would not find the instance");
    ensure!(curl(&format!("{}/ui/", at(2379)))?.contains("<html"), "no console");
    TcpStream::connect(at(18_000)).context("no xDS port")?;
    let (mut zookeeper, mut reply) = (TcpStream::connect(at(2181))?, [0; 4]);
    zookeeper.set_read_timeout(Some(TIMEOUT))?;
    zookeeper.write_all(b"ruok")?;
    zookeeper.read_exact(&mut reply)?;
    ensure!(&reply == b"imok", "{reply:?}");
    Ok(())
}

/// Runs CoreDNS with the server block from the manual.
fn resolve_through_coredns(state: &Path, service_ip: &str, expected: &str) -> Result<()> {
    let guide = fs::read_to_string(root().join("docs/kubernetes/protocols.md"))?;
    let block = guide.split("\n\n").find(|block| block.contains("conclave:53 {")).context("no recipe")?;
    let (port, file) = (free_ports()?.0.port(), state.join("Corefile.forward"));
    fs::write(&file, block.replace(":53", &format!(":{port}")).replace("CLUSTER_IP", service_ip))?;
    let mut command = Command::new("coredns");
    command.arg("-conf").arg(file);
    let _coredns = Started::new(command)?;
    let record = if expected.contains(':') { "AAAA" } else { "A" };
    for transport in ["+notcp", "+tcp"] {
        retry_until_ok(|| {
            let answer = run(&format!("dig @127.0.0.1 -p {port} +short {transport} web.service.conclave {record}"))?;
            ensure!(answer == expected, "the answer with {transport} is {answer:?}");
            Ok(())
        })?;
    }
    Ok(())
}
