//! Executes one step as a call to the API server or the leader.
//!
//! A *revision* is a set of Pod settings. A new Pod gets the *working* revision, the last one on which all voters were
//! ready, until a rollout *moves* its member to the desired one (`plan::trial`).
//!
//! `pass` calls [`Observation::execute`] after it has read the cluster again and checked the step's preconditions. A
//! *serial* is the sequence number that names a member's Pod and disk. A *stamp* is an object's UID and resource
//! version, which make a write fail if the object has changed. [`ReconcileError::Stale`] means that the state has
//! changed since the step was planned.
//!
//! The result of each creation passes through [`check_name_conflict`]. If the name is taken by an object whose
//! `CLUSTER` label differs, it turns the error into a name conflict.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions},
};
use serde_json::{Value, json};

use super::{error::ReconcileError, observation::Observation, ownership::check_name_conflict, platform::Platform};
use crate::{
    access,
    certificates::credentials,
    manifest::{self, CLUSTER, INSTANCE, Names, PEER_URL, READ_REPLICA, Start},
    members::{self, Change},
    observe::{BOOTSTRAP, CLUSTER_ID, LAST_NODE, LAST_ZONE, MEMBER, RETAINED_LABEL, SEED, restore_task},
    plan::{ClusterId, MemberId, Mode, Operation, OperationKind, PodState, Serial, Stage, Stamp, Status, Step},
    resource::{ConclaveCluster, PodTemplate, Progress, write_id, write_uid},
};

/// `self` must be a fresh observation in which the step's preconditions hold.
impl Observation {
    /// # Errors
    /// Returns the error from the API server or the leader.
    pub(super) async fn execute(&self, client: &Client, platform: Platform, step: &Step) -> Result<(), ReconcileError> {
        let cluster = &self.objects.cluster;
        let names = Names::of(cluster);
        let namespace = cluster.namespace().unwrap_or_default();
        let clusters: Api<ConclaveCluster> = Api::namespaced(client.clone(), &namespace);
        let pods: Api<Pod> = Api::namespaced(client.clone(), &namespace);
        let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &namespace);
        let create = PostParams::default();
        let retained = |value: Option<&str>| json!({ "metadata": { "labels": { RETAINED_LABEL: value } } });

