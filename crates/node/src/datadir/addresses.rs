//! The `members` file, which caches the last known peer addresses. It has a first line `conclave-members FORMAT
//! CRC32C`, then JSON.
//!
//! It duplicates the store's member table, so that a member that loses its store still knows whom to ask for a
//! snapshot. It is best effort: an invalid file is treated as missing.

use std::io;

use conclave_state::members::Member;
use conclave_storage::{
    fs::LogIo,
    types::{ClusterId, MemberId},
};
use serde::{Deserialize, Serialize};

use super::sealed::{Sealed, from_hex};
use crate::peers::membership::MemberList;

const FILE: Sealed = Sealed {
    name: "members",
    new_name: "members.new",
    copy: None,
    keyword: "conclave-members",
    format: 1,
    max_bytes: 1 << 20,
};

/// Ids in hexadecimal.
#[derive(PartialEq, Serialize, Deserialize)]
struct Stored {
    cluster_id: String,
    members: Vec<Address>,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Address {
    id: String,
    peer_urls: Vec<String>,
    learner: bool,
}

/// Writes the file if the membership has changed.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn save_members(io: &impl LogIo, cluster: ClusterId, member_list: &MemberList) -> io::Result<()> {
    let members = member_list.members.iter().map(|(id, urls)| Address {
        id: format!("{:x}", id.0),
        peer_urls: urls.clone(),
        learner: member_list.learners.contains(id),
    });
    let current = Stored { cluster_id: format!("{:x}", cluster.0), members: members.collect() };
    match FILE.read::<Stored>(io) {
        // A cluster of one has no peer to ask.
        Ok(None) if current.members.len() < 2 => Ok(()),
        Ok(Some(saved)) if saved == current => Ok(()),
        _ => FILE.write(io, &current),
    }
}

/// Returns the cached members, if the file is valid and belongs to `cluster`.
#[must_use]
pub fn saved_members(io: &impl LogIo, cluster: ClusterId) -> Option<Vec<Member>> {
    let stored = FILE.read::<Stored>(io).ok()??;
    if from_hex(&stored.cluster_id).ok()? != cluster.0 {
        return None;
    }

    let member = |Address { id, peer_urls, learner }| {
        Some(Member { learner, ..Member::initial(MemberId(from_hex(&id).ok()?), peer_urls) })
    };
    stored.members.into_iter().map(member).collect()
}
