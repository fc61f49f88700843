//! Reconciles users' permissions and reports each user's status.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::StreamExt;
use k8s_openapi::{apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp};
use kube::{
    Client, ResourceExt,
    runtime::{
        Controller,
        controller::Action,
        reflector::{ObjectRef, Store},
        watcher,
    },
};

use super::{
    ClusterMemory, Operator,
    backups::{after_failure, update_status},
    caches::{Cluster, api},
    error::ReconcileError,
    observation::Observation,
    obstacles::{Obstacles, password_pending},
    passwords::Passwords,
};
use crate::{
    access::{Change, DesiredAccess, PasswordChanges, ROOT, UserState, changes, plan_bindings},
    certificates::{credentials, withheld_users},
    manifest::{Names, issuer_urls, pods_rely_on_auth},
    members::{Credentials, LeaderView, change_access, permissions},
    observe::Objects,
    plan::ClusterId,
    report,
    resource::{Auth, ConclaveCluster, ConclaveUser, declared_users},
};

/// Interval between checks for manual changes. A check costs one request per user and role.
const RECHECK_INTERVAL_S: u64 = 600;
/// The same while a certificate waits for an administrator to enable authentication by hand.
const WITHHELD_RECHECK_INTERVAL_S: u64 = 10;
/// Interval between checks that the cluster of a user still exists. They read only the cache.
const CLUSTER_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The auth state last applied to a cluster. It is rechecked periodically and when the desired state changes.
#[derive(Clone)]
pub(super) struct AppliedAccess {
    cluster: ClusterId,
    desired: DesiredAccess,
    passwords: Passwords,
    pub(super) auth_enabled: bool,
    pub(super) undeclared_users: Vec<String>,
    /// Why a ServiceAccount is not bound, by user.
    binding_conflicts: BTreeMap<String, String>,
    recheck_at_s: u64,
}

impl AppliedAccess {
    /// Returns whether users were spared because authentication is on only due to an earlier spec.
    pub(super) fn keeps_undeclared_users(&self) -> bool {
        self.desired.keeps_undeclared_users
    }
}

impl ClusterMemory {
    /// Returns the users whose first certificate must wait.
    ///
    /// `status.authEnabled` can be minutes old. A new user causes a new check, so only a check that included it counts.
    pub(super) fn withheld_certificates(&self, objects: &Objects) -> BTreeSet<String> {
        let enforced = self.applied_access.as_ref().filter(|applied| applied.auth_enabled);
        withheld_users(objects, |user| enforced.is_some_and(|applied| applied.desired.users.contains_key(user)))
    }
}

