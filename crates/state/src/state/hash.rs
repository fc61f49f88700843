//! Maintenance.Hash: a hash of this member's entire state.
//!
//! etcd hashes its whole file, so its values are not comparable with these. Conclave hashes the records of a snapshot,
//! except the applied position. Members that applied the same entries get the same hash, regardless of how much
//! compacted history they retain.

use conclave_storage::{
    engine::{Family, Key, Read, droppable},
    types::Revision,
};

use crate::{
    error::Error,
    mvcc::{Published, ReadView},
    table::Table,
};

/// Attempts before giving up on concurrent compactions, which are normally minutes apart.
const MAX_ATTEMPTS: usize = 5;

/// Reads the entire state and returns its hash and revision.
///
/// # Errors
/// Returns `Compacted` if a compaction interrupts every attempt.
pub fn hash(published: &Published) -> Result<(u32, Revision), Error> {
    for _ in 0..MAX_ATTEMPTS {
        let view = published.load_full();
        let checksum = hash_view(&view);
        // A concurrent compaction may have removed records from the view.
        if published.load().position.compacted == view.position.compacted {
            return Ok((checksum, view.position.revision));
        }
    }
    Err(Error::Compacted)
}

fn hash_view(view: &ReadView) -> u32 {
    let mut hash = 0;
    for family in Family::ALL {
        let mut cursor = view.view.scan(family, &[], None);
        while cursor.valid() {
            if is_hashed(family, cursor.key(), cursor.value(), view.position.compacted) {
                hash = append(hash, &[family as u8]);
                hash = append(append(hash, &length_prefix(cursor.key())), cursor.key());
                hash = append(append(hash, &length_prefix(cursor.value())), cursor.value());
            }
            cursor.next();
        }
    }
    hash
}

fn append(hash: u32, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(hash, bytes)
}

fn length_prefix(bytes: &[u8]) -> [u8; 8] {
    (bytes.len() as u64).to_le_bytes()
}

/// Excludes compacted history and the member-local resume point and applied index.
fn is_hashed(family: Family, key: &[u8], value: &[u8], compacted: Revision) -> bool {
    // A malformed key is a difference that the hash should show.
    let Ok(decoded) = Key::decode(family, key) else { return true };
    match Table::of(&decoded) {
        Table::Position | Table::ResumePoint => false,
        Table::Keys | Table::History => !droppable(family, key, value, compacted),
        Table::PendingBump
        | Table::Leases
        | Table::Alarms
        | Table::AgreedVersions
        | Table::MemberVersions
        | Table::Members
        | Table::AuthStatus
        | Table::Users
        | Table::Roles
        | Table::DeletedUsers
        | Table::PrefixQuotas
        | Table::StorageQuota
        | Table::Znodes
        | Table::Outcomes => true,
    }
}
