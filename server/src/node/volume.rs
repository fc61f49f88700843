//! The disk operations of start-up. [`DataDir`] implements them on the file system, and the simulator on its own disk.

use std::path::{Path, PathBuf};

use super::{
    datadir::{DataDir, DataDirError, FreshDir, Identity},
    log::{LogIo, RealIo},
    space::{self, Ballast},
    start::NodeConfig,
};
use crate::engine::{self, Engine, EngineOptions};

/// A directory of a [`Volume`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Area {
    /// The identity, the known peers and the member list.
    Root,
    Log,
    Snapshots,
}

/// A locked data directory.
pub enum Mounted<V: Volume> {
    /// It has no identity yet.
    Empty(V::Empty),
    Member(V),
}

/// A locked data directory with an identity. An implementation performs I/O and makes no start-up decisions.
pub trait Volume: Sized {
    type Io: LogIo;
    /// The same directory before it has an identity.
    type Empty;

    /// Writes the identity durably.
    fn create(empty: Self::Empty, identity: Identity) -> Result<Self, DataDirError>;
    fn identity(&self) -> &Identity;
    /// Records durably that the log and the store exist.
    fn mark_initialised(&mut self) -> Result<(), DataDirError>;
    fn files(&self, area: Area, config: &NodeConfig) -> Self::Io;
    /// Access for callers that must not modify anything.
    fn files_read_only(&self, area: Area) -> Self::Io;
    /// Frees reserved space if the disk is too full to start.
    fn release_ballast_if_full(&self);

    fn open_store(&self, options: &EngineOptions) -> Result<Engine, engine::OpenError>;
    fn open_store_read_only(&self, options: &EngineOptions) -> Result<Engine, engine::OpenError>;
    /// The corruption that the previous process found in the store.
    fn damage_report(&self) -> Option<String>;
    /// Deletes the previous report, and lets this process leave one.
    fn reset_damage_report(&self);
    /// Replaces the store with an empty one and keeps its files. Returns their location, or `None` without any change
    /// if an earlier store is still quarantined.
    fn quarantine_store(&self) -> Result<Option<PathBuf>, DataDirError>;
    fn remove_quarantined_store(&self) -> Result<(), DataDirError>;
}

fn path_of(dir: &DataDir, area: Area) -> PathBuf {
    match area {
        Area::Root => dir.path().to_owned(),
        Area::Log => dir.log_dir(),
        Area::Snapshots => dir.archive_dir(),
    }
}

impl Volume for DataDir {
    type Io = RealIo;
    type Empty = FreshDir;

    fn create(empty: FreshDir, identity: Identity) -> Result<Self, DataDirError> {
        empty.found(identity)
    }

    fn identity(&self) -> &Identity {
        self.identity()
    }

    fn mark_initialised(&mut self) -> Result<(), DataDirError> {
        self.mark_initialised()
    }

    fn files(&self, area: Area, config: &NodeConfig) -> RealIo {
        let io = RealIo::new(&path_of(self, area));
        if area == Area::Root {
            return io;
        }
        let io = if config.unsafe_no_sync { io.without_sync() } else { io }.of_large_files();
        if config.hold_ballast { io.with_ballast(Ballast::of(self.path())) } else { io }
    }

    fn files_read_only(&self, area: Area) -> RealIo {
        RealIo::to_look(&path_of(self, area))
    }

    fn release_ballast_if_full(&self) {
        space::make_room_for_start(self.path());
    }

    fn open_store(&self, options: &EngineOptions) -> Result<Engine, engine::OpenError> {
        Engine::open(&self.kv_dir(), options)
    }

    fn open_store_read_only(&self, options: &EngineOptions) -> Result<Engine, engine::OpenError> {
        Engine::open_to_look(&self.kv_dir(), options, Path::new(""))
    }

    fn damage_report(&self) -> Option<String> {
        engine::condemned(&self.kv_dir())
    }

    fn reset_damage_report(&self) {
        engine::note_damage_in(&self.kv_dir());
    }

    fn quarantine_store(&self) -> Result<Option<PathBuf>, DataDirError> {
        self.put_state_aside()
    }

    fn remove_quarantined_store(&self) -> Result<(), DataDirError> {
        self.remove_state_aside()
    }
}
