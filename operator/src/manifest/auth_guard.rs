//! Keeps clients away from a member until the operator has enabled authentication.
//!
//! With `auth: Enabled`, a new cluster still starts with authentication off, because the operator can enable it only
//! through a running member. One of two *guards* covers that time:
//!
//! - [`BY_SERVER`], from version 0.2.0: while authentication is off, the server admits only the users in
//!   `CONCLAVE_PRE_AUTH_USERS`.
//! - [`FLAGS_WITHHELD`], for older servers: the Pod lacks the flags that admit clients without a certificate, and is
//!   replaced once authentication is on.
//!
//! Neither guard is part of the Pod's template hash. So a member that runs without one is not restarted when the user
//! sets `auth: Enabled` or upgrades the operator.

use k8s_openapi::api::core::v1::{EnvVar, Pod};
use kube::ResourceExt;

use crate::{
    access::{MEMBERS, ROOT, ZOOKEEPER_ROLE},
    resource::{Auth, ClientCertificates, ConclaveCluster},
};

pub(super) const CLIENT_CERT_OPTIONAL: &str = "--client-cert-optional=true";
/// The starts of the arguments that admit clients without a certificate.
const OPEN_ARGUMENTS: [&str; 5] = [
    CLIENT_CERT_OPTIONAL,
    "--listen-dns=",
    "--listen-consul-urls=http:",
    "--listen-xds-urls=http:",
    "--listen-zookeeper-urls=zk:",
];

/// Annotation: the Pod's guard, [`BY_SERVER`] or [`FLAGS_WITHHELD`].
const GUARD: &str = "conclave.dev/auth-guard";
const BY_SERVER: &str = "server";
const FLAGS_WITHHELD: &str = "flags-withheld";

/// Adds the guard, and per-user ZooKeeper access, to a server's Pod. It uses variables, because an older image ignores
/// an unknown variable but rejects an unknown flag.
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

    let is_open = |argument: &String| OPEN_ARGUMENTS.iter().any(|start| argument.starts_with(start));
    let lacks_server_guard = ["0.0.", "0.1."].iter().any(|start| cluster.spec.version.starts_with(start));
    let guard = if cluster.spec.auth == Auth::Enabled && !lacks_server_guard {
        set("CONCLAVE_PRE_AUTH_USERS", format!("{ROOT},{MEMBERS}"));
        BY_SERVER
    } else if awaits_auth(cluster) && arguments.iter().any(is_open) {
        arguments.retain(|argument| !is_open(argument));
        FLAGS_WITHHELD
    } else {
        return;
    };
    pod.annotations_mut().insert(GUARD.to_owned(), guard.to_owned());
}

fn awaits_auth(cluster: &ConclaveCluster) -> bool {
    cluster.spec.auth == Auth::Enabled && cluster.status.as_ref().and_then(|status| status.auth_enabled) != Some(true)
}

fn guard_of(pod: &Pod) -> Option<&str> {
    pod.annotations().get(GUARD).map(String::as_str)
}

/// Returns whether the Pod must be replaced to serve the clients that the spec admits.
#[must_use]
pub fn has_needless_auth_guard(cluster: &ConclaveCluster, pod: &Pod) -> bool {
    match guard_of(pod) {
        Some(BY_SERVER) => cluster.spec.auth != Auth::Enabled,
        Some(FLAGS_WITHHELD) => !awaits_auth(cluster),
        _ => false,
    }
}

/// Returns whether authentication must stay on, because without it:
///
/// - a Pod with the guard `BY_SERVER` would reject all ordinary clients;
/// - a Pod with optional client certificates would serve any client;
/// - so would a Pod that is recreated from the last working settings, if those make certificates optional.
#[must_use]
pub fn pods_rely_on_auth(cluster: &ConclaveCluster, pods: &[Pod]) -> bool {
    let containers = pods.iter().filter_map(|pod| pod.spec.as_ref()).flat_map(|spec| &spec.containers);
    let mut arguments = containers.filter_map(|container| container.args.as_ref()).flatten();
    let working = cluster.with_working_template();
    pods.iter().any(|pod| guard_of(pod) == Some(BY_SERVER))
        || arguments.any(|argument| argument == CLIENT_CERT_OPTIONAL)
        || working.is_some_and(|working| working.spec.tls.client_certificates == ClientCertificates::Optional)
}