impl Operator {
    /// Reconciles users. A failure blocks no other work, and is reported in the status of the affected users.
    ///
    /// # Errors
    /// Fails if a status cannot be written, or `auth` or root's password cannot be applied.
    pub(super) async fn reconcile_users(
        &self,
        observation: &Observation,
        mut obstacles: Obstacles,
        memory: &mut ClusterMemory,
    ) -> Result<(), ReconcileError> {
        let Observation { objects, responses, observed } = observation;
        let applied = &mut memory.applied_access;
        let recorded = objects.cluster.status.as_ref().map(|status| status.pending_passwords.as_slice());
        let password_changes =
            memory.password_changes.get_or_insert_with(|| PasswordChanges::from_status(recorded.unwrap_or_default()));
        let is_running = observed.status.stage.serves_clients();
        if !is_running {
            // The resource was recreated or the cluster replaced, so the last check may describe other data.
            *applied = None;
        }

        let mut failures = BTreeMap::new();
        let default_state = match &responses.leader_view {
            _ if objects.cluster.spec.paused || objects.cluster.spec.hibernate => UserState::Suspended,
            Some(leader_view) if is_running => {
                match self.apply_access(observation, leader_view, applied, password_changes, &mut failures).await {
                    Ok(state) => state,
                    Err(error) => {
                        if objects.cluster.spec.auth != Auth::Unmanaged {
                            failures.insert(ROOT.to_owned(), format!("cannot apply `auth`: {error}"));
                        }
                        UserState::Rejected(error.to_string())
                    }
                }
            }
            _ => UserState::Rejected("the cluster is not available yet".to_owned()),
        };

        for (user, message) in applied.iter().flat_map(|applied| applied.binding_conflicts.clone()) {
            obstacles.insert(user, UserState::Incomplete { reason: "NotBound", message });
        }
        for pending in password_changes.to_status() {
            let has_line_end = Passwords::declared(objects).users_with_line_end().any(|user| *user == pending.user);
            obstacles.insert(pending.user, password_pending(&pending.due_at, has_line_end));
        }

        let without_certificate = withheld_users(objects, |_| false);
        let declared = declared_users(&objects.users);
        for user in objects.users.iter().filter(|user| user.metadata.deletion_timestamp.is_none()) {
            let name = user.user_name();
            // If several resources declare the same user, the oldest applies and the others are rejected.
            if let Some(first) = declared.get(&name).filter(|first| first.metadata.name != user.metadata.name) {
                let state = UserState::Rejected(format!("ConclaveUser {} already declares {name}", first.name_any()));
                write_status(&self.client, user, &state, None).await?;
                continue;
            }
            let secret_name = Names::of(&objects.cluster).user_secret(&name);
            let existing_secret = objects.secret(&secret_name).map(ResourceExt::name_any);
            let obstacle = obstacles.remove(&name).filter(|_| default_state == UserState::Known);
            let state =
                failures.remove(&name).map(UserState::Rejected).or(obstacle).unwrap_or_else(|| default_state.clone());
            let state = if without_certificate.contains(&name) { state.without_certificate() } else { state };
            write_status(&self.client, user, &state, existing_secret).await?;
        }

        // Root has no `ConclaveUser`, so its failure is returned for the cluster's status.
        failures.remove(ROOT).map_or(Ok(()), |reason| Err(ReconcileError::Auth(reason)))
    }

    /// Applies the missing changes, and returns the resulting state of the users.
    /// `failures` receives, by user name, why a password could not be set.
    async fn apply_access(
        &self,
        observation: &Observation,
        leader_view: &LeaderView,
        applied: &mut Option<AppliedAccess>,
        password_changes: &mut PasswordChanges,
        failures: &mut BTreeMap<String, String>,
    ) -> Result<UserState, ReconcileError> {
        let cluster = &observation.objects.cluster;
        let now_s = observation.observed.now_s;
        // Without authentication, some Pods would serve every client or none. It stays on until they are replaced.
        let auth =
            if pods_rely_on_auth(cluster, &observation.objects.pods) { Auth::Enabled } else { cluster.spec.auth };
        let mut desired = DesiredAccess {
            keeps_undeclared_users: cluster.has_undeclared_auth(),
            issuers: issuer_urls(observation.objects.secret(&Names::of(cluster).issuer_secret())),
            ..DesiredAccess::declared(auth, &observation.objects.users)
        };
        let declared_passwords = Passwords::declared(&observation.objects);

        let is_outdated =
            applied.as_ref().is_some_and(|last| last.cluster != leader_view.cluster || now_s >= last.recheck_at_s);
        if is_outdated {
            *applied = None;
        }

        // Send no request if the declarations are unchanged. Passwords are set only while authentication is on, so a
        // changed password counts only then.
        if let Some(last) = applied.as_ref()
            && last.desired == desired
            && last.binding_conflicts.is_empty()
            && (!last.auth_enabled || last.passwords == declared_passwords)
        {
            return Ok(state_of_applied_user(last.auth_enabled));
        }

        // If a request below fails, `applied` stays empty and the next pass starts over.
        let last = applied.take();
        let tls = credentials(&observation.objects, now_s);
        let current = permissions(&leader_view.url, tls.as_ref()).await?;
        desired.keeps_undeclared_users |= is_first_check(cluster) && desired.lacks_declarations_of(&current);
        self.apply_changes(cluster, &leader_view.url, tls.as_ref(), changes(&desired, &current)).await?;

        let auth_enabled = desired.auth_enabled.unwrap_or(current.auth_enabled);
        let is_withholding = !withheld_users(&observation.objects, |_| auth_enabled).is_empty();
        let due_s = now_s + if is_withholding { WITHHELD_RECHECK_INTERVAL_S } else { RECHECK_INTERVAL_S };
        let recheck_at_s = last.as_ref().map_or(due_s, |last| last.recheck_at_s.min(due_s));
        let mut already_set = last.map(|last| last.passwords).unwrap_or_default();
        if auth_enabled {
            *failures = declared_passwords
                .apply_changed(&mut already_set, password_changes, &leader_view.url, tls.as_ref(), &current)
                .await;
        } else {
            *password_changes = PasswordChanges::default();
        }
        let undeclared_users = current.undeclared_users(&desired);
        *applied = Some(AppliedAccess {
            cluster: leader_view.cluster,
            binding_conflicts: plan_bindings(&desired, &current).conflicts,
            desired,
            passwords: already_set,
            auth_enabled,
            undeclared_users,
            recheck_at_s,
        });
        Ok(state_of_applied_user(auth_enabled))
    }

