//! What the operator makes in Kubernetes: pure functions from the resource to objects, and back from Pods to what the planner
//! is told of them.
//!
//! # Invariants
//! - Everything is named by the cluster and a member's serial, so nothing has to be looked up.
//! - Names, ports and the labels that selectors use are API: `tests/golden` holds what they are, and a selector cannot be
//!   changed in place.
//! - What was not asked for otherwise is made as before, whoever makes it: another operator restarts nobody.
//! - Clients find no Pod that may begin a cluster.

mod backup;
mod inherit;
mod labels;
mod pod;
mod room;
mod secret;
mod security;
mod service;
mod storage;

pub use backup::{BACKUP, SCHEDULE, attempt_of, backup, continuous, scheduled};
pub(crate) use backup::{PRUNE, RESTORE, STORE};
pub(crate) use labels::owned_by;
pub use labels::{CLUSTER, Names, cluster_of, serial_of};
pub use pod::{Start, mode_of, pod, template, template_of};
pub(crate) use pod::{is_terminal, last_end};
pub use room::{resize, resized, room, room_of};
pub use secret::{CERTIFICATE, KEY, TRUSTED, secret, secret_of};
pub use security::omit_default_ids;
pub use service::{budget, clients, peers};
pub use storage::{PEER_URL, disk, disk_bytes};

use ring::digest::{SHA256, digest};
use serde_json::Value;

/// Where clients, members and Prometheus or the kubelet come in.
pub const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
const METRICS_PORT: u16 = 2381;

/// Annotation: hash of the object as the operator last wanted it.
pub(crate) const APPLIED: &str = "conclave.dev/applied";

/// To tell by an annotation whether something was made of the same values.
pub(crate) fn hash(values: &Value) -> u64 {
    let hash = digest(&SHA256, values.to_string().as_bytes());
    u64::from_be_bytes(hash.as_ref()[..8].try_into().expect("SHA-256 has 32 bytes"))
}
