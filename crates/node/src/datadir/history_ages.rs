//! The `history-ages` file, which says how old the recent revisions are at least. It has a first line
//! `conclave-history-ages FORMAT CRC32C`, then JSON.
//!
//! It lets a member that restarts often still learn which history is old enough to compact. It is best effort: an
//! invalid file is treated as missing.

use std::io;

use conclave_storage::{fs::LogIo, types::ClusterId};
use serde::{Deserialize, Serialize};

use super::sealed::{Sealed, from_hex};

const FILE: Sealed = Sealed {
    name: "history-ages",
    new_name: "history-ages.new",
    copy: None,
    keyword: "conclave-history-ages",
    format: 1,
    max_bytes: 64 << 10,
};

/// A revision, and for how long this member has run since it applied that revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionAge {
    pub revision: i64,
    pub age_ms: u64,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    /// In hexadecimal.
    cluster_id: String,
    ages: Vec<RevisionAge>,
}

/// Replaces the file. `ages` begins with the oldest.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn save_ages(io: &impl LogIo, cluster: ClusterId, ages: &[RevisionAge]) -> io::Result<()> {
    FILE.write(io, &Stored { cluster_id: format!("{:x}", cluster.0), ages: ages.to_vec() })
}

/// Returns the saved ages, if the file is valid and belongs to `cluster`.
#[must_use]
pub fn saved_ages(io: &impl LogIo, cluster: ClusterId) -> Option<Vec<RevisionAge>> {
    let stored = FILE.read::<Stored>(io).ok()??;
    (from_hex(&stored.cluster_id).ok()? == cluster.0).then_some(stored.ages)
}
