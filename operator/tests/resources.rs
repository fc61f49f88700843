//! Tests each validation rule, and that later operators can read recorded progress.

use std::{fs, path::Path};

use conclave_operator::{
    plan::{
        ClusterId, MemberId, Moved, Operation, OperationKind, Recovery, RestorePhase, RestoreResult, Restoring,
        Revision, Serial, Stage, Stamp, Status,
    },
    resource::{
        ClusterSpec, ConclaveBackup, ConclaveCluster, ConclaveOperation, DiskSpec, Progress, ServerSpec, TlsMode,
        Unreadable, definitions,
    },
};
use kube::core::cel::{validate_cel, validate_cel_update};
use serde_json::{Value, json};

fn cluster(name: &str, spec: &Value) -> ConclaveCluster {
    ConclaveCluster::new(name, serde_json::from_value(spec.clone()).unwrap())
}

/// Returns the validation error for a new or updated resource, or `None` if it is valid.
fn validation_error(name: &str, now: &Value, before: Option<&Value>) -> Option<String> {
    let new = cluster(name, now);
    let result = match before {
        None => validate_cel(&new),
        Some(before) => validate_cel_update(&new, &cluster(name, before)),
    };
    result.err().map(|errors| errors.to_string())
}

fn assert_error(message: Option<&str>, wanted: Option<&str>, of: &str) {
    match (message, wanted) {
        (None, None) => {}
        (Some(message), Some(wanted)) if message.contains(wanted) => {}
        _ => panic!("{of}: {message:?}, and {wanted:?} was expected"),
    }
}

#[test]
fn new_clusters_are_validated() {
    for (spec, rejected) in [
        (json!({ "version": "0.4.1" }), None),
        (json!({ "version": "0.4.1", "replicas": 1 }), None),
        (json!({ "version": "0.4.1", "replicas": 4 }), Some("must be odd")),
        (json!({ "version": "0.4.1", "storage": { "size": "1Gi" } }), None),
        (json!({ "version": "0.4.1", "storage": { "size": "900Mi" } }), Some("at least 1Gi")),
        (json!({ "version": "0.4.1", "server": { "electionMs": 500 } }), None),
        (json!({ "version": "0.4.1", "server": { "electionMs": 499 } }), Some("five heartbeats")),
        (json!({ "version": "0.4.1", "server": { "heartbeatMs": 200, "electionMs": 900 } }), Some("five heartbeats")),
        (json!({ "version": "0.4.1", "tls": { "mode": "Disabled" } }), None),
        (json!({ "version": "0.4.1", "auth": "Enabled" }), None),
        (json!({ "version": "0.4.1", "auth": "Enabled", "tls": { "clientCertificates": "Optional" } }), None),
        (json!({ "version": "0.4.1", "tls": { "clientCertificates": "Optional" } }), Some("require `auth: Enabled`")),
        (json!({ "version": "0.4.1", "auth": "Enabled", "tls": { "mode": "Disabled" } }), Some("requires TLS")),
        (json!({ "version": "0.4.1", "auth": "Disabled", "tls": { "mode": "Disabled" } }), None),
        (json!({ "version": "0.4.1", "tls": { "hosts": ["etcd.example.com"] } }), None),
        (json!({ "version": "0.4.1", "tls": { "mode": "Disabled", "hosts": ["a"] } }), Some("requires the mode Auto")),
        (
            json!({ "version": "0.4.1", "tls": { "mode": "Secrets", "secrets": { "members": "a", "client": "b" } } }),
            None,
        ),
        (json!({ "version": "0.4.1", "tls": { "mode": "Secrets" } }), Some("if and only if")),
        (
            json!({ "version": "0.4.1", "tls": { "secrets": { "members": "a", "client": "b" } } }),
            Some("if and only if"),
        ),
    ] {
        assert_error(validation_error("a", &spec, None).as_deref(), rejected, &spec.to_string());
    }
    let plain = json!({ "version": "0.4.1" });
    assert_error(validation_error(&"a".repeat(40), &plain, None).as_deref(), None, "40 characters");
    assert_error(
        validation_error("orders-peers", &plain, None).as_deref(),
        Some("another cluster's service"),
        "orders-peers",
    );
    assert_error(validation_error(&"a".repeat(41), &plain, None).as_deref(), Some("40 characters"), "41 characters");
}

