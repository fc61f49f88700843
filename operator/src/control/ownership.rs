//! Distinguishes the operator's objects from others that have the same name.

use std::fmt::Debug;

use k8s_openapi::{NamespaceResourceScope, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use kube::{Api, Client, Resource, api::ListParams};
use serde::de::DeserializeOwned;

use super::error::ReconcileError;

/// Reads the metadata of the object that has the name of `desired`. The caches cannot tell: they hold labelled objects only.
///
/// # Errors
/// [`ReconcileError::NameConflict`] if the object exists and is not ours.
pub(super) async fn find<K>(
    client: &Client,
    desired: &K,
    is_ours: impl Fn(&ObjectMeta) -> bool,
) -> Result<Option<ObjectMeta>, ReconcileError>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let name = desired.meta().name.clone().unwrap_or_default();
    let api: Api<K> = Api::namespaced(client.clone(), desired.meta().namespace.as_deref().unwrap_or_default());
    // The operator has permission to list, but not to get.
    let found = api.list_metadata(&ListParams::default().fields(&format!("metadata.name={name}"))).await?.items.pop();
    match found.map(|object| object.metadata) {
        Some(meta) if !is_ours(&meta) => Err(ReconcileError::NameConflict { kind: K::kind(&()).into_owned(), name }),
        meta => Ok(meta),
    }
}

/// Examines `created`, the result of creating `desired`. If the name was taken, the existing object's `label` decides:
///
/// - With the same value, the object is ours and the cache had not shown it yet. `AlreadyExists` is passed on, and the
///   caller retries it like any other stale view.
/// - With another value or none, the object is not ours, and the error becomes [`ReconcileError::NameConflict`].
pub(super) async fn check_name_conflict<K, T>(
    client: &Client,
    desired: &K,
    label: &str,
    created: Result<T, kube::Error>,
) -> Result<T, ReconcileError>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    if matches!(&created, Err(kube::Error::Api(status)) if status.is_already_exists()) {
        let value = |meta: &ObjectMeta| meta.labels.as_ref().and_then(|labels| labels.get(label).cloned());
        find(client, desired, |meta| value(meta) == value(desired.meta())).await?;
    }
    Ok(created?)
}
