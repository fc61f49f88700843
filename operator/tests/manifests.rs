//! Compares generated Kubernetes objects with golden files, and checks their invariants.

use std::{fs, path::Path};

use conclave_operator::{
    manifest::{self, Names, Start},
    plan::{ClusterId, MemberId, Mode, Serial},
    resource::{ConclaveBackup, ConclaveCluster},
};
use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::api::resource::Quantity};
use serde::Serialize;
use serde_json::{Value, json};

pub(crate) fn cluster(spec: &Value) -> ConclaveCluster {
    let mut cluster = ConclaveCluster::new("orders", serde_json::from_value(spec.clone()).unwrap());
    cluster.metadata.namespace = Some("shop".to_owned());
    cluster.metadata.uid = Some("00112233-4455-6677-8899-aabbccddeeff".to_owned());
    cluster
}

fn plain() -> ConclaveCluster {
    cluster(&json!({ "version": "0.4.1" }))
}

fn without_tls() -> ConclaveCluster {
    cluster(&json!({ "version": "0.4.1", "tls": { "mode": "Disabled" } }))
}

/// Returns a cluster with every field set.
fn full() -> ConclaveCluster {
    cluster(&json!({
        "version": "0.4.1",
        "replicas": 5,
        "image": {
            "repository": "registry.shop/conclave",
            "digest": format!("sha256:{}", "0".repeat(64)),
            "pullPolicy": "Always",
            "pullSecrets": [{ "name": "registry" }],
        },
        "storage": { "size": "20Gi", "storageClassName": "fast" },
        "server": {
            "quotaBytes": 8_589_934_592_i64,
            "autoCompaction": "1h",
            "heartbeatMs": 200,
            "electionMs": 2000,
            "maxRequestBytes": 2_097_152,
            "logLevel": "warn",
        },
        "pod": {
            "labels": { "team": "orders", "conclave.dev/cluster": "another" },
            "annotations": { "note": "yes" },
            "resources": { "requests": { "cpu": "1", "memory": "1Gi" }, "limits": { "memory": "1Gi" } },
            "nodeSelector": { "disk": "nvme" },
            "affinity": { "nodeAffinity": {} },
            "tolerations": [{ "key": "storage", "operator": "Exists" }],
            "topologySpreadConstraints": [],
            "priorityClassName": "high",
            "serviceAccountName": "orders",
        },
        "service": { "type": "LoadBalancer", "annotations": { "internal": "true" } },
        "tls": { "mode": "Secrets", "secrets": { "members": "shown-by-members", "client": "shown-by-clients" } },
    }))
}

fn bucket() -> Value {
    json!({
        "url": "s3://bucket/prod",
        "credentials": "bucket",
        "endpoint": "https://minio.shop.svc:9000",
        "authority": "ca.crt",
    })
}

fn restoring() -> ConclaveCluster {
    let backup = "conclave-20261121T234600Z-0000000000000012345-9f3c61d2a04b77e5";
    let restore = json!({ "place": bucket(), "backup": backup });
    cluster(&json!({ "version": "0.4.1", "bootstrap": { "restore": restore } }))
}

pub(crate) fn backup(location: &Value, keep: &Value) -> ConclaveBackup {
    let spec = json!({ "cluster": "orders", "place": location, "keep": keep });
    let mut backup = ConclaveBackup::new("monday", serde_json::from_value(spec).unwrap());
    backup.metadata.namespace = Some("shop".to_owned());
    backup.metadata.uid = Some("ffeeddcc-bbaa-9988-7766-554433221100".to_owned());
    backup
}

fn starts() -> [(Start, Mode); 5] {
    [
        (Start::Bootstrap { token: 0xabc }, Mode::Bootstrap),
        (Start::Join { through: vec![Serial(0), Serial(2)] }, Mode::Join),
        (
            Start::Resume { cluster: Some(ClusterId(0xcd)), member: Some(MemberId(0xef)) },
            Mode::Resume(Some(MemberId(0xef))),
        ),
        (Start::Resume { cluster: None, member: None }, Mode::Resume(None)),
        (Start::Recover { lost: ClusterId(0xcd) }, Mode::Recover),
    ]
}

/// `UPDATE_GOLDENFILES=1` regenerates the files. Selectors, names and ports must not change for running clusters.
fn golden(name: &str, object: &impl Serialize) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/{name}.json"));
    let text = serde_json::to_string_pretty(object).unwrap() + "\n";
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(&path, &text).unwrap();
    }
    assert_eq!(text, fs::read_to_string(path).unwrap(), "{name}");
}

