//! Converts Kubernetes objects and member responses into planner input, without I/O.
//!
//! # Invariants
//!
//! - State that cannot be interpreted stops planning for that cluster ([`Unreadable`]). It is never treated as absent.

mod backoff;
mod desired;
mod disks;
mod members;
mod nodes;
mod objects;
mod operations;
mod pods;
mod restores;

pub use backoff::Backoff;
pub use desired::{ROLL_OUT, desired, status};
pub use disks::{BOOTSTRAP, CLUSTER_ID, LAST_NODE, LAST_ZONE, MEMBER, RETAINED_LABEL, SEED, disks};
pub use members::members;
pub use nodes::eligible_nodes;
pub use objects::Objects;
pub use operations::{has_outlived_ttl, progress_of};
pub use pods::{node_of, pods};
pub(crate) use restores::{RestoreReport, restore_task};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::{
    plan::Stamp,
    resource::{Unreadable, read_uid, read_version},
};

fn stamp(meta: &ObjectMeta) -> Result<Stamp, Unreadable> {
    let uid = read_uid(meta.uid.as_deref().unwrap_or_default())?;
    Ok(Stamp { uid, version: read_version(meta.resource_version.as_deref().unwrap_or_default())? })
}
