//! Pure functions that build Kubernetes objects from the resource, and read planner input back from Pods.
//!
//! # Invariants
//!
//! - Names derive from the cluster name and member serial, so they need no lookup.
//! - Names, ports and selector labels are API. `tests/golden` pins them, and a selector cannot be changed in place.
//! - An unchanged spec yields the same objects, so replacing the operator restarts no member.
//! - Client traffic never reaches a Pod that may bootstrap a cluster.

mod auth_guard;
mod backup;
mod front_ends;
mod inherit;
mod issuers;
mod labels;
mod placement;
mod pod;
mod pod_resources;
mod ports;
mod secret;
mod security;
mod service;
mod storage;

pub use auth_guard::{has_needless_auth_guard, pods_rely_on_auth};
pub use backup::{BACKUP, SCHEDULE, attempt_of, backup, backup_for_schedule, bootstrap_hash, continuous, restore_pod};
pub(crate) use backup::{MAX_DURATION_S, PRUNE, REPORTS_RESTORES_SINCE, RESTORE, STORE};
pub use issuers::{Issuer, audience, issuer_secret, issuer_urls, mounts_issuers, setting_for_tokens};
pub use labels::{CLUSTER, Names, READ_REPLICA, cluster_of, serial_of};
pub(crate) use labels::{INSTANCE, owned_by};
pub(crate) use placement::{HOSTNAME, ZONE};
pub use placement::{exclude, exclusions_of, max_learners_of};
pub use pod::{Start, mode_of, pod, read_replica_pod, template, template_of};
pub(crate) use pod::{is_terminal, last_end};
pub use pod_resources::{pod_resources_hash, resources_hash};
pub use secret::{CERTIFICATE, KEY, TRUSTED, secret, secret_of, with_lifetime_of_disks};
pub use security::omit_default_ids;
pub use service::{budget, clients, dns, peers, read_service, zookeeper_services};
pub use storage::{PEER_URL, disk, disk_bytes};

use ring::digest::{SHA256, digest};
use serde_json::Value;

/// The ports for clients, peers, and metrics and probes.
pub const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
const METRICS_PORT: u16 = 2381;
/// The port on which the Pod of a continuous backup reports its progress.
pub(crate) const BACKUP_STATUS_PORT: u16 = 2382;

/// Annotation: hash of the object as the operator last wanted it.
pub(crate) const APPLIED: &str = "conclave.dev/applied";

/// Hashes an object's inputs, so that an annotation can reveal when they change.
pub(crate) fn hash(values: &Value) -> u64 {
    let hash = digest(&SHA256, values.to_string().as_bytes());
    u64::from_be_bytes(hash.as_ref()[..8].try_into().expect("SHA-256 has 32 bytes"))
}