#[test]
fn manifests_match_golden_files() {
    let resume = &starts()[2].0;
    golden("pod-plain", &manifest::pod(&plain(), Serial(3), resume));
    golden("pod-full", &manifest::pod(&full(), Serial(3), resume));
    golden("pod-without-tls", &manifest::pod(&without_tls(), Serial(3), resume));
    golden("disk-plain", &manifest::disk(&plain(), Serial(3), 8 << 30));
    golden("disk-full", &manifest::disk(&full(), Serial(3), 20 << 30));
    golden("service-peers", &manifest::peers(&plain()));
    golden("service-plain", &manifest::clients(&plain()));
    golden("service-full", &manifest::clients(&full()));
    golden("budget", &manifest::budget(&plain(), 2));
    golden("backup-plain", &manifest::backup(&plain(), &backup(&json!({ "claim": "backups" }), &Value::Null), 1));
    golden("backup-full", &manifest::backup(&full(), &backup(&bucket(), &json!({ "last": 24, "days": 14 })), 2));
    golden("pod-restoring", &manifest::pod(&restoring(), Serial(0), &starts()[0].0));
    golden("secret", &manifest::secret(&plain(), Names::of(&plain()).client_secret()));
}

/// See failure mode F22.
#[test]
fn only_the_bootstrap_pod_restores_a_backup() {
    for (start, mode) in starts() {
        let restores = manifest::pod(&restoring(), Serial(3), &start).spec.unwrap().init_containers.is_some();
        assert_eq!(restores, mode == Mode::Bootstrap, "{start:?}");
    }
}

#[test]
fn the_recovery_pod_names_the_lost_cluster() {
    for (start, mode) in starts() {
        let env = manifest::pod(&plain(), Serial(3), &start).spec.unwrap().containers.remove(0).env.unwrap_or_default();
        let lost = env.iter().find(|variable| variable.name == "CONCLAVECTL_LOST_CLUSTER_ID");
        assert_eq!(lost.and_then(|variable| variable.value.as_deref()), (mode == Mode::Recover).then_some("cd"));
    }
}

#[test]
fn a_pod_records_its_start_mode() {
    for (start, mode) in starts() {
        let pod = manifest::pod(&plain(), Serial(3), &start);
        assert_eq!(manifest::mode_of(&pod), Some(mode), "{start:?}");
        assert_eq!(manifest::serial_of(&pod.metadata), Some(Serial(3)));
        assert_eq!(manifest::template_of(&pod), Some(manifest::template(&plain())));
    }
    assert_eq!(manifest::mode_of(&Pod::default()), None);
}

/// See failure mode F1.
#[test]
fn bootstrap_and_recovery_pods_get_no_client_traffic() {
    let selector = manifest::clients(&plain()).spec.unwrap().selector.unwrap();
    for (start, mode) in starts() {
        let labels = manifest::pod(&plain(), Serial(3), &start).metadata.labels.unwrap();
        let found = selector.iter().all(|(name, value)| labels.get(name) == Some(value));
        assert_eq!(found, matches!(mode, Mode::Join | Mode::Resume(_)), "{start:?}");
    }
}

/// Checks the `restricted` Pod Security Standard and a read-only root file system.
#[test]
fn pods_are_restricted() {
    for cluster in [plain(), full(), restoring()] {
        let members = starts().map(|(start, _)| manifest::pod(&cluster, Serial(3), &start));
        let stores = manifest::backup(&cluster, &backup(&bucket(), &json!({ "last": 1 })), 1);
        for spec in members.into_iter().chain([stores]).filter_map(|pod| pod.spec) {
            let pod = spec.security_context.unwrap();
            assert_eq!((pod.run_as_non_root, pod.run_as_user), (Some(true), Some(65_532)));
            assert_eq!(pod.seccomp_profile.unwrap().type_, "RuntimeDefault");
            assert_eq!(
                (spec.host_network, spec.host_pid, spec.automount_service_account_token),
                (None, None, Some(false))
            );
            for container in spec.init_containers.into_iter().flatten().chain(spec.containers) {
                let context = container.security_context.unwrap();
                assert_eq!(context.allow_privilege_escalation, Some(false));
                assert_eq!(context.read_only_root_filesystem, Some(true));
                assert_eq!(context.capabilities.unwrap().drop, Some(vec!["ALL".to_owned()]));
            }
        }
    }
}

