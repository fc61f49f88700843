//! Records where a member's data came from if its cluster did not start empty. The origin is part of the identity. It
//! informs operators and tools, and determines the IDs of members restored together.

use conclave_storage::types::{ClusterId, LogIndex, Revision, Term};
use serde::{Deserialize, Serialize};

/// The state with which a cluster began.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Stored", into = "Stored")]
pub struct Origin {
    pub how: OriginKind,
    /// The source cluster. The next fields give the source's position.
    pub cluster: ClusterId,
    pub index: LogIndex,
    pub term: Term,
    pub revision: Revision,
    /// The new cluster's initial revision. `compacted` is its initial compacted revision.
    pub began: Revision,
    pub compacted: Revision,
    /// Whether the first leader raises both of them further, to its clock.
    pub bumps_to_clock: bool,
    /// When the operation ran, by the local clock. Informational.
    pub unix_seconds: u64,
    /// The version that ran it. Informational.
    pub by: String,
}

/// The operation that created the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OriginKind {
    /// Restored from a snapshot file with this hexadecimal SHA-256.
    Restored { snapshot: String },
    /// Recovered in place from one member after the others were lost.
    Recovered,
}

impl Origin {
    /// Returns the cluster token used to derive member IDs.
    ///
    /// It includes every input to the new state, so members restored from different snapshots or to different revisions
    /// belong to different clusters and reject each other.
    #[must_use]
    pub fn token(&self, token: &str) -> String {
        let Self { how, began, compacted, bumps_to_clock, .. } = self;
        let clock = if *bumps_to_clock { "/clock" } else { "" };
        match how {
            OriginKind::Restored { snapshot } => format!("{token}/{snapshot}/{began}/{compacted}{clock}"),
            OriginKind::Recovered => token.to_owned(),
        }
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Stored {
    how: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    archive_sha256: Option<String>,
    cluster_id: String,
    index: u64,
    term: u64,
    revision: i64,
    began_at_revision: i64,
    compacted_revision: i64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    bumps_to_clock: bool,
    unix_seconds: u64,
    by: String,
}

impl From<Origin> for Stored {
    fn from(origin: Origin) -> Self {
        let (kind, archive_sha256) = match origin.how {
            OriginKind::Restored { snapshot } => ("restored", Some(snapshot)),
            OriginKind::Recovered => ("recovered", None),
        };
        Self {
            how: kind.to_owned(),
            archive_sha256,
            cluster_id: format!("{:x}", origin.cluster.0),
            index: origin.index.0,
            term: origin.term.0,
            revision: origin.revision.0,
            began_at_revision: origin.began.0,
            compacted_revision: origin.compacted.0,
            bumps_to_clock: origin.bumps_to_clock,
            unix_seconds: origin.unix_seconds,
            by: origin.by,
        }
    }
}

/// Why a stored origin cannot be read.
#[derive(Debug, thiserror::Error)]
enum InvalidOrigin {
    #[error("unknown data origin: {0:?}")]
    UnknownKind(String),
    #[error("an id is not hexadecimal")]
    ClusterId,
}

impl TryFrom<Stored> for Origin {
    type Error = InvalidOrigin;

    fn try_from(stored: Stored) -> Result<Self, InvalidOrigin> {
        let how = match (&stored.how[..], stored.archive_sha256) {
            ("restored", Some(snapshot)) => OriginKind::Restored { snapshot },
            ("recovered", None) => OriginKind::Recovered,
            (other, _) => return Err(InvalidOrigin::UnknownKind(other.to_owned())),
        };
        let cluster = u64::from_str_radix(&stored.cluster_id, 16).map_err(|_| InvalidOrigin::ClusterId)?;
        Ok(Self {
            how,
            cluster: ClusterId(cluster),
            index: LogIndex(stored.index),
            term: Term(stored.term),
            revision: Revision(stored.revision),
            began: Revision(stored.began_at_revision),
            compacted: Revision(stored.compacted_revision),
            bumps_to_clock: stored.bumps_to_clock,
            unix_seconds: stored.unix_seconds,
            by: stored.by,
        })
    }
}
