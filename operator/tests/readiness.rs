//! Tests a cluster's readiness as deployment tools and Prometheus see it.

use conclave_operator::{
    manifest::{self, Start},
    members::{MemberResponses, UnreachableSince},
    metrics::{Health, Metrics},
    plan::{Lifecycle, Observed, Serial, plan},
    report::{Problem, add_readiness, report, unknown},
    resource::{ClusterStatus, definitions, time},
};
use serde_json::json;

use crate::{
    observing::{cluster, stored},
    situations::{empty_state, make_unreachable, settled, with},
};

fn status(observed: &Observed, pod_ready: &str, problem: Option<Problem>) -> ClusterStatus {
    let lifecycle = observed.desired.lifecycle;
    let cluster = cluster(
        &json!({ "version": "0.4.1", "paused": lifecycle == Lifecycle::Paused, "hibernate": lifecycle == Lifecycle::Hibernating }),
    );
    let pod = manifest::pod(&cluster, Serial(1), &Start::Bootstrap { token: 1 });
    let pods = [stored(&pod, &json!({ "status": { "conditions": [{ "type": "Ready", "status": pod_ready }] } }))];
    let (plan, now) = (plan(observed), time(5).unwrap());
    let problems: Vec<_> = Problem::blocked(&plan, &pods).into_iter().chain(problem).collect();
    let mut status = report(&cluster, observed, &pods, &plan, None, &now);
    add_readiness(&mut status, &cluster, &pods, &problems, &now);
    status
}

fn kstatus(status: &ClusterStatus) -> String {
    let read = status.conditions.iter().filter(|one| ["Ready", "Reconciling", "Stalled"].contains(&one.type_.as_str()));
    read.map(|one| format!("{}={}", one.type_, one.status)).collect::<Vec<_>>().join(" ")
}

#[test]
fn conditions_follow_kstatus() {
    let (working, stalled) = ("Ready=False Reconciling=True", "Ready=False Stalled=True");
    let upgrading = with(settled(3), |observed| observed.desired.template = 2);
    let hibernating = with(settled(3), |observed| observed.desired.lifecycle = Lifecycle::Hibernating);
    let retried = Problem { needs_user: false, ..Problem::no_space() };
    for (observed, problem, expected) in [
        (settled(3), None, "Ready=True"),
        (empty_state(3), None, working),
        (with(settled(3), |observed| observed.desired.replicas = 5), None, working),
        (with(settled(3), make_unreachable), None, stalled),
        (settled(3), Some(Problem::no_space()), stalled),
        (upgrading, Some(Problem::no_space()), working),
        (settled(3), Some(retried), working),
        (hibernating.clone(), None, working),
        (with(hibernating, |observed| observed.pods.clear()), None, ""),
        (with(settled(3), |observed| observed.desired.lifecycle = Lifecycle::Paused), None, ""),
    ] {
        let status = status(&observed, "True", problem);
        assert_eq!(kstatus(&status), expected, "{status:?}");
        assert_eq!(status.summary.as_deref() == Some("Ready"), expected == "Ready=True");
    }
    assert_eq!(kstatus(&status(&settled(3), "False", None)), working);
}

#[test]
fn a_cluster_that_cannot_be_observed_drops_its_old_state() {
    let new = unknown(&status(&settled(3), "True", None), Some(2), &Problem::no_space(), &time(9).unwrap());
    assert_eq!(kstatus(&new), "Ready=False Stalled=True");
    assert!(new.ready.is_none() && new.conditions.iter().all(|one| one.type_ != "Available"));
}

#[test]
fn every_new_resource_counts_as_unobserved() {
    for definition in definitions() {
        let status = &json!(definition.spec.versions[0].schema)["openAPIV3Schema"]["properties"]["status"];
        assert_eq!(status["default"]["observedGeneration"], -1);
        assert!(
            status["properties"]["observedGeneration"].is_object() && status["properties"]["conditions"].is_object()
        );
    }
}

#[test]
fn a_log_replay_does_not_count_towards_quorum_loss() {
    let mut unreachable = UnreachableSince::default();
    for (now_s, replaying, leaderless_s) in [(100, false, 0), (110, false, 10), (900, true, 10), (920, false, 30)] {
        unreachable.record(now_s, &MemberResponses { replaying, ..MemberResponses::default() });
        assert_eq!(unreachable.leaderless_since_s(), Some(now_s - leaderless_s));
    }
}

#[test]
fn metrics_keep_their_names_and_disappear_with_their_cluster() {
    let metrics = Metrics::default();
    metrics.became_leader();
    metrics.record_reconciliation();
    metrics.record_step("PodCreated");
    metrics.set_health("shop", "a", Health { voters: 2, desired: 3, conditions: [("Ready".to_owned(), false)].into() });
    let samples =
        || metrics.text().unwrap().lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect::<Vec<_>>();
    let expected = [
        r#"conclave_cluster_condition{cluster="a",condition="Ready",namespace="shop"} 0"#,
        r#"conclave_cluster_replicas{cluster="a",namespace="shop"} 3"#,
        r#"conclave_cluster_voters{cluster="a",namespace="shop"} 2"#,
        "conclave_operator_failures_total 0",
        "conclave_operator_leads 1",
        "conclave_operator_looks_total 1",
        r#"conclave_operator_steps_total{step="PodCreated"} 1"#,
    ];
    assert_eq!(samples(), expected);
    metrics.retain(|_, _| false);
    assert_eq!(samples(), expected[3..]);
}
