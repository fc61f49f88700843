//! Follows "Replace ZooKeeper or Consul" in `docs/kubernetes/protocols-without-operator.md`, with the chart
//! `tests/lab/curator`.
//!
//! Its program checks that its locks exclude each other, and that its sessions, election and cache survive.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use conclave_tests::drop_in::retry_until_ok;
use serde_json::json;

use super::{
    Release,
    fixed_size::{await_ready_members, issue_certificate},
    release::ADMIN,
    run,
};

const NAME: &str = "shop-zookeeper";
/// Flux adds such a suffix to a chart from an OCI repository.
const CHART_VERSION: &str = "1.0.0+4fda46fd8c4e";

pub(super) async fn replace_zookeeper(scenario: &Release, state: &Path) -> Result<()> {
    let release = &Release::new(&scenario.client, &scenario.namespace, NAME);
    release.appoint_admin().await?;
    store_certificates(release)?;
    let chart = pack_chart(state)?;

    fail_to_install(release, &chart)?;
    release.helm_as_admin(&format!("install shop {chart}")).context("second install")?;
    await_program(release, "ready").await?;
    run(&format!("helm test shop --namespace={}", release.namespace))?;
    use_consul_api(release)?;
    println!("        Curator and Consul's API work after a failed install");

    roll_back_broken_upgrade(release, &chart).await.context("rollback")?;
    release.helm_as_admin(&format!("upgrade shop {chart} --set=zookeeper.pod.annotations.restarted=once"))?;
    let restarted = release.kubectl("get pods --output=jsonpath={.items[*].metadata.annotations.restarted}")?;
    ensure!(restarted == "once once once", "not all members have restarted: {restarted:?}");

    // The program has the members' names, and this client uses the Service.
    let client = format!("org.apache.zookeeper.ZooKeeperMain -server {NAME}.{}.svc:2181", release.namespace);
    release.kubectl(&format!("exec recipes -- /opt/java/bin/java {client} create /restarted"))?;
    await_program(release, "passed").await
}

/// The CA is only in the trust bundle.
fn store_certificates(release: &Release) -> Result<()> {
    let files = issue_certificate(release)?;
    let leaf = json!({ "tls.crt": files["tls.crt"], "tls.key": files["tls.key"] });
    release.apply("Secret", "members", json!({ "stringData": leaf }))?;
    release.apply("Secret", "trust", json!({ "stringData": { "ca.crt": files["ca.crt"] } }))
}

fn pack_chart(state: &Path) -> Result<String> {
    let state = state.display();
    run(&format!("cp --recursive tests/lab/curator {state}"))?;
    run(&format!("helm package charts/conclave --version={CHART_VERSION} --destination={state}/curator/charts"))?;
    Ok(format!("{state}/curator"))
}

/// Leaves claims that can never be bound, for another number of members.
fn fail_to_install(release: &Release, chart: &str) -> Result<()> {
    let values = "--set=zookeeper.replicas=5,zookeeper.storage.storageClassName=mistyped,recipes=false";
    let as_admin = format!("--namespace={} --kube-as-user={ADMIN}", release.namespace);
    run(&format!("helm install shop {chart} {values} {as_admin}"))?;
    release.kubectl(&format!("wait pvc/data-{NAME}-4 --for=create --timeout=3m"))?;
    release.helm_as_admin("uninstall shop")
}

async fn roll_back_broken_upgrade(release: &Release, chart: &str) -> Result<()> {
    let values = "--set=zookeeper.image.tag=mistyped,zookeeper.image.pullPolicy=Never";
    run(&format!("helm upgrade shop {chart} {values} --namespace={}", release.namespace))?;
    release.await_output("get pods --output=jsonpath={..image}", |images| images.contains("mistyped")).await?;

    release.helm_as_admin("rollback shop")?;
    await_ready_members(release, 3).await
}

fn use_consul_api(release: &Release) -> Result<()> {
    let curl = format!("curl --silent --show-error --max-time 30 {}:8500/v1/kv/greeting", release.address_of(NAME)?);
    let login = "--header X-Consul-Token:root:of-root";
    retry_until_ok(|| run(&format!("{curl} {login} --fail --request PUT --data hello")))?;

    let value = run(&format!("{curl}?raw {login}"))?;
    ensure!(value == "hello", "the key holds {value:?}");
    let status = run(&format!("{curl} --output /dev/null --write-out %{{http_code}}"))?;
    ensure!(status == "403", "a caller without a token gets status {status}");
    Ok(())
}

async fn await_program(release: &Release, line: &str) -> Result<()> {
    release.await_output("logs recipes", |log| log.lines().any(|printed| printed == line)).await.map(drop)
}
