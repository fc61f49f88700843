//! Tests the status that is derived from observations and plans.

use conclave_operator::{
    certificates::CertificateState,
    plan::{Cluster, ClusterId, Lifecycle, Observed, Plan, PodState, Serial, Stage, plan},
    report::{certificates, report},
    resource::{ClusterStatus, ConclaveCluster},
};
use k8s_openapi::{
    api::core::v1::Pod,
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
    jiff::Timestamp,
};
use serde_json::json;

use crate::situations::{CLUSTER, make_unreachable, member_list, pod_of, settled, with};

fn resource() -> ConclaveCluster {
    ConclaveCluster::new("orders", serde_json::from_value(json!({ "version": "0.1.0" })).unwrap())
}

fn at(second: i64) -> Time {
    Time(Timestamp::from_second(second).unwrap())
}

fn condition<'s>(status: &'s ClusterStatus, kind: &str) -> &'s Condition {
    status.conditions.iter().find(|one| one.type_ == kind).unwrap()
}

/// Returns one condition of the status that this observation gives.
pub(crate) fn reported(observed: &Observed, kind: &str) -> Condition {
    condition(&report(&resource(), observed, &[], &plan(observed), None, &at(5)), kind).clone()
}

#[test]
fn a_healthy_cluster_reports_ready() {
    let status = report(&resource(), &settled(3), &[], &Plan::Settled, None, &at(5));
    assert_eq!(status.ready.as_deref(), Some("3/3"));
    assert_eq!(status.leader.as_deref(), Some("orders-1"));
    assert_eq!(status.summary.as_deref(), Some("Ready"));
    assert_eq!(status.selector.as_deref(), Some("conclave.dev/cluster=orders"));
    let holds: Vec<_> = status.conditions.iter().map(|one| (one.type_.as_str(), one.status.as_str())).collect();
    let expected = [
        ("Available", "True"),
        ("ClusterIDConsistent", "True"),
        ("Degraded", "False"),
        ("FinalizationPending", "False"),
        ("MembersReady", "True"),
        ("Progressing", "False"),
        ("StorageReady", "True"),
    ];
    assert_eq!(holds, expected);
}

#[test]
fn a_cluster_without_a_ready_pod_is_not_available() {
    let observed = with(settled(3), |observed| observed.pods.values_mut().for_each(|pod| pod.ready_since_s = None));
    let status = report(&resource(), &observed, &[], &plan(&observed), None, &at(5));
    assert_eq!(status.ready.as_deref(), Some("0/3"));
    assert_eq!(condition(&status, "Available").status, "False");
}

#[test]
fn a_pending_finalization_names_the_field_to_set() {
    let observed = with(settled(3), |observed| member_list(observed).finalizable = true);
    let status = report(&resource(), &observed, &[], &plan(&observed), None, &at(5));
    let pending = condition(&status, "FinalizationPending");
    assert!(pending.status == "True" && pending.message.contains("finalizeVersion: 0.1.0"), "{pending:?}");
    assert_eq!(status.summary.as_deref(), Some("Ready"));
}

/// Otherwise every reconciliation would write the status.
#[test]
fn unchanged_state_gives_an_identical_status() {
    let mut cluster = resource();
    let first = report(&cluster, &settled(3), &[], &Plan::Settled, None, &at(5));
    cluster.status = Some(first.clone());
    let later = Observed { now_s: 2_000_000, ..settled(3) };
    assert_eq!(report(&cluster, &later, &[], &Plan::Settled, None, &at(9)), first);
    // Only changed conditions get a new transition time.
    let silent = report(&cluster, &with(settled(3), make_unreachable), &[], &Plan::Settled, None, &at(9));
    assert_eq!(condition(&silent, "Available").last_transition_time, at(9));
    assert_eq!(condition(&silent, "StorageReady").last_transition_time, at(5));
}

/// Alerts use `Degraded`, and requested hibernation must not trigger them.
#[test]
fn a_hibernating_cluster_is_not_degraded() {
    let silent = with(settled(3), make_unreachable);
    let asleep = with(silent.clone(), |observed| observed.desired.lifecycle = Lifecycle::Hibernating);
    for (observed, available, degraded) in [(silent, "NobodyLeads", "True"), (asleep, "Hibernated", "False")] {
        let status = report(&resource(), &observed, &[], &Plan::Settled, None, &at(5));
        assert_eq!(condition(&status, "Available").reason, available);
        assert_eq!(condition(&status, "Degraded").status, degraded);
    }
}

