//! Reads a backup file. A restore reads it twice and validates it both times.
//!
//! The file holds a snapshot, whose records are grouped into *blocks*. A saved snapshot is followed by a *trailer* with
//! its length and SHA-256.

use std::{
    fs::File,
    io::{Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use conclave_state::{
    alarm::{self, Alarm},
    etcd_file::{EtcdSetup, InvalidFile},
    snapshot::{Checker, InvalidSnapshot, Records, SAVED_TAIL_BYTES, SavedValidator, SnapshotMeta},
    state::{self, LEVEL, Point},
};
use conclave_storage::engine::{Key, MetaKey};
use ring::digest::{Context, Digest, SHA256};

use crate::census::{Census, Counts};

/// Bytes per read. A block has about this size, and is larger by at most the size of one client request.
const CHUNK_BYTES: usize = 1 << 20;

/// Why a file cannot be restored. Nothing was written.
#[derive(Debug, thiserror::Error)]
pub enum BadFile {
    #[error("cannot read {path}: {source}")]
    Unread { path: PathBuf, source: std::io::Error },
    #[error("{path}: {reason}")]
    Broken { path: PathBuf, reason: InvalidSnapshot },
    #[error(
        "{path}: the snapshot contains {description}, which this version does not support: restore it with the version that \
         wrote it, or a later one"
    )]
    Newer { path: PathBuf, description: String },
    #[error("{path}: {reason}")]
    Etcd { path: PathBuf, reason: InvalidFile },
    #[error("{path}: the snapshot is inconsistent ({description})")]
    Inconsistent { path: PathBuf, description: &'static str },
}

impl BadFile {
    /// Returns whether the file is neither a Conclave nor an etcd snapshot.
    #[must_use]
    pub fn is_unknown_format(&self) -> bool {
        matches!(self, Self::Broken { reason: InvalidSnapshot::NotASnapshot, .. })
    }
}

/// A snapshot file.
pub(super) struct SnapshotFile {
    path: PathBuf,
    file: File,
    /// The file size.
    pub(super) bytes: u64,
    /// The file must end with the trailer of a saved snapshot.
    has_trailer: bool,
}

/// A summary of a valid file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotSummary {
    /// The cluster ID is 0 for an etcd snapshot, which does not record it.
    pub meta: SnapshotMeta,
    /// The position in the Raft log up to which the snapshot's state was applied.
    pub point: Point,
    /// Hexadecimal SHA-256 of the snapshot, excluding any trailer.
    pub digest: String,
    /// A short hash for display. Matches `etcdutl` for an etcd snapshot.
    pub hash: u32,
    /// etcd's schema version, if the file has one.
    pub version: String,
    /// The default for a file in Conclave's format.
    pub setup: EtcdSetup,
    pub keys: u64,
    pub counts: Counts,
    /// Active alarms, which are not restored.
    pub alarms: Vec<Alarm>,
    pub bytes: u64,
}

impl SnapshotFile {
    /// Opens a snapshot file. If `trailer_is_optional` and the file has no valid trailer, [`Self::read`] applies only
    /// the snapshot's internal checks.
    ///
    /// # Errors
    /// Fails if the path is not a readable file.
    pub(super) fn open(path: &Path, trailer_is_optional: bool) -> Result<Self, BadFile> {
        let read_error = |source| BadFile::Unread { path: path.to_owned(), source };
        let file = File::open(path).map_err(read_error)?;
        let meta = file.metadata().map_err(read_error)?;
        if !meta.is_file() {
            return Err(read_error(std::io::Error::other("not a regular file")));
        }
        let mut opened = Self { path: path.to_owned(), file, bytes: meta.len(), has_trailer: true };
        if trailer_is_optional {
            opened.has_trailer = opened.read_trailer()?.is_ok();
        }
        Ok(opened)
    }

    fn read_error(&self, source: std::io::Error) -> BadFile {
        BadFile::Unread { path: self.path.clone(), source }
    }

    fn broken(&self, reason: InvalidSnapshot) -> BadFile {
        BadFile::Broken { path: self.path.clone(), reason }
    }

    /// Creates a validator from the file's trailer. The outer error is a failed read, and the inner one a bad trailer.
    fn read_trailer(&mut self) -> Result<Result<SavedValidator, InvalidSnapshot>, BadFile> {
        let mut tail = [0; SAVED_TAIL_BYTES];
        if self.bytes < tail.len() as u64 {
            return Ok(Err(InvalidSnapshot::Short));
        }
        let trailer_offset = -(i64::try_from(tail.len()).expect("the length fits in memory"));
        let read = self.file.seek(SeekFrom::End(trailer_offset)).and_then(|_| self.file.read_exact(&mut tail));
        read.map_err(|source| self.read_error(source))?;
        Ok(SavedValidator::new(self.bytes, &tail))
    }

