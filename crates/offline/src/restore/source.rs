//! The input of a restore: a Conclave or etcd snapshot.

use std::{
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};

use conclave_state::{
    etcd_file::{Contents, EtcdFile, has_bolt_header},
    members::Member,
    snapshot::SnapshotMeta,
    state::{NextState, Point, RecordAction, State, record_action},
};
use conclave_storage::{
    engine::{Engine, Key},
    types::ClusterId,
};

use super::{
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
    Etcd(Box<EtcdFile<LockedFile>>),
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
        let mut file = EtcdFile::open(file, digest_is_optional).map_err(invalid)?;
        let mut census = Census::default();
        let contents = file.check_and_visit(progress, &mut |change| census.add_change(change)).map_err(invalid)?;
        census.add_totals(&contents);

        let Contents { point, digest, hash, bytes, version, keys, alarms, setup, .. } = contents;
        let Point { index, term, revision, conf_state, .. } = point.clone();
        // etcd's database does not record the cluster ID.
        let meta = SnapshotMeta { cluster: ClusterId(0), index, term, revision, conf_state };
        let counts = census.counts();
        let held = SnapshotSummary { meta, point, digest, hash, version, setup, keys, counts, alarms, bytes };
        Ok(Self {
            held,
            members: file.members().map_err(invalid)?,
            path: path.to_owned(),
            file: Format::Etcd(Box::new(file)),
        })
    }

    /// Reads the file again into an empty store. History may be skipped unless `with_history` is set.
    pub(super) fn load(
        &mut self,
        engine: Engine,
        with_history: bool,
        progress: &mut dyn FnMut(u64),
    ) -> Result<State, BadFile> {
        let file = match &mut self.file {
            Format::Conclave(file) => file,
            Format::Etcd(file) => {
                file.load(&engine, progress).map_err(|reason| BadFile::Etcd { path: self.path.clone(), reason })?;
                return Ok(State::open(engine));
            }
        };

        let mut next = NextState::new(&engine);
        let reread = file.read(progress, &mut |block| {
            let is_history = |key| {
                record_action(&Key::decode(block.family, key).expect("the source was validated"))
                    == RecordAction::History
            };
            let wanted = block.records.iter().filter(|(key, _)| with_history || !is_history(key));
            next.add(wanted.map(|(key, value)| (block.family, &key[..], value.clone())));
            Ok(())
        })?;

        // The installed bytes must be exactly those that were validated.
        if reread != self.held {
            return Err(BadFile::Inconsistent {
                path: self.path.clone(),
                description: "the file changed while it was being read",
            });
        }
        let mut state = State::open(engine);
        state.install(next, self.held.meta.index, self.held.meta.term);
        Ok(state)
    }
}
