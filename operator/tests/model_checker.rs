//! Model-checks small clusters. The operator must never break quorum, delete needed data, let two clusters serve,
//! spread a bad change or lower the number of node or zone failures that the cluster survives.
//! It must reach the desired state once faults stop.
//!
//! By default, scenarios get one additional fault, and only two of them get several. The long tests add the rest.
//!
//! `cargo test -p conclave-operator model_checker -- --nocapture` prints the number of states. A failure prints the
//! shortest path to it, with the operator's reasons.

use std::time::Instant;

use conclave_operator::plan::{
    ClusterId, Desired, Lifecycle, Recovery, Request, RestoreRequest, Retention, Rollout, Serial,
};

use crate::model::{
    defects::Defect,
    nodes::Nodes,
    search::{Scenario, explore, explore_on},
    world::{Faults, NEVER_READY, NO_SUCH_IMAGE, UNAPPROVED, desired},
};

const NO_FAULTS: Faults =
    Faults { old_views: 0, late_calls: 0, crashes: 0, evictions: 0, lost_statuses: 0, delays: 0, wipes: 0, losses: 0 };

const SHRINK: &str = "three become one";
const UPGRADE: &str = "three are upgraded";
const SHRINK_AND_GROW: &str = "three become one, and three again";
const QUORUM_RECOVERY: &str = "two disks of three are gone, and a survivor is named";

/// These have about as many states as all other scenarios together.
const WIDEST: [&str; 2] = [SHRINK_AND_GROW, QUORUM_RECOVERY];

const FAULTS_WITH_A_CRASH: [Faults; 3] = [
    Faults { crashes: 1, late_calls: 1, ..NO_FAULTS },
    Faults { crashes: 1, old_views: 1, ..NO_FAULTS },
    Faults { crashes: 1, delays: 1, ..NO_FAULTS },
];

/// Returns the named scenarios.
fn scenarios() -> Vec<(&'static str, Scenario)> {
    let new = |desired_states, faults| Scenario { desired_states, settled: false, faults };
    let settled = |desired_states, faults| Scenario { desired_states, settled: true, faults };
    let one_of = |template| Desired { template, ..desired(1) };
    let three_of = |template| Desired { template, ..desired(3) };
    let unapproved = Desired { rollout: Rollout::Held("approval".to_owned()), ..three_of(UNAPPROVED) };
    let keeping = |replicas| Desired { when_scaled: Retention::Retain, ..desired(replicas) };
    let hibernating = Desired { lifecycle: Lifecycle::Hibernating, ..desired(3) };
    let recovering = Desired { recovery: Some(Recovery { request: 7, survivor: Serial(2) }), ..desired(3) };
    let all = [1, 2, 3].map(Serial).into();
    let requested = |request| Desired { requests: vec![request], ..desired(3) };
    let (wiped, lost) = (Faults { wipes: 1, ..NO_FAULTS }, Faults { losses: 1, ..NO_FAULTS });
    vec![
        ("a cluster of one begins, is upgraded, and its disk is emptied", new(vec![one_of(1), one_of(2)], wiped)),
        ("one becomes three", settled(vec![desired(1), desired(3)], NO_FAULTS)),
        (SHRINK, settled(vec![desired(3), desired(1)], NO_FAULTS)),
        (SHRINK_AND_GROW, settled(vec![desired(3), desired(1), desired(3)], NO_FAULTS)),
        ("three become five", settled(vec![desired(3), desired(5)], NO_FAULTS)),
        ("three become one, and all disks are kept", settled(vec![keeping(3), keeping(1)], NO_FAULTS)),
        ("one disk of three is emptied", settled(vec![desired(3)], wiped)),
        ("one disk of three is gone", settled(vec![desired(3)], lost)),
        (UPGRADE, settled(vec![three_of(1), three_of(2)], NO_FAULTS)),
        (
            "three get an image that does not exist, and back",
            settled(vec![three_of(1), three_of(NO_SUCH_IMAGE), three_of(1)], NO_FAULTS),
        ),
        (
            "three get a broken sidecar, and back",
            settled(vec![three_of(1), three_of(NEVER_READY), three_of(1)], NO_FAULTS),
        ),
        ("an upgrade is never approved", settled(vec![three_of(1), unapproved, three_of(1)], NO_FAULTS)),
        (
            "one of three is to be replaced",
            settled(vec![desired(3), requested(Request::Replace(Serial(1)))], NO_FAULTS),
        ),
        (
            "three are restarted, and the last one is to lead",
            settled(vec![desired(3), requested(Request::Restart(all)), requested(Request::Lead(Serial(3)))], NO_FAULTS),
        ),
        ("three hibernate and wake up", settled(vec![desired(3), hibernating, desired(3)], NO_FAULTS)),
        (QUORUM_RECOVERY, settled(vec![desired(3), recovering], Faults { losses: 2, ..NO_FAULTS })),
    ]
}

