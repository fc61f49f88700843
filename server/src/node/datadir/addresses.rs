//! The file `members`: where the others were when this member last knew. A first line `conclave-members FORMAT CRC32C`, then JSON.
//!
//! The state has the same. This is for a member that has lost its state, and has to ask somebody for one. It promises nothing:
//! a file that cannot be believed is as good as none.

use std::io;

use serde::{Deserialize, Serialize};

use super::sealed::{Sealed, from_hex};
use crate::{
    members::Member,
    node::{Roster, log::LogIo},
    types::{ClusterId, MemberId},
};

const FILE: Sealed = Sealed {
    name: "members",
    new_name: "members.new",
    copy: None,
    word: "conclave-members",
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

/// Writes the file of a data folder, if there is news.
///
/// # Errors
/// If it cannot be written.
pub fn note_members(io: &impl LogIo, cluster: ClusterId, roster: &Roster) -> io::Result<()> {
    let members = roster.members.iter().map(|(id, urls)| Address {
        id: format!("{:x}", id.0),
        peer_urls: urls.clone(),
        learner: roster.learners.contains(id),
    });
    let now = Stored { cluster_id: format!("{:x}", cluster.0), members: members.collect() };
    match FILE.read::<Stored>(io) {
        Ok(None) if now.members.len() < 2 => Ok(()),
        Ok(Some(before)) if before == now => Ok(()),
        _ => FILE.write(io, &now),
    }
}

/// What was noted of this cluster.
#[must_use]
pub fn noted_members(io: &impl LogIo, cluster: ClusterId) -> Option<Vec<Member>> {
    let stored = FILE.read::<Stored>(io).ok()??;
    let member = |Address { id, peer_urls, learner }| {
        Some(Member { learner, ..Member::founder(MemberId(from_hex(&id).ok()?), peer_urls) })
    };
    (from_hex(&stored.cluster_id).ok()? == cluster.0).then(|| stored.members.into_iter().map(member).collect())?
}
