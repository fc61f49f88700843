//! A backup's manifest: versioned JSON with the snapshot's origin, time, size and hash.

use chrono::{DateTime, SubsecRound, Utc};
use conclave_offline::census::Counts;
use serde::{Deserialize, Serialize};

use super::name::{Name, Part};

/// The current version, which only encrypted backups use. Readers accept older versions and ignore unknown fields.
const VERSION: u32 = 2;
/// The version of unencrypted backups, which older readers support.
const UNENCRYPTED_VERSION: u32 = 1;
const FORMAT: &str = "conclave-backup";
/// Size limit. A real manifest has a few hundred bytes.
pub(super) const MAX_BYTES: u64 = 64 << 10;

/// Fields are in serialization order, and described in `docs/internals/disk-format.md`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    format: String,
    version: u32,
    pub name: String,
    /// Start time of the backup.
    pub created: DateTime<Utc>,
    pub created_by: String,
    /// IDs are hexadecimal because many JSON parsers round 64-bit numbers.
    pub cluster: String,
    pub member: String,
    pub server_version: String,
    pub revision: i64,
    pub index: u64,
    pub term: u64,
    pub keys: u64,
    /// The numbers of leases, znodes and other records. A manifest may lack them.
    #[serde(flatten)]
    pub counts: Option<Counts>,
    pub archive: SnapshotInfo,
    /// The chain of increments that continues this backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chain: Option<String>,
    /// Random fingerprints of the cluster's data directories. Backups that share one come from the same bootstrap.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lineage: Vec<String>,
    /// Taken with `--consistency=s`, so it may hold less than an earlier backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub serializable: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotInfo {
    /// Name of the snapshot object next to the manifest.
    pub object: String,
    pub bytes: u64,
    /// Hash of the whole object, as `sha256sum` prints it.
    pub sha256: String,
}

/// Inputs to [`Manifest::new`].
pub(super) struct ManifestInputs {
    pub(super) created: DateTime<Utc>,
    pub(super) cluster: u64,
    pub(super) member: u64,
    pub(super) server_version: String,
    pub(super) revision: i64,
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) keys: u64,
    pub(super) counts: Counts,
    pub(super) bytes: u64,
    pub(super) sha256: String,
    pub(super) encrypted: bool,
    pub(super) chain: Option<String>,
    pub(super) lineage: Vec<String>,
    pub(super) serializable: bool,
}

/// Why a manifest cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    #[error("its manifest is not valid")]
    Invalid,
    #[error("its manifest has version {0}, and this program reads version {VERSION}")]
    Version(u32),
    #[error("its manifest describes another backup")]
    OtherBackup,
}

impl Manifest {
    pub(super) fn new(name: &Name, inputs: ManifestInputs) -> Self {
        Self {
            format: FORMAT.to_owned(),
            version: if inputs.encrypted { VERSION } else { UNENCRYPTED_VERSION },
            chain: inputs.chain,
            lineage: inputs.lineage,
            serializable: inputs.serializable,
            name: name.to_string(),
            created: inputs.created.trunc_subsecs(0),
            created_by: concat!("conclavectl ", env!("CARGO_PKG_VERSION")).to_owned(),
            cluster: format!("{:016x}", inputs.cluster),
            member: format!("{:016x}", inputs.member),
            server_version: inputs.server_version,
            revision: inputs.revision,
            index: inputs.index,
            term: inputs.term,
            keys: inputs.keys,
            counts: Some(inputs.counts),
            archive: SnapshotInfo { object: name.object(Part::Snapshot), bytes: inputs.bytes, sha256: inputs.sha256 },
        }
    }

    pub fn parsed_name(&self) -> Name {
        Name::parse(&self.name).expect("checked when the manifest was created or decoded")
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.version != UNENCRYPTED_VERSION
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = serde_json::to_vec_pretty(self).expect("the manifest serializes to JSON");
        bytes.push(b'\n');
        bytes
    }

