//! Settings that adapt a cluster to its Kubernetes installation.

use conclave_operator::{
    manifest::{self, Names, Start},
    plan::{ClusterId, Serial},
    resource::{ConclaveBackupSchedule, ConclaveCluster, PodTemplate},
};
use k8s_openapi::api::core::v1::Pod;
use kube::core::cel::validate_cel;
use serde_json::{Value, json};

use crate::manifests::{backup, cluster};

fn with(field: &str, value: &Value) -> ConclaveCluster {
    cluster(&json!({ "version": "0.4.1", field: value }))
}

fn seed(cluster: &ConclaveCluster) -> Pod {
    manifest::pod(cluster, Serial(0), &Start::Bootstrap { token: 1 })
}

#[track_caller]
fn assert_arg(container: &Value, arg: &str) {
    assert!(container["args"].as_array().unwrap().contains(&json!(arg)), "{arg} is not in {container}");
}

#[test]
fn only_objects_made_for_this_cluster_name_are_owned() {
    let cluster = with("replicas", &json!(3));
    let labels = manifest::clients(&cluster).metadata.labels;
    let owner =
        |kind, name| json!([{ "apiVersion": "v1", "kind": kind, "name": name, "uid": "old", "controller": true }]);
    for (meta, is_owned) in [
        (json!({}), false),
        (json!({ "labels": { "conclave.dev/cluster": "orders" } }), false),
        (json!({ "labels": labels }), true),
        (json!({ "labels": labels, "ownerReferences": owner("Application", "orders") }), false),
        (json!({ "ownerReferences": owner("ConclaveCluster", "books") }), false),
        (json!({ "ownerReferences": owner("ConclaveCluster", "orders") }), true),
    ] {
        assert_eq!(Names::of(&cluster).owns(&serde_json::from_value(meta.clone()).unwrap()), is_owned, "{meta}");
    }
}

#[test]
fn any_user_id_can_read_the_certificates() {
    for (context, mode) in [(Value::Null, 0o444), (json!({ "runAsUser": 7 }), 0o444), (json!({ "fsGroup": 8 }), 0o440)]
    {
        let cluster = with("pod", &json!({ "securityContext": context }));
        let mut pod = seed(&cluster);
        manifest::omit_default_ids(&cluster, &mut pod);
        let spec = json!(pod.spec);
        for id in ["runAsUser", "runAsGroup", "fsGroup"] {
            assert_eq!(spec["securityContext"][id], context[id]);
        }
        assert_eq!(spec["securityContext"]["runAsNonRoot"], true);
        assert_eq!(spec["volumes"][1]["secret"]["defaultMode"], mode);
    }
}

#[test]
fn a_trust_bundle_reaches_members_and_backups_through_a_rollout() {
    let secrets = json!({ "members": "members", "client": "client" });
    let before = with("tls", &json!({ "mode": "Secrets", "secrets": secrets }));
    let mut cluster =
        with("tls", &json!({ "mode": "Secrets", "secrets": secrets, "trustBundle": { "name": "cas", "key": "pem" } }));
    validate_cel(&cluster).unwrap();
    assert!(validate_cel(&with("tls", &json!({ "trustBundle": { "name": "cas", "key": "pem" } }))).is_err());

    let mut member = seed(&cluster);
    manifest::omit_default_ids(&cluster, &mut member);
    let of_member = &json!(member.spec)["volumes"][1]["projected"];
    let backup = manifest::backup(&cluster, &backup(&json!({ "claim": "b" }), &Value::Null), 1);
    let bundle = json!({ "name": "cas", "items": [{ "key": "pem", "path": "ca.crt" }] });
    assert_eq!(of_member["sources"][1]["secret"], bundle);
    assert_eq!(of_member["defaultMode"], 0o444);
    assert_eq!(json!(backup.spec)["volumes"][0]["projected"]["sources"][1]["secret"], bundle);

    assert_ne!(manifest::template(&cluster), manifest::template(&before));
    cluster.status.get_or_insert_default().working_template = Some(PodTemplate::of(&before.spec));
    assert_eq!(cluster.with_working_template().unwrap().spec, before.spec);
}

#[test]
fn ip_families_reach_both_services_and_the_listeners() {
    let cluster = with("service", &json!({ "ipFamilies": ["IPv6"], "ipFamilyPolicy": "PreferDualStack" }));
    for spec in [manifest::peers(&cluster), manifest::clients(&cluster)].map(|service| json!(service.spec)) {
        assert_eq!((&spec["ipFamilies"][0], &spec["ipFamilyPolicy"]), (&json!("IPv6"), &json!("PreferDualStack")));
    }
    assert_arg(&json!(seed(&cluster).spec)["containers"][0], "--listen-peer-urls=https://[::]:2380");
}

