//! A data directory on a simulated disk, with the in-memory engine as its store.

use std::{
    cell::Cell,
    path::{Path, PathBuf},
    rc::Rc,
};

use conclave_node::{
    datadir::{DataDirError, Identity, IdentityError, read_identity, write_identity},
    startup::{
        NodeConfig,
        volume::{Area, Mounted, Volume},
    },
};
use conclave_storage::{
    engine::{Engine, EngineOptions, MemoryEngine, OpenError},
    fs::LogIo,
};

use super::{
    disk::{SimDir, SimDisk},
    machine::Machine,
    member::{DIR, SNAPSHOTS},
};

/// The directory with the identity, the known peers and the member list.
pub(super) const ROOT: &str = "root";

/// The condition of a machine's store. It survives restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum StoreHealth {
    #[default]
    Intact,
    /// It cannot be opened. The machine's engine is the empty store that replaces it after quarantine.
    Corrupt,
    Quarantined,
}

pub(super) struct Devices {
    disk: SimDisk,
    engine: MemoryEngine,
    health: Rc<Cell<StoreHealth>>,
}

pub(super) struct SimVolume {
    devices: Devices,
    identity: Identity,
}

fn in_root(error: IdentityError) -> DataDirError {
    error.at(Path::new(ROOT))
}

impl SimVolume {
    pub(super) fn mount(machine: &Machine) -> Result<Mounted<Self>, DataDirError> {
        let root = machine.disk.dir(ROOT);
        let health = Rc::clone(&machine.store_health);
        let devices = Devices { disk: machine.disk.clone(), engine: machine.engine.clone(), health };
        let Some(identity) = read_identity(&root).map_err(in_root)? else { return Ok(Mounted::Empty(devices)) };
        // A process that died between a rename and its sync left a file that a power loss can still remove.
        root.sync_dir().map_err(|error| in_root(IdentityError::Failed("sync it", error)))?;
        Ok(Mounted::Member(Self { devices, identity }))
    }
}

impl Volume for SimVolume {
    type Io = SimDir;
    type Empty = Devices;

    fn create(devices: Devices, identity: Identity) -> Result<Self, DataDirError> {
        write_identity(&devices.disk.dir(ROOT), &identity).map_err(in_root)?;
        Ok(Self { devices, identity })
    }

    fn identity(&self) -> &Identity {
        &self.identity
    }

    fn mark_initialised(&mut self) -> Result<(), DataDirError> {
        if std::mem::replace(&mut self.identity.initialised, true) {
            return Ok(());
        }
        write_identity(&self.devices.disk.dir(ROOT), &self.identity).map_err(in_root)
    }

    fn files(&self, area: Area, _: &NodeConfig) -> SimDir {
        self.files_read_only(area)
    }

    fn files_read_only(&self, area: Area) -> SimDir {
        self.devices.disk.dir(match area {
            Area::Root => ROOT,
            Area::Log => DIR,
            Area::Snapshots => SNAPSHOTS,
        })
    }

    /// A simulated member holds no ballast.
    fn release_ballast_if_full(&self) {}

    fn open_store(&self, _: &EngineOptions) -> Result<Engine, OpenError> {
        match self.devices.health.get() {
            StoreHealth::Corrupt => Err(OpenError::Corrupt("simulated corruption".to_owned())),
            StoreHealth::Intact | StoreHealth::Quarantined => Ok(self.devices.engine.clone().into()),
        }
    }

    fn open_store_read_only(&self, options: &EngineOptions) -> Result<Engine, OpenError> {
        self.open_store(options)
    }

    /// A simulated store is corrupted only while no process runs.
    fn damage_report(&self) -> Option<String> {
        None
    }

    fn reset_damage_report(&self) {}

    fn quarantine_store(&self) -> Result<Option<PathBuf>, DataDirError> {
        let before = self.devices.health.replace(StoreHealth::Quarantined);
        assert_eq!(before, StoreHealth::Corrupt, "only a corrupt store is quarantined");
        Ok(Some(PathBuf::from("kv.aside")))
    }

    fn remove_quarantined_store(&self) -> Result<(), DataDirError> {
        self.devices.health.set(StoreHealth::Intact);
        Ok(())
    }
}
