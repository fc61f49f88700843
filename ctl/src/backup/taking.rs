//! Takes a backup: validates, hashes and uploads a member's snapshot stream in chunks.

use bytes::Bytes;
use chrono::{DateTime, Utc};
use conclave_state::snapshot::{Broken, Passing, Records};
use conclave_storage::{
    engine::Family,
    mutants::{self, Mutant},
};
use ring::digest::{Context, SHA256};

use super::{
    cipher::Sealer,
    manifest::{Facts, Manifest},
    name::{Name, Part},
    place::{FOLLOW_UP_TIMEOUT, Place},
    read,
    upload::{Upload, part_for},
};
use crate::failure::{Failure, code};

/// The snapshot's origin, from the first message of the stream.
#[derive(Clone, Debug)]
pub(crate) struct Source {
    pub(crate) cluster: u64,
    pub(crate) member: u64,
    pub(crate) revision: i64,
    pub(crate) server_version: String,
    /// Estimated snapshot size, used only to size upload parts.
    pub(crate) estimate: u64,
    /// The chain of increments that was active before the snapshot request.
    pub(crate) chain: Option<String>,
    pub(crate) lineage: Vec<String>,
    pub(crate) serializable: bool,
}

/// A backup in progress.
pub(crate) struct Taking {
    place: Place,
    name: Name,
    source: Source,
    created: DateTime<Utc>,
    judge: Passing,
    sealer: Sealer,
    /// Covers the stored (possibly encrypted) data, as `bytes` does.
    digest: Context,
    keys: u64,
    bytes: u64,
    upload: Upload,
}

impl Taking {
    pub(crate) fn new(place: &Place, source: Source, created: DateTime<Utc>, random: u64) -> Self {
        let name = Name::new(created, source.revision, random);
        let upload = Upload::new(place.clone(), name.clone(), part_for(source.estimate));
        Self {
            place: place.clone(),
            name,
            source,
            created,
            judge: Passing::new(),
            sealer: place.keys.sealer(),
            digest: Context::new(&SHA256),
            keys: 0,
            bytes: 0,
            upload,
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Validates and uploads the next chunk.
    ///
    /// # Errors
    /// Fails if the chunk is invalid or the upload fails. The backup cannot continue.
    pub(crate) async fn push(&mut self, piece: Bytes) -> Result<(), Failure> {
        let keys = &mut self.keys;
        self.judge.push(&piece, &mut |records| count(keys, &records)).map_err(broken)?;
        self.store(piece, false).await
    }

    async fn store(&mut self, piece: Bytes, ends: bool) -> Result<(), Failure> {
        let piece = self.sealer.pass(piece, ends);
        self.digest.update(&piece);
        self.bytes += piece.len() as u64;
        self.upload.write(piece).await
    }

    /// Completes the upload, reads it back if `verify` is set, and then writes the manifest.
    ///
    /// # Errors
    /// If it is not whole, or the store does not take it. There is none then.
    pub(crate) async fn finish(mut self, verify: bool) -> Result<Manifest, Failure> {
        if let Err(failure) = self.store(Bytes::new(), true).await {
            self.abort().await;
            return Err(failure);
        }
        let keys = &mut self.keys;
        let meta = match self.judge.finish(&mut |records| count(keys, &records)) {
            Ok(meta) => meta,
            Err(why) => {
                self.upload.abort().await;
                return Err(broken(why));
            }
        };
        if (meta.cluster.0, meta.revision.0) != (self.source.cluster, self.source.revision) {
            self.upload.abort().await;
            return Err(broken(Broken::Another));
        }
        self.upload.finish().await?;
        let manifest = Manifest::new(
            &self.name,
            Facts {
                created: self.created,
                cluster: meta.cluster.0,
                member: self.source.member,
                server_version: self.source.server_version,
                revision: meta.revision.0,
                index: meta.index.0,
                term: meta.term.0,
                keys: self.keys,
                bytes: self.bytes,
                sha256: hex(self.digest.finish().as_ref()),
                encrypted: self.place.keys.are_given(),
                chain: self.source.chain,
                lineage: self.source.lineage,
                serializable: self.source.serializable,
            },
        );
        let there = self.place.look(&self.name.object(Part::Archive)).await?;
        if there.is_none_or(|object| object.bytes != self.bytes) {
            let text = format!("the upload to {} is missing or has the wrong size", self.place.shown());
            return Err(Failure::new(code::ERROR, text).hint("No backup was created. Check for other writers."));
        }
        let manifest_object = self.name.object(Part::Manifest);
        if mutants::is(Mutant::ManifestBeforeVerify) {
            self.place.create(&manifest_object, manifest.encode().into()).await?;
        }
        if verify && let Err(failure) = read(&self.place, &manifest, |_, _| Ok(())).await {
            // If this fails, pruning removes the object later as an unfinished upload.
            let _ = tokio::time::timeout(FOLLOW_UP_TIMEOUT, self.place.delete(&manifest.archive.object)).await;
            return Err(
                failure.within(code::ERROR, |text| format!("verification failed, so no backup was created: {text}"))
            );
        }
        self.place.create(&manifest_object, manifest.encode().into()).await?;
        Ok(manifest)
    }

    /// Discards the partial upload.
    pub(crate) async fn abort(self) {
        self.upload.abort().await;
    }
}

pub(super) fn count(keys: &mut u64, records: &Records) {
    if records.family == Family::Cur {
        *keys += records.records.len() as u64;
    }
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn broken(why: Broken) -> Failure {
    let failure = Failure::new(code::ERROR, format!("the member sent an invalid snapshot: {why}"));
    match why {
        Broken::NotOne => failure.hint("Backups need a Conclave member. For etcd, use `snapshot save`."),
        Broken::Version(_) => failure.hint("Use the conclavectl of the member's version."),
        _ => {
            failure.hint("It was truncated or damaged in transit. No backup was created; retry, or use another member.")
        }
    }
}