    /// Reads the entire file and passes each block to `visit`. The blocks are valid only if this returns `Ok`.
    /// `progress` receives the number of bytes read so far.
    ///
    /// # Errors
    /// See [`BadFile`].
    pub(super) fn read(
        &mut self,
        progress: &mut dyn FnMut(u64),
        visit: &mut dyn FnMut(Records) -> Result<(), BadFile>,
    ) -> Result<SnapshotSummary, BadFile> {
        let mut validator = if self.has_trailer {
            let saved = self.read_trailer()?.map_err(|reason| self.broken(reason))?;
            FileValidator::WithTrailer(Box::new(saved))
        } else {
            FileValidator::WithoutTrailer(Box::default(), Box::new(Context::new(&SHA256)))
        };

        self.file.rewind().map_err(|source| self.read_error(source))?;
        let mut summary = SummaryBuilder::new(self.path.clone());
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut offset = 0;
        loop {
            let read = self.file.read(&mut chunk).map_err(|source| self.read_error(source))?;
            if read == 0 {
                break;
            }
            offset += read as u64;

            let mut blocks = Vec::new();
            validator
                .push(&chunk[..read], &mut |records| blocks.push(records))
                .map_err(|reason| self.broken(reason))?;
            for block in blocks {
                summary.add(&block)?;
                visit(block)?;
            }
            progress(offset);
        }

        let digest = validator.snapshot_digest().as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        let meta = validator.finish().map_err(|reason| self.broken(reason))?;
        summary.finish(meta, digest, self.bytes)
    }
}

enum FileValidator {
    WithTrailer(Box<SavedValidator>),
    WithoutTrailer(Box<Checker>, Box<Context>),
}

impl FileValidator {
    fn push(&mut self, bytes: &[u8], visit: &mut dyn FnMut(Records)) -> Result<(), InvalidSnapshot> {
        match self {
            Self::WithTrailer(saved) => saved.push(bytes, visit),
            Self::WithoutTrailer(checker, digest) => {
                digest.update(bytes);
                checker.push(bytes, visit)
            }
        }
    }

    /// The digest does not cover the trailer.
    fn snapshot_digest(&self) -> Digest {
        match self {
            Self::WithTrailer(saved) => saved.snapshot_digest(),
            Self::WithoutTrailer(_, digest) => digest.clone().finish(),
        }
    }

    fn finish(self) -> Result<SnapshotMeta, InvalidSnapshot> {
        match self {
            Self::WithTrailer(saved) => saved.finish(),
            Self::WithoutTrailer(checker, _) if checker.is_complete() => {
                checker.meta().cloned().ok_or(InvalidSnapshot::Short)
            }
            Self::WithoutTrailer(..) => Err(InvalidSnapshot::Short),
        }
    }
}

/// Collects counts and metadata from the records.
struct SummaryBuilder {
    path: PathBuf,
    /// The encoded [`Point`], once its record has been seen.
    applied: Option<Bytes>,
    census: Census,
    alarms: Vec<Alarm>,
}

impl SummaryBuilder {
    fn new(path: PathBuf) -> Self {
        Self { path, applied: None, census: Census::default(), alarms: Vec::new() }
    }

    /// The error for a record that this version does not understand, and so attributes to a newer one.
    fn newer(&self, description: impl Into<String>) -> BadFile {
        BadFile::Newer { path: self.path.clone(), description: description.into() }
    }

    fn add(&mut self, block: &Records) -> Result<(), BadFile> {
        self.census.add_block(block);
        for (key, value) in &block.records {
            let decoded = Key::decode(block.family, key)
                .map_err(|_| self.newer(format!("a record of the table `{}`", block.family.name())))?;
            match decoded {
                Key::Alarm { kind, member } => self.alarms.push(Alarm { kind: alarm::Kind(kind), member }),
                Key::Meta(MetaKey::Applied) => self.applied = Some(value.clone()),
                Key::Meta(MetaKey::ClusterVersion) => match state::level_of(value) {
                    Some(level) if level <= LEVEL => {}
                    Some(level) => return Err(self.newer(format!("data of feature level {level}"))),
                    None => return Err(self.newer("a cluster version record")),
                },
                _ => {}
            }
        }
        Ok(())
    }

    fn finish(self, meta: SnapshotMeta, digest: String, bytes: u64) -> Result<SnapshotSummary, BadFile> {
        let inconsistent = |description| BadFile::Inconsistent { path: self.path.clone(), description };
        let applied = self.applied.as_ref().ok_or_else(|| inconsistent("the applied index is missing"))?;
        let point = Point::of_value(applied).ok_or_else(|| self.newer("an applied index format"))?;
        let in_records = (point.index, point.term, point.revision, &point.conf_state);
        let in_header = (meta.index, meta.term, meta.revision, &meta.conf_state);
        if in_records != in_header || meta.index.0 == 0 {
            return Err(inconsistent("the header does not match the records"));
        }

        // The short hash is the digest's first 32 bits.
        let hash = u32::from_str_radix(&digest[..8], 16).expect("a digest is hexadecimal");
        Ok(SnapshotSummary {
            meta,
            point,
            digest,
            hash,
            version: String::new(),
            setup: EtcdSetup::default(),
            keys: self.census.keys,
            counts: self.census.counts(),
            alarms: self.alarms,
            bytes,
        })
    }
}