#[test]
fn server_and_restore_settings_are_validated() {
    let secret = json!({ "secretKeyRef": { "name": "a", "key": "b" } });
    let from_secret = |name: &str| json!({ "pod": { "env": [{ "name": name, "valueFrom": secret }] } });
    let restore = |mut point: Value| {
        point["place"] = json!({ "claim": "backups" });
        json!({ "bootstrap": { "restore": point } })
    };
    for (mut spec, rejected) in [
        (json!({ "server": { "heartbeatMs": 200 } }), None),
        (json!({ "server": { "heartbeatMs": 201 } }), Some("five heartbeats")),
        (json!({ "server": { "heartbeatMs": 500, "extraArgs": ["--election-timeout=5000"] } }), None),
        (from_secret("CONCLAVE_ZOOKEEPER_SUPER_DIGEST"), None),
        (from_secret("ETCD_AUTH_TOKEN"), None),
        (from_secret("ETCD_FORCE_NEW_CLUSTER"), Some("set server flags")),
        (from_secret("ETCD_LISTEN_CLIENT_HTTP_URLS"), Some("set server flags")),
        (restore(json!({ "toIndex": 7, "allowIncomplete": true })), None),
        (restore(json!({ "toIndex": 7, "toRevision": 7 })), Some("at most one")),
        (restore(json!({ "toEnd": true })), Some("requires `backup`")),
    ] {
        spec["version"] = "0.4.1".into();
        assert_error(validation_error("a", &spec, None).as_deref(), rejected, &spec.to_string());
    }
}

#[test]
fn required_zookeeper_logins_need_a_protected_client_port() {
    let secret = json!({ "secretKeyRef": { "name": "a", "key": "b" } });
    let variable = json!({ "pod": { "env": [{ "name": "CONCLAVE_ZOOKEEPER_REQUIRE_AUTH", "valueFrom": secret }] } });
    let flag = |flag: &str| json!({ "server": { "extraArgs": [flag] } });
    for (mut spec, mode, rejected) in [
        (flag("--zookeeper-require-auth=sasl"), "Disabled", Some("needs TLS")),
        (variable, "Disabled", Some("needs TLS")),
        (flag("--zookeeper-require-auth=sasl"), "Auto", None),
        (flag("--zookeeper-require-auth="), "Disabled", None),
        (json!({}), "Disabled", None),
    ] {
        spec["version"] = "0.7.0".into();
        spec["tls"] = json!({ "mode": mode });
        spec["zookeeper"] = json!({ "enabled": true, "saslUsersSecret": { "name": "a", "key": "b" } });
        assert_error(validation_error("a", &spec, None).as_deref(), rejected, &spec.to_string());
    }
}

