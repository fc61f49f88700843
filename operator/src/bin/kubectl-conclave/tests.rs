//! Tests the status and report output against fixed objects.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::Read,
};

use clap::CommandFactory;
use conclave_operator::{
    control::Observation,
    manifest::{self, Names, Start},
    members::{LeaderView, MemberResponses, UnreachableSince},
    observe::Objects,
    plan::{ClusterId, MemberId, Serial},
    resource::{ConclaveCluster, time},
};
use conclave_wire::{
    conclave::admin::v1::{InfoResponse, MemberProgress},
    etcdserverpb::Member,
};
use flate2::read::GzDecoder;
use k8s_openapi::api::core::v1::Event;
use kube::api::{ListParams, ObjectList};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::{Cli, change, report, status};

const CLUSTER: ClusterId = ClusterId(0xc1);

fn cluster() -> ConclaveCluster {
    let condition = |kind, status, reason, message| {
        let at = "2026-09-21T14:13:20Z";
        json!({ "type": kind, "status": status, "reason": reason, "message": message, "lastTransitionTime": at })
    };
    serde_json::from_value(json!({
        "apiVersion": "conclave.dev/v1alpha1", "kind": "ConclaveCluster",
        "metadata": { "name": "orders", "namespace": "shop", "uid": uid(0), "resourceVersion": "7" },
        "spec": { "version": "0.4.1", "repair": { "replace": false } },
        "status": { "ready": "2/3", "conditions": [
            condition("Available", "True", "QuorumServes", "the cluster has a leader and a quorum"),
            condition("Degraded", "True", "RepairDisabled", "member 3 has been silent for more than 300 s: bring it back"),
        ] },
    }))
    .unwrap()
}

fn uid(serial: u32) -> String {
    format!("00000000-0000-0000-0000-{serial:012}")
}

/// Adds the metadata that the API server would, then applies `change`.
fn stored<T: Serialize + DeserializeOwned>(object: &T, serial: u32, change: impl FnOnce(&mut Value)) -> T {
    let mut stored = serde_json::to_value(object).unwrap();
    stored["metadata"]["uid"] = uid(serial).into();
    stored["metadata"]["resourceVersion"] = "7".into();
    change(&mut stored);
    serde_json::from_value(stored).unwrap()
}

/// Three members, the third unreachable, with a restart in progress.
fn objects() -> Objects {
    let cluster = cluster();
    let pod = |serial| {
        let created = manifest::pod(&cluster, Serial(serial), &Start::Resume { cluster: None, member: None });
        stored(&created, serial, |pod| pod["spec"]["nodeName"] = format!("node-{serial}").into())
    };
    let claim = |serial| stored(&manifest::disk(&cluster, Serial(serial), 8 << 30), serial, |_| ());
    let node = |serial: u32| {
        let labels = json!({ "topology.kubernetes.io/zone": format!("zone-{serial}") });
        (format!("node-{serial}"), serde_json::from_value(json!({ "metadata": { "labels": labels } })).unwrap())
    };
    let operation = serde_json::from_value(json!({
        "apiVersion": "conclave.dev/v1alpha1", "kind": "ConclaveOperation",
        "metadata": { "name": "orders-x7k2p", "uid": uid(9) },
        "spec": { "cluster": "orders", "task": { "restart": {} } },
        "status": { "phase": "Running", "message": "Pods left to restart: 2" },
    }));
    Objects {
        pods: (1..=3).map(pod).collect(),
        claims: (1..=3).map(claim).collect(),
        operations: vec![operation.unwrap()],
        users: Vec::new(),
        nodes: (1..=2).map(node).collect(),
        secrets: Vec::new(),
        cluster,
    }
}

