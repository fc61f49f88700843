//! Voters stay spread over nodes and zones. `model_checker` explores the orders of events.

use conclave_operator::{
    manifest::{self, Start},
    observe::eligible_nodes,
    plan::{
        Disk, DiskState, Exclusions, Lifecycle, ListedMember, Observed, OperationKind, Plan, Pod, PodState, Reason,
        Request, Serial, Step, plan,
    },
};
use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};

use crate::{
    model::nodes::Nodes,
    observing::cluster,
    reporting::reported,
    situations::{
        LONG_AGO_S, NOW_S, begins, disk, id, member, member_list, operation, pod, pod_of, reason, settled, stamp, step,
        voter, waits, with, write_status,
    },
};

/// The voters run on the nodes with these indexes. `zones` is as for [`Nodes::in_zones`].
fn placed(zones: &str, voters: &[usize]) -> Observed {
    with(settled(voters.len() as u32), |observed| {
        observed.nodes = Nodes::in_zones(zones).all;
        (1..).zip(voters).for_each(|(serial, node)| put(observed, serial, *node));
    })
}

fn put(observed: &mut Observed, serial: u32, node: usize) {
    let location = Some(observed.nodes[node].location.clone());
    observed.pods.insert(Serial(serial), Pod { location: location.clone(), ..pod(serial) });
    observed.disks.insert(Serial(serial), Disk { location, ..disk(serial) });
}

fn drain_third(observed: &mut Observed) {
    *pod_of(observed, 3) = Pod { state: PodState::Waiting, ready_since_s: None, failing: true, ..pod(3) };
    member(observed, 3).silent_since_s = Some(LONG_AGO_S);
}

fn replaces_third() -> OperationKind {
    OperationKind::Add { serial: Serial(4), replaces: Some(id(3)) }
}

fn catch_up_fourth(observed: &mut Observed, node: usize) {
    member_list(observed).members.insert(id(4), ListedMember { voter: false, ready: true, ..voter(4) });
    put(observed, 4, node);
}

#[test]
fn a_silent_voter_is_replaced_only_if_the_result_is_as_well_spread() {
    for zones in ["abC", "aaA", "abCa"] {
        let mut observed = with(placed(zones, &[0, 1, 2]), drain_third);
        assert!(waits(&observed).contains("would share a node or zone"), "{zones}");
        observed.desired.requests = vec![Request::Replace(Serial(3))];
        assert_eq!(begins(&observed), replaces_third());
    }
    for (zones, voters) in [("abCc", [0, 1, 2]), ("aaAa", [0, 1, 2]), ("abAa", [0, 1, 2]), ("a", [0, 0, 0])] {
        assert_eq!(begins(&with(placed(zones, &voters), drain_third)), replaces_third(), "{zones}");
    }
}

#[test]
fn a_replacement_stops_if_it_is_misplaced_or_the_voter_returns() {
    let mut observed = with(placed("abCc", &[0, 1, 2]), drain_third);
    write_status(&mut observed);
    catch_up_fourth(&mut observed, 3);
    assert_eq!(step(&observed), Step::Replace { old: id(3), new: id(4) });

    let stops = OperationKind::Remove { member: id(4) };
    assert_eq!(begins(&with(observed.clone(), |observed| put(observed, 4, 1))), stops);
    assert_eq!(begins(&with(observed, |observed| member(observed, 3).silent_since_s = None)), stops);
}

#[test]
fn a_poor_spread_is_reported_and_repaired_when_a_node_is_free() {
    for (zones, voters, degraded, moves) in [
        ("a", [0, 0, 0], "AllHeard", false),
        ("aab", [0, 1, 2], "AllHeard", false),
        ("aa", [0, 1, 1], "PoorlySpread", false),
        ("aaA", [0, 1, 1], "PoorlySpread", false),
        ("aaa", [0, 1, 1], "PoorlySpread", true),
        ("abbc", [0, 1, 2], "PoorlySpread", true),
    ] {
        let mut observed = placed(zones, &voters);
        assert_eq!(reported(&observed, "Degraded").reason, degraded, "{zones}");
        if moves {
            assert_eq!(begins(&observed), replaces_third(), "{zones}");
            observed.desired.repair = false;
        }
        assert_eq!(plan(&observed), Plan::Settled, "{zones}");
    }
}

