//! Follows `docs/kubernetes/examples.md`. The scenario issues the certificates that cert-manager would.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use base64::{Engine, engine::general_purpose::STANDARD};
use conclave_tests::process::root;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use serde_json::json;

use super::{Release, release::EXAMPLE_IMAGE, run};
use crate::{backups, charts::restricted};

const EXAMPLES: &str = "docs/kubernetes/examples";
/// Long enough for two Pods to start and register.
const FIRST_CERTIFICATE_LIFETIME: Duration = Duration::from_secs(75);
const CONCLAVECTL: &str = "exec service/orders -- conclavectl";

pub(super) async fn deploy(release: &Release, state: &Path) -> Result<()> {
    backups::disk(&release.cluster, "backups").await?;
    let files = format!("--values=conclave-cluster/values-production.yaml,../{EXAMPLES}/values.yaml");
    let values = json!({ "backup": { "place": { "claim": "backups" } } });
    release.install_chart("conclave-cluster", &values, &[&files, "--wait", "--timeout=10m"])?;
    forward_dns(release, state)?;

    hand_over_lock(release).await?;
    outlive_certificate(release).await
}

/// Returns an example's Deployment, for the cluster in the scenario's namespace.
fn deployment(release: &Release, file: &str) -> Result<String> {
    let manifests = fs::read_to_string(root().join(EXAMPLES).join(file))?;
    let first = manifests.split("\n---\n").next().context("no manifest")?;
    Ok(first.replace("conclave-example", EXAMPLE_IMAGE).replace("shop", &release.namespace))
}

fn forward_dns(release: &Release, state: &Path) -> Result<()> {
    let file = state.join("Corefile");
    let settings = fs::read_to_string(&file)?;
    let bind = settings.lines().find(|line| line.contains("bind")).context("CoreDNS has no address")?;
    fs::write(
        &file,
        format!("{settings}conclave:53 {{\n{bind}\nforward . {}\n}}\n", release.address_of("orders-dns")?),
    )?;
    run(&format!("kill -USR1 {}", fs::read_to_string(state.join("pids/coredns"))?)).map(drop)
}

async fn hand_over_lock(release: &Release) -> Result<()> {
    release.apply_manifest(&deployment(release, "scheduler.yaml")?)?;
    let (first, old_token) = sole_leader(release).await?;
    release.kubectl(&format!("delete pod {first}"))?;
    let (_, new_token) = sole_leader(release).await?;
    ensure!(new_token > old_token, "the token {new_token} follows {old_token}");
    Ok(())
}

/// Waits until one Pod leads and the other waits. Returns the leader and its fencing token.
async fn sole_leader(release: &Release) -> Result<(String, u64)> {
    let queue = format!("{CONCLAVECTL} get scheduler/ --prefix --keys-only");
    release.await_output(&queue, |keys| keys.split_whitespace().count() == 2).await?;
    let logs = release.await_output("logs --selector=app=scheduler --prefix", |logs| logs.contains("leading")).await?;
    let leaders: Vec<_> = logs.lines().filter_map(|line| line.split_once("leading with fencing token ")).collect();
    ensure!(leaders.len() == 1, "not one leader: {logs}");

    let (prefix, token) = leaders[0];
    Ok((prefix.split('/').nth(1).context("no Pod in the prefix")?.to_owned(), token.parse()?))
}

async fn outlive_certificate(release: &Release) -> Result<()> {
    restricted(&release.client, "web").await?;
    let web = Release::new(&release.client, "web", "web");
    let expiry = SystemTime::now() + FIRST_CERTIFICATE_LIFETIME;
    issue_certificate(release, &web, expiry)?;
    web.apply_manifest(&deployment(release, "web.yaml")?)?;
    web.kubectl("rollout status deployment/web --timeout=3m")?;
    await_dns(release, &web).await?;

    // Open connections outlive a certificate, and a registration outlives its connection. So end both.
    issue_certificate(release, &web, expiry + Duration::from_secs(3_600))?;
    release.until("to see the certificate expire", async || Ok(SystemTime::now() > expiry)).await?;
    run(&format!("kubectl-conclave restart orders --namespace={}", release.namespace))?;
    release.reports("Serving").await?;
    let listed = release.kubectl(&format!("{CONCLAVECTL} get web/ --prefix --write-out=json"))?;
    let instances: serde_json::Value = serde_json::from_str(&listed)?;
    for instance in instances["kvs"].as_array().context("the registrations are gone")? {
        let lease = instance["lease"].as_i64().context("an instance has no lease")?;
        release.kubectl(&format!("{CONCLAVECTL} lease revoke {lease:x}"))?;
    }
    await_dns(release, &web).await?;
    let restarts = web.kubectl("get pods --output=jsonpath={..restartCount}")?;
    ensure!(restarts == "0 0", "the Pods restarted: {restarts}");

    web.kubectl("scale deployment/web --replicas=1")?;
    web.await_output("get pods --output=name", |pods| pods.lines().count() == 1).await?;
    await_dns(release, &web).await?;
    run("kubectl delete namespace web --wait=false").map(drop)
}

/// Waits until a Pod of the other example resolves the service to exactly the Pods of `web`.
async fn await_dns(release: &Release, web: &Release) -> Result<()> {
    let pods = web.kubectl("get pods --output=jsonpath={.items[*].status.podIP}")?;
    let expected: BTreeSet<_> = pods.split(' ').collect();
    let lists_pods =
        |hosts: &str| hosts.lines().filter_map(|line| line.split(' ').next()).collect::<BTreeSet<_>>() == expected;
    release.await_output("exec deployment/scheduler -- getent hosts web.service.conclave", lists_pods).await.map(drop)
}

fn issue_certificate(release: &Release, web: &Release, expiry: SystemTime) -> Result<()> {
    let authority = |extension: &str| {
        let encoded =
            release.kubectl(&format!(r"get secret orders-authority --output=jsonpath={{.data.tls\.{extension}}}"))?;
        anyhow::Ok(String::from_utf8(STANDARD.decode(encoded)?)?)
    };
    let trusted = authority("crt")?;
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, &trusted)?;
    let subject = run(&format!("openssl x509 -noout -subject -nameopt multiline -in {}", file.path().display()))?;
    let (_, name) = subject.split_once("= ").context("the CA has no name")?;
    let issuer = Issuer::new(named(name), KeyPair::from_pem(&authority("key")?)?);

    let mut params = named("web");
    params.not_after = expiry.into();
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate()?;
    let certificate = params.signed_by(&key, &issuer)?;
    let files = json!({ "ca.crt": trusted, "tls.crt": certificate.pem(), "tls.key": key.serialize_pem() });
    web.apply("Secret", "conclave-client", json!({ "stringData": files }))
}

fn named(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}
