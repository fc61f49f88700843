//! Caches watched objects and maps their changes to clusters.

use std::{collections::BTreeMap, fmt::Debug, sync::Arc};

use futures::{Stream, StreamExt, stream};
use k8s_openapi::{
    NamespaceResourceScope,
    api::{
        core::v1::{Node, PersistentVolumeClaim, Pod, Secret, Service},
        policy::v1::PodDisruptionBudget,
    },
};
use kube::{
    Api, Client, Resource, ResourceExt,
    core::DeserializeGuard,
    runtime::{
        WatchStreamExt,
        reflector::{self, ObjectRef, Store},
        watcher,
    },
};
use serde::de::DeserializeOwned;

use crate::{
    manifest::{CLUSTER, cluster_of},
    observe::{Objects, eligible_nodes, node_of},
    plan,
    resource::{ConclaveCluster, ConclaveOperation, ConclaveUser},
};

/// A cluster, or the error from parsing it. One invalid resource then does not fail the whole watch.
pub(super) type Cluster = DeserializeGuard<ConclaveCluster>;

pub(super) struct Caches {
    pods: Store<Pod>,
    claims: Store<PersistentVolumeClaim>,
    secrets: Store<Secret>,
    /// None without permission to list nodes.
    nodes: Option<Store<Node>>,
    operations: Store<ConclaveOperation>,
    users: Store<ConclaveUser>,
    pub(super) services: Store<Service>,
    pub(super) budgets: Store<PodDisruptionBudget>,
}

/// Returns the API for one namespace, or for all.
pub(crate) fn api<K>(client: &Client, namespace: Option<&str>) -> Api<K>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
{
    namespace.map_or_else(|| Api::all(client.clone()), |namespace| Api::namespaced(client.clone(), namespace))
}

impl Caches {
    /// Returns the caches and a stream of the clusters affected by changes. Polling the stream fills the caches.
    pub(super) fn watch(
        client: &Client,
        namespace: Option<&str>,
        may_list_nodes: bool,
    ) -> (Self, impl Stream<Item = ObjectRef<Cluster>> + Send + 'static) {
        let labelled = || watcher::Config::default().labels(CLUSTER);
        let (pods, pod_changes) = watched(api(client, namespace), labelled(), by_label);
        let (claims, claim_changes) = watched(api(client, namespace), labelled(), by_label);
        let (secrets, secret_changes) = watched(api(client, namespace), labelled(), by_label);
        let (services, service_changes) = watched(api(client, namespace), labelled(), by_label);
        let (budgets, budget_changes) = watched(api(client, namespace), labelled(), by_label);
        // Nodes trigger no reconciliation: they change constantly, and their loss also shows in Pods and members.
        let (nodes, node_changes) = may_list_nodes
            .then(|| watched::<Node, _>(Api::all(client.clone()), watcher::Config::default(), by_label))
            .unzip();
        let (operations, operation_changes) =
            watched(api(client, namespace), watcher::Config::default(), cluster_of_operation);
        let (users, user_changes) = watched(api(client, namespace), watcher::Config::default(), cluster_of_user);

        let changes = stream::select_all([
            pod_changes.boxed(),
            claim_changes.boxed(),
            secret_changes.boxed(),
            service_changes.boxed(),
            budget_changes.boxed(),
            operation_changes.boxed(),
            user_changes.boxed(),
            // This yields nothing, but must be polled to fill the cache of nodes.
            stream::iter(node_changes).flatten().filter(|_| std::future::ready(false)).boxed(),
        ]);
        (Self { pods, claims, secrets, nodes, operations, users, services, budgets }, changes)
    }

    /// Returns the nodes that the cluster's members are allowed on, or none without permission to list nodes.
    pub(super) fn eligible_nodes(&self, cluster: &ConclaveCluster) -> Vec<plan::Node> {
        let nodes = self.nodes.as_ref().map(Store::state).unwrap_or_default();
        eligible_nodes(cluster, nodes.iter().map(Arc::as_ref))
    }

