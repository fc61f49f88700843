//! A simulated disk with only the minimum durability guarantees.
//!
//! Writes are visible immediately, and durable after a file sync. Names are durable after a directory sync. On power
//! loss, each unsynced 512-byte sector independently keeps any version since the last sync, including the synced one.
//! Each unsynced create, rename and unlink may or may not persist. As on Linux, a failed sync marks sectors clean
//! without making them durable.
//!
//! Choices come from a function `pick(n) -> 0..n`, so tests can use a seed or enumerate all subsets.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use conclave_storage::fs::LogIo;

/// The atomic write unit.
pub const SECTOR: usize = 512;

/// A fault injected into one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The process dies during the call, leaving a write or sync incomplete. Every later call
    /// fails until [`SimDisk::power_off`] or [`SimDisk::kill`].
    Crash,
    /// The call fails with EIO; later ones work.
    Error,
}

/// Coverage counters for disk faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub power_losses: u64,
    /// Power losses that lost at least one unsynced sector.
    pub lossy: u64,
    /// Power losses after which some unsynced sectors of a file were there and others were not.
    pub torn: u64,
    /// Power losses that undid a creation, a renaming or a removal.
    pub names_lost: u64,
    pub kills: u64,
    pub errors: u64,
    pub flips: u64,
    /// Of files and of directories.
    pub syncs: u64,
}

/// A disk with directories. Clones share state.
#[derive(Clone, Default)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

/// One directory of the disk.
#[derive(Clone)]
pub struct SimDir {
    disk: SimDisk,
    name: String,
}

/// An open file. Dies with the process that opened it.
#[derive(Debug)]
pub struct SimFile {
    inode: usize,
    boot: u64,
}

#[derive(Clone, Default)]
struct State {
    inodes: Vec<Inode>,
    dirs: BTreeMap<String, Directory>,
    boot: u64,
    dead: bool,
    /// No file can grow.
    full: bool,
    calls: u64,
    plan: Option<(u64, Fault)>,
    /// The process dies in the next file sync in this directory.
    dies_in_sync: Option<String>,
    counts: Counts,
}

#[derive(Clone, Default)]
struct Inode {
    /// The visible contents. Both buffers are copy-on-write, to keep forks cheap.
    bytes: Arc<Vec<u8>>,
    durable: Arc<Vec<u8>>,
    /// Versions of each sector since the last sync, oldest first.
    dirty: BTreeMap<usize, Vec<Vec<u8>>>,
}

#[derive(Clone, Default)]
struct Directory {
    names: BTreeMap<String, usize>,
    durable: BTreeMap<String, usize>,
    pending: Vec<NameChange>,
}

#[derive(Clone)]
enum NameChange {
    Create(String, usize),
    Rename(String, String, usize),
    Unlink(String),
}

impl SimDisk {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a directory, creating it durably if needed.
    #[must_use]
    pub fn dir(&self, name: &str) -> SimDir {
        self.state().dirs.entry(name.to_owned()).or_default();
        SimDir { disk: self.clone(), name: name.to_owned() }
    }

    /// An independent copy, to try several outcomes from one point.
    #[must_use]
    pub fn fork(&self) -> Self {
        let state = self.state();
        // Replace unreachable files with empty ones; a long run has many.
        let alive: BTreeSet<_> = state.dirs.values().flat_map(Directory::inodes).collect();
        let inode = |(number, inode): (usize, &Inode)| match alive.contains(&number) {
            true => inode.clone(),
            false => Inode::default(),
        };
        let fork = State {
            inodes: state.inodes.iter().enumerate().map(inode).collect(),
            dirs: state.dirs.clone(),
            dies_in_sync: state.dies_in_sync.clone(),
            ..*state
        };
        Self { state: Arc::new(Mutex::new(fork)) }
    }