fn read_replica_scenarios() -> Vec<(&'static str, Scenario)> {
    let settled = |desired_states, faults| Scenario { desired_states, settled: true, faults };
    let with = |voters, read_replicas| Desired { read_replicas, ..desired(voters) };
    let upgraded = Desired { template: 2, ..with(1, 2) };
    vec![
        ("read replicas are added and removed", settled(vec![with(1, 0), with(1, 2), with(1, 0)], NO_FAULTS)),
        ("a read replica and a voter are added", settled(vec![with(1, 0), with(1, 1), with(2, 1)], NO_FAULTS)),
        ("read replicas are upgraded", settled(vec![with(1, 2), upgraded], NO_FAULTS)),
        ("a voter's or replica's disk is gone", settled(vec![with(3, 1)], Faults { losses: 1, ..NO_FAULTS })),
        ("a voter's or replica's disk is emptied", settled(vec![with(1, 1)], Faults { wipes: 1, ..NO_FAULTS })),
    ]
}

/// Checks each scenario with these additional faults.
#[track_caller]
fn all_hold(more: Faults) {
    selected_hold(more, |_| true);
}

#[track_caller]
fn all_but_the_widest_hold(more: Faults) {
    selected_hold(more, |name| !WIDEST.contains(&name));
}

#[track_caller]
fn selected_hold(more: Faults, is_selected: fn(&str) -> bool) {
    let all = scenarios().into_iter().chain(read_replica_scenarios());
    for (name, mut scenario) in all.filter(|(name, _)| is_selected(name)) {
        let started = Instant::now();
        let Faults { wipes, losses, .. } = scenario.faults;
        // Scenarios that lose a majority get no extra crashes.
        let crashes = if losses > 1 { 0 } else { more.crashes };
        scenario.faults = Faults { wipes, losses, crashes, ..more };
        match explore(&scenario, None) {
            Ok(tally) => println!(
                "{name}: {} states, {} moves, {:.1} s",
                tally.states,
                tally.moves,
                started.elapsed().as_secs_f32()
            ),
            Err(reason) => panic!("{name}: {reason}"),
        }
    }
}

#[test]
fn invariants_hold_with_a_crash() {
    all_hold(Faults { crashes: 1, ..NO_FAULTS });
}

#[test]
fn invariants_hold_with_late_calls() {
    all_but_the_widest_hold(Faults { late_calls: 1, ..NO_FAULTS });
}

#[test]
fn invariants_hold_with_stale_views() {
    all_but_the_widest_hold(Faults { old_views: 1, ..NO_FAULTS });
}

#[test]
fn invariants_hold_with_evictions() {
    all_but_the_widest_hold(Faults { evictions: 1, ..NO_FAULTS });
}

#[test]
fn invariants_hold_with_a_lost_status() {
    all_but_the_widest_hold(Faults { lost_statuses: 1, ..NO_FAULTS });
}

/// A crash endangers the quorum most while the operator stops or removes another member.
#[test]
fn restarts_and_removals_are_safe_with_a_crash_and_another_fault() {
    for faults in FAULTS_WITH_A_CRASH {
        selected_hold(faults, |name| [UPGRADE, SHRINK].contains(&name));
    }
}

#[test]
#[ignore = "long: over half a million states"]
fn invariants_hold_with_a_crash_and_another_fault() {
    for faults in FAULTS_WITH_A_CRASH {
        all_hold(faults);
    }
}