    /// Parses the manifest of backup `name`.
    ///
    /// # Errors
    /// Fails if it is invalid, too new or describes another backup.
    pub(super) fn decode(name: &Name, bytes: &[u8]) -> Result<Self, ManifestError> {
        /// Fields common to all versions.
        #[derive(Deserialize)]
        struct Head {
            format: String,
            version: u32,
        }

        let json = conclave_wire::text::decode(bytes).map_err(|_| ManifestError::Invalid)?;
        // Check the version first, because a later one may have other fields.
        let head: Head = serde_json::from_str(&json).map_err(|_| ManifestError::Invalid)?;
        if head.format != FORMAT || head.version == 0 {
            return Err(ManifestError::Invalid);
        }
        if head.version > VERSION {
            return Err(ManifestError::Version(head.version));
        }

        let manifest: Self = serde_json::from_str(&json).map_err(|_| ManifestError::Invalid)?;
        // Reject references to other objects, which could hold unrelated data.
        let matches_name = manifest.name == name.to_string() && manifest.archive.object == name.object(Part::Snapshot);
        if matches_name { Ok(manifest) } else { Err(ManifestError::OtherBackup) }
    }
}

/// Returns the manifest in the golden file.
#[cfg(test)]
pub(super) fn sample() -> (Name, Manifest) {
    let created = DateTime::from_timestamp(1_795_304_760, 999).expect("a time");
    let name = Name::new(created, 12_345, 0x9f3c_61d2_a04b_77e5);
    let manifest = Manifest::new(
        &name,
        ManifestInputs {
            created,
            cluster: 0x1b,
            member: 0xf00d,
            server_version: "3.7.0".to_owned(),
            revision: 12_345,
            index: 20_001,
            term: 3,
            keys: 9_000,
            counts: Counts::default(),
            bytes: 4_194_336,
            sha256: "ab".repeat(32),
            encrypted: false,
            chain: None,
            lineage: Vec::new(),
            serializable: false,
        },
    );
    (name, manifest)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    const GOLDEN: &str = include_str!("golden/manifest.json");

    #[test]
    fn the_format_is_the_documented_one() {
        let (name, manifest) = sample();
        let manifest = Manifest { created_by: "conclavectl 0.1.0".to_owned(), counts: None, ..manifest };
        assert_eq!(String::from_utf8(manifest.encode()).unwrap(), GOLDEN);
        assert_eq!(Manifest::decode(&name, GOLDEN.as_bytes()), Ok(manifest));
    }

    #[test]
    fn counts_are_further_fields_of_the_same_version() {
        let (name, manifest) = sample();
        let counts = Some(Counts { leases: 1, znodes: 2, zxid: 31, services: 3, users: 4 });
        let manifest = Manifest { created_by: "conclavectl 0.1.0".to_owned(), counts, ..manifest };
        let fields = [r#""leases": 1"#, r#""znodes": 2"#, r#""zxid": "0x1f""#, r#""services": 3"#, r#""users": 4"#];
        let text = GOLDEN.replace("9000", &format!("9000,\n  {}", fields.join(",\n  ")));

        assert_eq!(String::from_utf8(manifest.encode()).unwrap(), text);
        assert_eq!(Manifest::decode(&name, text.as_bytes()), Ok(manifest));
    }

    #[test]
    fn later_fields_are_skipped_and_later_versions_refused() {
        let (name, _) = sample();
        let more = GOLDEN.replacen('{', "{\n  \"compressed\": true,", 1);
        assert!(Manifest::decode(&name, more.as_bytes()).is_ok());
        let newer = GOLDEN.replace("\"version\": 1", "\"version\": 3");
        assert_eq!(Manifest::decode(&name, newer.as_bytes()), Err(ManifestError::Version(3)));
    }

    #[test]
    fn invalid_or_mismatched_manifests_are_rejected() {
        let (name, _) = sample();
        for (text, reason) in [
            (String::new(), ManifestError::Invalid),
            ("{}".to_owned(), ManifestError::Invalid),
            (GOLDEN[..GOLDEN.len() / 2].to_owned(), ManifestError::Invalid),
            (GOLDEN.replace("conclave-backup", "another-backup"), ManifestError::Invalid),
            (GOLDEN.replace("\"version\": 1", "\"version\": 0"), ManifestError::Invalid),
            (GOLDEN.replace("\"keys\": 9000", "\"keys\": -1"), ManifestError::Invalid),
            (GOLDEN.replace("77e5.archive", "77e6.archive"), ManifestError::OtherBackup),
            (GOLDEN.replace("77e5\"", "77e6\""), ManifestError::OtherBackup),
        ] {
            assert_eq!(Manifest::decode(&name, text.as_bytes()), Err(reason), "{text}");
        }
    }
}
