//! The disk operations of start-up. [`LocalVolume`] implements them on the file system; the simulator has its own.

use std::path::PathBuf;

use conclave_storage::{
    engine::{self, Engine, EngineOptions, backend::Opener},
    fs::{LogIo, RealIo, ballast::Ballast},
};

use super::NodeConfig;
use crate::{
    datadir::{DataDir, DataDirError, FreshDir, Identity},
    maintenance::space,
};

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
    /// Read and write access to the files in one area of the directory.
    fn files(&self, area: Area, config: &NodeConfig) -> Self::Io;
    /// Access for callers that must not modify anything.
    fn files_read_only(&self, area: Area) -> Self::Io;
    /// Frees the *ballast*, the disk space that the member reserves, if the disk is too full to start.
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
    /// Deletes the files that `quarantine_store` kept.
    fn remove_quarantined_store(&self) -> Result<(), DataDirError>;
}

fn path_of(dir: &DataDir, area: Area) -> PathBuf {
    match area {
        Area::Root => dir.path().to_owned(),
        Area::Log => dir.log_dir(),
        Area::Snapshots => dir.snapshot_dir(),
    }
}

/// A data directory on the file system, and the engine that opens its store.
pub struct LocalVolume {
    pub dir: DataDir,
    pub opener: &'static dyn Opener,
}

impl Volume for LocalVolume {
    type Io = RealIo;
    type Empty = (FreshDir, &'static dyn Opener);

    fn create((empty, opener): Self::Empty, identity: Identity) -> Result<Self, DataDirError> {
        Ok(Self { dir: empty.initialize(identity)?, opener })
    }

    fn identity(&self) -> &Identity {
        self.dir.identity()
    }

    fn mark_initialised(&mut self) -> Result<(), DataDirError> {
        self.dir.mark_initialised()
    }

    fn files(&self, area: Area, config: &NodeConfig) -> RealIo {
        let io = RealIo::new(&path_of(&self.dir, area));
        // The root's files are small. They are synced even with `unsafe_no_sync`.
        if area == Area::Root {
            return io;
        }

        let io = if config.unsafe_no_sync { io.without_sync() } else { io };
        // Log segments and snapshots are large, so their space is freed in small steps when they are deleted.
        let io = io.of_large_files();
        if config.hold_ballast { io.with_ballast(Ballast::of(self.dir.path())) } else { io }
    }

    fn files_read_only(&self, area: Area) -> RealIo {
        RealIo::read_only(&path_of(&self.dir, area))
    }

    fn release_ballast_if_full(&self) {
        space::free_space_for_start(self.dir.path());
    }

    fn open_store(&self, options: &EngineOptions) -> Result<Engine, engine::OpenError> {
        // The guard lets the store raise the format number of the data directory.
        let guard = std::sync::Arc::new(crate::datadir::DirectoryFormat(self.dir.path().to_owned()));
        self.opener.open(&self.dir.kv_dir(), &EngineOptions { format_guard: Some(guard), ..options.clone() })
    }

    fn open_store_read_only(&self, options: &EngineOptions) -> Result<Engine, engine::OpenError> {
        self.opener.open_read_only(&self.dir.kv_dir(), options)
    }

    fn damage_report(&self) -> Option<String> {
        engine::corruption_report(&self.dir.kv_dir())
    }

    fn reset_damage_report(&self) {
        engine::set_report_dir(&self.dir.kv_dir());
    }

    fn quarantine_store(&self) -> Result<Option<PathBuf>, DataDirError> {
        self.dir.quarantine_state()
    }

    fn remove_quarantined_store(&self) -> Result<(), DataDirError> {
        self.dir.remove_quarantined_state()
    }
}