#[test]
#[ignore = "long: seventy thousand states"]
fn the_widest_scenarios_survive_an_eviction_or_a_lost_status() {
    for faults in [Faults { evictions: 1, ..NO_FAULTS }, Faults { lost_statuses: 1, ..NO_FAULTS }] {
        selected_hold(faults, |name| WIDEST.contains(&name));
    }
}

#[test]
#[ignore = "long: two rollouts with pairs of faults"]
fn invariants_hold_when_a_change_of_resources_is_superseded() {
    let desired_states = [1, 2, 3].map(|resources_hash| Desired { resources_hash, ..desired(3) });
    for faults in [
        Faults { late_calls: 1, crashes: 1, ..NO_FAULTS },
        Faults { old_views: 1, crashes: 1, ..NO_FAULTS },
        Faults { delays: 1, crashes: 1, ..NO_FAULTS },
        Faults { evictions: 1, ..NO_FAULTS },
        Faults { lost_statuses: 1, ..NO_FAULTS },
    ] {
        let scenario = Scenario { desired_states: desired_states.to_vec(), settled: true, faults };
        assert_eq!(explore(&scenario, None).err(), None);
    }
}

fn placement_scenarios() -> Vec<(&'static str, Nodes, Scenario)> {
    let settled = |desired_states, faults| Scenario { desired_states, settled: true, faults };
    let three = |faults| settled(vec![desired(3)], faults);
    let on = Nodes::in_zones;
    let drained = |zones| Nodes { drains_left: 1, ..on(zones) };
    let apart = |nodes| Nodes { anti_affinity: true, ..nodes };
    let delayed = Faults { delays: 1, ..NO_FAULTS };
    let wiped = Faults { wipes: 1, ..NO_FAULTS };
    let replaced = Desired { requests: vec![Request::Replace(Serial(1))], ..desired(3) };
    vec![
        ("one of three nodes is drained", drained("aaa"), three(delayed)),
        ("a zone is drained, and another has a spare node", drained("abcb"), three(delayed)),
        ("a node is drained, and its zone has a spare one", drained("abca"), three(delayed)),
        ("a node is drained under anti-affinity", apart(drained("abc")), three(delayed)),
        ("a disk is emptied under anti-affinity", apart(on("abc")), three(wiped)),
        ("a disk is emptied on the only node", on("a"), three(wiped)),
        ("a claim is deleted under its Pod", Nodes { claim_deletions_left: 1, ..on("abc") }, three(NO_FAULTS)),
        ("one node becomes three", on("aBC"), three(NO_FAULTS)),
        ("a healthy voter is replaced", on("abc"), settled(vec![desired(3), replaced], NO_FAULTS)),
        ("three become five on three nodes", on("aaa"), settled(vec![desired(3), desired(5)], NO_FAULTS)),
        ("five become three on three nodes", on("aaa"), settled(vec![desired(5), desired(3)], NO_FAULTS)),
    ]
}

#[track_caller]
fn placement_holds(more: Faults) {
    for (name, nodes, mut scenario) in placement_scenarios() {
        let Faults { wipes, delays, .. } = scenario.faults;
        scenario.faults = Faults { wipes, delays, ..more };
        let tally = explore_on(Some(nodes), &scenario, None).unwrap_or_else(|reason| panic!("{name}: {reason}"));
        println!("{name}: {} states, {} moves", tally.states, tally.moves);
    }
}

#[test]
fn voters_stay_spread() {
    placement_holds(NO_FAULTS);
}

#[test]
#[ignore = "long: thirty thousand states"]
fn voters_stay_spread_with_a_late_call_or_a_crash() {
    placement_holds(Faults { late_calls: 1, ..NO_FAULTS });
    placement_holds(Faults { crashes: 1, ..NO_FAULTS });
}

#[test]
fn a_drain_costs_the_spread_if_placement_is_ignored() {
    let (_, nodes, scenario) = placement_scenarios().swap_remove(0);
    let found =
        explore_on(Some(nodes), &scenario, Some(Defect::PlacementIgnored)).err().expect("the checker finds the defect");
    assert!(found.starts_with("fewer failures") && found.contains("Drain"), "{found}");
}

