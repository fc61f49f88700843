//! Installs the operator and a cluster with Helm, using only the chart's permissions.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_operator::{
    manifest::disk_bytes,
    resource::{Compact, Phase, RotateAuthority, Task},
};
use conclave_tests::process::root;
use k8s_openapi::api::{
    core::v1::{Namespace, PersistentVolumeClaim},
    rbac::v1::{ClusterRole, PolicyRule, Role},
};
use kube::{
    Api, Client,
    api::{ListParams, Patch, PatchParams},
};
use serde_json::{Value, json};

use super::{TestCluster, backups, users};

const BOUND: Duration = Duration::from_secs(300);
pub(super) const OPERATOR: &str = "conclave-system";
/// The operator reconciles every cluster at least twice during this many lease renewals.
const RENEWALS: usize = 12;

/// Group, resource and verb.
type Permission = (String, String, String);

pub(super) fn helm(arguments: &[&str]) -> Result<()> {
    let output = Command::new("helm").args(arguments).current_dir(root().join("charts")).output()?;
    ensure!(output.status.success(), "helm {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Installs a cluster, exercises every permission, and uninstalls it.
///
/// # Errors
/// Fails if a step fails, or a permission is missing or unused.
pub(crate) async fn install(client: &Client, state: &Path) -> Result<()> {
    for namespace in [OPERATOR, "shop"] {
        restricted(client, namespace).await?;
    }
    let started = Instant::now();
    helm(&["install", "conclave", "conclave-operator", "--namespace", OPERATOR, "--wait"])?;
    let settings =
        ["--wait", "--set=storage.whenDeleted=Delete", "--set=pod.resources.requests.cpu=50m", "--set=readReplicas=1"];
    helm(&[&["install", "books", "conclave-cluster", "--namespace", "shop"], &settings[..]].concat())?;
    let subject = TestCluster::new(client, "shop", "books");
    subject.settled(BOUND).await?;
    println!("{:>6.1} s  from two `helm install` to three members", started.elapsed().as_secs_f32());
    helm(&["test", "books", "--namespace", "shop"])?;

    let before = log(state)?;
    let mut ticker = tokio::time::interval(Duration::from_millis(200));
    while renewals(&log(state)?) < renewals(&before) + RENEWALS {
        ensure!(started.elapsed() < BOUND, "the operator does not renew its lease");
        ticker.tick().await;
    }
    let since = writes(&log(state)?).split_off(writes(&before).len());
    ensure!(since.is_empty(), "writes for an idle cluster: {since:?}");

    let task = Task::RotateAuthority(RotateAuthority { client_seconds: 10 });
    let rotated = subject.order("another-authority", task, BOUND).await?;
    ensure!(rotated == Phase::Succeeded, "the CA rotation is {rotated:?}");
    helm(&["test", "books", "--namespace", "shop"])?;
    let needless = subject.recover("nobody-is-lost", "books-1").await?;
    ensure!(needless == Phase::Rejected, "a majority is available, but the recovery is {needless:?}");
    subject.send_request("forget", Task::Compact(Compact { revision: None }), Some(0)).await?;
    subject
        .until("to delete finished operations", BOUND, async |_| {
            subject.operations.get_opt("forget").await.ok()?.is_none().then_some(())
        })
        .await?;
    resize(&subject).await?;
    orphan_pod(&subject).await?;
    users::check_user_lifecycle(client, "shop", &subject).await?;
    // Authentication is now on, so backups need permissions too.
    backups::schedule(client, "shop", &subject).await?;
    subject.change(json!({ "replicas": 1, "readReplicas": 0, "storage": { "size": "9Gi" } })).await?;
    subject.settled(BOUND).await?;
    let claims = ListParams::default().labels("conclave.dev/cluster=books");
    subject
        .until("to have a larger disk", BOUND, async |_| {
            let claims = subject.claims.list(&claims).await.ok()?;
            let has = |claim: &PersistentVolumeClaim| {
                claim.status.as_ref()?.capacity.as_ref()?.get("storage").and_then(disk_bytes)
            };
            claims.iter().all(|claim| has(claim) == Some(9 << 30)).then_some(())
        })
        .await?;
    helm(&["uninstall", "books", "--namespace", "shop"])?;
    let disks = ListParams::default().labels("conclave.dev/cluster=books");
    while !subject.claims.list(&disks).await?.items.is_empty() {
        ensure!(started.elapsed() < 2 * BOUND, "the disks were not deleted");
        ticker.tick().await;
    }
    check_permissions(client, state).await?;
    helm(&["uninstall", "conclave", "--namespace", OPERATOR])
}

/// Changes the members' resources and checks that every server restarts with them.
async fn resize(subject: &TestCluster) -> Result<()> {
    let pods = async || {
        let pods = subject.members().await?.into_iter();
        anyhow::Ok(
            pods.map(|pod| (pod.metadata.uid, pod.spec.map(|spec| spec.containers[0].resources.clone())))
                .collect::<Vec<_>>(),
        )
    };
    let before = pods().await?;
    subject.change(json!({ "pod": { "resources": { "requests": { "cpu": "60m" } } } })).await?;
    subject.settled(BOUND).await?;
    let after = pods().await?;
    let are_new = before.iter().zip(&after).all(|((before, old), (after, new))| before != after && old != new);
    ensure!(are_new, "Pods were not replaced with the new resources: {after:?}");
    Ok(())
}

/// Removes a Pod's owner, as restore tools do, and waits for the operator to adopt the Pod.
async fn orphan_pod(subject: &TestCluster) -> Result<()> {
    let name = subject.leader().await?;
    let change = Patch::Merge(json!({ "metadata": { "ownerReferences": null } }));
    subject.pods.patch(&name, &PatchParams::default(), &change).await?;
    let owners = async || subject.pods.get(&name).await.ok()?.metadata.owner_references;
    subject.until("to adopt its Pod", BOUND, async |_| owners().await.map(drop)).await?;
    Ok(())
}

/// Creates a namespace that enforces the `restricted` Pod Security profile.
pub(super) async fn restricted(client: &Client, name: &str) -> Result<()> {
    let namespace: Namespace = serde_json::from_value(json!({
        "metadata": { "name": name, "labels": { "pod-security.kubernetes.io/enforce": "restricted" } },
    }))?;
    Api::<Namespace>::all(client.clone()).patch(name, &PatchParams::apply("lab"), &Patch::Apply(&namespace)).await?;
    Ok(())
}

/// Reads the audit log of the operator's requests.
fn log(state: &Path) -> Result<Vec<Value>> {
    let text = fs::read_to_string(state.join("logs/audit.jsonl"))?;
    text.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
}

fn right(call: &Value) -> Option<Permission> {
    let object = &call["objectRef"];
    let (resource, sub) = (object["resource"].as_str()?, object["subresource"].as_str());
    let resource = sub.map_or_else(|| resource.to_owned(), |sub| format!("{resource}/{sub}"));
    Some((object["apiGroup"].as_str().unwrap_or_default().to_owned(), resource, call["verb"].as_str()?.to_owned()))
}

fn renewals(log: &[Value]) -> usize {
    log.iter().filter_map(right).filter(|(_, resource, verb)| resource == "leases" && verb == "update").count()
}

/// Returns all writes except lease renewals.
fn writes(log: &[Value]) -> Vec<Permission> {
    let writes = ["create", "update", "patch", "delete"];
    let calls = log.iter().filter_map(right);
    calls.filter(|(_, resource, verb)| resource != "leases" && writes.contains(&verb.as_str())).collect()
}

/// Checks that no request was denied and every permission was used.
async fn check_permissions(client: &Client, state: &Path) -> Result<()> {
    let log = log(state)?;
    let rejected: BTreeSet<_> =
        log.iter().filter(|call| call["responseStatus"]["code"] == 403).filter_map(right).collect();
    ensure!(rejected.is_empty(), "refused: {rejected:?}");
    let mut used: BTreeSet<_> = log.iter().filter_map(right).collect();
    // Applying a new object needs both `patch` and `create`.
    let created = log.iter().filter(|call| call["verb"] == "patch" && call["responseStatus"]["code"] == 201);
    used.extend(created.filter_map(right).map(|(group, resource, _)| (group, resource, "create".to_owned())));
    // No request shows this one: admission requires it for changing the owner of the CA.
    used.insert((String::new(), "secrets".to_owned(), "delete".to_owned()));
    let mut granted = BTreeSet::new();
    let clusterwide: Api<ClusterRole> = Api::all(client.clone());
    for name in ["conclave-operator", "conclave-operator-nodes"] {
        granted.extend(expand_rules(clusterwide.get(name).await?.rules)?);
    }
    let lease: Api<Role> = Api::namespaced(client.clone(), OPERATOR);
    granted.extend(expand_rules(lease.get("conclave-operator-lease").await?.rules)?);
    let unused: Vec<_> = granted.difference(&used).collect();
    ensure!(unused.is_empty(), "permissions granted but never used: {unused:?}");
    println!("        {} permissions, all used", granted.len());
    Ok(())
}

fn expand_rules(rules: Option<Vec<PolicyRule>>) -> Result<BTreeSet<Permission>> {
    let mut permissions = BTreeSet::new();
    for rule in rules.context("the role has no rules")? {
        for group in rule.api_groups.iter().flatten() {
            for resource in rule.resources.iter().flatten() {
                permissions.extend(rule.verbs.iter().map(|verb| (group.clone(), resource.clone(), verb.clone())));
            }
        }
    }
    Ok(permissions)
}