    async fn apply_changes(
        &self,
        cluster: &ConclaveCluster,
        leader_url: &str,
        tls: Option<&Credentials>,
        changes: Vec<Change>,
    ) -> Result<(), ReconcileError> {
        let count = changes.len();
        if count == 0 {
            return Ok(());
        }
        change_access(leader_url, tls, changes).await?;
        self.metrics.record_step("RightsChanged");
        tracing::info!(namespace = cluster.namespace(), cluster = cluster.name_any(), count, "changed users and roles");
        Ok(())
    }
}

/// Returns whether the status lacks a record of authentication, as when a new resource has adopted existing disks.
fn is_first_check(cluster: &ConclaveCluster) -> bool {
    cluster
        .status
        .as_ref()
        .is_none_or(|status| status.auth_enabled.is_none() && status.auth_enabled_by_operator.is_none())
}

/// Without authentication, the user exists, but nothing checks its permissions.
fn state_of_applied_user(auth_enabled: bool) -> UserState {
    if auth_enabled { UserState::Known } else { UserState::Unchecked }
}

/// Writes the status if it has changed.
async fn write_status(
    client: &Client,
    user: &ConclaveUser,
    state: &UserState,
    secret: Option<String>,
) -> Result<(), ReconcileError> {
    let new = report::user(user, state, secret, &Time(Timestamp::now()));
    if user.status.as_ref() != Some(&new) {
        update_status(client, user, &new).await?;
    }
    Ok(())
}

/// Updates the status of users whose cluster does not exist, until `stop` completes. The cluster's loop handles all
/// other users.
pub(super) async fn run(
    client: Client,
    namespace: Option<&str>,
    clusters: Store<Cluster>,
    stop: impl Future<Output = ()> + Send + Sync + 'static,
) {
    Controller::new(api::<ConclaveUser>(&client, namespace), watcher::Config::default())
        .graceful_shutdown_on(stop)
        .run(report_missing_cluster, after_failure, Arc::new((client, clusters)))
        .for_each(async |_| ())
        .await;
}

async fn report_missing_cluster(
    user: Arc<ConclaveUser>,
    context: Arc<(Client, Store<Cluster>)>,
) -> Result<Action, ReconcileError> {
    let (client, clusters) = &*context;
    // This fails only if the store's writer is dropped, and that lives as long as the controllers.
    _ = clusters.wait_until_ready().await;
    let cluster = ObjectRef::new(&user.spec.cluster).within(&user.namespace().unwrap_or_default());
    if clusters.get(&cluster).is_none() && user.metadata.deletion_timestamp.is_none() {
        write_status(client, &user, &UserState::NoCluster, None).await?;
    }
    Ok(Action::requeue(CLUSTER_POLL_INTERVAL))
}
