//! Builds volume claims. They have no owner, so the data survives an accidental deletion of the resource.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimSpec, VolumeResourceRequirements},
    apimachinery::pkg::api::resource::Quantity,
};

use super::labels::{INSTANCE, Names, add_labels, set_serial};
use crate::{plan::Serial, resource::ConclaveCluster};

/// Annotation: the peer URL of the member on this disk.
pub const PEER_URL: &str = "conclave.dev/peer-url";

/// The claim of a member's disk.
#[must_use]
pub fn disk(cluster: &ConclaveCluster, serial: Serial, bytes: u64) -> PersistentVolumeClaim {
    let names = Names::of(cluster);
    let mut metadata = names.retained_meta(names.member(serial));
    metadata.labels.get_or_insert_default().remove(INSTANCE);
    set_serial(&mut metadata, serial);
    add_labels(&mut metadata, &cluster.spec.storage.labels);
    let annotations = metadata.annotations.insert(cluster.spec.storage.annotations.clone());
    annotations.insert(PEER_URL.to_owned(), names.peer_url(serial));
    let requests = BTreeMap::from([("storage".to_owned(), Quantity(bytes.to_string()))]);
    let spec = PersistentVolumeClaimSpec {
        access_modes: Some(vec!["ReadWriteOnce".to_owned()]),
        resources: Some(VolumeResourceRequirements { requests: Some(requests), limits: None }),
        storage_class_name: cluster.spec.storage.storage_class_name.clone(),
        ..PersistentVolumeClaimSpec::default()
    };
    PersistentVolumeClaim { metadata, spec: Some(spec), status: None }
}

/// Parses a quantity such as `8Gi`, `10G`, `1.5Ti` or `1e10` into bytes, rounding up. Returns `None` if it is invalid.
#[must_use]
pub fn disk_bytes(size: &Quantity) -> Option<u64> {
    let text = size.0.trim();
    let end = text.find(|char: char| !char.is_ascii_digit() && char != '.').unwrap_or(text.len());
    let (number, suffix) = text.split_at(end);
    let factor: f64 = match suffix {
        "" => 1.0,
        "k" => 1e3,
        "M" => 1e6,
        "G" => 1e9,
        "T" => 1e12,
        "P" => 1e15,
        "Ki" => 1024.0,
        "Mi" => 1024.0 * 1024.0,
        "Gi" => 1024.0 * 1024.0 * 1024.0,
        "Ti" => 1024.0 * 1024.0 * 1024.0 * 1024.0,
        "Pi" => 1024.0 * 1024.0 * 1024.0 * 1024.0 * 1024.0,
        _ => 10_f64.powi(suffix.strip_prefix(['e', 'E'])?.parse().ok()?),
    };
    let bytes = (number.parse::<f64>().ok()? * factor).ceil();
    // An `f64` is exact up to 2^53 bytes (8 PiB).
    (0.0..9e15).contains(&bytes).then_some(bytes as u64)
}