        match *step {
            Step::WriteStatus(ref status) => self.write_status(&clusters, status).await?,
            Step::CreateDisk { serial, bytes, read_replica, seed } => {
                let label = read_replica.then_some(READ_REPLICA).or(seed.then_some(SEED));
                self.create_disk(client, &claims, serial, bytes, label).await?;
            }
            Step::CreateKeptDisk { serial, bytes } => {
                self.create_disk(client, &claims, serial, bytes, Some(RETAINED_LABEL)).await?;
            }
            Step::MarkDisk { serial, cluster, member } => {
                self.patch_disk(&claims, serial, self.disk_marks(serial, cluster, member)).await?;
            }
            Step::KeepDisk { serial } => {
                self.patch_disk(&claims, serial, retained(Some("true"))).await?;
            }
            Step::ActivateDisk { serial } => self.patch_disk(&claims, serial, retained(None)).await?,
            Step::GrowDisk { serial, bytes } => {
                let size = json!({ "spec": { "resources": { "requests": { "storage": bytes.to_string() } } } });
                self.patch_disk(&claims, serial, size).await?;
            }
            Step::DeleteDisk { serial } => {
                let stamp = self.observed.disks.get(&serial).ok_or(ReconcileError::Stale)?.stamp;
                claims.delete(&names.member(serial), &conditional_delete(stamp)).await?;
            }
            Step::CreatePod { serial, mode } => {
                let created = self.create_pod(client, platform, serial, mode, &create).await;
                // An admission policy may now reject the working revision, for example its image. The planner moves a
                // member whose Pod fails, but there is no Pod. So move it here, to try the desired revision next.
                if created.as_ref().is_err_and(ReconcileError::is_rejection)
                    && let Some(status) = self.observed.status_after_moving(serial)
                    && status != self.observed.status
                {
                    self.write_status(&clusters, &status).await?;
                }
                created?;
            }
            Step::DeletePod { serial, force } => {
                self.dry_run_replacement(client, platform, serial).await?;
                let stamp = self.observed.pods.get(&serial).ok_or(ReconcileError::Stale)?.stamp;
                let params = conditional_delete(stamp);
                let params = if force { params.grace_period(0) } else { params };
                pods.delete(&names.member(serial), &params).await?;
            }
            Step::AddLearner { serial } => {
                self.send_to_leader(Change::AddLearner { peer_url: names.peer_url(serial) }).await?;
            }
            Step::AddReadReplica { serial } => {
                self.send_to_leader(Change::AddReadReplica { peer_url: names.peer_url(serial) }).await?;
            }
            Step::Promote { member } => self.send_to_leader(Change::Promote(member)).await?,
            Step::Replace { old, new } => self.send_to_leader(Change::Replace { old, new }).await?,
            Step::RemoveMember { member } => self.send_to_leader(Change::Remove(member)).await?,
            Step::MoveLeader { to } => self.send_to_leader(Change::MoveLeader { to }).await?,
            Step::Compact { revision } => self.send_to_leader(Change::Compact { revision }).await?,
            Step::FinalizeUpgrade => self.send_to_leader(Change::FinalizeUpgrade).await?,
        }
        Ok(())
    }

    /// Stores the planner's status. Fails if the resource has changed since it was read. During a bootstrap from a
    /// backup, it first marks the restored users, because the new status may end the bootstrap.
    async fn write_status(&self, clusters: &Api<ConclaveCluster>, status: &Status) -> Result<(), ReconcileError> {
        let mut cluster = self.objects.cluster.clone();
        let is_from_backup = cluster.spec.bootstrap.is_some();
        if is_from_backup && matches!(self.observed.status.stage, Stage::Bootstrapping { .. }) {
            self.keep_restored_users().await?;
        }

        let stored = cluster.status.get_or_insert_default();
        stored.progress = Some(Progress::of(status));
        self.record_origin(stored, &status.stage);
        if status.working.is_none() {
            stored.working_template = None;
        } else if status.working != self.observed.status.working {
            // The planner records only the desired revision as working, so the spec holds its settings.
            stored.working_template = Some(PodTemplate::of(&cluster.spec));
        }
        if matches!(status.stage, Stage::Recovering { .. }) {
            // A quorum recovery rebuilds the cluster from one surviving member, which may lack the write that enabled
            // authentication. The setting is therefore unknown again.
            stored.auth_enabled = None;
        }

        let written = clusters.replace_status(&cluster.name_any(), &PostParams::default(), &cluster).await?;
        // The API server silently drops a field that the installed CRD lacks.
        let lacks_template = status.working.is_some() && written.with_working_template().is_none();
        if lacks_template || written.status.and_then(|stored| stored.progress) != Some(Progress::of(status)) {
            return Err(ReconcileError::OutdatedCrds);
        }
        Ok(())
    }

    /// Marks the users from a restored backup, so that they are kept without a `ConclaveUser`.
    ///
    /// Must complete before the bootstrap ends, because users without a resource are deleted from then on.
    async fn keep_restored_users(&self) -> Result<(), ReconcileError> {
        let url = &self.responses.leader_view.as_ref().ok_or(ReconcileError::Stale)?.url;
        let tls = credentials(&self.objects, self.observed.now_s);
        match members::permissions(url, tls.as_ref()).await {
            // An operator that may not list users cannot delete them either.
            Err(status) if status.code() == tonic::Code::PermissionDenied => Ok(()),
            current => Ok(members::change_access(url, tls.as_ref(), access::keep_restored_users(&current?)).await?),
        }
    }

    /// Dry-runs the creation of a replacement Pod before the old one is deleted. If the API server rejects it (invalid
    /// resources, a quota), the member keeps running.
    async fn dry_run_replacement(
        &self,
        client: &Client,
        platform: Platform,
        serial: Serial,
    ) -> Result<(), ReconcileError> {
        // Only the restart of a running Pod is checked.
        let Stage::Running {
            operation: Some(Operation { kind: OperationKind::Restart { serial: restarted, .. }, .. }),
            ..
        } = self.observed.status.stage
        else {
            return Ok(());
        };
        if restarted != serial || self.observed.pods.get(&serial).is_none_or(|pod| pod.state != PodState::Running) {
            return Ok(());
        }

        let dry_run = PostParams { dry_run: true, ..PostParams::default() };
        match self.create_pod(client, platform, serial, Mode::Resume(None), &dry_run).await {
            // The old Pod still has the name. This error means that all other checks passed.
            Err(ReconcileError::Kubernetes(kube::Error::Api(status))) if status.is_already_exists() => Ok(()),
            result => result,
        }
    }

    /// Creates a claim, with `label` set to true.
    async fn create_disk(
        &self,
        client: &Client,
        claims: &Api<PersistentVolumeClaim>,
        serial: Serial,
        bytes: u64,
        label: Option<&str>,
    ) -> Result<(), ReconcileError> {
        let cluster = &self.objects.cluster;
        let mut claim = manifest::disk(cluster, serial, bytes);
        claim.labels_mut().extend(label.map(|label| (label.to_owned(), "true".to_owned())));
        let source = if label == Some(SEED) { manifest::bootstrap_hash(cluster) } else { self.bootstrap_of_disks() };
        claim.annotations_mut().extend(source.map(|hash| (BOOTSTRAP.to_owned(), hash)));

        let created = claims.create(&PostParams::default(), &claim).await;
        check_name_conflict(client, &claim, CLUSTER, created).await.map(drop)
    }

    /// Builds the patch that records a member's identity and location on its claim.
    fn disk_marks(&self, serial: Serial, cluster_id: ClusterId, member: MemberId) -> Value {
        let cluster = &self.objects.cluster;
        // Old claims have the label `INSTANCE`. A null removes it, unless the user asks for it.
        let instance = cluster.spec.storage.labels.get(INSTANCE);
        let labels = json!({
            MEMBER: write_id(member.0), CLUSTER_ID: write_id(cluster_id.0), INSTANCE: instance, SEED: null,
        });

        let mut annotations = json!({ PEER_URL: Names::of(cluster).peer_url(serial) });
        if let Some(location) = self.observed.pods.get(&serial).and_then(|pod| pod.location.as_ref()) {
            annotations[LAST_NODE] = json!(location.node);
            annotations[LAST_ZONE] = json!(location.zone);
        }
        json!({ "metadata": { "labels": labels, "annotations": annotations } })
    }

    async fn send_to_leader(&self, change: Change) -> Result<(), ReconcileError> {
        let leader_view = self.responses.leader_view.as_ref().ok_or(ReconcileError::Stale)?;
        Ok(members::change(&leader_view.url, credentials(&self.objects, self.observed.now_s).as_ref(), change).await?)
    }

    async fn create_pod(
        &self,
        client: &Client,
        platform: Platform,
        serial: Serial,
        mode: Mode,
        params: &PostParams,
    ) -> Result<(), ReconcileError> {
        let gets_desired_revision = self.observed.revision_for(serial) == self.observed.desired.revision();
        let working = if gets_desired_revision { None } else { self.objects.cluster.with_working_template() };
        let cluster = working.as_ref().unwrap_or(&self.objects.cluster);

        let mut pod = self.build_pod(cluster, serial, mode)?;
        if let Some(exclusions) = self.observed.exclusions_for(serial) {
            manifest::exclude(&mut pod, &exclusions);
        }

        let default_resources = cluster.spec.pod.resources.is_none();
        let created = platform.create_pod(client, cluster, pod.clone(), default_resources, params).await;
        check_name_conflict(client, &pod, CLUSTER, created).await
    }

    /// Patches the claim, provided its UID and resource version are unchanged.
    async fn patch_disk(
        &self,
        claims: &Api<PersistentVolumeClaim>,
        serial: Serial,
        change: Value,
    ) -> Result<(), ReconcileError> {
        let change = conditional_patch(self.observed.disks.get(&serial).ok_or(ReconcileError::Stale)?.stamp, change);
        let name = Names::of(&self.objects.cluster).member(serial);
        claims.patch(&name, &PatchParams::default(), &Patch::Merge(change)).await?;
        Ok(())
    }

    /// Builds a Pod in `mode`, with the settings of `cluster`.
    fn build_pod(&self, cluster: &ConclaveCluster, serial: Serial, mode: Mode) -> Result<Pod, ReconcileError> {
        let start = match mode {
            Mode::Restore => {
                let Stage::Restoring(restoring) = self.observed.status.stage else { return Err(ReconcileError::Stale) };
                let task = restore_task(&self.objects, restoring.request).ok_or(ReconcileError::Stale)?;
                return Ok(manifest::restore_pod(cluster, serial, /* token */ rand::random(), task));
            }
            Mode::Bootstrap => Start::Bootstrap { token: rand::random() },
            Mode::Recover => match self.observed.status.stage {
                Stage::Recovering { lost, .. } => Start::Recover { lost },
                _ => return Err(ReconcileError::Stale),
            },
            Mode::Resume(member) => {
                let cluster = match self.observed.status.stage {
                    Stage::Running { cluster, .. } => Some(cluster),
                    _ => None,
                };
                Start::Resume { cluster, member }
            }
            Mode::Join => {
                // Without a leader, try every member that has a disk.
                let listed: Vec<_> = match self.observed.member_list() {
                    Some(member_list) => member_list.members.values().filter_map(|member| member.serial).collect(),
                    None => self.observed.disks.keys().copied().collect(),
                };
                let through: Vec<_> = listed.into_iter().filter(|other| *other != serial).collect();
                if through.is_empty() {
                    return Err(ReconcileError::Alone);
                }
                Start::Join { through }
            }
        };

        let is_replica = self.observed.disks.get(&serial).is_some_and(|disk| disk.read_replica);
        let build = if is_replica { manifest::read_replica_pod } else { manifest::pod };
        Ok(build(cluster, serial, &start))
    }
}

/// Makes a patch conditional on the object's UID and resource version.
fn conditional_patch(stamp: Stamp, mut change: Value) -> Value {
    change["metadata"]["uid"] = write_uid(stamp.uid).into();
    change["metadata"]["resourceVersion"] = stamp.version.to_string().into();
    change
}

/// Makes a deletion conditional on the object's UID and resource version.
fn conditional_delete(stamp: Stamp) -> DeleteParams {
    DeleteParams::default().preconditions(Preconditions {
        uid: Some(write_uid(stamp.uid)),
        resource_version: Some(stamp.version.to_string()),
    })
}