#[test]
fn cluster_updates_are_validated() {
    let sized = |size: &str| json!({ "version": "0.4.1", "storage": { "size": size } });
    let of = |class: &str| json!({ "version": "0.4.1", "storage": { "storageClassName": class } });
    let version = |version: &str| json!({ "version": version });
    let of_backup =
        |claim: &str| json!({ "version": "0.4.1", "bootstrap": { "restore": { "place": { "claim": claim } } } });
    let tls = |tls: Value| json!({ "version": "0.4.1", "tls": tls });
    let displayed = |members: &str| tls(json!({ "mode": "Secrets", "secrets": { "members": members, "client": "b" } }));
    for (before, now, rejected) in [
        (sized("8Gi"), sized("9Gi"), None),
        (sized("8Gi"), sized("8192Mi"), None),
        (sized("8Gi"), sized("8191Mi"), None),
        (of("fast"), of("fast"), None),
        (of("fast"), of("slow"), Some("storage class")),
        (of("fast"), version("0.4.1"), Some("storage class")),
        (version("0.4.1"), of("fast"), Some("storage class")),
        (version("0.4.0"), version("0.6.0"), None),
        (version("0.1.0"), version("0.30.0"), Some("one minor version at a time")),
        (version("0.6.0"), version("0.7.0"), None),
        (version("0.7.0"), version("0.6.0"), None),
        (version("0.5.1"), version("0.7.0"), Some("one minor version at a time")),
        (version("0.10.0"), version("0.9.3"), None),
        (version("0.10.0"), version("0.8.3"), Some("one minor version at a time")),
        (version("0.4.1"), version("1.4.1"), Some("one minor version at a time")),
        (json!({ "version": "0.4.1", "replicas": 1 }), json!({ "version": "0.4.1", "replicas": 5 }), None),
        (of_backup("a"), of_backup("a"), None),
        (of_backup("a"), of_backup("b"), Some("bootstrap is immutable")),
        (of_backup("a"), version("0.4.1"), None),
        (version("0.4.1"), of_backup("a"), Some("bootstrap is immutable")),
        (version("0.4.1"), tls(json!({ "mode": "Auto", "hosts": ["etcd.example.com"] })), None),
        (version("0.4.1"), tls(json!({ "mode": "Disabled" })), Some("names are immutable")),
        (tls(json!({ "mode": "Disabled" })), version("0.4.1"), Some("names are immutable")),
        (version("0.4.1"), displayed("a"), Some("names are immutable")),
        (displayed("a"), displayed("a"), None),
        (displayed("a"), displayed("c"), Some("names are immutable")),
    ] {
        assert_error(validation_error("a", &now, Some(&before)).as_deref(), rejected, &format!("{before} to {now}"));
    }
}

/// A spec with only a version gets the documented defaults.
#[test]
fn omitted_fields_get_defaults() {
    let spec: ClusterSpec = serde_json::from_value(json!({ "version": "0.4.1" })).unwrap();
    assert_eq!(spec.replicas, 3);
    assert_eq!(spec.storage, DiskSpec::default());
    assert_eq!(spec.server, ServerSpec::default());
    assert_eq!(spec.tls.mode, TlsMode::Auto);
    assert_eq!((spec.storage.size.0.as_str(), spec.repair.replace, spec.repair.silent_seconds), ("8Gi", true, 300));
}

/// The API server rejects a non-structural schema, and prunes fields that the schema omits.
#[test]
fn definitions_are_structural() {
    for definition in definitions() {
        for version in definition.spec.versions {
            let schema = serde_json::to_value(version.schema.unwrap().open_api_v3_schema.unwrap()).unwrap();
            check_schema(&schema, "");
        }
    }
}

fn check_schema(schema: &Value, at: &str) {
    let typed = schema.get("type").is_some() || schema.get("x-kubernetes-int-or-string").is_some();
    assert!(typed, "{at} has no type: {schema}");
    assert!(schema.get("$ref").is_none(), "{at} refers elsewhere");
    for (name, inner) in schema.get("properties").and_then(Value::as_object).into_iter().flatten() {
        check_schema(inner, &format!("{at}.{name}"));
    }
    if let Some(items) = schema.get("items") {
        check_schema(items, &format!("{at}[]"));
    }
}

