//! Takes a backup: validates, hashes and uploads a member's snapshot stream in chunks.

use bytes::Bytes;
use chrono::{DateTime, Utc};
use conclave_offline::census::Census;
use conclave_state::snapshot::{InvalidSnapshot, StreamValidator};

use super::{
    BackupError,
    cipher::Sealer,
    digest::StoredDigest,
    location::{FOLLOW_UP_TIMEOUT, Location},
    manifest::{Manifest, ManifestInputs},
    name::{Name, Part},
    read,
    upload::{Upload, part_bytes_for},
};

/// The snapshot's origin, from the first message of the stream.
#[derive(Clone, Debug)]
pub struct Source {
    pub cluster: u64,
    pub member: u64,
    pub revision: i64,
    pub server_version: String,
    /// Estimated snapshot size, used only to size upload parts.
    pub estimate: u64,
    /// The chain of increments that was active before the snapshot request. Increments hold the writes between full
    /// backups.
    pub chain: Option<String>,
    /// See [`Manifest::lineage`].
    pub lineage: Vec<String>,
    /// See [`Manifest::serializable`].
    pub serializable: bool,
}

/// A backup in progress.
pub struct BackupUpload {
    location: Location,
    name: Name,
    source: Source,
    created: DateTime<Utc>,
    validator: StreamValidator,
    /// Encrypts the data if the location has keys, and otherwise passes it through.
    sealer: Sealer,
    /// Covers the stored (possibly encrypted) data, as `bytes` does.
    digest: StoredDigest,
    /// Counts the keys and other records, for the manifest.
    census: Census,
    bytes: u64,
    upload: Upload,
}

impl BackupUpload {
    /// Prepares a backup without sending a request. `random` makes its name unique.
    pub fn new(location: &Location, source: Source, created: DateTime<Utc>, random: u64) -> Self {
        let name = Name::new(created, source.revision, random);
        let upload = Upload::new(location.clone(), name.clone(), part_bytes_for(source.estimate));
        Self {
            location: location.clone(),
            name,
            source,
            created,
            validator: StreamValidator::new(),
            sealer: location.keys.sealer(),
            digest: StoredDigest::new(&location.keys),
            census: Census::default(),
            bytes: 0,
            upload,
        }
    }

    /// Returns the number of bytes passed to the upload so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Validates and uploads the next chunk.
    ///
    /// # Errors
    /// Fails if the chunk is invalid or the upload fails. The backup cannot continue.
    pub async fn push(&mut self, chunk: Bytes) -> Result<(), BackupError> {
        self.validator.push(&chunk, &mut |records| self.census.add_block(&records)).map_err(invalid_snapshot)?;
        self.seal_and_upload(chunk, /* is_last */ false).await
    }

    async fn seal_and_upload(&mut self, chunk: Bytes, is_last: bool) -> Result<(), BackupError> {
        let chunk = self.sealer.seal(chunk, is_last);
        self.digest.update(&chunk);
        self.bytes += chunk.len() as u64;
        self.upload.write(chunk).await
    }

    /// Completes the upload, reads it back if `verify` is set, and then writes the manifest.
    ///
    /// # Errors
    /// Fails if the snapshot is invalid or the upload fails. No backup is recorded then.
    pub async fn finish(mut self, verify: bool) -> Result<Manifest, BackupError> {
        // The sealer holds its last segment back until this call.
        if let Err(failure) = self.seal_and_upload(Bytes::new(), /* is_last */ true).await {
            self.abort().await;
            return Err(failure);
        }
        let (meta, file_digest) = match self.validator.finish(&mut |records| self.census.add_block(&records)) {
            Ok(valid) => valid,
            Err(reason) => {
                self.upload.abort().await;
                return Err(invalid_snapshot(reason));
            }
        };
        // The snapshot must be the one that the first message of the stream announced.
        if (meta.cluster.0, meta.revision.0) != (self.source.cluster, self.source.revision) {
            self.upload.abort().await;
            return Err(invalid_snapshot(InvalidSnapshot::NotAsAnnounced));
        }

        self.upload.finish().await?;
        let manifest = Manifest::new(
            &self.name,
            ManifestInputs {
                created: self.created,
                cluster: meta.cluster.0,
                member: self.source.member,
                server_version: self.source.server_version,
                revision: meta.revision.0,
                index: meta.index.0,
                term: meta.term.0,
                keys: self.census.keys,
                counts: self.census.counts(),
                bytes: self.bytes,
                sha256: self.digest.finish(file_digest),
                encrypted: self.location.keys.are_set(),
                chain: self.source.chain,
                lineage: self.source.lineage,
                serializable: self.source.serializable,
            },
        );

        // The manifest makes the backup visible, so it is written last.
        let existing = self.location.head(&self.name.object(Part::Snapshot)).await?;
        if existing.is_none_or(|object| object.bytes != self.bytes) {
            let text = format!("the upload to {} is missing or has the wrong size", self.location.display());
            return Err(BackupError::new(text).hint("No backup was created. Check for other writers."));
        }

        // Reading the backup verifies it, so the data itself is discarded.
        if verify && let Err(failure) = read(&self.location, &manifest, |_, _| Ok::<_, BackupError>(())).await {
            // If this fails, pruning removes the object later as an unfinished upload.
            let _ = tokio::time::timeout(FOLLOW_UP_TIMEOUT, self.location.delete(&manifest.archive.object)).await;
            return Err(failure.within(|text| format!("verification failed, so no backup was created: {text}")));
        }
        self.location.create(&self.name.object(Part::Manifest), manifest.encode().into()).await?;
        Ok(manifest)
    }

    /// Discards the partial upload.
    pub async fn abort(self) {
        self.upload.abort().await;
    }
}

fn invalid_snapshot(reason: InvalidSnapshot) -> BackupError {
    let failure = BackupError::new(format!("the member sent an invalid snapshot: {reason}"));
    match reason {
        InvalidSnapshot::Version(_) => failure.hint("Use the conclavectl of the member's version."),
        _ => {
            failure.hint("It was truncated or damaged in transit. No backup was created; retry, or use another member.")
        }
    }
}
