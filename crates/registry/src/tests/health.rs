//! Status transitions.

use std::time::{Duration, Instant};

use super::{instance, pb, tcp, ttl};
use crate::{
    Catalog, Change, CheckKind,
    Health::{Critical, Maintenance, Passing, Warning},
    Instance, Opinion, Options, Registry,
    monitor::{
        confirmation::Confirmation,
        isolation::{Isolation, Origin, Reachability},
        thresholds::Streak,
    },
    outputs::DeferredOutputs,
    probe::{Outcome, Probe},
    second_opinion::Priority,
};

fn apply(change: &Change, current: &Instance) -> Option<Instance> {
    change.apply(&current.key(), Some(current)).unwrap()
}

#[test]
fn thresholds_count_consecutive_results() {
    let check = pb::InstanceCheck {
        success_before_passing: 2,
        failures_before_warning: 2,
        failures_before_critical: 3,
        ..tcp("a:1")
    };
    let CheckKind::Probe(spec) = instance([check]).checks[0].kind.clone() else { panic!("not a probe") };
    let (mut streak, mut status) = (Streak::default(), Critical);
    let statuses = "--+-++-+---++".chars().map(|result| {
        streak.record(if result == '+' { Passing } else { Critical });
        status = streak.status_after(status, spec.thresholds());
        &status.as_str()[..1]
    });
    assert_eq!(statuses.collect::<String>(), "cccccppppwccp");
}

#[test]
fn registering_again_keeps_the_state_of_unchanged_checks() {
    let mut current = instance([tcp("a:1"), ttl()]);
    current.checks[0].status = Passing;
    current.checks[1].status = Warning;
    let register =
        |address, keep_other_checks| Change::Register { instance: instance([tcp(address)]).into(), keep_other_checks };
    assert_eq!(apply(&register("a:1", false), &current).unwrap().health(), Passing);
    assert_eq!(apply(&register("a:1", true), &current).unwrap().health(), Warning);
    assert_eq!(apply(&register("a:2", false), &current).unwrap().health(), Critical);
    current.maintenance = Some("".into());
    assert_eq!(apply(&register("a:1", false), &current).unwrap().health(), Maintenance);
}

#[test]
fn outdated_results_of_the_leader_change_nothing() {
    let critical = instance([ttl(), tcp("a:1")]);
    let report = |status| Change::Heartbeat { check: "".into(), status, output: "".into() };
    let recovered = apply(&report(Passing), &critical).unwrap();
    let reap = Change::Reap { check: "ttl".into(), transitions: 0 };
    assert_eq!(apply(&reap, &critical), None);
    assert!(apply(&reap, &apply(&report(Critical), &recovered).unwrap()).is_some());
    let probed = Change::Probed {
        check: "tcp".into(),
        probe: Probe::Tcp { address: "old:1".into() },
        status: Passing,
        output: "".into(),
    };
    for change in [reap, probed, Change::Expire { check: "ttl".into() }] {
        assert_eq!(apply(&change, &recovered).as_ref(), Some(&recovered));
    }
}

fn silent() -> Outcome {
    Outcome::Unreachable(String::new())
}

/// Records an outcome of a passing check, and returns whether the leader must ignore it.
fn is_ignored(check: &mut Reachability<'_>, outcome: &Outcome, now: Instant) -> bool {
    check.record_outcome(outcome, Passing, now);
    check.leader_may_be_isolated(now)
}

#[test]
fn a_leader_that_reaches_few_targets_keeps_their_status_for_a_minute() {
    for (probes, unreachable, origin, expected) in [
        (20, 11, Origin::New, [11, 11, 0]),
        (20, 10, Origin::New, [10, 0, 0]),
        (3, 3, Origin::New, [0, 0, 0]),
        (3, 3, Origin::Inherited, [3, 3, 0]),
        (3, 2, Origin::Inherited, [2, 0, 0]),
    ] {
        let (isolation, start) = (Isolation::default(), Instant::now());
        let mut checks: Vec<_> = (0..probes).map(|_| isolation.track(origin)).collect();
        let held = [0, 10, 60].map(|seconds| {
            let now = start + Duration::from_secs(seconds);
            let outcome = |n: usize| if n < unreachable { silent() } else { Outcome::Passed };
            (0..probes).filter(|n| is_ignored(&mut checks[*n], &outcome(*n), now)).count()
        });
        assert_eq!(held, expected, "{unreachable} of {probes}");
        drop(checks);
        assert_eq!(isolation.suspects(), 0);
    }
}

#[test]
fn an_unreachable_target_keeps_its_status_while_most_healthy_checks_wait_for_a_result() {
    let (isolation, now) = (Isolation::default(), Instant::now());
    let mut unreachable = isolation.track(Origin::New);
    let mut others: Vec<_> = (0..20).map(|_| isolation.track(Origin::New)).collect();
    assert!(is_ignored(&mut unreachable, &silent(), now));
    for status in [Critical, Passing] {
        for check in &mut others {
            check.record_probe_start(status);
        }
        assert_eq!(is_ignored(&mut unreachable, &silent(), now), status == Passing);
    }
    assert!(others.iter_mut().all(|check| !is_ignored(check, &Outcome::Passed, now)));
    assert!(!is_ignored(&mut unreachable, &silent(), now));
}

