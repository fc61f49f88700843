//! Keeps clients away from a member until the operator has enabled authentication.
//!
//! With `auth: Enabled`, a new cluster still starts with authentication off, because the operator can enable it only
//! through a running member. A *guard* covers that time: while authentication is off, the server admits only the users
//! in `CONCLAVE_PRE_AUTH_USERS`.
//!
//! The guard is not part of the Pod's template hash. So a member that runs without one is not restarted when the user
//! sets `auth: Enabled` or upgrades the operator.

use k8s_openapi::api::core::v1::{EnvVar, Pod};
use kube::ResourceExt;

use crate::{
    access::{MEMBERS, ROOT, ZOOKEEPER_ROLE},
    resource::{Auth, ClientCertificates, ConclaveCluster},
};

pub(super) const CLIENT_CERT_OPTIONAL: &str = "--client-cert-optional=true";

/// Annotation of a Pod that has the guard, with the value [`BY_SERVER`].
const GUARD: &str = "conclave.dev/auth-guard";
const BY_SERVER: &str = "server";

/// Adds the guard, and per-user ZooKeeper access, to a server's Pod.
pub(super) fn apply(cluster: &ConclaveCluster, pod: &mut Pod) {
    let Some(server) = pod.spec.as_mut().and_then(|spec| spec.containers.first_mut()) else { return };
    let arguments = server.args.get_or_insert_default();
    let mut set = |name: &str, value: String| {
        // Insert at the front, because the last variable of a name wins, and that should be the user's.
        server
            .env
            .get_or_insert_default()
            .insert(0, EnvVar { name: name.to_owned(), value: Some(value), value_from: None });
    };

    let has_own_role = arguments.iter().any(|argument| argument.starts_with("--zookeeper-certificate-role"));
    if cluster.spec.zookeeper.enabled && !has_own_role {
        set("CONCLAVE_ZOOKEEPER_CERTIFICATE_ROLE", ZOOKEEPER_ROLE.to_owned());
    }

    if cluster.spec.auth == Auth::Enabled {
        set("CONCLAVE_PRE_AUTH_USERS", format!("{ROOT},{MEMBERS}"));
        pod.annotations_mut().insert(GUARD.to_owned(), BY_SERVER.to_owned());
    }
}

fn has_guard(pod: &Pod) -> bool {
    pod.annotations().get(GUARD).is_some_and(|guard| guard == BY_SERVER)
}

/// Returns whether the Pod must be replaced to serve the clients that the spec admits.
#[must_use]
pub fn has_needless_auth_guard(cluster: &ConclaveCluster, pod: &Pod) -> bool {
    has_guard(pod) && cluster.spec.auth != Auth::Enabled
}

/// Returns whether authentication must stay on, because without it:
///
/// - a Pod with the guard would reject all ordinary clients;
/// - a Pod with optional client certificates would serve any client;
/// - so would a Pod that is recreated from the last working settings, if those make certificates optional.
#[must_use]
pub fn pods_rely_on_auth(cluster: &ConclaveCluster, pods: &[Pod]) -> bool {
    let containers = pods.iter().filter_map(|pod| pod.spec.as_ref()).flat_map(|spec| &spec.containers);
    let mut arguments = containers.filter_map(|container| container.args.as_ref()).flatten();
    let working = cluster.with_working_template();
    pods.iter().any(has_guard)
        || arguments.any(|argument| argument == CLIENT_CERT_OPTIONAL)
        || working.is_some_and(|working| working.spec.tls.client_certificates == ClientCertificates::Optional)
}