fn statuses() -> Vec<Status> {
    let pod = Stamp { uid: 0x0011_2233_4455_6677_8899_aabb_ccdd_eeff, version: u64::MAX };
    let recovery = Recovery { request: u128::MAX, survivor: Serial(4) };
    let running = |kind| Stage::Running {
        cluster: ClusterId(u64::MAX),
        operation: Some(Operation { since_s: 1_790_000_000, kind }),
    };
    let stages = [
        Stage::New,
        Stage::Bootstrapping { seed: Serial(0) },
        Stage::Recovering { recovery, lost: ClusterId(1), recreated: true },
        Stage::Running { cluster: ClusterId(0xabc), operation: None },
        running(OperationKind::Add { serial: Serial(7), replaces: None }),
        running(OperationKind::Add { serial: Serial(7), replaces: Some(MemberId(0x8e9e_05c5_2164_694d)) }),
        running(OperationKind::Remove { member: MemberId(2) }),
        running(OperationKind::Restart { serial: Serial(7), pod }),
        running(OperationKind::Quiet),
    ];
    let status = |stage| Status { next_serial: Serial(8), stage, ..Status::new(77) };
    let mut all: Vec<_> = stages.into_iter().map(status).collect();
    all.push(Status { suspected_s: Some(1), failed_join_s: Some(3), recovered: Some(2), ..status(Stage::New) });
    let moved =
        Moved { to: Revision { template: u64::MAX, resources_hash: 1 }, members: [Serial(2), Serial(7)].into() };
    all.push(Status { moved: Some(moved), ..status(Stage::New) });
    all.push(Status { lost_voter: Some(Serial(2)), ..status(Stage::New) });
    let restoring = Stage::Restoring(Restoring {
        request: 2,
        old: ClusterId(0xabc),
        seed: Serial(7),
        phase: RestorePhase::Cancelling,
        since_s: 1,
        wait_s: 10,
        interrupted: true,
    });
    let last_restore = Some(RestoreResult { request: 2, failure: Some("no such backup".to_owned()) });
    all.push(Status { last_restore, ..status(restoring) });
    all
}

/// Never change a line of the golden file, because existing resources contain such records.
#[test]
fn progress_format_is_stable() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/progress.jsonl");
    let lines: Vec<_> =
        statuses().iter().map(|status| serde_json::to_string(&Progress::of(status)).unwrap() + "\n").collect();
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(&path, lines.concat()).unwrap();
    }
    assert_eq!(lines.concat(), fs::read_to_string(path).unwrap());
    for (status, line) in statuses().iter().zip(&lines) {
        let progress: Progress = serde_json::from_str(line).unwrap();
        assert_eq!(progress.read(status.version).as_ref(), Ok(status), "{line}");
    }
}

#[test]
fn unknown_progress_records_are_rejected() {
    let progress = Progress::of(&statuses()[3]);
    assert_eq!(Progress { form: 2, ..progress.clone() }.read(1), Err(Unreadable::Form(2)));
    let by_hand = Progress { recovered: Some("yes".to_owned()), ..progress };
    assert_eq!(by_hand.read(1), Err(Unreadable::Id("yes".to_owned())));
}

#[test]
fn operations_need_consent_and_are_immutable() {
    let operation = |accepts: bool| {
        let task = json!({ "recoverQuorum": { "survivor": "orders-2", "acceptDataLoss": accepts } });
        let spec = serde_json::from_value(json!({ "cluster": "orders", "task": task })).unwrap();
        ConclaveOperation::new("save", spec)
    };
    let new = |accepts| validate_cel(&operation(accepts)).err().map(|errors| errors.to_string());
    assert_error(new(true).as_deref(), None, "a recovery");
    assert_error(new(false).as_deref(), Some("acceptDataLoss"), "no consent");
    let mut other = operation(true);
    other.spec.cluster = "books".to_owned();
    let changed = validate_cel_update(&other, &operation(true)).err().map(|errors| errors.to_string());
    assert_error(changed.as_deref(), Some("immutable"), "a change");
}