    /// How many calls have changed something, or tried to: creations, writes, syncs, renamings, removals.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.state().calls
    }

    /// Plans one fault at the given call, counted as [`SimDisk::calls`] counts them.
    pub fn plan(&self, call: u64, fault: Fault) {
        self.state().plan = Some((call, fault));
    }

    /// While the disk is full, a write that would grow a file fails with ENOSPC.
    pub fn set_full(&self, full: bool) {
        self.state().full = full;
    }

    #[must_use]
    pub fn is_full(&self) -> bool {
        self.state().full
    }

    pub fn forget_plan(&self) {
        self.state().plan = None;
    }

    /// Plans a crash in the directory's next file sync, before the data is durable.
    pub fn die_in_next_sync(&self, dir: &str) {
        self.state().dies_in_sync = Some(dir.to_owned());
    }

    /// Returns whether the process died in a call. All calls fail until the crash is handled.
    #[must_use]
    pub fn is_off(&self) -> bool {
        self.state().dead
    }

    #[must_use]
    pub fn counts(&self) -> Counts {
        self.state().counts
    }

    /// Kills only the process. Writes stay visible, and unsynced ones can still be lost later.
    pub fn kill(&self) {
        let mut state = self.state();
        state.boot += 1;
        state.dead = false;
        state.plan = None;
        state.dies_in_sync = None;
        state.counts.kills += 1;
    }

    /// Number of sectors with unsynced versions.
    #[must_use]
    pub fn unsynced_sectors(&self) -> usize {
        self.state().inodes.iter().map(|inode| inode.dirty.len()).sum()
    }

    /// Simulates a power loss. `pick(n)` chooses below `n`; 0 always means "lost".
    pub fn power_off(&self, pick: &mut dyn FnMut(usize) -> usize) {
        let mut state = self.state();
        state.boot += 1;
        state.dead = false;
        state.plan = None;
        state.dies_in_sync = None;
        let (mut lossy, mut torn, mut names_lost) = (false, false, false);
        for inode in &mut state.inodes {
            let (kept, lost) = inode.power_off(pick);
            lossy |= lost > 0;
            torn |= lost > 0 && kept > 0;
        }
        for dir in state.dirs.values_mut() {
            names_lost |= dir.power_off(pick);
        }
        let counts = &mut state.counts;
        counts.power_losses += 1;
        counts.lossy += u64::from(lossy);
        counts.torn += u64::from(torn);
        counts.names_lost += u64::from(names_lost);
    }

    /// Simulates a power loss that keeps this directory's names, and its unsynced sectors whose offset satisfies
    /// `stays`. Returns whether any sector was kept, and whether any was lost.
    pub fn power_off_except(&self, dir: &str, stays: impl Fn(usize) -> bool) -> (bool, bool) {
        let mut state = self.state();
        let (mut kept, mut lost) = (false, false);
        let inodes: Vec<_> = state.dirs[dir].names.values().copied().collect();
        for inode in inodes {
            let inode = &mut state.inodes[inode];
            let newest: Vec<_> = inode.dirty.keys().copied().filter(|sector| stays(sector * SECTOR)).collect();
            kept |= !newest.is_empty();
            lost |= newest.len() < inode.dirty.len();
            Arc::make_mut(&mut inode.durable).resize(inode.bytes.len(), 0);
            for sector in newest {
                let (at, end) = (sector * SECTOR, inode.bytes.len().min((sector + 1) * SECTOR));
                Arc::make_mut(&mut inode.durable)[at..end].copy_from_slice(&inode.bytes[at..end]);
                inode.dirty.remove(&sector);
            }
        }
        let one = state.dirs.get_mut(dir).expect("checked above");
        one.durable.clone_from(&one.names);
        one.pending.clear();
        drop(state);
        self.power_off(&mut |_| 0);
        (kept, lost)
    }

    /// Silently flips a durable bit.
    ///
    /// # Panics
    /// If the file is missing or too short.
    pub fn flip(&self, dir: &str, name: &str, byte: usize, bit: u8) {
        let mut state = self.state();
        let inode = state.dirs[dir].names[name];
        Arc::make_mut(&mut state.inodes[inode].bytes)[byte] ^= 1 << bit;
        Arc::make_mut(&mut state.inodes[inode].durable)[byte] ^= 1 << bit;
        state.counts.flips += 1;
    }

    /// Simulates a misdirected write.
    ///
    /// # Panics
    /// If the file is missing or too short.
    pub fn misdirect(&self, dir: &str, name: &str, at: usize, stray: &[u8]) {
        let mut state = self.state();
        let inode = state.dirs[dir].names[name];
        let Inode { bytes, durable, .. } = &mut state.inodes[inode];
        [bytes, durable]
            .into_iter()
            .for_each(|content| Arc::make_mut(content)[at..][..stray.len()].copy_from_slice(stray));
        state.counts.flips += 1;
    }

    /// Silently zeros a file from an offset.
    ///
    /// # Panics
    /// If the file is missing.
    pub fn erase(&self, dir: &str, name: &str, from: usize) {
        let mut state = self.state();
        let inode = state.dirs[dir].names[name];
        Arc::make_mut(&mut state.inodes[inode].bytes)[from..].fill(0);
        let durable = Arc::make_mut(&mut state.inodes[inode].durable);
        let from = from.min(durable.len());
        durable[from..].fill(0);
        state.counts.flips += 1;
    }

    /// Returns the visible contents of a directory's files, or none if it does not exist.
    #[must_use]
    pub fn files(&self, dir: &str) -> BTreeMap<String, Vec<u8>> {
        let state = self.state();
        let names = state.dirs.get(dir).map(|dir| &dir.names).into_iter().flatten();
        names.map(|(name, inode)| (name.clone(), state.inodes[*inode].bytes.to_vec())).collect()
    }

    /// Removes a file durably: a disk that lost one.
    pub fn lose_file(&self, dir: &str, name: &str) {
        let mut state = self.state();
        let dir = state.dirs.get_mut(dir).expect("a known directory");
        dir.names.remove(name);
        dir.durable.remove(name);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inode {
    /// Returns how many sectors were kept in their newest version, and how many were not.
    fn power_off(&mut self, pick: &mut dyn FnMut(usize) -> usize) -> (usize, usize) {
        let (mut kept, mut lost) = (0, 0);
        if self.bytes.len() != self.durable.len() && pick(2) == 1 {
            Arc::make_mut(&mut self.durable).resize(self.bytes.len(), 0);
        }
        for (sector, versions) in std::mem::take(&mut self.dirty) {
            let choice = pick(versions.len() + 1);
            if choice == versions.len() {
                kept += 1
            } else {
                lost += 1
            }
            if choice == 0 {
                continue;
            }
            let at = sector * SECTOR;
            let version = &versions[choice - 1];
            // If the new length was lost, so is the data past the old one.
            let end = self.durable.len().min(at + version.len());
            if at < end {
                Arc::make_mut(&mut self.durable)[at..end].copy_from_slice(&version[..end - at]);
            }
        }
        self.bytes.clone_from(&self.durable);
        (kept, lost)
    }

    fn write(&mut self, offset: usize, buf: &[u8]) {
        let end = offset + buf.len();
        if self.bytes.len() < end {
            Arc::make_mut(&mut self.bytes).resize(end, 0);
        }
        Arc::make_mut(&mut self.bytes)[offset..end].copy_from_slice(buf);
        for sector in offset / SECTOR..end.div_ceil(SECTOR) {
            let at = sector * SECTOR;
            let version = self.bytes[at..self.bytes.len().min(at + SECTOR)].to_vec();
            self.dirty.entry(sector).or_default().push(version);
        }
    }

    fn sync(&mut self) {
        Arc::make_mut(&mut self.durable).resize(self.bytes.len(), 0);
        for sector in std::mem::take(&mut self.dirty).into_keys() {
            let (at, end) = (sector * SECTOR, self.bytes.len().min((sector + 1) * SECTOR));
            Arc::make_mut(&mut self.durable)[at..end].copy_from_slice(&self.bytes[at..end]);
        }
    }
}

impl Directory {
    fn inodes(&self) -> impl Iterator<Item = usize> + '_ {
        let named = self.names.values().chain(self.durable.values()).copied();
        named.chain(self.pending.iter().filter_map(|change| match change {
            NameChange::Create(_, inode) | NameChange::Rename(_, _, inode) => Some(*inode),
            NameChange::Unlink(_) => None,
        }))
    }

    /// Returns whether a change of names was lost.
    fn power_off(&mut self, pick: &mut dyn FnMut(usize) -> usize) -> bool {
        let mut lost = false;
        for change in std::mem::take(&mut self.pending) {
            if pick(2) == 0 {
                lost = true;
                continue;
            }
            match change {
                NameChange::Create(name, inode) => {
                    self.durable.insert(name, inode);
                }
                NameChange::Rename(from, to, inode) => {
                    if self.durable.get(&from) == Some(&inode) {
                        self.durable.remove(&from);
                    }
                    self.durable.insert(to, inode);
                }
                NameChange::Unlink(name) => {
                    self.durable.remove(&name);
                }
            }
        }
        self.names.clone_from(&self.durable);
        lost
    }
}

