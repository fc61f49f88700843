//! Writes a cluster's status, events and metrics.

use k8s_openapi::{
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time},
    jiff::Timestamp,
};
use kube::{
    Api, Resource,
    api::{ApiResource, DynamicObject, Patch, PatchParams},
    core::PartialObjectMetaExt,
    runtime::events::{Event, EventType},
};
use serde_json::{Value, json};

use super::{ClusterMemory, Operator, error::ReconcileError, observation::Observation};
use crate::{
    certificates::CertificateState,
    metrics::Health,
    plan::Plan,
    report::{self, Problem},
    resource::{ClusterStatus, ConclaveCluster},
};

/// The results of one reconciliation.
#[derive(Default)]
pub(super) struct Outcome {
    /// None if certificates were not checked.
    pub(super) certificates: Option<Result<CertificateState, ReconcileError>>,
    /// Why the members' keys for tokens may be outdated. It concerns only the users with ServiceAccounts.
    pub(super) issuer_error: Option<ReconcileError>,
    /// Why the planned step failed.
    pub(super) step_error: Option<ReconcileError>,
    /// Failures of the CA's owner, Services, the disruption budget, operations and users.
    pub(super) failures: Vec<ReconcileError>,
}

impl Operator {
    /// Builds the cluster's status from the results of a pass, and writes it.
    pub(super) async fn report(
        &self,
        observation: &Observation,
        plan: &Plan,
        outcome: &Outcome,
        memory: &ClusterMemory,
    ) -> Result<(), ReconcileError> {
        let Observation { objects, responses, observed } = observation;
        let cluster = &objects.cluster;
        let now = Time(Timestamp::now());
        let step_error = outcome.step_error.as_ref().map(ToString::to_string);
        let mut new = report::report(cluster, observed, &objects.pods, plan, step_error.as_deref(), &now);

        // The first problem becomes the summary, so the most serious kinds come first.
        let mut problems: Vec<_> = Problem::blocked(plan, &objects.pods).into_iter().collect();
        if responses.leader_view.as_ref().is_some_and(|leader_view| leader_view.no_space) {
            problems.push(Problem::no_space());
        }
        if new.restore_missed == Some(true) {
            problems.push(Problem::restore_skipped());
        }
        problems.extend(outcome.step_error.as_ref().map(|error| error.problem("StepRefused")));
        problems.extend(outcome.failures.iter().map(|error| error.problem("ReconcileFailed")));
        if let Some(result) = &outcome.certificates {
            new.conditions.push(report::certificates(cluster, result, &now));
            problems.extend(result.as_ref().err().map(|error| error.problem("CertificatesUnusable")));
        }

        if let Some(changes) = &memory.password_changes {
            new.pending_passwords = changes.to_status();
        }
        if let Some(applied_access) = &memory.applied_access {
            if applied_access.keeps_undeclared_users() {
                new.auth_enabled_by_operator = Some(true);
            }
            problems.extend(report::record_auth(&mut new, cluster, applied_access.auth_enabled));
            new.conditions.extend(report::undeclared_users(cluster, &applied_access.undeclared_users, &now));
        }
        report::add_readiness(&mut new, cluster, &objects.pods, &problems, &now);
        self.write_status(&cluster.metadata, observed.desired.replicas.into(), cluster.status.clone(), &new, &problems)
            .await
    }

    /// Reports that the cluster cannot be interpreted or run. It is read untyped, because its specification may be the cause.
    pub(super) async fn report_invalid(&self, meta: &ObjectMeta, error: &ReconcileError) -> Result<(), ReconcileError> {
        let data = self.untyped(meta).get(meta.name.as_deref().unwrap_or_default()).await?.data;
        let old: ClusterStatus = serde_json::from_value(data["status"].clone()).unwrap_or_default();
        let problem = error.problem("InvalidState");
        let new = report::unknown(&old, meta.generation, &problem, &Time(Timestamp::now()));
        self.write_status(meta, data["spec"]["replicas"].as_i64().unwrap_or(0), Some(old), &new, &[problem]).await
    }

    /// Writes the status if it changed, with a warning event for each new problem.
    async fn write_status(
        &self,
        meta: &ObjectMeta,
        desired_voters: i64,
        old: Option<ClusterStatus>,
        new: &ClusterStatus,
        problems: &[Problem],
    ) -> Result<(), ReconcileError> {
        let name = meta.name.as_deref().unwrap_or_default();
        let health = Health {
            voters: new.replicas.unwrap_or(0).into(),
            desired: desired_voters,
            conditions: new
                .conditions
                .iter()
                .map(|condition| (condition.type_.clone(), condition.status == "True"))
                .collect(),
        };
        self.metrics.set_health(meta.namespace.as_deref().unwrap_or_default(), name, health);

        // Only the planner's steps write these two fields. `new` omits them, so the comparison does too.
        let old = ClusterStatus { progress: None, working_template: None, ..old.unwrap_or_default() };
        if *new == old {
            return Ok(());
        }
        let mut status = serde_json::to_value(new).unwrap_or_default();
        // A field that is left out of a merge patch would keep its old value.
        if let Some(fields) = status.as_object_mut() {
            for field in [
                "leader",
                "replicas",
                "readReplicas",
                "ready",
                "zookeeperConnect",
                "authEnabledByOperator",
                "pendingPasswords",
                "restored",
                "restoreSkipped",
            ] {
                fields.entry(field).or_insert(Value::Null);
            }
        }
        // Without the version, a recreated resource could be reported with the `Ready` of its predecessor.
        let change = json!({ "metadata": { "resourceVersion": meta.resource_version }, "status": status });
        self.untyped(meta).patch_status(name, &PatchParams::default(), &Patch::Merge(change)).await?;

        for problem in problems {
            let was_reported = old.conditions.iter().any(|old| old.message.contains(&problem.message));
            if !was_reported {
                self.publish_event(meta, EventType::Warning, &problem.reason, &problem.message).await;
            }
        }
        Ok(())
    }

    fn untyped(&self, meta: &ObjectMeta) -> Api<DynamicObject> {
        let resource = ApiResource::erase::<ConclaveCluster>(&());
        Api::namespaced_with(self.client.clone(), meta.namespace.as_deref().unwrap_or_default(), &resource)
    }

    /// Records an event for a cluster. A failure is only logged.
    pub(super) async fn publish_event(&self, cluster: &ObjectMeta, type_: EventType, reason: &str, note: &str) {
        // Events with the same action are merged, and only the first note survives, so the note is also the action.
        // The API server limits the length of both.
        let action = note[..note.floor_char_boundary(128)].to_owned();
        let note = Some(note[..note.floor_char_boundary(1_000)].to_owned());
        let event = Event { type_, reason: reason.to_owned(), note, action, secondary: None };
        let reference = cluster.clone().into_request_partial::<ConclaveCluster>().object_ref(&());
        if let Err(error) = self.recorder.publish(&event, &reference).await {
            tracing::warn!(%error, "cannot record event");
        }
    }
}
