//! The input of a restore: a Conclave or etcd snapshot.

use std::{
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};

use conclave_state::{
    etcd_file::{Contents, EtcdFile, begins_as_one},
    members::Member,
    snapshot::ArchiveMeta,
    state::{Fate, Point, State, fate},
};
use conclave_storage::{
    engine::{Engine, Key},
    types::ClusterId,
};
use rustix::fs::{FlockOperation, flock};

use super::file::{ArchiveFile, BadFile, Held};

/// A fully validated snapshot file of either format.
pub struct Source {
    pub held: Held,
    /// The old cluster's members. Set only for an etcd snapshot.
    pub members: Vec<Member>,
    path: PathBuf,
    file: Kind,
}

enum Kind {
    Archive(ArchiveFile),
    Etcd(Box<EtcdFile<File>>),
}

impl Source {
    /// Validates a file. With `bare`, the trailing digest is optional. `progress` receives the completed and total
    /// bytes.
    ///
    /// # Errors
    /// See [`BadFile`].
    pub fn check(path: &Path, bare: bool, progress: &mut dyn FnMut(u64, u64)) -> Result<Self, BadFile> {
        let unread = |source| BadFile::Unread { path: path.to_owned(), source };
        let mut archive = ArchiveFile::open(path, bare)?;
        let (file, total, mut first) = (File::open(path).map_err(unread)?, archive.bytes, Vec::new());
        let progress = &mut |at| progress(at, total);
        (&file).take(64).read_to_end(&mut first).map_err(unread)?;
        if !begins_as_one(&first) {
            let held = archive.read(progress, &mut |_| Ok(()))?;
            return Ok(Self { held, members: Vec::new(), path: path.to_owned(), file: Kind::Archive(archive) });
        }
        if flock(&file, FlockOperation::NonBlockingLockShared) == Err(rustix::io::Errno::WOULDBLOCK) {
            return Err(unread(std::io::Error::other(
                "etcd is still running on it. Stop etcd first, or take a snapshot",
            )));
        }
        let unfit = |why| BadFile::Etcd { path: path.to_owned(), why };
        let mut file = EtcdFile::open(file, bare).map_err(unfit)?;
        let Contents { point, digest, hash, bytes, version, keys, leases, alarms } =
            file.check(progress).map_err(unfit)?;
        let Point { index, term, revision, conf_state, .. } = point.clone();
        let meta = ArchiveMeta { cluster: ClusterId(0), index, term, revision, conf_state };
        let held = Held { meta, point, digest, hash, version, keys, leases, alarms, bytes };
        Ok(Self {
            held,
            members: file.members().map_err(unfit)?,
            path: path.to_owned(),
            file: Kind::Etcd(Box::new(file)),
        })
    }

    /// Reads the file again into an empty store. History may be skipped unless `history` is set.
    pub(super) fn load(
        &mut self,
        engine: Engine,
        history: bool,
        progress: &mut dyn FnMut(u64),
    ) -> Result<State, BadFile> {
        let file = match &mut self.file {
            Kind::Archive(file) => file,
            Kind::Etcd(file) => {
                file.load(&engine, progress).map_err(|why| BadFile::Etcd { path: self.path.clone(), why })?;
                return Ok(State::open(engine));
            }
        };
        let mut state = State::open(engine);
        state.install_begin(self.held.meta.index, self.held.meta.term);
        let again = file.read(progress, &mut |block| {
            let is_history =
                |key| fate(&Key::decode(block.family, key).expect("the source was validated")) == Fate::History;
            let wanted = block.records.iter().filter(|(key, _)| history || !is_history(key));
            state.install_piece(wanted.map(|(key, value)| (block.family, &key[..], value.clone())));
            Ok(())
        })?;
        // The installed bytes must be exactly those that were validated.
        if again != self.held {
            return Err(BadFile::Inconsistent {
                path: self.path.clone(),
                what: "the file changed while it was being read",
            });
        }
        state.install_end();
        Ok(state)
    }
}
