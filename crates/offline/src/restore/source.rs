//! The input of a restore: a Conclave or etcd snapshot.

use std::{
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};

use conclave_state::{
    etcd_file::{Contents, LoadOptions, has_bolt_header},
    members::Member,
    snapshot::SnapshotMeta,
    state::{Point, RecordAction, State, record_action},
};
use conclave_storage::{
    engine::{Engine, Key},
    types::ClusterId,
};

use super::{
    etcd_database::EtcdDatabase,
    file::{BadFile, SnapshotFile, SnapshotSummary},
    locked_file::LockedFile,
};
use crate::census::Census;

/// A fully validated snapshot file of either format.
pub struct Source {
    /// What the file holds.
    pub held: SnapshotSummary,
    /// The old cluster's members. Set only for an etcd snapshot.
    pub members: Vec<Member>,
    path: PathBuf,
    file: Format,
}

enum Format {
    Conclave(SnapshotFile),
    Etcd(Box<EtcdDatabase>),
}

impl Source {
    /// Validates a file. With `digest_is_optional`, it may lack its trailing checksum. `progress` receives the
    /// completed and total bytes.
    ///
    /// # Errors
    /// See [`BadFile`].
    pub fn check(path: &Path, digest_is_optional: bool, progress: &mut dyn FnMut(u64, u64)) -> Result<Self, BadFile> {
        let read_error = |source| BadFile::Unread { path: path.to_owned(), source };
        let mut snapshot = SnapshotFile::open(path, digest_is_optional)?;
        let file = File::open(path).map_err(read_error)?;
        let total = snapshot.bytes;
        let progress = &mut |at| progress(at, total);

        // etcd's snapshots are bbolt databases. Anything else is read as Conclave's format.
        let mut first_bytes = Vec::new();
        (&file).take(64).read_to_end(&mut first_bytes).map_err(read_error)?;
        if !has_bolt_header(&first_bytes) {
            let held = snapshot.read(progress, &mut |_| Ok(()))?;
            return Ok(Self { held, members: Vec::new(), path: path.to_owned(), file: Format::Conclave(snapshot) });
        }

        // A running etcd holds an exclusive lock on its database.
        let Some(file) = LockedFile::try_shared(file) else {
            return Err(read_error(std::io::Error::other(
                "etcd is still running on it. Stop etcd first, or take a snapshot",
            )));
        };
        let invalid = |reason| BadFile::Etcd { path: path.to_owned(), reason };
        let mut census = Census::default();
        let database = EtcdDatabase::check(file, digest_is_optional, progress, &mut |change| census.add_change(change))
            .map_err(invalid)?;
        census.add_totals(&database.contents);

        let Contents { ref point, ref version, ref alarms, bytes, keys, setup, .. } = database.contents;
        let Point { index, term, revision, conf_state, .. } = point.clone();
        // etcd's database does not record the cluster ID.
        let meta = SnapshotMeta { cluster: ClusterId(0), index, term, revision, conf_state };
        let held = SnapshotSummary {
            meta,
            point: point.clone(),
            digest: database.digest.clone(),
            hash: database.hash,
            version: version.clone(),
            setup,
            keys,
            counts: census.counts(),
            alarms: alarms.clone(),
            bytes,
        };
        let members = database.file.members().map_err(invalid)?;
        Ok(Self { held, members, path: path.to_owned(), file: Format::Etcd(Box::new(database)) })
    }

    /// Reads the file again into an empty store.
    pub(super) fn load(
        &mut self,
        engine: Engine,
        options: LoadOptions<'_>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<State, BadFile> {
        let file = match &mut self.file {
            Format::Conclave(file) => file,
            Format::Etcd(database) => {
                let loaded = database.load(&engine, options, progress);
                loaded.map_err(|reason| BadFile::Etcd { path: self.path.clone(), reason })?;
                return Ok(State::open(engine));
            }
        };

        let mut tables = engine.replacement();
        let reread = file.read(progress, &mut |block| {
            let is_history = |key| {
                record_action(&Key::decode(block.family, key).expect("the source was validated"))
                    == RecordAction::History
            };
            let wanted = block.records.iter().filter(|(key, _)| options.with_history || !is_history(key));
            wanted.for_each(|(key, value)| tables.add(block.family, key, value));
            Ok(())
        })?;

        // The installed bytes must be exactly those that were validated.
        if reread != self.held {
            return Err(BadFile::Inconsistent {
                path: self.path.clone(),
                description: "the file changed while it was being read",
            });
        }
        engine.ingest(tables);
        Ok(State::open(engine))
    }
}
