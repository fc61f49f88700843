//! Builds empty Secrets, which `certificates` fills, and the volumes that give their files to Pods.

use k8s_openapi::{
    api::core::v1::{
        KeyToPath, ProjectedVolumeSource, Secret, SecretProjection, SecretVolumeSource, Volume, VolumeProjection,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{Resource, ResourceExt};

use super::labels::{INSTANCE, MANAGED_BY, Names, OPERATOR, owned_by};
use crate::resource::{ConclaveCluster, ConclaveUser, Retention};

/// The conventional Secret keys for the CA bundle, certificate and private key.
pub const TRUSTED: &str = "ca.crt";
pub const CERTIFICATE: &str = "tls.crt";
pub const KEY: &str = "tls.key";

/// Builds a standard TLS Secret, so that cert-manager can also use the operator's CA.
#[must_use]
pub fn secret(cluster: &ConclaveCluster, name: String) -> Secret {
    of(Names::of(cluster).owned_meta(name))
}

/// Builds the Secret for a user's certificate, which is deleted with the user.
#[must_use]
pub fn secret_of(cluster: &ConclaveCluster, user: &ConclaveUser) -> Secret {
    let names = Names::of(cluster);
    let metadata = names.retained_meta(names.user_secret(&user.user_name()));
    of(ObjectMeta { owner_references: owned_by(user), ..metadata })
}

/// Makes the CA's Secret outlive the resource if the disks do, so that clients still trust a reinstalled cluster.
#[must_use]
pub fn with_lifetime_of_disks(cluster: &ConclaveCluster, mut secret: Secret) -> Secret {
    let mut owners = secret.metadata.owner_references.take().unwrap_or_default();
    owners.retain(|owner| owner.kind != ConclaveCluster::kind(&()));
    // A resource that has not adopted the disks never deletes them.
    let has_disks = cluster.status.as_ref().is_some_and(|status| status.cluster_id.is_some());
    // A CA that the user has supplied is not the operator's to delete.
    let is_generated = secret.labels().get(MANAGED_BY).is_some_and(|manager| manager == OPERATOR);
    if owners.is_empty() && is_generated && has_disks && cluster.spec.storage.when_deleted == Retention::Delete {
        owners.extend(owned_by(cluster).into_iter().flatten());
    }
    secret.metadata.owner_references = (!owners.is_empty()).then_some(owners);

    // A Secret that another tool provides keeps its labels.
    if Names::of(cluster).owns(&secret.metadata) {
        secret.labels_mut().remove(INSTANCE);
    }
    secret
}

/// Builds a volume with [`CERTIFICATE`] and [`KEY`] from `secret`, and [`TRUSTED`] from the cluster's trust bundle or
/// else from `secret` too.
pub(super) fn tls_volume(cluster: &ConclaveCluster, name: &str, secret: String, default_mode: Option<i32>) -> Volume {
    let volume = Volume { name: name.to_owned(), ..Volume::default() };
    let Some(bundle) = &cluster.spec.tls.trust_bundle else {
        let files = SecretVolumeSource { secret_name: Some(secret), default_mode, ..SecretVolumeSource::default() };
        return Volume { secret: Some(files), ..volume };
    };

    let file = |key: &str, path: &str| KeyToPath { key: key.to_owned(), path: path.to_owned(), mode: None };
    let source = |name, items| VolumeProjection {
        secret: Some(SecretProjection { name, items: Some(items), optional: None }),
        ..VolumeProjection::default()
    };
    let sources = vec![
        source(secret, vec![file(CERTIFICATE, CERTIFICATE), file(KEY, KEY)]),
        source(bundle.name.clone(), vec![file(&bundle.key, TRUSTED)]),
    ];
    Volume { projected: Some(ProjectedVolumeSource { default_mode, sources: Some(sources) }), ..volume }
}

fn of(metadata: ObjectMeta) -> Secret {
    Secret { metadata, type_: Some("kubernetes.io/tls".to_owned()), ..Secret::default() }
}