#[test]
fn an_operation_has_exactly_one_valid_task() {
    let read = |task: &Value| {
        let spec = json!({ "cluster": "orders", "task": task, "ttlSecondsAfterFinished": 60 });
        let operation = ConclaveOperation::new("once", serde_json::from_value(spec).ok()?);
        Some(validate_cel(&operation).is_ok())
    };
    let restore = json!({ "place": { "claim": "backups" }, "replaces": "c1", "notAfter": "2026-12-24T17:29:59Z" });
    let mut with_two_points = restore.clone();
    (with_two_points["toIndex"], with_two_points["toRevision"]) = (7.into(), 7.into());
    assert_eq!(read(&json!({ "restore": with_two_points })), Some(false));
    for (task, is_taken) in [
        (json!({ "restore": restore }), true),
        (json!({ "restore": { "place": { "claim": "backups" } } }), false),
        (json!({ "moveLeader": { "to": "orders-2" } }), true),
        (json!({ "moveLeader": {} }), false),
        (json!({ "restart": {} }), true),
        (json!({ "restart": { "member": "orders-2" } }), true),
        (json!({ "replace": { "member": "orders-2" } }), true),
        (json!({ "replace": {} }), false),
        (json!({ "compact": {} }), true),
        (json!({ "compact": { "revision": 7 } }), true),
        (json!({ "restart": {}, "compact": {} }), false),
        (json!({}), false),
    ] {
        assert_eq!(read(&task), is_taken.then_some(true), "{task}");
    }
}

#[test]
fn backup_locations_are_validated() {
    for (location, rejected) in [
        (json!({ "claim": "backups" }), None),
        (json!({ "url": "s3://bucket/prod", "credentials": "bucket", "authority": "ca.crt" }), None),
        (json!({}), Some("exactly one of")),
        (json!({ "url": "s3://bucket", "claim": "backups" }), Some("exactly one of")),
        (json!({ "claim": "backups", "endpoint": "http://minio:9000" }), Some("requires `url`")),
        (json!({ "url": "s3://bucket", "authority": "ca.crt" }), Some("a key of the Secret")),
    ] {
        let spec = json!({ "cluster": "orders", "place": location });
        let backup = ConclaveBackup::new("monday", serde_json::from_value(spec).unwrap());
        let message = validate_cel(&backup).err().map(|errors| errors.to_string());
        assert_error(message.as_deref(), rejected, &location.to_string());
    }
}

#[test]
fn backups_are_immutable() {
    let backup = |keep: Value| {
        let spec = json!({ "cluster": "orders", "place": { "claim": "backups" }, "keep": keep });
        ConclaveBackup::new("monday", serde_json::from_value(spec).unwrap())
    };
    let message = |backup: &ConclaveBackup| validate_cel(backup).err().map(|errors| errors.to_string());
    assert_error(message(&backup(Value::Null)).as_deref(), None, "all are kept");
    assert_error(message(&backup(json!({}))).as_deref(), Some("or both"), "a rule that is none");
    let changed = validate_cel_update(&backup(json!({ "last": 1 })), &backup(Value::Null));
    assert_error(changed.err().map(|errors| errors.to_string()).as_deref(), Some("immutable"), "a change");
}

/// The chart has its own copy, because Helm cannot get them from the operator.
#[test]
fn the_chart_definitions_are_current() {
    let today: Vec<String> =
        definitions().iter().map(|one| format!("---\n{}", serde_saphyr::to_string(one).unwrap())).collect();
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../charts/conclave-operator/files/crds.yaml");
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(path, today.concat()).unwrap();
    }
    assert!(std::fs::read_to_string(path).unwrap() == today.concat(), "{path} is out of date; run `make generate`");
}

#[test]
fn every_field_has_a_description() {
    fn check(schema: &Value, path: &str) {
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            let path = format!("{path}.{name}");
            assert!(field["description"].is_string(), "{path} has no description");
            check(field.get("items").unwrap_or(field), &path);
        }
    }
    for definition in definitions() {
        check(&json!(definition.spec.versions[0].schema)["openAPIV3Schema"], &definition.spec.names.kind);
    }
}
