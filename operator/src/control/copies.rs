//! Writes and withdraws the copies that [`delivery`] chooses.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{Stream, StreamExt, stream};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Secret};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{DeleteParams, DynamicObject, ListParams, PostParams, Preconditions},
    runtime::{
        reflector::{ObjectRef, Store},
        watcher,
    },
};
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{
    Operator,
    caches::{Cluster, api, watched},
    error::ReconcileError,
};
use crate::{
    delivery::{self, Copies, Destination, Kind, SOURCE_CLUSTER, Write, source_of},
    observe::Objects,
};

/// Bounds each wait, so that a missing permission or a slow webhook cannot hold up the repair of members.
const API_TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENT_WRITES: usize = 16;
/// Interval between searches for the copies of deleted clusters.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The caches that need the permissions for delivery.
pub(super) struct CopyCaches {
    config_maps: Store<ConfigMap>,
    secrets: Store<Secret>,
    /// `None` if the operator is confined to one namespace.
    namespaces: Option<Store<Namespace>>,
}

impl CopyCaches {
    /// The stream yields nothing, but must be polled to fill the caches. A cluster's next regular pass sees changes.
    pub(super) fn watch(
        client: &Client,
        namespace: Option<&str>,
    ) -> (Self, impl Stream<Item = ObjectRef<Cluster>> + Send + use<>) {
        let labelled = || watcher::Config::default().labels(SOURCE_CLUSTER);
        let (config_maps, config_map_changes) = watched(api(client, namespace), labelled(), |_| None);
        let (secrets, secret_changes) = watched(api(client, namespace), labelled(), |_| None);
        let (namespaces, namespace_changes) = namespace
            .is_none()
            .then(|| watched(Api::all(client.clone()), watcher::Config::default(), |_| None))
            .unzip();

        let changes = stream::select_all([
            config_map_changes.boxed(),
            secret_changes.boxed(),
            stream::iter(namespace_changes).flatten().boxed(),
        ]);
        (Self { config_maps, secrets, namespaces }, changes)
    }

    /// Waits for the initial lists. An unread namespace would seem to have withdrawn its consent.
    async fn wait_until_ready(&self) {
        _ = self.config_maps.wait_until_ready().await;
        _ = self.secrets.wait_until_ready().await;
        if let Some(namespaces) = &self.namespaces {
            _ = namespaces.wait_until_ready().await;
        }
    }

    /// Returns the copies of the clusters whose namespace and name match.
    fn copies(&self, matches: impl Fn((&str, &str)) -> bool) -> Copies {
        let mut copies = copies_in(&self.config_maps, Kind::ConfigMap, &matches);
        copies.extend(copies_in(&self.secrets, Kind::Secret, &matches));
        copies
    }
}

fn copies_in<K>(store: &Store<K>, kind: Kind, matches: &impl Fn((&str, &str)) -> bool) -> Copies
where
    K: Resource<DynamicType = ()> + Clone + Serialize + 'static,
{
    let found = store.state_filter(|object: &K| source_of(object.meta()).is_some_and(matches));
    let entries = found.iter().filter_map(|object| {
        let untyped = serde_json::to_value(object.as_ref()).and_then(serde_json::from_value).ok()?;
        Some((Destination { kind, namespace: object.namespace()?, name: object.name_any() }, untyped))
    });
    entries.collect()
}

#[derive(Default)]
pub(super) struct Delivery {
    /// Why a requested copy is missing or outdated.
    pub(super) problems: BTreeMap<Destination, String>,
    /// Those of `problems` that the operator was installed not to deliver.
    pub(super) out_of_reach: BTreeSet<Destination>,
    /// A copy that may still have earlier certificates.
    pub(super) outdated: Option<String>,
    /// A copy that should be gone is still there. Its user may be gone, so the cluster reports this.
    pub(super) withdrawal_error: Option<ReconcileError>,
}

