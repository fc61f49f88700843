//! The alternatives in `docs/kubernetes/examples.md`: a Pod without the join policy, CoreDNS, and a certificate.
//!
//! Kubernetes' shortest token lasts ten minutes and is renewed after eight. Most of the steps run within that time.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use conclave_tests::{delay::delay, process::root};
use serde_json::json;

use super::{
    Release, api_server, install_operator,
    release::{CONCLAVE_IMAGE, EXAMPLE_IMAGE},
    run,
    token_holder::TokenHolder,
};
use crate::{backups, charts::restricted};

const EXAMPLES: &str = "docs/kubernetes/examples";
pub(super) const CONCLAVECTL: &str = "exec service/orders -- conclavectl";
pub(super) const WEB_LOCK: &str = "web-leader-web";

pub(super) async fn deploy(release: &Release, state: &Path) -> Result<()> {
    install_operator("conclave-operator", &["--set=delivery.enabled=true"])?;
    restricted(&release.client, "web").await?;
    run(&format!("kubectl annotate namespace web conclave.dev/accept-from={}/orders", release.namespace))?;
    backups::disk(&release.cluster, "backups").await?;
    let users = state.join("examples-values.yaml");
    fs::write(&users, manifest(release, "values.yaml")?)?;
    let files = format!("--values=conclave-cluster/values-production.yaml,{}", users.display());
    let values = json!({ "backup": { "place": { "claim": "backups" } } });
    release.install_chart("conclave-cluster", &values, &[&files, "--wait", "--timeout=10m"])?;
    forward_dns(release, state)?;

    let web = Release::new(&release.client, "web", "web");
    let outcome = run_applications(release, &web, state).await;
    outcome
        .with_context(|| web.kubectl("logs --selector=app=web --prefix --timestamps --tail=30").unwrap_or_default())?;
    run("kubectl delete namespace web --wait=false").map(drop)
}

async fn run_applications(release: &Release, web: &Release, state: &Path) -> Result<()> {
    web.apply_manifest(&manifest(release, "web-without-policy.yaml")?)?;
    web.kubectl("rollout status deployment/web --timeout=3m")?;
    ensure!(web.kubectl("get secrets --output=name")?.is_empty(), "the application has a Secret");
    let holder = TokenHolder::find(release, web).await?;

    // This comes before the outages, after which Kubernetes' controllers can take minutes to replace a Pod.
    hand_over_lock(release).await?;
    rotate_under_etcdctl(release, web).await?;
    holder.ensure_leads("a new CA").await?;

    let outage = async {
        delay(api_server::OUTAGE, "this is the length of the outage").await;
        Ok(())
    };
    api_server::without(release, state, outage).await?;
    holder.ensure_leads("a minute without the API server").await?;

    // A paused cluster gets no keys from the operator.
    release.cluster.change(json!({ "paused": true })).await?;
    release
        .await_output("get conclavecluster orders --output=jsonpath={.status}", |status| status.contains("`paused`"))
        .await?;
    api_server::change_signing_key(release, state).await?;
    holder.outlast_late_key().await?;

    holder.await_expiry_of_first_token().await?;
    let old_members = release.pod_uids().await?;
    run(&format!("kubectl-conclave restart orders --namespace={}", release.namespace))?;
    ensure!(release.pod_uids().await?.is_disjoint(&old_members), "a member was not restarted");
    holder.ensure_leads("its token's expiry and a rolling restart").await?;
    holder.revoke().await
}

/// Returns an example, for the lab's image and the cluster in the scenario's namespace.
fn manifest(release: &Release, file: &str) -> Result<String> {
    let text = fs::read_to_string(root().join(EXAMPLES).join(file))?;
    Ok(text.replace("CONCLAVE_IMAGE", CONCLAVE_IMAGE).replace("shop", &release.namespace))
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
    release.apply_manifest(&manifest(release, "scheduler.yaml")?)?;
    let (first, old_token) = sole_leader(release).await?;
    release.kubectl(&format!("delete pod {first}"))?;
    let (_, new_token) = sole_leader(release).await?;
    ensure!(new_token > old_token, "the token {new_token} follows {old_token}");
    Ok(())
}

/// Waits until one Pod leads and the other waits. Returns the leader and its fencing token.
async fn sole_leader(release: &Release) -> Result<(String, u64)> {
    let queue = format!("{CONCLAVECTL} get scheduler-{}/ --prefix --keys-only", release.namespace);
    release.await_output(&queue, |keys| keys.split_whitespace().count() == 2).await?;
    let logs = release.await_output("logs --selector=app=scheduler --prefix", |logs| logs.contains("leading")).await?;
    let leaders: Vec<_> = logs.lines().filter_map(|line| line.split_once("leading with fencing token ")).collect();
    ensure!(leaders.len() == 1, "not one leader: {logs}");

    let (prefix, token) = leaders[0];
    Ok((prefix.split('/').nth(1).context("no Pod in the prefix")?.to_owned(), token.parse()?))
}

/// Checks that etcd's own client works with a delivered Secret, before and after a new CA has renewed it.
async fn rotate_under_etcdctl(release: &Release, web: &Release) -> Result<()> {
    let namespace = &release.namespace;
    release.kubectl(r#"patch conclaveuser web --type=merge --patch={"spec":{"secretNamespaces":["web"]}}"#)?;
    let pod = json!({ "spec": {
        "securityContext": { "runAsNonRoot": true, "seccompProfile": { "type": "RuntimeDefault" } },
        "containers": [{
            "name": "etcdctl", "image": EXAMPLE_IMAGE, "command": ["sleep", "3600"],
            "securityContext": { "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } },
            "volumeMounts": [{ "name": "tls", "mountPath": "/tls" }],
        }],
        "volumes": [{ "name": "tls", "secret": { "secretName": "orders-user-web" } }],
    } });
    web.apply("Pod", "etcdctl", pod)?;
    web.kubectl("wait pod/etcdctl --for=condition=Ready --timeout=3m")?;

    let files = "--cacert=/tls/ca.crt --cert=/tls/tls.crt --key=/tls/tls.key";
    let list = format!(
        "exec etcdctl -- etcdctl --endpoints=https://orders.{namespace}.svc:2379 {files} get web-web/ --prefix"
    );
    let certificate = || web.kubectl(r"get secret orders-user-web --output=jsonpath={.data.tls\.crt}");
    let instances = web.kubectl(&list)?;
    let old_certificate = certificate()?;
    ensure!(instances.contains(":8080"), "etcdctl finds {instances}");

    run(&format!("kubectl-conclave rotate-authority orders --client-seconds=20 --namespace={namespace}"))?;
    web.await_output("get configmap orders-ca --output=yaml", |bundle| bundle.matches("BEGIN CERT").count() == 1)
        .await?;
    ensure!(certificate()? != old_certificate, "the copy was not renewed");
    ensure!(web.kubectl(&list)? == instances, "etcdctl finds other instances");
    Ok(())
}