#[test]
fn a_poor_spread_is_reported_without_access_to_nodes() {
    for (voters, degraded) in [([0, 0, 0], "PoorlySpread"), ([0, 1, 1], "PoorlySpread"), ([0, 1, 2], "AllHeard")] {
        let observed = with(placed("aaa", &voters), |observed| observed.nodes.clear());
        assert_eq!(reported(&observed, "Degraded").reason, degraded, "{voters:?}");
        assert_eq!(plan(&observed), Plan::Settled, "{voters:?}");
    }
}

#[test]
fn the_default_spread_is_added_to_the_users_anti_affinity() {
    let preferred = "preferredDuringSchedulingIgnoredDuringExecution";
    let racks = json!({ "weight": 1, "podAffinityTerm": { "topologyKey": "rack" } });
    let spec = json!({ "version": "0.4.1", "pod": { "affinity": { "podAntiAffinity": { preferred: [racks] } } } });
    let pod = json!(manifest::pod(&cluster(&spec), Serial(4), &Start::Join { through: Vec::new() }));

    let terms = pod["spec"]["affinity"]["podAntiAffinity"][preferred].as_array().unwrap();
    let labels: Vec<_> = terms.iter().map(|term| term["podAffinityTerm"]["topologyKey"].as_str().unwrap()).collect();
    assert_eq!(labels, ["rack", "topology.kubernetes.io/zone", "kubernetes.io/hostname"]);
}

#[test]
fn a_move_that_finds_no_room_gives_way_to_other_work_for_an_hour() {
    let mut observed = placed("aaa", &[0, 1, 1]);
    write_status(&mut observed);
    let learner = ListedMember { voter: false, started: false, silent_since_s: Some(NOW_S), ..voter(4) };
    member_list(&mut observed).members.insert(id(4), learner);
    observed.now_s += 120;
    write_status(&mut observed);
    assert_eq!(step(&observed), Step::RemoveMember { member: id(4) });

    member_list(&mut observed).members.remove(&id(4));
    write_status(&mut observed);
    assert_eq!(plan(&observed), Plan::Settled);
    observed.now_s += 3_600;
    assert_eq!(begins(&observed), OperationKind::Add { serial: Serial(5), replaces: Some(id(3)) });
}

#[test]
fn scaling_down_keeps_the_only_voter_of_a_node_unless_it_is_lost() {
    let mut observed = with(placed("aaa", &[0, 0, 1, 1, 2]), |observed| observed.desired.replicas = 3);
    assert_eq!(begins(&observed), OperationKind::Remove { member: id(4) });
    member(&mut observed, 5).silent_since_s = Some(NOW_S);
    assert!(waits(&observed).contains("to return"));
    observed.disks.remove(&Serial(5));
    assert_eq!(begins(&observed), OperationKind::Remove { member: id(5) });
}

#[test]
fn a_deleted_claim_is_reported_and_its_pod_runs_until_the_data_is_copied() {
    let mut observed = placed("abc", &[0, 1, 2]);
    observed.disks.get_mut(&Serial(3)).unwrap().state = DiskState::Leaving;
    let storage = reported(&observed, "StorageReady");
    assert!(storage.status == "False" && storage.message.ends_with("orders-3"), "{storage:?}");

    let changed = |change: fn(&mut Observed)| with(observed.clone(), change);
    assert_eq!(reason(&changed(|observed| observed.desired.lifecycle = Lifecycle::Hibernating)), Reason::DisksDeleted);
    let restarting =
        changed(|observed| operation(observed, OperationKind::Restart { serial: Serial(3), pod: stamp(3) }));
    assert_eq!(begins(&restarting), OperationKind::Quiet);
    let outdated = changed(|observed| {
        observed.desired.repair = false;
        pod_of(observed, 3).template = 0;
    });
    assert_eq!(reason(&outdated), Reason::RepairDisabled);

    write_status(&mut observed);
    catch_up_fourth(&mut observed, 2);
    assert_eq!(step(&observed), Step::Replace { old: id(3), new: id(4) });
}