impl Operator {
    /// Brings a cluster's copies up to date. One failure does not keep the others from being written.
    pub(super) async fn deliver(&self, objects: &Objects) -> Delivery {
        let refuse_all = |reason: &str| -> BTreeMap<_, _> {
            delivery::requests(objects).into_keys().map(|destination| (destination, reason.to_owned())).collect()
        };
        let Some(caches) = &self.copies else {
            let problems = refuse_all("set `delivery.enabled=true` in the operator's chart");
            return Delivery { out_of_reach: problems.keys().cloned().collect(), problems, ..Delivery::default() };
        };

        let cluster = &objects.cluster;
        let namespace = cluster.namespace().unwrap_or_default();
        let name = cluster.name_any();
        let existing = || caches.copies(|source| source == (namespace.as_str(), name.as_str()));
        if delivery::requests(objects).is_empty() && existing().is_empty() {
            return Delivery::default();
        }
        if timeout(API_TIMEOUT, caches.wait_until_ready()).await.is_err() {
            let problems = refuse_all("the operator needs permission to list and watch namespaces and ConfigMaps");
            let outdated = problems.keys().next().map(ToString::to_string);
            return Delivery { problems, outdated, ..Delivery::default() };
        }

        let check_consent = |receiver: &str| match &caches.namespaces {
            Some(all) => delivery::check_consent(cluster, receiver, all.get(&ObjectRef::new(receiver)).as_deref()),
            None => Err("the operator is confined to one namespace; clear `namespace` in its chart".to_owned()),
        };
        let mut plan = delivery::plan(objects, existing(), check_consent);
        if cluster.spec.paused {
            // The pause is the choice of the cluster's owner, and must not override that of another namespace.
            plan.writes.retain(|(copy, _)| copy.namespace != namespace && check_consent(&copy.namespace).is_err());
        }

        let deadline = Instant::now() + API_TIMEOUT;
        let attempts = stream::iter(plan.writes).map(|(destination, write)| async move {
            let result = timeout_at(deadline, self.write_copy(&destination, &write)).await;
            (destination, write, result.unwrap_or(Err(ReconcileError::TimedOut)))
        });

        let is_confined = caches.namespaces.is_none();
        let out_of_reach =
            plan.refusals.keys().filter(|copy| is_confined && copy.namespace != namespace).cloned().collect();
        let mut delivery = Delivery { problems: plan.refusals, out_of_reach, ..Delivery::default() };
        for (destination, write, result) in attempts.buffered(CONCURRENT_WRITES).collect::<Vec<_>>().await {
            let Err(error) = result else { continue };
            if error.is_stale() || matches!(write, Write::Renew(_)) {
                delivery.outdated = Some(destination.to_string());
            }
            match write {
                _ if error.is_stale() => {}
                Write::Withdraw(_) => {
                    delivery.withdrawal_error =
                        Some(ReconcileError::Withdrawal { copy: destination.to_string(), cause: Box::new(error) });
                }
                Write::Create(_) | Write::Renew(_) => _ = delivery.problems.insert(destination, error.to_string()),
            }
        }
        delivery
    }

    /// A write fails unless the object is still as it was read, or still absent, so it cannot hit another's object.
    async fn write_copy(&self, destination: &Destination, write: &Write) -> Result<(), ReconcileError> {
        let Destination { kind, namespace, name } = destination;
        let api: Api<DynamicObject> = Api::namespaced_with(self.client.clone(), namespace, &kind.resource());
        let step = match write {
            Write::Create(copy) => {
                // The caches hold only copies, so they cannot tell whether the name is free.
                let named = api.list_metadata(&ListParams::default().fields(&format!("metadata.name={name}"))).await?;
                if named.iter().any(|other| source_of(&other.metadata) != source_of(&copy.metadata)) {
                    return Err(ReconcileError::NameConflict { kind: kind.resource().kind, name: name.clone() });
                }
                api.create(&PostParams::default(), copy).await?;
                "CopyDelivered"
            }
            Write::Renew(copy) => {
                api.replace(name, &PostParams::default(), copy).await?;
                "CopyRenewed"
            }
            // Somebody's finalizer delays the deletion.
            Write::Withdraw(copy) if copy.metadata.deletion_timestamp.is_some() => return Ok(()),
            Write::Withdraw(copy) => {
                let unchanged = Preconditions { uid: copy.uid(), resource_version: copy.resource_version() };
                api.delete(name, &DeleteParams::default().preconditions(unchanged)).await?;
                "CopyWithdrawn"
            }
        };
        self.metrics.record_step(step);
        tracing::info!(copy = %destination, step, "changed a copy");
        Ok(())
    }

    /// Keeps withdrawing the copies of deleted clusters. A finalizer would block their deletion while no operator runs.
    pub(super) async fn withdraw_orphaned_copies(&self, managed_namespace: Option<&str>) {
        let Some(caches) = &self.copies else { return };
        _ = self.clusters.wait_until_ready().await;
        loop {
            let orphans = caches.copies(|(namespace, name)| {
                managed_namespace.is_none_or(|managed| managed == namespace)
                    && self.clusters.get(&ObjectRef::new(name).within(namespace)).is_none()
            });
            for (destination, copy) in orphans {
                if let Err(error) = self.write_copy(&destination, &Write::Withdraw(copy)).await {
                    tracing::warn!(copy = %destination, %error, "cannot withdraw the copy of a deleted cluster");
                }
            }
            sleep(SWEEP_INTERVAL).await;
        }
    }
}
