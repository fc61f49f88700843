//! Reads and verifies a backup.

use bytes::Bytes;
use conclave_offline::census::{Census, Counts};
use conclave_state::snapshot::{InvalidSnapshot, StreamValidator};

use super::{
    BackupError, Defect,
    digest::StoredDigest,
    location::{Location, Object},
    manifest::Manifest,
    name::{Name, Part},
    store_error::Operation,
};

/// Bytes per request. The next chunk is prefetched during verification.
pub(super) const CHUNK_BYTES: u64 = 8 << 20;

/// Streams a backup to `consume`, verifies it against the manifest and counts its data.
///
/// `consume` receives each decrypted chunk and the number of bytes left to download. The hash is checked only at the
/// end, so the caller must discard the chunks if this function fails.
///
/// # Errors
/// Fails if the backup is missing, corrupt or differs from its manifest, or if `consume` fails.
pub async fn read<E: From<BackupError>>(
    location: &Location,
    manifest: &Manifest,
    mut consume: impl FnMut(&[u8], u64) -> Result<(), E>,
) -> Result<Counts, E> {
    // Reject an encrypted backup if no key was given, and an unencrypted backup if a key was given.
    location.may_read(manifest)?;
    let name = manifest.parsed_name();
    let damaged = |reason: &dyn std::fmt::Display| {
        BackupError::new(format!("{name} in {}: {reason}", location.display()))
            .hint("Do not restore it. Take another backup, and keep the older ones.")
    };
    let object = location.head(&name.object(Part::Snapshot)).await?.ok_or_else(|| damaged(&Defect::MissingSnapshot))?;
    if object.bytes != manifest.archive.bytes {
        return Err(damaged(&Defect::WrongSize { actual: object.bytes, expected: manifest.archive.bytes }).into());
    }

    let mut validator = StreamValidator::new();
    let mut digest = StoredDigest::new(&location.keys);
    let mut census = Census::default();
    let mut prefetch = fetch(location, &object, 0);
    let mut decryptor = location.keys.opener();
    let mut offset = 0;
    while offset < object.bytes {
        let chunk = prefetch.await.expect("the task neither panics nor is aborted");
        let chunk = chunk.map_err(|error| location.failed_on(&object.path, Operation::Reading, &error))?;
        offset += chunk.len() as u64;
        prefetch = fetch(location, &object, offset);

        // The manifest's hash covers the bytes as they are stored, before decryption.
        digest.update(&chunk);
        let is_last = offset == object.bytes;
        let chunk = decryptor.open(chunk, is_last).map_err(|error| damaged(&error))?;
        validator.push(&chunk, &mut |records| census.add_block(&records)).map_err(|error| damaged(&error))?;
        consume(&chunk, object.bytes - offset)?;
    }
    prefetch.abort();

    let (meta, file_digest) =
        validator.finish(&mut |records| census.add_block(&records)).map_err(|error| damaged(&error))?;
    if digest.finish(file_digest) != manifest.archive.sha256 {
        return Err(damaged(&"its snapshot does not match the manifest's SHA-256").into());
    }
    let declared = (manifest.cluster.as_str(), manifest.revision, manifest.index, manifest.term, manifest.keys);
    let cluster = format!("{:016x}", meta.cluster.0);
    if declared != (cluster.as_str(), meta.revision.0, meta.index.0, meta.term.0, census.keys) {
        return Err(damaged(&InvalidSnapshot::NotAsAnnounced).into());
    }
    Ok(census.counts())
}

/// Checks that the location's keys decrypt a backup. Only the start of the snapshot is read.
pub async fn check_key(location: &Location, manifest: &Manifest) -> Result<(), BackupError> {
    /// Enough for the encryption header and the first segment.
    const START_BYTES: u64 = 128 << 10;

    location.may_read(manifest)?;
    if !manifest.is_encrypted() {
        return Ok(());
    }

    let name = manifest.parsed_name();
    let unreadable = |reason: String| BackupError::new(format!("{name} in {}: {reason}", location.display()));
    let object = location.head(&name.object(Part::Snapshot)).await?;
    let object = object.ok_or_else(|| unreadable(Defect::MissingSnapshot.to_string()))?;
    let end = object.bytes.min(START_BYTES);
    let start = location
        .read_chunk(&object, 0, end)
        .await
        .map_err(|error| location.failed_on(&object.path, Operation::Reading, &error))?;

    let is_last = end == object.bytes;
    location.keys.opener().open(start, is_last).map(drop).map_err(|error| unreadable(error.to_string()))
}

/// Reads the first byte of a snapshot. A store lists an archived object, and describes it, but refuses to read it.
pub(super) async fn check_access(location: &Location, name: &Name) -> Result<(), BackupError> {
    // A concurrent prune may have deleted it.
    let Some(object) = location.head(&name.object(Part::Snapshot)).await? else { return Ok(()) };
    let first_byte = location.read_chunk(&object, 0, 1).await;
    first_byte.map(drop).map_err(|error| location.failed_on(&object.path, Operation::Reading, &error))
}

/// Starts fetching the chunk at `from`. It is empty at the end of the object.
fn fetch(location: &Location, object: &Object, from: u64) -> tokio::task::JoinHandle<object_store::Result<Bytes>> {
    let location = location.clone();
    let object = object.clone();
    let to = (from + CHUNK_BYTES).min(object.bytes);
    tokio::spawn(async move { if from < to { location.read_chunk(&object, from, to).await } else { Ok(Bytes::new()) } })
}
