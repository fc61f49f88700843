//! One look at one cluster, and what follows from it.

use std::time::Duration;

use k8s_openapi::{apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp};
use kube::{
    Api, Resource, ResourceExt,
    api::{DeleteParams, Patch, PatchParams, Preconditions},
    runtime::events::{Event, EventType},
};
use serde_json::{Value, json};

use super::{Memory, Operator, backups::note, live, look::Look, refusal::Refusal};
use crate::{
    certificates::{self, Standing},
    members::Silences,
    metrics::Health,
    observe::{is_forgotten, progress_of},
    plan::{Act, Observed, Plan, Step, plan},
    report::{self, report},
    resource::{ClusterStatus, ConclaveCluster, ConclaveOperation, Retention, Task, TlsMode},
};

/// Keeps a resource until its disks are deleted, where that was asked for. No other resource is ever held up.
const FINALIZER: &str = "conclave.dev/disks";

/// What was done shows itself by a change that is watched; this is for what members do.
const AFTER_A_STEP: Duration = Duration::from_millis(300);
/// Of what members do while they join or come back, nobody tells.
const WHILE_WAITING: Duration = Duration::from_secs(1);
/// How long a member can be lost before it is seen.
const AT_REST: Duration = Duration::from_secs(10);

impl Operator {
    /// After how long to look again. None: the cluster is gone, and all that was to go with it.
    ///
    /// # Errors
    /// If nothing could be decided. A step that was refused is none: it stands in the status.
    pub(super) async fn pass(
        &self,
        cluster: &ConclaveCluster,
        memory: &mut Memory,
    ) -> Result<Option<Duration>, Refusal> {
        let mut objects = self.caches.objects(cluster).await;
        let deleted = cluster.metadata.deletion_timestamp.is_some();
        let is_certified = !deleted && !cluster.spec.paused && cluster.spec.tls.mode != TlsMode::Disabled;
        // What is wrong with certificates keeps nothing else from being done.
        let certified = match is_certified {
            true => Some(self.certify(&mut objects).await.map_err(|refusal| refusal.to_string())),
            false => None,
        };
        let mut look = Look::through(objects.urls(), objects, &mut memory.silences).await?;
        memory.backoff.apply(&mut look.seen);
        // Time during which the operator may not recreate Pods does not count against a member or the quorum.
        if cluster.spec.paused || cluster.spec.hibernate {
            memory.silences = Silences::default();
        }
        if deleted && !cluster.finalizers().iter().any(|name| name == FINALIZER) {
            return Ok(None);
        }
        if !deleted && !cluster.spec.paused {
            if self.hold(cluster).await? {
                return Ok(Some(AFTER_A_STEP));
            }
            self.surround(cluster, &look.seen).await?;
        }
        let plan = plan(&look.seen);
        if deleted && plan == Plan::Settled {
            self.set_finalizer(cluster, false).await?;
            return Ok(None);
        }
        let refused = match &plan {
            Plan::Act(act) => self.act(cluster, act, &mut memory.silences).await.err(),
            _ => None,
        };
        if refused.as_ref().is_some_and(Refusal::is_stale) {
            return Ok(Some(AFTER_A_STEP));
        }
        match self.tell_operations(&look).await {
            Err(refusal) if refusal.is_stale() => return Ok(Some(AFTER_A_STEP)),
            told => told?,
        }
        if !deleted && !cluster.spec.paused {
            match self.admit(&look, &mut memory.admitted).await {
                Err(refusal) if refusal.is_stale() => return Ok(Some(AFTER_A_STEP)),
                admitted => admitted?,
            }
        }
        let words = refused.as_ref().map(ToString::to_string);
        self.tell(&look, &plan, words.as_deref(), certified.as_ref()).await?;
        match (refused, plan) {
            (Some(refusal), _) => Err(refusal),
            (None, Plan::Act(_)) => Ok(Some(AFTER_A_STEP)),
            (None, Plan::Wait(_)) => Ok(Some(WHILE_WAITING)),
            (None, Plan::Blocked(_) | Plan::Settled) => Ok(Some(AT_REST)),
        }
    }

    /// Reads everything anew, and takes the step if what it needs is true of that.
    async fn act(&self, cluster: &ConclaveCluster, act: &Act, silences: &mut Silences) -> Result<(), Refusal> {
        let (namespace, name) = (cluster.namespace().unwrap_or_default(), cluster.name_any());
        let objects = live::read(&self.client, &namespace, &name).await?.ok_or(Refusal::Stale)?;
        let look = Look::through(objects.urls(), objects, silences).await?;
        if let Some(guard) = act.guards.iter().find(|guard| !guard.holds(&look.seen)) {
            tracing::debug!(namespace, cluster = name, ?guard, step = ?act.step, "planned by an old view");
            return Err(Refusal::Stale);
        }
        look.take(&self.client, &act.step).await?;
        self.metrics.took(step_name(&act.step));
        tracing::info!(namespace, cluster = name, step = ?act.step, why = act.why, "took a step");
        self.publish(cluster, EventType::Normal, step_name(&act.step), &act.why).await;
        Ok(())
    }

    /// The resource waits for its disks to be deleted if that was asked for, and for nothing otherwise. Whether that took a write.
    async fn hold(&self, cluster: &ConclaveCluster) -> Result<bool, Refusal> {
        let wanted = cluster.spec.storage.when_deleted == Retention::Delete;
        let is_held = cluster.finalizers().iter().any(|name| name == FINALIZER);
        if wanted != is_held {
            self.set_finalizer(cluster, wanted).await?;
        }
        Ok(wanted != is_held)
    }

