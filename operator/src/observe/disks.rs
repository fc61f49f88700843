//! Converts volume claims into planner input.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;

use super::stamp;
use crate::{
    manifest::{Names, PEER_URL, READ_REPLICA, bootstrap_hash, disk_bytes, serial_of},
    plan::{ClusterId, Disk, DiskState, Location, MemberId, Serial},
    resource::{ConclaveCluster, Unreadable, read_id},
};

/// Label: the ID of the member that has run on this disk.
pub const MEMBER: &str = "conclave.dev/member";
/// Label: the ID of that member's cluster.
pub const CLUSTER_ID: &str = "conclave.dev/cluster-id";
/// Label: the disk is retained for administrators.
pub const RETAINED_LABEL: &str = "conclave.dev/kept";
/// Label: the disk is a seed's whose cluster has not been recorded. It may still hold writes, because the seed
/// serves whoever dials its Pod.
pub const SEED: &str = "conclave.dev/seed";
/// Annotation: the hash of the `bootstrap` for which the seed's disk was created, if there was one.
pub const BOOTSTRAP: &str = "conclave.dev/bootstrap";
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
            && !is_disposable(claim)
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

fn is_seed(claim: &PersistentVolumeClaim) -> bool {
    // An old claim can still have `SEED` beside the label of its member.
    claim.labels().contains_key(SEED) && !claim.labels().contains_key(MEMBER)
}

/// A deletion names the claim's resource version, so it fails if the claim has got a volume since.
fn is_disposable(claim: &PersistentVolumeClaim) -> bool {
    let spec = claim.spec.as_ref();
    let names_volume = spec.and_then(|spec| spec.volume_name.as_deref()).is_some_and(|name| !name.is_empty());
    // The operator sets none of these, so a restore tool or an administrator is bringing data back.
    let names_source = spec
        .is_some_and(|spec| spec.data_source.is_some() || spec.data_source_ref.is_some() || spec.selector.is_some());
    let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
    is_seed(claim) && !names_volume && !names_source && matches!(phase, None | Some("Pending"))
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
        seed: is_seed(claim),
        other_bootstrap: is_seed(claim) && annotation(BOOTSTRAP) != bootstrap_hash(cluster),
        disposable: is_disposable(claim),
        state,
        location: annotation(LAST_NODE).map(|node| Location { node, zone: annotation(LAST_ZONE) }),
    })
}