fn node(name: &str, pool: &str, spec: &Value, ready: &str) -> Node {
    let labels = json!({ "kubernetes.io/hostname": name, "topology.kubernetes.io/zone": name, "pool": pool });
    let status = json!({ "conditions": [{ "type": "Ready", "status": ready }] });
    serde_json::from_value(json!({ "metadata": { "name": name, "labels": labels }, "spec": spec, "status": status }))
        .unwrap()
}

/// Returns the names of the eligible nodes, in capitals if they accept no Pods now.
fn eligible(pod: &Value, nodes: &[Node]) -> String {
    let nodes = eligible_nodes(&cluster(&json!({ "version": "0.4.1", "pod": pod })), nodes).into_iter();
    nodes.map(|node| if node.open { node.location.node } else { node.location.node.to_uppercase() }).collect()
}

#[test]
fn only_nodes_that_admit_members_count() {
    let tainted = |key: &str| json!({ "taints": [{ "key": key, "effect": "NoSchedule" }] });
    let nodes = [
        node("a", "fast", &json!({}), "True"),
        node("b", "slow", &json!({ "unschedulable": true }), "True"),
        node("c", "slow", &json!({}), "Unknown"),
        node("d", "slow", &tainted("node.kubernetes.io/disk-pressure"), "True"),
        node("e", "fast", &tainted("node-role.kubernetes.io/control-plane"), "True"),
    ];
    assert_eq!(eligible(&json!({}), &nodes), "aBCD");
    assert_eq!(
        eligible(&json!({ "nodeSelector": { "pool": "fast" }, "tolerations": [{ "operator": "Exists" }] }), &nodes),
        "ae"
    );
}

#[test]
fn exclusions_narrow_each_term_of_the_users_affinity() {
    let nodes =
        [("a", "x"), ("b", "y"), ("c", "y"), ("d", "z")].map(|(name, pool)| node(name, pool, &json!({}), "True"));
    let terms =
        ["x", "y"].map(|pool| json!({ "matchExpressions": [{ "key": "pool", "operator": "In", "values": [pool] }] }));
    let pools =
        json!({ "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": terms } } });
    for (affinity, required, expected) in [(&Value::Null, true, "cd"), (&pools, true, "c"), (&pools, false, "abc")] {
        let cluster = cluster(&json!({ "version": "0.4.1", "pod": { "affinity": affinity } }));
        let mut pod = manifest::pod(&cluster, Serial(4), &Start::Join { through: Vec::new() });
        let exclusions = Exclusions { zones: ["a".to_owned()].into(), nodes: ["b".to_owned()].into(), required };
        manifest::exclude(&mut pod, &exclusions);
        assert_eq!(manifest::exclusions_of(&pod), required.then_some(exclusions));
        assert_eq!(eligible(&json!({ "affinity": pod.spec.unwrap().affinity }), &nodes), expected);
    }
}

#[test]
fn servers_admit_two_learners_unless_the_user_sets_a_limit() {
    for (arguments, variables, expected) in [
        (json!([]), json!([]), 2),
        (json!(["--max-learners=3"]), json!([]), 3),
        (json!([]), json!([{ "name": "ETCD_MAX_LEARNERS", "value": "1" }]), 1),
    ] {
        let spec = json!({ "version": "0.4.1", "server": { "extraArgs": arguments }, "pod": { "env": variables } });
        let pod = manifest::pod(&cluster(&spec), Serial(4), &Start::Join { through: Vec::new() });
        assert_eq!(manifest::max_learners_of(&pod), expected, "{spec}");
    }
}
