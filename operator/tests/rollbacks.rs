//! Returning to an earlier spec gives the earlier behaviour, or a condition says why not.

use std::collections::BTreeSet;

use conclave_operator::{
    manifest::{self, Start},
    observe,
    plan::{ListedMember, OperationKind, Plan, Serial, Step, plan},
    report::record_auth,
    resource::{Auth, ConclaveCluster},
};
use kube::CustomResourceExt;
use kube::core::cel::validate_cel_update;
use serde_json::{Value, json};

use crate::{
    observing::{cluster, plain_cluster, stored},
    reporting::reported,
    situations::{id, member_list, operation, settled, step, voter, with},
};

/// `resources::cluster_updates_are_validated` shows that these cannot be changed in the first place.
const IMMUTABLE: [&str; 4] = ["bootstrap", "storage.storageClassName", "tls.mode", "tls.secrets"];
/// The parts of the spec whose fields are changed one at a time.
const SECTIONS: [&str; 10] =
    ["image", "storage", "tls", "server", "pod", "service", "update", "repair", "discovery", "zookeeper"];

/// Another value for every field that can be changed.
const CHANGES: &str = r#"
replicas: 5
readReplicas: 1
version: "0.5.0"
finalizeVersion: "0.4.1"
paused: true
hibernate: true
auth: Disabled
console: ReadOnly
rootPasswordSecret: {name: a, key: b}
image: {repository: a, tag: a, digest: a, pullPolicy: Always, pullSecrets: [{name: a}]}
storage: {size: 20Gi, whenDeleted: Delete, whenScaled: Retain, labels: {a: b}, annotations: {a: b}}
tls: {hosts: [a], clientCertificates: Optional, trustBundle: {name: a, key: b}}
server: {quotaBytes: 1, autoCompaction: 1h, heartbeatMs: 50, electionMs: 2000, maxRequestBytes: 1, logLevel: warn, extraArgs: ["--a"]}
pod:
  labels: {a: b}
  annotations: {a: b}
  resources: {limits: {memory: 256Mi}}
  nodeSelector: {a: b}
  affinity: {}
  tolerations: [{key: a}]
  topologySpreadConstraints: []
  priorityClassName: a
  serviceAccountName: a
  securityContext: {}
  env: [{name: A}]
  volumes: [{name: a}]
  volumeMounts: [{name: a, mountPath: /a}]
  sidecars: [{name: a}]
service:
  type: NodePort
  annotations: {a: b}
  labels: {a: b}
  loadBalancerSourceRanges: [10.0.0.0/8]
  ipFamilyPolicy: PreferDualStack
  ipFamilies: [IPv4]
update: {strategy: Supervised, minReadySeconds: 1}
repair: {replace: false, silentSeconds: 600}
discovery:
  dns: false
  dnsDomain: a
  dnsAllow: [10.0.0.0/8]
  httpSd: true
  consul: false
  xds: true
  plaintext: true
  anonymousUser: a
  healthCheckTargets: [10.0.0.0/8]
zookeeper: {enabled: false, plaintext: true, allowAnonymous: true, saslUsersSecret: {name: a, key: b}}
"#;

/// Returns the dotted name of every field in the CRD's spec, with a patch that changes it.
fn changes() -> Vec<(String, Value)> {
    let values: Value = serde_saphyr::from_str(CHANGES).unwrap();
    let schema = json!(ConclaveCluster::crd().spec.versions[0].schema);
    let mut changes = Vec::new();
    for (name, field) in schema["openAPIV3Schema"]["properties"]["spec"]["properties"].as_object().unwrap() {
        if SECTIONS.contains(&name.as_str()) {
            let fields = field["properties"].as_object().unwrap().keys();
            changes.extend(
                fields.map(|inner| (format!("{name}.{inner}"), json!({ name: { inner: values[name][inner] } }))),
            );
        } else {
            changes.push((name.clone(), json!({ name: values[name] })));
        }
    }
    changes.retain(|(name, _)| !IMMUTABLE.contains(&name.as_str()));
    changes
}

