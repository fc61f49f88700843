//! Reconciles users' permissions and reports each user's status.

use std::{collections::BTreeMap, sync::Arc};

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
    Operator,
    backups::{after_failure, note},
    caches::{Cluster, api},
    look::Look,
    passwords::Passwords,
    refusal::Refusal,
};
use crate::{
    access::{ROOT, Standing, Wanted, changes},
    certificates::credentials,
    manifest::Names,
    members::{Led, admit, rights},
    plan::{ClusterId, Stage},
    report,
    resource::{Auth, ConclaveUser},
};

/// Interval between checks for manual changes. A check costs one request per user and role.
const AGAIN_S: u64 = 600;

/// The auth state last applied to a cluster. It is rechecked periodically and when the desired state changes.
#[derive(Clone)]
pub(super) struct Admitted {
    cluster: ClusterId,
    wanted: Wanted,
    passwords: Passwords,
    checked: bool,
    until_s: u64,
}

impl Operator {
    /// Reconciles users. A failure blocks no other work, and is reported in the status of the affected users.
    ///
    /// # Errors
    /// Fails if a status cannot be written, or `auth` or root's password cannot be applied.
    pub(super) async fn admit(&self, look: &Look, admitted: &mut Option<Admitted>) -> Result<(), Refusal> {
        let Look { objects, answers, seen } = look;
        let mut failures = BTreeMap::new();
        let standing = match &answers.led {
            _ if objects.cluster.spec.paused || objects.cluster.spec.hibernate => Standing::Suspended,
            Some(led) if matches!(seen.status.stage, Stage::Running { .. }) => {
                match self.compare(look, led, admitted, &mut failures).await {
                    Ok(true) => Standing::Known,
                    Ok(false) => Standing::Unchecked,
                    Err(refusal) => {
                        if objects.cluster.spec.auth != Auth::Unmanaged {
                            failures.insert(ROOT.to_owned(), format!("cannot apply `auth`: {refusal}"));
                        }
                        Standing::Refused(refusal.to_string())
                    }
                }
            }
            _ => Standing::Refused("the cluster is not available yet".to_owned()),
        };
        for user in objects.users.iter().filter(|user| user.metadata.deletion_timestamp.is_none()) {
            let secret = Names::of(&objects.cluster).user_secret(&user.name_any());
            let secret = objects.secret(&secret).map(ResourceExt::name_any);
            let standing = failures.remove(&user.name_any()).map_or_else(|| standing.clone(), Standing::Refused);
            tell(&self.client, user, &standing, secret).await?;
        }
        failures.remove(ROOT).map_or(Ok(()), |why| Err(Refusal::Auth(why)))
    }

    /// Applies the missing changes, and returns whether auth is enabled afterwards.
    async fn compare(
        &self,
        look: &Look,
        led: &Led,
        admitted: &mut Option<Admitted>,
        failures: &mut BTreeMap<String, String>,
    ) -> Result<bool, Refusal> {
        let (cluster, now_s) = (&look.objects.cluster, look.seen.now_s);
        let wanted = Wanted::by(cluster.spec.auth, &look.objects.users);
        let declared = Passwords::declared(&look.objects);
        admitted.take_if(|last| last.cluster != led.cluster || now_s >= last.until_s);
        if let Some(last) =
            admitted.as_ref().filter(|last| last.wanted == wanted && (!last.checked || last.passwords == declared))
        {
            return Ok(last.checked);
        }
        let last = admitted.take();
        let tls = credentials(&look.objects, now_s);
        let found = rights(&led.url, tls.as_ref()).await?;
        let changes = changes(&wanted, &found);
        if !changes.is_empty() {
            let count = changes.len();
            admit(&led.url, tls.as_ref(), changes).await?;
            self.metrics.took("RightsChanged");
            tracing::info!(
                namespace = cluster.namespace(),
                cluster = cluster.name_any(),
                count,
                "changed users and roles"
            );
        }
        let checked = wanted.checked.unwrap_or(found.checked);
        let (mut passwords, until_s) =
            last.map_or_else(|| (Passwords::default(), now_s + AGAIN_S), |last| (last.passwords, last.until_s));
        if checked {
            *failures = declared.apply(&mut passwords, &led.url, tls.as_ref(), &found).await;
        }
        *admitted = Some(Admitted { cluster: led.cluster, wanted, passwords, checked, until_s });
        Ok(checked)
    }
}

/// Writes the status if it has changed.
async fn tell(
    client: &Client,
    user: &ConclaveUser,
    standing: &Standing,
    secret: Option<String>,
) -> Result<(), Refusal> {
    let new = report::user(user, standing, secret, &Time(Timestamp::now()));
    if user.status.as_ref() != Some(&new) {
        note(client, user, &new).await?;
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
        .run(look, after_failure, Arc::new((client, clusters)))
        .for_each(async |_| ())
        .await;
}

async fn look(user: Arc<ConclaveUser>, around: Arc<(Client, Store<Cluster>)>) -> Result<Action, Refusal> {
    let (client, clusters) = &*around;
    // The store's writer lives as long as the loops.
    _ = clusters.wait_until_ready().await;
    let cluster = ObjectRef::new(&user.spec.cluster).within(&user.namespace().unwrap_or_default());
    if clusters.get(&cluster).is_none() && user.metadata.deletion_timestamp.is_none() {
        tell(client, &user, &Standing::NoCluster, None).await?;
    }
    Ok(Action::await_change())
}
