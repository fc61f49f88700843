//! Computes the *lineage* header of Admin.Archive, from which a backup tool can tell whether two snapshots belong to
//! the same history.
//!
//! The cluster ID cannot tell that: it is derived from flags, so a cluster that loses its disks and bootstraps again
//! has the same ID. But each data directory has a random number, its *incarnation*, and a member remembers the
//! incarnations of its peers. The header lists their hashes. Two snapshots come from the same bootstrap if their
//! headers have a hash in common.

use std::path::Path;

use conclave_node::datadir::{KnownPeers, read_identity};
use conclave_storage::fs::RealIo;
use http::HeaderValue;
use ring::digest::{SHA256, digest};

use crate::Api;

/// Keeps the header below the 8 KiB that gRPC clients accept by default.
const MAX_FINGERPRINTS: usize = 256;

/// Returns the value of `LINEAGE_HEADER`. A member that cannot read its identity files serves the snapshot without it.
pub(crate) async fn header(api: &Api) -> Option<HeaderValue> {
    let data_dir = api.data_dir.clone();
    api.readers.run(move || read(&data_dir)).await.ok()?
}

fn read(data_dir: &Path) -> Option<HeaderValue> {
    let own = read_identity(&RealIo::new(data_dir)).ok()??.incarnation;
    let peers = KnownPeers::open(RealIo::new(data_dir)).ok()?;
    let all: Vec<_> = [own].into_iter().chain(peers.incarnations()).take(MAX_FINGERPRINTS).map(fingerprint).collect();
    all.join(",").try_into().ok()
}

/// Hashes an incarnation. Members identify each other by the number itself, and the header is sent before the caller is
/// authorized, so it must not reveal the number.
fn fingerprint(incarnation: u64) -> String {
    digest(&SHA256, &incarnation.to_be_bytes()).as_ref()[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}