#[test]
fn every_change_can_be_undone_and_then_reaches_the_pods() {
    let spec = json!({
        "version": "0.4.1", "auth": "Enabled", "discovery": { "dns": true, "consul": true }, "zookeeper": { "enabled": true },
    });
    let earlier = stored(&cluster(&spec), &json!({}));
    let pod =
        |cluster: &ConclaveCluster| manifest::pod(cluster, Serial(1), &Start::Resume { cluster: None, member: None });
    let revision = |cluster: &ConclaveCluster| observe::desired(cluster).unwrap().revision();

    let mut all_changed = earlier.clone();
    let mut left_on_pods = BTreeSet::new();
    for (name, patch) in changes() {
        let changed = stored(&earlier, &json!({ "spec": patch }));
        assert_ne!(changed.spec, earlier.spec, "{name} needs a value in CHANGES");
        all_changed = stored(&all_changed, &json!({ "spec": patch }));
        if pod(&changed) != pod(&earlier) && revision(&changed) == revision(&earlier) {
            left_on_pods.insert(name);
        }
    }

    validate_cel_update(&earlier, &all_changed).unwrap();
    // The operator turns authentication on through the running members. Read replicas change only the spread
    // constraints, which have no effect on a running Pod.
    assert_eq!(left_on_pods, BTreeSet::from(["auth", "readReplicas"].map(str::to_owned)));
}

#[test]
fn authentication_that_outlives_its_spec_is_reported_until_a_user_decides() {
    let mut cluster = plain_cluster();
    for (auth, is_enabled, is_reported) in [
        (Auth::Unmanaged, false, false),
        (Auth::Enabled, true, false),
        (Auth::Unmanaged, true, true),
        (Auth::Unmanaged, true, true),
        (Auth::Disabled, false, false),
        // A user turns it on by hand, so the next rollback does give the earlier behaviour.
        (Auth::Unmanaged, true, false),
        (Auth::Enabled, true, false),
        (Auth::Unmanaged, true, false),
    ] {
        cluster.spec.auth = auth;
        let mut status = cluster.status.clone().unwrap_or_default();
        let problem = record_auth(&mut status, &cluster, is_enabled);
        assert_eq!(problem.is_some_and(|problem| problem.needs_user), is_reported, "{auth:?}");
        cluster.status = Some(status);
    }
}

#[test]
fn a_lower_disk_size_is_explained_and_shrinks_no_member() {
    let mut observed = with(settled(3), |observed| observed.desired.disk_bytes = 4);
    assert_eq!(plan(&observed), Plan::Settled);
    assert_eq!(reported(&observed, "StorageReady").reason, "DisksLarger");

    observed.desired.replicas = 5;
    operation(&mut observed, OperationKind::Add { serial: Serial(4), replaces: None });
    member_list(&mut observed).members.insert(id(4), ListedMember { voter: false, started: false, ..voter(4) });
    assert_eq!(step(&observed), Step::CreateDisk { serial: Serial(4), bytes: 8, read_replica: false, seed: false });
}

#[test]
fn a_completed_restore_can_leave_the_spec_and_return() {
    for (restored, skipped) in [(false, false), (true, false), (false, true)] {
        let progress = json!({ "form": 1, "nextSerial": 1 });
        let status = json!({ "status": { "progress": progress, "restored": restored, "restoreSkipped": skipped } });
        let plain = stored(&plain_cluster(), &status);
        let restoring =
            stored(&plain, &json!({ "spec": { "bootstrap": { "restore": { "place": { "claim": "a" } } } } }));
        assert_eq!(validate_cel_update(&plain, &restoring).is_ok(), restored || skipped);
        assert_eq!(validate_cel_update(&restoring, &plain).is_ok(), restored || skipped);
    }
}