#[test]
fn scaling_up_costs_the_spread_unless_voters_join_in_pairs() {
    let scenario = Scenario { desired_states: vec![desired(3), desired(5)], settled: true, faults: NO_FAULTS };
    let found = explore_on(Some(Nodes::in_zones("abc")), &scenario, Some(Defect::PromotedAlone)).err();
    assert!(found.as_ref().is_some_and(|found| found.starts_with("fewer failures")), "{found:?}");
}

/// Covers the seed, the only member, and all members of three.
#[test]
fn evicted_pods_cause_a_permanent_outage_only_if_ignored() {
    for (replicas, settled, evictions, outage) in
        [(1, false, 1, "Wait"), (1, true, 1, "QuorumLost"), (3, true, 3, "QuorumLost")]
    {
        let scenario =
            Scenario { desired_states: vec![desired(replicas)], settled, faults: Faults { evictions, ..NO_FAULTS } };
        assert_eq!(explore(&scenario, None).err(), None);
        let found = explore(&scenario, Some(Defect::EndedPodsIgnored)).err().expect("the checker finds the defect");
        assert!(found.starts_with("it ends") && found.contains(outage) && found.contains("Evict"), "{found}");
    }
}

/// Requests a restore of a settled cluster. If it `is_withdrawn`, its operation is deleted at some time.
fn restore_scenario(replicas: u32, is_withdrawn: bool, faults: Faults) -> Scenario {
    let restore = Some(RestoreRequest {
        request: 7,
        replaces: ClusterId(1),
        min_wait_s: Some(10),
        lock_ttl_s: None,
        is_approved: true,
        objection: None,
    });
    let mut desired_states = vec![desired(replicas), Desired { restore, ..desired(replicas) }];
    desired_states.extend(is_withdrawn.then(|| desired(replicas)));
    Scenario { desired_states, settled: true, faults }
}

#[track_caller]
fn restore_holds(replicas: u32, is_withdrawn: bool, all_faults: &[Faults]) {
    for (position, faults) in all_faults.iter().enumerate() {
        let started = Instant::now();
        let name = format!("a restore of {replicas} with the faults at position {position}");
        let tally = explore(&restore_scenario(replicas, is_withdrawn, *faults), None);
        let tally = tally.unwrap_or_else(|reason| panic!("{name}: {reason}"));
        println!("{name}: {} states, {:.1} s", tally.states, started.elapsed().as_secs_f32());
    }
}

const FAULTS_OF_A_RESTORE: [Faults; 4] = [
    Faults { late_calls: 1, ..NO_FAULTS },
    Faults { old_views: 1, ..NO_FAULTS },
    Faults { lost_statuses: 1, ..NO_FAULTS },
    Faults { wipes: 1, ..NO_FAULTS },
];

/// The eviction makes the operator create an old Pod, and that call can be late.
const LATE_OLD_POD: Faults = Faults { evictions: 1, late_calls: 1, ..NO_FAULTS };

#[test]
fn a_restore_of_one_member_never_lets_two_clusters_serve() {
    restore_holds(1, /* is_withdrawn */ true, &FAULTS_OF_A_RESTORE);
    restore_holds(1, /* is_withdrawn */ false, &[LATE_OLD_POD, Faults { delays: 1, losses: 1, ..NO_FAULTS }]);
}

#[test]
fn a_restore_of_three_members_never_lets_two_clusters_serve() {
    restore_holds(3, /* is_withdrawn */ false, &FAULTS_OF_A_RESTORE);
}

#[test]
#[ignore = "long: restores with pairs of faults"]
fn restores_are_safe_with_pairs_of_faults() {
    let with_late_call = FAULTS_OF_A_RESTORE.map(|faults| Faults { late_calls: faults.late_calls + 1, ..faults });
    restore_holds(1, /* is_withdrawn */ true, &with_late_call);
    restore_holds(3, /* is_withdrawn */ true, &FAULTS_OF_A_RESTORE);
    restore_holds(3, /* is_withdrawn */ false, &[LATE_OLD_POD]);
}