impl SimDir {
    fn alive(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.disk.state();
        if state.dead { Err(io::Error::other("the machine is off")) } else { Ok(state) }
    }

    /// Starts a mutating call and returns any planned fault for the caller to apply.
    fn change(&self) -> io::Result<(MutexGuard<'_, State>, Option<Fault>)> {
        let mut state = self.alive()?;
        state.calls += 1;
        let fault = state.plan.filter(|(call, _)| *call == state.calls).map(|(_, fault)| fault);
        match fault {
            Some(Fault::Crash) => state.dead = true,
            Some(Fault::Error) => state.counts.errors += 1,
            None => {}
        }
        Ok((state, fault))
    }

    fn inode<'s>(state: &'s mut State, file: &SimFile) -> &'s mut Inode {
        assert_eq!(file.boot, state.boot, "a file of a dead process is used");
        &mut state.inodes[file.inode]
    }
}

/// Returns an error if there was a fault, even if the call took effect.
fn outcome<T>(done: T, fault: Option<Fault>) -> io::Result<T> {
    match fault {
        None => Ok(done),
        Some(Fault::Crash) => Err(io::Error::other("the machine is off")),
        // EIO, so that the error reads as the real one would.
        Some(Fault::Error) => Err(io::Error::from_raw_os_error(5)),
    }
}