#[test]
fn a_failure_without_an_answer_needs_a_second_opinion() {
    let start = Instant::now();
    let at = |seconds| start + Duration::from_secs(seconds);
    let mut confirmation = Confirmation::default();

    assert!(!Outcome::Failed("HTTP status 500".into()).may_be_local() && silent().may_be_local());
    assert_eq!(confirmation.decide(silent(), Opinion::Passed, at(0)), Some(Outcome::Passed));
    assert_eq!(
        [1, 5, 11].map(|seconds| confirmation.decide(silent(), Opinion::Unknown, at(seconds))),
        [None, None, Some(silent())]
    );
    assert_eq!(confirmation.decide(silent(), Opinion::Failed, at(20)), Some(silent()));
    assert_eq!([21, 30].map(|seconds| confirmation.is_due(Priority::Low, at(seconds))), [false, true]);
}

#[test]
fn a_changing_output_is_stored_every_few_minutes_or_with_a_new_status() {
    let outputs = DeferredOutputs::default();
    let start = Instant::now();
    let mut current = instance([ttl()]);
    let stored = [(0, Passing), (1, Passing), (2, Passing), (181, Passing), (182, Passing), (183, Warning)].map(
        |(seconds, status)| {
            let heartbeat = Change::Heartbeat { check: "".into(), status, output: format!("{seconds}").into() };
            let mut next = apply(&heartbeat, &current).unwrap();
            outputs.revert_output_unless_due(&heartbeat, &current, &mut next, start + Duration::from_secs(seconds));
            current = next;
            current.checks[0].output.to_string()
        },
    );
    assert_eq!(stored, ["0", "1", "1", "181", "181", "183"]);
}

#[test]
fn a_deferred_output_is_forgotten_with_its_instance_or_status() {
    let current = Instance { create_revision: 5, ..instance([ttl()]) };
    let is_kept = |catalog: Catalog| {
        let registry = Registry::new(Options::default());
        registry.deferred_outputs.remember(&current, &current.checks[0], "latest", Instant::now());
        registry.deferred_outputs.forget_ended(&catalog);
        &*registry.with_latest_outputs(&current.clone().into()).checks[0].output == "latest"
    };
    let mut with_new_status = current.clone();
    with_new_status.checks[0].transitions += 1;

    assert!(is_kept(Catalog::from_instances(6, [current.clone()])));
    assert!(is_kept(Catalog::from_instances(4, [])), "the catalog lags");
    assert!(!is_kept(Catalog::from_instances(6, [])));
    assert!(!is_kept(Catalog::from_instances(6, [with_new_status])));
}

#[test]
fn restoring_a_deleted_record_needs_the_allowance_but_following_a_node_does_not() {
    let mut registry = Registry::new(Options::default());
    let next = instance([]);
    let deleted = Instance { lacks_record: true, ..next.clone() };
    let on_recovered_node = Instance { published_node_health: Some(Critical), ..next.clone() };
    assert!(registry.is_essential(&Change::UpdateRecord, Some(&deleted), &next));

    registry.written_during_alarm = usize::MAX.into();
    assert!(!registry.is_essential(&Change::UpdateRecord, Some(&deleted), &next));
    assert!(registry.is_essential(&Change::UpdateRecord, Some(&on_recovered_node), &next));
}

#[test]
fn a_departure_has_its_reason_but_never_the_output_of_a_heartbeat() {
    use conclave_wire::conclave::admin::v1::ending::Cause;

    let mut current = instance([tcp("a:1"), ttl()]);
    current.checks.iter_mut().for_each(|check| check.status = Passing);
    current.checks[1].overdue = true;
    let reason = |change: Change, is_from_client| {
        let ending = crate::departure::reason(&change, apply(&change, &current).as_ref(), is_from_client)?;
        Some((ending.cause(), ending.detail))
    };
    let failed = |detail: &str| Some((Cause::FailedCheck, detail.to_owned()));

    let heartbeat = |status| Change::Heartbeat { check: "ttl".into(), status, output: "password=secret".into() };
    assert_eq!(reason(heartbeat(Warning), true), None);
    assert_eq!(reason(heartbeat(Critical), true), failed("the check \"ttl\" is critical"));
    assert_eq!(reason(Change::Expire { check: "ttl".into() }, false), failed("no heartbeat within its TTL"));

    let probe = current.checks[0].target().unwrap().clone();
    let probed = Change::Probed { check: "tcp".into(), probe, status: Critical, output: "refused".into() };
    assert_eq!(reason(probed, false), failed("refused"));

    assert_eq!(reason(Change::Deregister, true), Some((Cause::Released, "deregistered".to_owned())));
    assert_eq!(reason(Change::Deregister, false), failed("its node has failed"));
    assert_eq!(reason(Change::Maintenance(Some("x".into())), true).unwrap().0, Cause::Released);
}
