//! Builds empty Secrets, which `certificates` fills.

use k8s_openapi::{api::core::v1::Secret, apimachinery::pkg::apis::meta::v1::ObjectMeta};

use super::labels::{Names, owned_by};
use crate::resource::{ConclaveCluster, ConclaveUser};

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

fn of(metadata: ObjectMeta) -> Secret {
    Secret { metadata, type_: Some("kubernetes.io/tls".to_owned()), ..Secret::default() }
}