    /// Returns a cluster's objects. Waits for the initial lists, so that an unread object is not mistaken for a missing
    /// one.
    pub(super) async fn objects(&self, cluster: &ConclaveCluster) -> Objects {
        // A wait fails only if the store's writer is dropped, and that lives as long as the controller.
        _ = self.pods.wait_until_ready().await;
        _ = self.claims.wait_until_ready().await;
        _ = self.secrets.wait_until_ready().await;
        if let Some(nodes) = &self.nodes {
            _ = nodes.wait_until_ready().await;
        }
        _ = self.operations.wait_until_ready().await;
        _ = self.users.wait_until_ready().await;
        _ = self.services.wait_until_ready().await;
        _ = self.budgets.wait_until_ready().await;

        let pods = objects_of(&self.pods, by_label, cluster);
        let names = pods.iter().filter_map(node_of);
        // Without permission to list nodes, every node counts as present. Treating them as missing would make the
        // operator delete their Pods by force.
        let node = |name: &str| match &self.nodes {
            Some(nodes) => nodes.get(&ObjectRef::new(name)).map(Arc::unwrap_or_clone),
            None => Some(Node::default()),
        };
        let nodes: BTreeMap<_, _> = names.filter_map(|name| Some((name.to_owned(), node(name)?))).collect();

        let claims = objects_of(&self.claims, by_label, cluster);
        let operations = objects_of(&self.operations, cluster_of_operation, cluster);
        let users = objects_of(&self.users, cluster_of_user, cluster);
        // Secrets come last, because the cluster and its users name the ones that they need.
        let objects = Objects { cluster: cluster.clone(), pods, claims, secrets: Vec::new(), operations, users, nodes };
        let secrets = self.secrets.state_filter(|secret: &Secret| objects.uses(secret));
        Objects { secrets: secrets.into_iter().map(Arc::unwrap_or_clone).collect(), ..objects }
    }
}

/// Returns the cluster named by an object's label.
fn by_label<K: Resource>(object: &K) -> Option<&str> {
    cluster_of(object.meta())
}

fn cluster_of_operation(operation: &ConclaveOperation) -> Option<&str> {
    Some(&operation.spec.cluster)
}

fn cluster_of_user(user: &ConclaveUser) -> Option<&str> {
    Some(&user.spec.cluster)
}

/// Returns the objects that belong to `cluster`.
fn objects_of<K>(store: &Store<K>, owner_of: fn(&K) -> Option<&str>, cluster: &ConclaveCluster) -> Vec<K>
where
    K: Resource<DynamicType = ()> + Clone + 'static,
{
    let name = cluster.name_any();
    let is_owned =
        |object: &K| object.meta().namespace == cluster.metadata.namespace && owner_of(object) == Some(name.as_str());
    store.state_filter(is_owned).into_iter().map(Arc::unwrap_or_clone).collect()
}

/// Watches and caches objects, dropping managed fields to save memory. `owner_of` returns the name of the resource that an
/// object affects.
pub(super) fn watched<K, O>(
    api: Api<K>,
    config: watcher::Config,
    owner_of: fn(&K) -> Option<&str>,
) -> (Store<K>, impl Stream<Item = ObjectRef<O>> + Send)
where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug + Send + Sync + 'static,
    O: Resource<DynamicType = ()>,
{
    let (store, writer) = reflector::store();
    let changes = watcher(api, config)
        .default_backoff()
        .modify(|object| object.managed_fields_mut().clear())
        .reflect(writer)
        .touched_objects()
        .filter_map(move |changed| {
            std::future::ready(match changed {
                Ok(object) => owner_of(&object)
                    .zip(object.meta().namespace.as_deref())
                    .map(|(name, namespace)| ObjectRef::new(name).within(namespace)),
                Err(error) => {
                    tracing::warn!(kind = %K::kind(&()), %error, "watch failed; restarting it");
                    None
                }
            })
        });
    (store, changes)
}