#[test]
fn split_brain_requires_manual_action() {
    let observed = with(settled(3), |observed| observed.cluster = Cluster::Split(vec![CLUSTER, ClusterId(0xc2)]));
    let status = report(&resource(), &observed, &[], &plan(&observed), None, &at(5));
    let split = condition(&status, "ClusterIDConsistent");
    assert_eq!((split.status.as_str(), split.reason.as_str()), ("False", "SplitBrain"));
    assert!(split.message.contains("conclavectl endpoint status"), "{}", split.message);
    assert_eq!(condition(&status, "Progressing").reason, "NeedsAPerson");
    assert_eq!(status.summary.as_deref(), Some("SplitBrain"));
}

#[test]
fn a_rejected_step_is_reported() {
    let observed = with(settled(3), |observed| observed.desired.replicas = 5);
    let plan = plan(&observed);
    let status = report(&resource(), &observed, &[], &plan, Some("exceeded quota: pods=3"), &at(5));
    let progress = condition(&status, "Progressing");
    assert_eq!((progress.status.as_str(), progress.reason.as_str()), ("False", "StepRefused"));
    assert!(progress.message.contains("exceeded quota: pods=3"), "{}", progress.message);
}

#[test]
fn pod_failures_are_reported_with_their_cause() {
    let pod = |name: &str, status: serde_json::Value| -> Pod {
        serde_json::from_value(json!({ "metadata": { "name": name }, "status": status })).unwrap()
    };
    let waiting = |reason: &str| {
        let state = json!({ "waiting": { "reason": reason, "message": "no such image" } });
        let server = json!({ "name": "conclave", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state });
        json!({ "containerStatuses": [server] })
    };
    let nowhere =
        json!({ "conditions": [{ "type": "PodScheduled", "status": "False", "message": "0/3 nodes are available" }] });
    for (status, error) in [
        (waiting("ImagePullBackOff"), Some("orders-1: ImagePullBackOff: no such image")),
        (nowhere, Some("orders-1: 0/3 nodes are available")),
        // Every Pod goes through this.
        (waiting("ContainerCreating"), None),
        (json!({}), None),
    ] {
        let pods = [pod("orders-1", status)];
        let status = report(&resource(), &settled(3), &pods, &Plan::Settled, None, &at(5));
        let ready = condition(&status, "MembersReady");
        assert_eq!(ready.status == "True", error.is_none());
        assert_eq!(ready.message, error.unwrap_or("no Pod is failing"));
    }
}

/// The cause appears in the `Available` condition, which users check first.
#[test]
fn a_failed_restore_is_reported_as_bootstrap_failed() {
    let observed = with(settled(1), |observed| {
        make_unreachable(observed);
        observed.status.stage = Stage::Bootstrapping { seed: Serial(1) };
        pod_of(observed, 1).state = PodState::Rejected;
    });
    let end = json!({ "terminated": { "exitCode": 1, "message": "Error: /backups holds no backup\n" } });
    let restore =
        json!({ "name": "restore", "image": "", "imageID": "", "ready": false, "restartCount": 1, "lastState": end });
    let pod: Pod = serde_json::from_value(json!({ "status": { "initContainerStatuses": [restore] } })).unwrap();
    let status = report(&resource(), &observed, &[pod], &plan(&observed), None, &at(5));
    let available = condition(&status, "Available");
    assert_eq!(available.reason, "BootstrapFailed");
    assert!(available.message.contains("(Error: /backups holds no backup)"), "{}", available.message);
}

#[test]
fn certificate_state_is_reported() {
    for (state, status, reason, message) in [
        (Ok(CertificateState::Valid { until_s: 86_400 }), "True", "Valid", "until 1970-01-02T00:00:00Z"),
        (
            Ok(CertificateState::Rotating("member 1".to_owned())),
            "True",
            "Rotating",
            "rotating the CA; waiting for member 1",
        ),
        (Err("there is no Secret".to_owned()), "False", "Unusable", "there is no Secret"),
    ] {
        let output = certificates(&resource(), &state, &at(5));
        assert_eq!(
            (output.status.as_str(), output.reason.as_str(), output.message.as_str()),
            (status, reason, message)
        );
    }
}