#[test]
fn extra_settings_are_passed_on_unless_the_operator_owns_them() {
    let args = |arg: &str| with("server", &json!({ "extraArgs": [arg] }));
    for arg in
        ["--max-txn-ops=512", "--tls-min-version=TLS1.3", "--initial-election-tick-advance", "--log-outputs=/a-urls"]
    {
        validate_cel(&args(arg)).unwrap();
        assert_arg(&json!(seed(&args(arg)).spec)["containers"][0], arg);
    }
    let mut own = seed(&with("replicas", &json!(3))).spec.unwrap().containers.remove(0).args.unwrap();
    // This one is only a default, which gives way to the user's value.
    own.retain(|arg| arg != "--max-learners=2");
    for arg in own.iter().map(String::as_str).chain(["--force-new-cluster", "--resume=false", "--config-file=a"]) {
        assert!(validate_cel(&args(arg)).unwrap_err().to_string().contains("the operator sets"), "{arg}");
    }
    assert!(validate_cel(&with("pod", &json!({ "env": [{ "name": "ETCD_FORCE_NEW_CLUSTER" }] }))).is_err());
    let cluster = with("pod", &json!({ "sidecars": [{ "name": "agent" }] }));
    let containers = |pod: Pod| pod.spec.unwrap().containers.len();
    assert_eq!(
        [seed(&cluster), manifest::pod(&cluster, Serial(0), &Start::Recover { lost: ClusterId(0xcd) })].map(containers),
        [2, 1]
    );
}

#[test]
fn backup_pods_do_not_inherit_labels_that_keep_members_apart() {
    let term = json!({ "topologyKey": "host", "labelSelector": { "matchLabels": { "app": "a" } } });
    let affinity = json!({ "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [term] } });
    let cluster = with("pod", &json!({ "labels": { "app": "a", "team": "b" }, "affinity": affinity }));
    let labels =
        manifest::backup(&cluster, &backup(&json!({ "claim": "b" }), &Value::Null), 1).metadata.labels.unwrap();
    assert_eq!(["app", "team", "conclave.dev/client-of"].map(|name| labels.contains_key(name)), [false, true, true]);
}

#[test]
fn a_backup_pod_prunes_only_its_own_cluster() {
    let mut cluster = with("replicas", &json!(3));
    cluster.status.get_or_insert_default().cluster_id = Some("ab".to_owned());
    let pod = manifest::backup(&cluster, &backup(&json!({ "claim": "b" }), &json!({ "last": 1 })), 1);
    let expected = json!([{ "name": "CONCLAVE_PRUNE_CLUSTER_ID", "value": "ab" }]);
    assert_eq!(json!(pod.spec)["containers"][0]["env"], expected);
}

#[test]
fn backup_and_restore_options_reach_conclavectl() {
    let location = json!({ "claim": "b", "encryptionKeySecret": { "name": "keys", "key": "k" } });
    let key = "--encryption-key-file=/run/encryption/k";
    for (field, value, arg) in [
        ("toRevision", json!(7), "--to-revision=7"),
        ("toTime", json!("2026-12-24T17:29:59Z"), "--to-time=2026-12-24T17:29:59Z"),
        ("clusterId", json!("ab"), "--cluster-id=ab"),
        ("snapshot", json!("etcd.db"), "--snapshot=etcd.db"),
    ] {
        let spec = json!(seed(&with("bootstrap", &json!({ "restore": { "place": location, field: value } }))).spec);
        assert_arg(&spec["initContainers"][0], arg);
        assert_arg(&spec["initContainers"][0], key);
    }
    let spec = json!({ "cluster": "orders", "place": location, "continuous": { "fullEverySeconds": 60 } });
    let schedule = ConclaveBackupSchedule::new("orders", serde_json::from_value(spec).unwrap());
    validate_cel(&schedule).unwrap();
    let pod =
        |version| manifest::continuous(&with("version", &json!(version)), &schedule, schedule.spec.continuous.unwrap());
    for arg in ["--every=60s", "--increments-every=10s", key] {
        assert_arg(&json!(pod("0.4.1").spec)["containers"][0], arg);
    }
    assert_ne!(pod("0.4.1").metadata.annotations, pod("0.4.2").metadata.annotations);
}
