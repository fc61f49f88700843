//! Lists a location's valid backups, damaged backups and unfinished uploads.
//!
//! A *location* is a directory or a prefix in an object store. A backup consists of two objects in it: a snapshot, and
//! a manifest that is written after the snapshot.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use tokio::task::JoinSet;

use super::{
    BackupError,
    location::{ListEntry, Location},
    manifest::{MAX_BYTES, Manifest, ManifestError},
    name::{Name, Part},
    store_error::Operation,
};

/// Maximum concurrent manifest reads.
const CONCURRENCY: usize = 16;
/// Ten years of hourly backups. More suggests that the location is never pruned.
const MAX_BACKUPS: usize = 100_000;

/// A backup, identified by its manifest.
#[derive(Clone, Debug)]
pub struct Entry {
    pub name: Name,
    /// The manifest, or a defect found without reading the snapshot.
    pub state: Result<Manifest, Defect>,
    /// The backup's Raft index. It is known if the manifest is readable, even if the snapshot is not.
    pub(super) index: Option<u64>,
}

/// Why a backup cannot be restored, as far as is known without downloading it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Defect {
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error("its snapshot is missing")]
    MissingSnapshot,
    #[error("its snapshot has {actual} bytes instead of {expected}")]
    WrongSize { actual: u64, expected: u64 },
    /// The store refuses to read one of its objects, which may be archived or belong to another user.
    #[error("{0}")]
    Unreadable(String),
}

impl Defect {
    /// Returns the defect that a failed read shows, or the error if the whole store has failed.
    pub(super) fn of_failed_read(error: BackupError) -> Result<Self, BackupError> {
        if error.is_refusal { Ok(Self::Unreadable(error.text().to_owned())) } else { Err(error) }
    }
}

/// The backups in a location, oldest first.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    pub backups: Vec<Entry>,
    /// Snapshots without a manifest (running or interrupted uploads), with their modification times.
    pub unfinished: Vec<(Name, DateTime<Utc>)>,
}

/// The listed objects of one backup.
#[derive(Debug, Default)]
struct Parts {
    snapshot: Option<ListEntry>,
    manifest: Option<ListEntry>,
}

async fn list_parts(location: &Location) -> Result<BTreeMap<Name, Parts>, BackupError> {
    let mut found: BTreeMap<Name, Parts> = BTreeMap::new();
    for ((name, part), object) in location.list(Name::of_object).await? {
        let parts = found.entry(name).or_default();
        match part {
            Part::Snapshot => parts.snapshot = Some(object),
            Part::Manifest => parts.manifest = Some(object),
        }
        if found.len() > MAX_BACKUPS {
            let text = format!("{} holds more than {MAX_BACKUPS} backups", location.display());
            return Err(BackupError::new(text)
                .hint("Delete old backups with the tools of the store, and then prune regularly."));
        }
    }
    Ok(found)
}

/// Reads all manifests in the location.
pub async fn catalog(location: &Location) -> Result<Catalog, BackupError> {
    let mut catalog = Catalog::default();
    let mut tasks = JoinSet::new();
    let mut waiting = Vec::new();
    for (name, parts) in list_parts(location).await? {
        match (parts.manifest, parts.snapshot) {
            (Some(_), snapshot) => waiting.push((name, snapshot.map(|snapshot| snapshot.size))),
            (None, Some(snapshot)) => catalog.unfinished.push((name, snapshot.last_modified)),
            (None, None) => {}
        }
    }

    while !waiting.is_empty() || !tasks.is_empty() {
        while tasks.len() < CONCURRENCY
            && let Some((name, snapshot_bytes)) = waiting.pop()
        {
            let location = location.clone();
            tasks.spawn(async move {
                let entry = read_entry(&location, &name, snapshot_bytes).await;
                entry.or_else(|error| {
                    Defect::of_failed_read(error).map(|defect| Some(Entry { name, state: Err(defect), index: None }))
                })
            });
        }
        if let Some(done) = tasks.join_next().await {
            catalog.backups.extend(done.expect("the task neither panics nor is aborted")?);
        }
    }
    catalog.backups.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(catalog)
}

/// Returns the named backup's manifest or defect, or `None` if it does not exist.
pub async fn named(location: &Location, name: &Name) -> Result<Option<Result<Manifest, Defect>>, BackupError> {
    let snapshot_bytes = location.head(&name.object(Part::Snapshot)).await?.map(|object| object.bytes);
    Ok(read_entry(location, name, snapshot_bytes).await?.map(|entry| entry.state))
}

/// Reads a manifest and checks it against `snapshot_bytes`, which is `None` if the snapshot is missing. Returns `None`
/// if the manifest does not exist.
async fn read_entry(
    location: &Location,
    name: &Name,
    snapshot_bytes: Option<u64>,
) -> Result<Option<Entry>, BackupError> {
    let unreadable = |error: ManifestError| Entry { name: name.clone(), state: Err(error.into()), index: None };
    let Some(object) = location.head(&name.object(Part::Manifest)).await? else { return Ok(None) };
    if object.bytes > MAX_BYTES {
        return Ok(Some(unreadable(ManifestError::Invalid)));
    }
    let bytes = if object.bytes == 0 {
        bytes::Bytes::new()
    } else {
        match location.read_chunk(&object, 0, object.bytes).await {
            // A concurrent prune has just deleted it.
            Err(object_store::Error::NotFound { .. }) => return Ok(None),
            read => read.map_err(|error| location.failed_on(&object.path, Operation::Reading, &error))?,
        }
    };
    let manifest = match Manifest::decode(name, &bytes) {
        Ok(manifest) => manifest,
        Err(reason) => return Ok(Some(unreadable(reason))),
    };

    let index = Some(manifest.index);
    let state = match snapshot_bytes {
        Some(bytes) if bytes == manifest.archive.bytes => Ok(manifest),
        Some(actual) => Err(Defect::WrongSize { actual, expected: manifest.archive.bytes }),
        None => Err(Defect::MissingSnapshot),
    };
    Ok(Some(Entry { name: name.clone(), state, index }))
}

impl Catalog {
    /// Returns the backups with a defect, oldest first.
    pub fn damaged(&self) -> impl DoubleEndedIterator<Item = (&Name, &Defect)> {
        self.backups.iter().filter_map(|entry| Some((&entry.name, entry.state.as_ref().err()?)))
    }

    /// Names the newest damaged backup and counts the others, because an archive tier can hold thousands.
    pub fn describe_damage(&self) -> Option<String> {
        let mut damaged = self.damaged();
        let (name, defect) = damaged.next_back()?;
        Some(match damaged.count() {
            0 => format!("the damaged backup {name} ({defect})"),
            older => format!("the damaged backup {name} ({defect}) and {older} more"),
        })
    }

    /// Returns the backups with no known defect, oldest first.
    pub fn good(&self) -> impl DoubleEndedIterator<Item = &Manifest> {
        self.backups.iter().filter_map(|entry| entry.state.as_ref().ok())
    }
}
