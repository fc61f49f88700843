//! A cluster that the operator cannot verify is never offered or given a recovery.

use conclave_operator::{
    manifest::{self, Start},
    members::{MemberResponses, UnreachableSince},
    observe::{CLUSTER_ID, MEMBER, Objects, progress_of},
    plan::{Observed, Reason, Serial, Stage, Status, Step},
    resource::{Phase, Progress},
};
use serde_json::json;

use crate::{
    observing::{container, objects, stored},
    situations::{reason, settled, step, waits},
};

/// The time at which [`stored`] objects are created.
const START_S: u64 = 1_790_000_000;

/// One running member, and a request to recover from it.
fn with_recovery(is_ready: bool) -> Objects {
    let mut objects = objects(&json!({ "version": "0.4.1" }));
    objects.cluster.status.get_or_insert_default().progress = Some(Progress::of(&settled(1).status));

    let labels = json!({ "metadata": { "labels": { MEMBER: "ab", CLUSTER_ID: "c1" } } });
    objects.claims = vec![stored(&manifest::disk(&objects.cluster, Serial(1), 8 << 30), &labels)];

    let pod = manifest::pod(&objects.cluster, Serial(1), &Start::Resume { cluster: None, member: None });
    let mut status = container("Running", &json!({ "running": {} }), &json!({}));
    status["status"]["conditions"] = json!([{ "type": "Ready", "status": if is_ready { "True" } else { "False" } }]);
    objects.pods = vec![stored(&pod, &status)];

    let task = json!({ "recoverQuorum": { "survivor": "orders-1", "acceptDataLoss": true } });
    let operation = json!({ "metadata": { "name": "save" }, "spec": { "cluster": "orders", "task": task } });
    objects.operations = vec![stored(&serde_json::from_value(operation).unwrap(), &json!({}))];
    objects
}

fn observe(objects: &Objects, since: &mut UnreachableSince, after_s: u64, refusal: Option<&str>) -> Observed {
    let responses = MemberResponses { refusal: refusal.map(str::to_owned), ..MemberResponses::default() };
    since.record(START_S + after_s, &responses);
    objects.observed(START_S + after_s, &responses, since).unwrap()
}

#[track_caller]
fn assert_rejected(objects: &Objects, observed: &Observed, cause: &str) {
    let status = progress_of(&objects.operations[0], objects, observed).unwrap();
    assert!(status.phase == Phase::Rejected && status.message.contains(cause), "{status:?}");
}

#[test]
fn the_time_of_a_refusal_does_not_count_as_leaderless() {
    let objects = with_recovery(false);
    let mut since = UnreachableSince::default();
    let first = observe(&objects, &mut since, 0, Some("unknown CA"));
    assert!(waits(&first).contains("certificates"));
    assert_rejected(&objects, &first, "unknown CA");
    assert_eq!(reason(&observe(&objects, &mut since, 300, Some("unknown CA"))), Reason::Unverified);

    assert!(waits(&observe(&objects, &mut since, 301, None)).contains("elect a leader"));
    let lost = observe(&objects, &mut since, 601, None);
    assert!(matches!(step(&lost), Step::WriteStatus(Status { stage: Stage::Recovering { .. }, .. })));
}

/// For example, a network policy keeps the operator out.
#[test]
fn a_ready_pod_disproves_a_lost_quorum() {
    let objects = with_recovery(true);
    let mut since = UnreachableSince::default();
    assert!(waits(&observe(&objects, &mut since, 0, None)).contains("elect a leader"));

    let later = observe(&objects, &mut since, 300, None);
    assert_eq!(reason(&later), Reason::Unreachable);
    assert_rejected(&objects, &later, "Pod orders-1 is ready");
}
