//! Converts volume claims into planner input.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;

use super::stamp;
use crate::{
    manifest::{Names, PEER_URL, READ_REPLICA, disk_bytes, is_owned_by_predecessor, serial_of},
    plan::{ClusterId, Disk, DiskState, Location, MemberId, Serial},
    resource::{ConclaveCluster, Unreadable, read_id},
};

/// Label: the ID of the member that has run on this disk.
pub const MEMBER: &str = "conclave.dev/member";
/// Label: the ID of that member's cluster.
pub const CLUSTER_ID: &str = "conclave.dev/cluster-id";
/// Label: the disk is retained for administrators.
pub const RETAINED_LABEL: &str = "conclave.dev/kept";
/// Label: the disk is a seed's whose cluster has not been recorded, so it has never served a client.
pub const UNUSED: &str = "conclave.dev/unused";
/// Annotations: the node and the zone in which the member last ran.
pub const LAST_NODE: &str = "conclave.dev/last-node";
pub const LAST_ZONE: &str = "conclave.dev/last-zone";

/// Converts the claims that match a cluster's selector.
///
/// # Errors
/// Fails if a claim cannot be interpreted.
pub fn disks(
    cluster: &ConclaveCluster,
    claims: &[PersistentVolumeClaim],
) -> Result<BTreeMap<Serial, Disk>, Unreadable> {
    claims
        .iter()
        .filter_map(|claim| Some((serial_of(&claim.metadata)?, claim)))
        .map(|(serial, claim)| Ok((serial, disk(cluster, claim)?)))
        .collect()
}

/// Refuses disks that were copied from another namespace or used with another TLS setting. Their members would contact the
/// original peers under the original identities. A disk on which no member will start again does not matter.
pub(super) fn check_origin(cluster: &ConclaveCluster, claims: &[PersistentVolumeClaim]) -> Result<(), Unreadable> {
    let names = Names::of(cluster);
    let may_be_used = |claim: &&PersistentVolumeClaim| {
        !claim.labels().contains_key(RETAINED_LABEL)
            && claim.metadata.deletion_timestamp.is_none()
            && !is_disposable(cluster, claim)
    };
    for claim in claims.iter().filter(may_be_used) {
        if let Some(url) = claim.annotations().get(PEER_URL)
            && let Some(serial) = serial_of(&claim.metadata)
            && names.peer_url(serial) != *url
        {
            return Err(Unreadable::MovedDisk { claim: claim.name_any(), peer_url: url.clone() });
        }
    }
    Ok(())
}

fn is_disposable(cluster: &ConclaveCluster, claim: &PersistentVolumeClaim) -> bool {
    // An older operator labels the member without removing `UNUSED`.
    let is_unused = claim.labels().contains_key(UNUSED) && !claim.labels().contains_key(MEMBER);
    is_unused || is_owned_by_predecessor(cluster, claim)
}

fn disk(cluster: &ConclaveCluster, claim: &PersistentVolumeClaim) -> Result<Disk, Unreadable> {
    let size = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref()?.get("storage"));
    let bytes = size.and_then(disk_bytes).ok_or_else(|| Unreadable::Size(claim.name_any()))?;
    let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
    let state = match phase {
        _ if claim.metadata.deletion_timestamp.is_some() => DiskState::Leaving,
        Some("Lost") => DiskState::Lost,
        _ => DiskState::Intact,
    };
    let member = claim.labels().get(MEMBER).map(|id| read_id(id)).transpose()?.map(MemberId);
    let annotation = |name: &str| claim.annotations().get(name).cloned();
    Ok(Disk {
        stamp: stamp(&claim.metadata)?,
        member,
        cluster: claim.labels().get(CLUSTER_ID).map(|id| read_id(id)).transpose()?.map(ClusterId),
        bytes,
        retained: claim.labels().contains_key(RETAINED_LABEL),
        read_replica: claim.labels().contains_key(READ_REPLICA),
        disposable: is_disposable(cluster, claim),
        state,
        location: annotation(LAST_NODE).map(|node| Location { node, zone: annotation(LAST_ZONE) }),
    })
}
