//! What is in a place: backups, what is wrong with some, and what uploads left.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use tokio::task::JoinSet;

use super::{
    manifest::{MAX_BYTES, Manifest, Unread},
    name::{Name, Part},
    place::{Listed, Place},
};
use crate::failure::{Failure, code};

/// Manifests that are read at the same time.
const AT_ONCE: usize = 16;
/// Ten years of hourly backups; a place with more of them has no retention.
const MOST: usize = 100_000;

/// A backup: its manifest is there.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) name: Name,
    /// Or why it cannot be used, as far as a look shows.
    pub(crate) state: Result<Manifest, String>,
}

/// All that is there of ours, by name, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Catalog {
    pub(crate) backups: Vec<Entry>,
    /// Archives without a manifest: uploads that are under way, or ended too early. With the time of their last change.
    pub(crate) unfinished: Vec<(Name, DateTime<Utc>)>,
}

/// What was listed of one name.
#[derive(Debug, Default)]
struct Parts {
    archive: Option<Listed>,
    manifest: Option<Listed>,
}

async fn parts(place: &Place) -> Result<BTreeMap<Name, Parts>, Failure> {
    let mut found: BTreeMap<Name, Parts> = BTreeMap::new();
    for ((name, part), object) in place.list(Name::of_object).await? {
        let parts = found.entry(name).or_default();
        match part {
            Part::Archive => parts.archive = Some(object),
            Part::Manifest => parts.manifest = Some(object),
        }
        if found.len() > MOST {
            let text = format!("{} holds more than {MOST} backups", place.shown());
            return Err(Failure::new(code::ERROR, text).hint("Delete old backups, then run `backup prune` regularly."));
        }
    }
    Ok(found)
}

/// Reads all manifests that are there.
pub(crate) async fn catalog(place: &Place) -> Result<Catalog, Failure> {
    let mut catalog = Catalog::default();
    let mut tasks = JoinSet::new();
    let mut waiting = Vec::new();
    for (name, parts) in parts(place).await? {
        match (parts.manifest, parts.archive) {
            (Some(_), archive) => waiting.push((name, archive.map(|archive| archive.size))),
            (None, Some(archive)) => catalog.unfinished.push((name, archive.last_modified)),
            (None, None) => {}
        }
    }
    while !waiting.is_empty() || !tasks.is_empty() {
        while tasks.len() < AT_ONCE
            && let Some((name, archive)) = waiting.pop()
        {
            let place = place.clone();
            tasks.spawn(async move {
                let state = manifest(&place, &name, archive).await;
                (name, state)
            });
        }
        if let Some(done) = tasks.join_next().await {
            let (name, state) = done.expect("it does not panic and is not aborted");
            if let Some(state) = state? {
                catalog.backups.push(Entry { name, state });
            }
        }
    }
    catalog.backups.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(catalog)
}

/// The manifest of a backup of this name, or what is wrong with it. Nothing: there is no such backup.
pub(crate) async fn named(place: &Place, name: &Name) -> Result<Option<Result<Manifest, String>>, Failure> {
    let archive = place.look(&name.object(Part::Archive)).await?.map(|object| object.bytes);
    manifest(place, name, archive).await
}

/// `archive`: how long the archive is that was seen.
async fn manifest(
    place: &Place,
    name: &Name,
    archive: Option<u64>,
) -> Result<Option<Result<Manifest, String>>, Failure> {
    let Some(object) = place.look(&name.object(Part::Manifest)).await? else { return Ok(None) };
    if object.bytes > MAX_BYTES {
        return Ok(Some(Err(Unread::NotOne.to_string())));
    }
    let bytes = if object.bytes == 0 {
        bytes::Bytes::new()
    } else {
        match place.piece(&object, 0, object.bytes).await {
            // A concurrent prune has just deleted it.
            Err(object_store::Error::NotFound { .. }) => return Ok(None),
            read => read.map_err(|error| place.failed(super::trouble::Doing::Reading, &error))?,
        }
    };
    let manifest = match Manifest::decode(name, &bytes) {
        Ok(manifest) => manifest,
        Err(why) => return Ok(Some(Err(why.to_string()))),
    };
    Ok(Some(match archive {
        Some(bytes) if bytes == manifest.archive.bytes => Ok(manifest),
        Some(bytes) => Err(format!("its archive has {bytes} bytes instead of {}", manifest.archive.bytes)),
        None => Err("its archive is missing".to_owned()),
    }))
}

impl Catalog {
    /// Those that can be used as far as a look shows, oldest first.
    pub(crate) fn good(&self) -> impl DoubleEndedIterator<Item = &Manifest> {
        self.backups.iter().filter_map(|entry| entry.state.as_ref().ok())
    }
}