fn observation(objects: Objects) -> Observation {
    let names = Names::of(&objects.cluster);
    let member = |serial| Member {
        id: serial,
        name: "started".to_owned(),
        peer_ur_ls: vec![names.peer_url(Serial(serial.try_into().unwrap()))],
        ..Member::default()
    };
    let progress = |id| (MemberId(id), MemberProgress { id, lag: id - 1, alive: id < 3, ..MemberProgress::default() });
    let info = |id| {
        (MemberId(id), InfoResponse { version: "0.4.1".to_owned(), db_size: 700 << 20, ..InfoResponse::default() })
    };
    let leader_view = LeaderView {
        no_space: false,
        read_replicas: BTreeSet::new(),
        url: String::new(),
        cluster: CLUSTER,
        leader: MemberId(1),
        db_bytes: 0,
        members: (1..=3).map(member).collect(),
        progress: (1..=3).map(progress).collect(),
        quorum_checks: BTreeMap::new(),
        corrupt: BTreeSet::new(),
    };
    let responses = MemberResponses {
        replaying: false,
        refusal: None,
        clusters: BTreeSet::from([CLUSTER]),
        infos: (1..=2).map(info).collect(),
        leader_view: Some(leader_view),
    };
    let mut unreachable = UnreachableSince::default();
    unreachable.record(1_000, &responses);
    let observed = objects.observed(1_000, &responses, &unreachable).unwrap();
    Observation { objects, responses, observed }
}

#[test]
fn status_matches_the_golden_screen() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/bin/kubectl-conclave/golden/status.txt");
    let screen = status::screen(&observation(objects()));
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(path, &screen).unwrap();
    }
    assert_eq!(screen, fs::read_to_string(path).unwrap());
}

/// From outside Kubernetes, all members may be unreachable.
#[test]
fn unreachable_members_are_still_listed() {
    let objects = objects();
    let responses = MemberResponses::default();
    let observed = objects.observed(1_000, &responses, &UnreachableSince::default()).unwrap();
    let members = status::members(&Observation { objects, responses, observed });
    assert!(members.contains("orders-3") && members.contains("No member responds"), "{members}");
    assert!(!members.contains("silent"), "that is not known: {members}");
}

#[test]
fn a_report_has_no_secret() {
    let mut objects = objects();
    objects.pods[0] = stored(&objects.pods[0], 1, |pod| {
        let key = json!({ "name": "vault", "key": "token" });
        let env = json!([
            { "name": "PASSWORD", "value": "hunter2" },
            { "name": "TOKEN", "valueFrom": { "secretKeyRef": key } },
        ]);
        pod["spec"]["containers"].as_array_mut().unwrap().push(json!({ "name": "sidecar", "env": env }));
        pod["spec"]["initContainers"] = json!([{ "name": "before", "env": env }]);
        pod["metadata"]["annotations"]["kubectl.kubernetes.io/last-applied-configuration"] = "hunter2".into();
    });
    let packed = report::pack("orders", &report::observed_parts(&observation(objects))).unwrap();
    let mut snapshot = String::new();
    GzDecoder::new(&packed[..]).read_to_string(&mut snapshot).unwrap();
    for existing in ["orders/pods.yaml", "PASSWORD", "secretKeyRef", "sidecar", "orders-x7k2p", "QuorumServes"] {
        assert!(snapshot.contains(existing), "no {existing}");
    }
    assert!(!snapshot.contains("hunter2"));
}

#[test]
fn the_command_tree_is_valid() {
    Cli::command().debug_assert();
}

#[tokio::test]
async fn a_report_has_the_newest_events_of_all_pages() {
    let event = |name: &str, seconds: u64| {
        let mut event = Event { last_timestamp: time(seconds), ..Event::default() };
        event.involved_object.name = Some(name.to_owned());
        event
    };
    let mut all = vec![event("neighbour", 9_000); 1_100];
    all.extend((0..1_200).rev().map(|seconds| event("orders", seconds)));
    let fetch_page = async |params: ListParams| {
        let from: usize = params.continue_token.map_or(0, |token| token.parse().unwrap());
        let to = all.len().min(from + params.limit.unwrap() as usize);
        let mut page =
            ObjectList { types: Default::default(), metadata: Default::default(), items: all[from..to].to_vec() };
        page.metadata.continue_ = Some(if to < all.len() { to.to_string() } else { String::new() });
        Ok::<_, kube::Error>(page)
    };

    let is_wanted = |event: &Event| event.involved_object.name.as_deref() == Some("orders");
    let kept = report::newest_events(fetch_page, is_wanted).await.unwrap();
    assert_eq!(kept, (200..1_200).map(|seconds| event("orders", seconds)).collect::<Vec<_>>());
}

#[test]
fn a_paused_cluster_is_not_reported_as_hibernated_or_woken() {
    let mut cluster = cluster();
    change::require_effect(&cluster, "hibernate").unwrap();

    cluster.spec.paused = true;
    change::require_effect(&cluster, "paused").unwrap();
    assert!(change::require_effect(&cluster, "hibernate").unwrap_err().to_string().contains("resume orders"));
}