/// The template hash is stable across operator versions, so an upgrade restarts no Pod (F25). The value is from 0.1.
#[test]
fn only_template_changes_make_a_pod_outdated() {
    assert_eq!(manifest::template(&plain()), 0x0af1_b047_2a1d_07eb);
    let scaled = cluster(&json!({ "version": "0.4.1", "replicas": 5, "paused": true, "storage": { "size": "9Gi" } }));
    assert_eq!(manifest::template(&scaled), manifest::template(&plain()));
    let written_out =
        cluster(&json!({ "version": "0.4.1", "image": { "pullPolicy": "IfNotPresent" }, "pod": { "labels": {} } }));
    assert_eq!(manifest::template(&written_out), manifest::template(&plain()));
    assert_ne!(manifest::template(&full()), manifest::template(&plain()));
}

#[test]
fn resources_have_their_own_hash() {
    let with = |resources: Value| cluster(&json!({ "version": "0.4.1", "pod": { "resources": resources } }));
    let small = with(json!({ "requests": { "cpu": "1", "memory": "1Gi" }, "limits": { "memory": "1Gi" } }));
    let large = with(json!({ "requests": { "cpu": "2", "memory": "1Gi" } }));
    assert_eq!(manifest::template(&small), manifest::template(&plain()));
    assert_eq!(manifest::template(&large), manifest::template(&plain()));
    let pod = manifest::pod(&small, Serial(1), &Start::Resume { cluster: None, member: None });
    assert_eq!(manifest::pod_resources_hash(&pod), Some(manifest::resources_hash(&small)));
    assert_ne!(manifest::pod_resources_hash(&pod), Some(manifest::resources_hash(&large)));
}

#[test]
fn members_are_found_by_their_host_names() {
    let (cluster, mut other) = (plain(), plain());
    other.metadata.name = Some("orders-2".to_owned());
    let names = Names::of(&cluster);
    assert_eq!(names.peer_url(Serial(3)), "https://orders-3.orders-peers.shop.svc:2380");
    assert_eq!(names.member_with_url("https://orders-3.orders-peers.shop.svc:2380"), Some(Serial(3)));
    let plain = without_tls();
    assert_eq!(Names::of(&plain).member_with_url("http://orders-3.orders-peers.shop.svc:2380"), Some(Serial(3)));
    for unknown in [
        "https://10.0.0.1:2380",
        "https://orders-03.orders-peers.shop.svc:2380",
        "https://orders-3:2380",
        "http://orders-3.orders-peers.shop.svc:2380",
        "",
    ] {
        assert_eq!(names.member_with_url(unknown), None, "{unknown}");
    }
    assert_eq!(names.member_with_url(&Names::of(&other).peer_url(Serial(3))), None, "another cluster's");
}

#[test]
fn quantities_are_parsed_to_bytes() {
    for (text, bytes) in [
        ("8Gi", Some(8 << 30)),
        ("1.5Ki", Some(1536)),
        ("10G", Some(10_000_000_000)),
        ("1e3", Some(1000)),
        ("512", Some(512)),
        ("0.1", Some(1)),
        ("8GB", None),
        ("-1Gi", None),
        ("", None),
    ] {
        assert_eq!(manifest::disk_bytes(&Quantity(text.to_owned())), bytes, "{text:?}");
    }
}

fn pod_spec(mut spec: Value) -> Value {
    spec["version"] = "0.4.1".into();
    json!(manifest::pod(&cluster(&spec), Serial(3), &starts()[2].0).spec)
}

/// A plain `kubectl drain` refuses to evict a Pod with an `emptyDir`.
#[test]
fn a_pod_has_local_storage_only_if_the_user_mounts_it() {
    let has_local_storage = |pod: Value| pod_spec(json!({ "pod": pod }))["volumes"].to_string().contains("emptyDir");
    assert!(!has_local_storage(json!({})));
    assert!(has_local_storage(
        json!({ "sidecars": [{ "name": "a", "volumeMounts": [{ "name": "tmp", "mountPath": "/a" }] }] })
    ));
}

#[test]
fn a_dns_server_stops_only_after_queries_have_moved_away() {
    let spec = pod_spec(json!({ "discovery": { "dns": true } }));
    assert_eq!(spec["containers"][0]["lifecycle"]["preStop"]["sleep"]["seconds"], 5);
}

#[test]
fn an_image_tag_overrides_the_version() {
    let spec = pod_spec(json!({ "image": { "repository": "shop/conclave", "tag": "0.4.1-a9a5c95" } }));
    assert_eq!(spec["containers"][0]["image"], "shop/conclave:0.4.1-a9a5c95");
}