#[test]
fn the_defects_of_a_restore_are_found() {
    for (defect, is_withdrawn, faults, cause) in [
        (Defect::SeedNotKept, true, Faults { lost_statuses: 1, ..NO_FAULTS }, "LoseStatus"),
        (Defect::LateCallsIgnored, false, LATE_OLD_POD, "Die: CreatePod"),
    ] {
        let found = explore(&restore_scenario(1, is_withdrawn, faults), Some(defect)).err();
        let found = found.unwrap_or_else(|| panic!("{defect:?} is not found"));
        println!("{defect:?}: {found}");
        assert!(found.starts_with("two clusters") && found.contains(cause), "{found}");
    }
}

/// Combines two faults of the same or different kinds. Each pair is its own test, so that they run in parallel.
mod pairs_of_faults {
    use super::{Faults, NO_FAULTS, all_hold};

    #[test]
    #[ignore = "long: millions of states"]
    fn late_call_and_stale_view() {
        all_hold(Faults { late_calls: 1, old_views: 1, ..NO_FAULTS });
    }

    #[test]
    #[ignore = "long: millions of states"]
    fn late_call_and_long_outage() {
        all_hold(Faults { late_calls: 1, crashes: 1, delays: 1, ..NO_FAULTS });
    }

    #[test]
    #[ignore = "long: millions of states"]
    fn eviction_and_late_call() {
        all_hold(Faults { evictions: 1, late_calls: 1, ..NO_FAULTS });
    }

    #[test]
    #[ignore = "long: millions of states"]
    fn eviction_and_stale_view() {
        all_hold(Faults { evictions: 1, old_views: 1, ..NO_FAULTS });
    }

    #[test]
    #[ignore = "long: millions of states"]
    fn two_late_calls() {
        all_hold(Faults { late_calls: 2, ..NO_FAULTS });
    }

    #[test]
    #[ignore = "long: millions of states"]
    fn two_crashes() {
        all_hold(Faults { crashes: 2, delays: 1, ..NO_FAULTS });
    }
}

/// Validates the checker itself.
#[test]
fn known_defects_are_found() {
    let of = |name: &str, faults| {
        let (_, record) = scenarios().into_iter().find(|(record, _)| *record == name).expect("a story of this name");
        Scenario { faults, ..record }
    };
    let late = Faults { late_calls: 1, crashes: 1, ..NO_FAULTS };
    let evicted = Faults { evictions: 1, ..NO_FAULTS };
    let begins =
        || of("a cluster of one begins, is upgraded, and its disk is emptied", Faults { wipes: 1, ..NO_FAULTS });
    let cases = [
        (Defect::SeedForLife, begins(), "two clusters"),
        (Defect::SilenceIsAbsence, begins(), "it never ends"),
        (Defect::SameModeForAll, begins(), "it never ends"),
        (Defect::SizeAsSeen, of("one disk of three is gone", Faults { crashes: 1, ..NO_FAULTS }), "it ends"),
        (Defect::DiskMadeAgain, of("one disk of three is gone", Faults { losses: 1, ..NO_FAULTS }), "a new disk"),
        (Defect::DiskNotKept, of("three become one, and all disks are kept", NO_FAULTS), "the disk of"),
        (Defect::NoStamps, of(UPGRADE, late), "no quorum"),
        (Defect::OldStatus, of("three hibernate and wake up", Faults { old_views: 1, ..NO_FAULTS }), "no quorum"),
        (Defect::NoQuorumAsked, of(SHRINK, late), "no quorum"),
        (Defect::ReadinessIgnored, of("three get a broken sidecar, and back", NO_FAULTS), "a bad template"),
        (
            Defect::NewestTemplateForAll,
            of("three get an image that does not exist, and back", evicted),
            "a bad template",
        ),
        (Defect::NewestTemplateForAll, of("an upgrade is never approved", evicted), "an unapproved template"),
        (Defect::GivesUpAtOnce, of(UPGRADE, late), "no quorum"),
    ];
    for (defect, scenario, expected) in cases {
        let started = Instant::now();
        let Err(found) = explore(&scenario, Some(defect)) else { panic!("{defect:?} is not found") };
        println!("{defect:?}, {:.1} s: {found}", started.elapsed().as_secs_f32());
        assert!(found.starts_with(expected), "{defect:?} was to be found as {expected:?}: {found}");
    }
}
