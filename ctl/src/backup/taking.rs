//! A backup while it is taken: what a member streams is judged, hashed and sent on, piece by piece.

use bytes::Bytes;
use chrono::{DateTime, Utc};
use conclave_server::{
    engine::Family,
    snapshot::{Broken, Passing, Records},
};
use ring::digest::{Context, SHA256};

use super::{
    cipher::Sealer,
    manifest::{Facts, Manifest},
    name::{Name, Part},
    place::Place,
    upload::{Upload, part_for},
};
use crate::failure::{Failure, code};

/// Whose state it is, by the first message of the stream.
#[derive(Clone, Debug)]
pub(crate) struct Source {
    pub(crate) cluster: u64,
    pub(crate) member: u64,
    pub(crate) revision: i64,
    pub(crate) server_version: String,
    /// How long the archive may become; only parts are planned by it.
    pub(crate) estimate: u64,
    /// The chain of increments that was being written before the member was asked.
    pub(crate) chain: Option<String>,
}

/// One backup that is not there yet.
pub(crate) struct Taking {
    place: Place,
    name: Name,
    source: Source,
    created: DateTime<Utc>,
    judge: Passing,
    sealer: Sealer,
    /// Of what is stored, as `bytes` is.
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

    /// # Errors
    /// If it is not the next piece of an archive, or the store takes no more. There will be no backup.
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

    /// Makes a backup of what came.
    ///
    /// # Errors
    /// If it is not whole, or the store does not take it. There is none then.
    pub(crate) async fn finish(mut self) -> Result<Manifest, Failure> {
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
            },
        );
        let there = self.place.look(&self.name.object(Part::Archive)).await?;
        if there.is_none_or(|object| object.bytes != self.bytes) {
            let text = format!("{} does not hold what was written to it", self.place.shown());
            return Err(Failure::new(code::ERROR, text).hint("There is no backup. Does anything else write there?"));
        }
        self.place.create(&self.name.object(Part::Manifest), manifest.encode().into()).await?;
        Ok(manifest)
    }

    /// Takes back what was sent.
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
    let failure = Failure::new(code::ERROR, format!("what the member streams is no sound archive: {why}"));
    match why {
        Broken::NotOne => failure.hint("Only a Conclave member streams what can be stored as a backup."),
        Broken::Version(_) => failure.hint("Use the conclavectl of the member's version."),
        _ => failure.hint("It was cut or damaged on its way, and no backup was made: try again, or another member."),
    }
}