    async fn set_finalizer(&self, cluster: &ConclaveCluster, held: bool) -> Result<(), Refusal> {
        let mut finalizers: Vec<_> = cluster.finalizers().iter().filter(|name| *name != FINALIZER).cloned().collect();
        if held {
            finalizers.push(FINALIZER.to_owned());
        }
        let version = cluster.resource_version();
        let change = json!({ "metadata": { "resourceVersion": version, "finalizers": finalizers } });
        self.api(cluster).patch(&cluster.name_any(), &PatchParams::default(), &Patch::Merge(change)).await?;
        Ok(())
    }

    /// Writes what people read, if it says anything new.
    async fn tell(
        &self,
        look: &Look,
        plan: &Plan,
        refused: Option<&str>,
        certified: Option<&Result<Standing, String>>,
    ) -> Result<(), Refusal> {
        let Look { objects, seen, .. } = look;
        let (cluster, now) = (&objects.cluster, Time(Timestamp::now()));
        let mut new = report(cluster, seen, &objects.pods, plan, refused, &now);
        new.conditions.extend(certified.map(|standing| report::certificates(cluster, standing, &now)));
        self.metrics.told(&cluster.namespace().unwrap_or_default(), &cluster.name_any(), health(&new, seen));
        let mut old = cluster.status.clone().unwrap_or_default();
        old.progress = None;
        if new == old {
            return Ok(());
        }
        if let Plan::Blocked(blocked) = plan {
            let reason = format!("{:?}", blocked.reason);
            if old.conditions.iter().all(|old| old.reason != reason) {
                let message = format!("{}: {}", blocked.message, blocked.what_to_do);
                self.publish(cluster, EventType::Warning, &reason, &message).await;
            }
        }
        let mut status = serde_json::to_value(&new).unwrap_or_default();
        // A field that is left out of a merge would stay as it was.
        for field in ["leader", "replicas"] {
            status.as_object_mut().map(|status| status.entry(field).or_insert(Value::Null));
        }
        let change = json!({ "status": status });
        self.api(cluster).patch_status(&cluster.name_any(), &PatchParams::default(), &Patch::Merge(change)).await?;
        Ok(())
    }

    /// How far everything is that people want done once. Whoever has an old view of it says nothing: what was accepted anew would
    /// be done anew.
    async fn tell_operations(&self, look: &Look) -> Result<(), Refusal> {
        for operation in &look.objects.operations {
            let old = operation.status.clone().unwrap_or_default();
            if is_forgotten(operation, look.seen.now_s) {
                let api: Api<ConclaveOperation> =
                    Api::namespaced(self.client.clone(), &operation.namespace().unwrap_or_default());
                let only = Preconditions { uid: operation.uid(), resource_version: operation.resource_version() };
                api.delete(&operation.name_any(), &DeleteParams::default().preconditions(only)).await?;
            } else if !old.phase.is_over() {
                let new = match operation.spec.task {
                    Task::RotateAuthority(_) => certificates::progress_of(operation, &look.objects, look.seen.now_s),
                    _ => progress_of(operation, &look.objects, &look.seen)?,
                };
                if new != old {
                    note(&self.client, operation, &new).await?;
                }
            }
        }
        Ok(())
    }

    fn api(&self, cluster: &ConclaveCluster) -> Api<ConclaveCluster> {
        Api::namespaced(self.client.clone(), &cluster.namespace().unwrap_or_default())
    }

    /// An event that is lost is no reason to stop.
    pub(super) async fn publish(&self, cluster: &ConclaveCluster, type_: EventType, reason: &str, note: &str) {
        // Events of the same action are counted, and all but the first text are lost.
        let action = note.chars().take(128).collect();
        let note = Some(note.chars().take(1_000).collect());
        let event = Event { type_, reason: reason.to_owned(), note, action, secondary: None };
        if let Err(error) = self.recorder.publish(&event, &cluster.object_ref(&())).await {
            tracing::warn!(%error, "an event was not recorded");
        }
    }
}

fn health(told: &ClusterStatus, seen: &Observed) -> Health {
    Health {
        voters: told.replicas.unwrap_or(0).unsigned_abs().into(),
        wanted: seen.wanted.replicas.into(),
        conditions: told.conditions.iter().map(|one| (one.type_.clone(), one.status == "True")).collect(),
    }
}

fn step_name(step: &Step) -> &'static str {
    match step {
        Step::Note(_) => "Decided",
        Step::CreateDisk { .. } => "DiskCreated",
        Step::MarkDisk { .. } => "DiskMarked",
        Step::GrowDisk { .. } => "DiskGrown",
        Step::KeepDisk { .. } => "DiskKept",
        Step::DeleteDisk { .. } => "DiskDeleted",
        Step::CreatePod { .. } => "PodCreated",
        Step::ResizePod { .. } => "PodResized",
        Step::DeletePod { .. } => "PodDeleted",
        Step::AddLearner { .. } => "LearnerAdded",
        Step::Promote { .. } => "MemberPromoted",
        Step::Replace { .. } => "MemberReplaced",
        Step::RemoveMember { .. } => "MemberRemoved",
        Step::MoveLeader { .. } => "LeaderMoved",
        Step::Compact { .. } => "HistoryCompacted",
    }
}
