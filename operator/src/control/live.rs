//! Reads a cluster's objects directly from the API server, because cached copies may be stale.
//!
//! The reconcile loop calls [`read`] to check that the preconditions of a planned step still hold.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Node, Pod, Secret};
use kube::{Api, Client, ResourceExt, api::ListParams};

use super::error::FORBIDDEN;
use crate::{
    manifest::{CLUSTER, Names},
    observe::{Objects, node_of},
    resource::{ConclaveCluster, ConclaveOperation},
};

/// Reads all objects of a cluster. Returns `None` if the cluster does not exist.
///
/// # Errors
/// Fails if an API request fails.
pub async fn read(client: &Client, namespace: &str, name: &str) -> Result<Option<Objects>, kube::Error> {
    let Some(objects) = read_namespaced(client, namespace, name).await? else { return Ok(None) };
    let secrets = secrets(client, &objects).await?;
    Ok(Some(Objects { nodes: nodes(client, &objects.pods).await?, secrets, ..objects }))
}

/// Reads the cluster's own Secrets, and the labelled ones that it shares with other clusters.
pub(super) async fn secrets(client: &Client, objects: &Objects) -> Result<Vec<Secret>, kube::Error> {
    let api: Api<Secret> = Api::namespaced(client.clone(), &objects.cluster.namespace().unwrap_or_default());
    // A Secret that is referred to by name may carry another cluster's label. The bare label name `CLUSTER` selects the
    // Secrets of all clusters in the namespace. Most clusters refer to none, and select only their own.
    let selector = if objects.named_secrets().next().is_some() {
        CLUSTER.to_owned()
    } else {
        Names::of(&objects.cluster).label_query()
    };
    let mut secrets = api.list(&ListParams::default().labels(&selector)).await?.items;
    secrets.retain(|secret| objects.uses(secret));
    Ok(secrets)
}

/// Like [`read`], but omits nodes and Secrets, which need extra permissions.
///
/// # Errors
/// Fails if an API request fails.
pub async fn read_namespaced(client: &Client, namespace: &str, name: &str) -> Result<Option<Objects>, kube::Error> {
    let clusters: Api<ConclaveCluster> = Api::namespaced(client.clone(), namespace);
    let Some(cluster) = clusters.get_opt(name).await? else { return Ok(None) };
    let ours = ListParams::default().labels(&Names::of(&cluster).label_query());
    let pods = Api::namespaced(client.clone(), namespace).list(&ours).await?.items;
    let claims = Api::namespaced(client.clone(), namespace).list(&ours).await?.items;
    let mut operations: Vec<ConclaveOperation> =
        Api::namespaced(client.clone(), namespace).list(&ListParams::default()).await?.items;
    operations.retain(|operation| operation.spec.cluster == name);

    // The user resources are not read, because none of the planner's steps depends on them.
    let users = Vec::new();
    Ok(Some(Objects { cluster, claims, nodes: BTreeMap::new(), operations, users, pods, secrets: Vec::new() }))
}

/// The nodes that these Pods run on. A node that may not be read counts as present, without labels.
///
/// # Errors
/// Fails if the API server is unreachable or rejects a request.
pub async fn nodes(client: &Client, pods: &[Pod]) -> Result<BTreeMap<String, Node>, kube::Error> {
    let names: BTreeSet<_> = pods.iter().filter_map(node_of).collect();
    let api: Api<Node> = Api::all(client.clone());
    let mut nodes = BTreeMap::new();
    for name in names {
        let node = match api.get_opt(name).await {
            Err(kube::Error::Api(status)) if status.code == FORBIDDEN => Some(Node::default()),
            node => node?,
        };
        nodes.extend(node.map(|node| (name.to_owned(), node)));
    }
    Ok(nodes)
}