impl LogIo for SimDir {
    type File = SimFile;

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.alive()?.dirs[&self.name].names.keys().cloned().collect())
    }

    fn create(&self, name: &str) -> io::Result<SimFile> {
        let (mut state, fault) = self.change()?;
        if state.dirs[&self.name].names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let inode = state.inodes.len();
        state.inodes.push(Inode::default());
        let dir = state.dirs.get_mut(&self.name).expect("made with the handle");
        dir.names.insert(name.to_owned(), inode);
        dir.pending.push(NameChange::Create(name.to_owned(), inode));
        outcome(SimFile { inode, boot: state.boot }, fault)
    }

    fn open(&self, name: &str) -> io::Result<SimFile> {
        let state = self.alive()?;
        let inode = *state.dirs[&self.name].names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(SimFile { inode, boot: state.boot })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let (mut state, fault) = self.change()?;
        let dir = state.dirs.get_mut(&self.name).expect("made with the handle");
        let inode = dir.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        dir.names.insert(to.to_owned(), inode);
        dir.pending.push(NameChange::Rename(from.to_owned(), to.to_owned(), inode));
        outcome((), fault)
    }

    fn unlink(&self, name: &str) -> io::Result<()> {
        let (mut state, fault) = self.change()?;
        let dir = state.dirs.get_mut(&self.name).expect("made with the handle");
        dir.names.remove(name).ok_or(io::ErrorKind::NotFound)?;
        dir.pending.push(NameChange::Unlink(name.to_owned()));
        outcome((), fault)
    }

    fn sync_dir(&self) -> io::Result<()> {
        let (mut state, fault) = self.change()?;
        state.counts.syncs += 1;
        if fault.is_none() {
            let dir = state.dirs.get_mut(&self.name).expect("made with the handle");
            dir.durable.clone_from(&dir.names);
            dir.pending.clear();
        }
        outcome((), fault)
    }

    fn len(&self, file: &SimFile) -> io::Result<u64> {
        Ok(Self::inode(&mut *self.alive()?, file).bytes.len() as u64)
    }

    fn read_at(&self, file: &SimFile, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let mut state = self.alive()?;
        let at = usize::try_from(offset).expect("a small file");
        let bytes = &Self::inode(&mut state, file).bytes;
        buf.copy_from_slice(bytes.get(at..at + buf.len()).ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, file: &SimFile, offset: u64, buf: &[u8]) -> io::Result<()> {
        let (mut state, fault) = self.change()?;
        if state.full && offset + buf.len() as u64 > Self::inode(&mut state, file).bytes.len() as u64 {
            return outcome((), fault).and(Err(io::ErrorKind::StorageFull.into()));
        }
        Self::inode(&mut state, file).write(usize::try_from(offset).expect("a small file"), buf);
        outcome((), fault)
    }

    fn allocate(&self, file: &SimFile, bytes: std::ops::Range<u64>) -> io::Result<bool> {
        let zeros = vec![0; usize::try_from(bytes.end - bytes.start).expect("a small file")];
        self.write_at(file, bytes.start, &zeros).map(|()| true)
    }

    fn sync_data(&self, file: &SimFile) -> io::Result<()> {
        let (mut state, mut fault) = self.change()?;
        state.counts.syncs += 1;
        if state.dies_in_sync.as_ref() == Some(&self.name) {
            state.dead = true;
            fault = Some(Fault::Crash);
        }
        let inode = Self::inode(&mut state, file);
        match fault {
            None => inode.sync(),
            // The kernel drops the dirty pages' marks: they read back, are never written, and later syncs succeed.
            Some(Fault::Error) => inode.dirty.clear(),
            Some(Fault::Crash) => {}
        }
        outcome((), fault)
    }
}
