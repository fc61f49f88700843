//! Models which file system state survives a power loss.
//!
//! The guarantees are those common to Linux file systems (Pillai et al., *All File Systems Are Not Created Equal*, OSDI
//! 2014; Rebello et al., *Can Applications Recover from fsync Failures?*, ATC 2020):
//!
//! - Any subset of unsynced overwritten sectors may survive, and any prefix of an append.
//! - Directory entries change in order, and become durable when a *directory* is synced. Syncing a file does not
//!   persist its name.
//! - A failed sync leaves its sectors readable and clean: the next sync succeeds without writing them.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{OsStr, OsString},
};

use rand::{Rng, RngExt};

const SECTOR: u64 = 512;

/// An inode number. Never freed or reused, as a medium lasts only one round.
pub(super) type Inode = u64;
/// FUSE's root inode.
pub(super) const ROOT: Inode = 1;

/// Inodes by parent directory and name.
type Names = BTreeMap<(Inode, OsString), Inode>;

#[derive(Clone, Default)]
struct Content {
    length: u64,
    /// Missing sectors read as zeros.
    sectors: BTreeMap<u64, Box<[u8; SECTOR as usize]>>,
}

impl Content {
    fn resize(&mut self, length: u64) {
        self.sectors.split_off(&length.div_ceil(SECTOR));
        if let Some(last) = self.sectors.get_mut(&(length / SECTOR)) {
            last[(length % SECTOR) as usize..].fill(0);
        }
        self.length = length;
    }

    fn take(&mut self, sector: u64, from: &Self) {
        match from.sectors.get(&sector) {
            Some(bytes) => self.sectors.insert(sector, bytes.clone()),
            None => self.sectors.remove(&sector),
        };
    }
}

/// A file or directory.
#[derive(Default)]
pub(super) struct Node {
    pub(super) is_dir: bool,
    pub(super) mode: u16,
    cached: Content,
    durable: Content,
    dirty: BTreeSet<u64>,
}

impl Node {
    pub(super) fn length(&self) -> u64 {
        self.cached.length
    }

    pub(super) fn read(&self, offset: u64, max: u64) -> Vec<u8> {
        let end = self.length().min(offset + max).max(offset);
        let first = offset / SECTOR;
        let mut bytes = vec![0; ((end.div_ceil(SECTOR) - first) * SECTOR) as usize];
        for (number, sector) in self.cached.sectors.range(first..end.div_ceil(SECTOR)) {
            bytes[((number - first) * SECTOR) as usize..][..sector.len()].copy_from_slice(&sector[..]);
        }
        bytes.drain(..(offset % SECTOR) as usize);
        bytes.truncate((end - offset) as usize);
        bytes
    }

    pub(super) fn write(&mut self, mut offset: u64, mut bytes: &[u8]) {
        const ZEROS: [u8; SECTOR as usize] = [0; SECTOR as usize];
        while !bytes.is_empty() {
            let (number, at) = (offset / SECTOR, (offset % SECTOR) as usize);
            let (chunk, rest) = bytes.split_at(bytes.len().min(ZEROS.len() - at));
            if chunk != &ZEROS[..chunk.len()] || self.cached.sectors.contains_key(&number) {
                let sector = self.cached.sectors.entry(number).or_insert_with(|| Box::new(ZEROS));
                sector[at..][..chunk.len()].copy_from_slice(chunk);
                self.dirty.insert(number);
            }
            (offset, bytes) = (offset + chunk.len() as u64, rest);
        }
        self.cached.length = self.length().max(offset);
    }

    /// Truncation is durable immediately, which is the worst case.
    pub(super) fn resize(&mut self, length: u64) {
        self.cached.resize(length);
        self.durable.resize(length.min(self.durable.length));
    }

    pub(super) fn sync(&mut self) {
        std::mem::take(&mut self.dirty).into_iter().for_each(|sector| self.durable.take(sector, &self.cached));
        self.durable.length = self.length();
    }

    pub(super) fn fail_to_sync(&mut self) {
        self.dirty.clear();
    }

    /// Whether anything was lost.
    fn power_off(&mut self, rng: &mut impl Rng) -> bool {
        let appended = if self.length() > self.durable.length { self.durable.length / SECTOR } else { u64::MAX };
        for sector in std::mem::take(&mut self.dirty) {
            if sector >= appended || rng.random() {
                self.durable.take(sector, &self.cached);
            }
        }
        self.durable.resize(rng.random_range(self.durable.length..=self.length()));
        let lost = self.durable.sectors != self.cached.sectors;
        self.cached = self.durable.clone();
        lost
    }
}

/// Files and their names.
pub(super) struct Medium {
    nodes: Vec<Node>,
    names: Names,
    /// The names before each change since the last directory sync.
    earlier: Vec<Names>,
}

impl Medium {
    pub(super) fn new() -> Self {
        let root = Node { is_dir: true, mode: 0o700, ..Node::default() };
        Self { nodes: vec![root], names: Names::new(), earlier: Vec::new() }
    }

    pub(super) fn node(&mut self, inode: Inode) -> &mut Node {
        &mut self.nodes[(inode - ROOT) as usize]
    }

    pub(super) fn find(&self, dir: Inode, name: &OsStr) -> Option<Inode> {
        self.names.get(&(dir, name.to_owned())).copied()
    }

    pub(super) fn list(&self, dir: Inode) -> Vec<(OsString, Inode)> {
        let inside = self.names.range((dir, OsString::new())..(dir + 1, OsString::new()));
        inside.map(|((_, name), inode)| (name.clone(), *inode)).collect()
    }

    pub(super) fn links(&self, inode: Inode) -> usize {
        usize::from(inode == ROOT) + self.names.values().filter(|named| **named == inode).count()
    }

    pub(super) fn make(&mut self, dir: Inode, name: &OsStr, is_dir: bool, mode: u16) -> Inode {
        let inode = ROOT + self.nodes.len() as u64;
        self.nodes.push(Node { is_dir, mode, ..Node::default() });
        self.link(dir, name, inode);
        inode
    }

    pub(super) fn link(&mut self, dir: Inode, name: &OsStr, inode: Inode) {
        self.earlier.push(self.names.clone());
        self.names.insert((dir, name.to_owned()), inode);
    }

    /// Renames an entry atomically, or unlinks it if `to` is `None`.
    pub(super) fn rename(&mut self, dir: Inode, name: &OsStr, to: Option<(Inode, &OsStr)>) {
        self.earlier.push(self.names.clone());
        if let Some((inode, (dir, name))) = self.names.remove(&(dir, name.to_owned())).zip(to) {
            self.names.insert((dir, name.to_owned()), inode);
        }
    }

    pub(super) fn sync_names(&mut self) {
        self.earlier.clear();
    }

    /// How many files lost something.
    pub(super) fn power_off(&mut self, rng: &mut impl Rng) -> usize {
        let moment = rng.random_range(0..=self.earlier.len());
        if let Some(names) = std::mem::take(&mut self.earlier).into_iter().nth(moment) {
            self.names = names;
        }
        let named: BTreeSet<_> = self.names.values().copied().collect();
        named.into_iter().filter(|inode| self.node(*inode).power_off(rng)).count()
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand_chacha::ChaCha8Rng;

    use super::*;

    /// Returns the observed contents of a synced two-sector file after `then` and a power cut, over many seeds. `None`
    /// means the file is gone.
    fn surviving(then: impl Fn(&mut Medium, Inode)) -> BTreeSet<Option<Vec<u8>>> {
        let once = |seed| {
            let mut medium = Medium::new();
            let file = medium.make(ROOT, "file".as_ref(), false, 0o600);
            medium.node(file).write(0, &[1; 1_024]);
            medium.node(file).sync();
            medium.sync_names();
            then(&mut medium, file);
            medium.power_off(&mut ChaCha8Rng::seed_from_u64(seed));
            medium.find(ROOT, "file".as_ref()).map(|file| medium.node(file).read(511, 4_096))
        };
        (0..100).map(once).collect()
    }

    #[test]
    fn only_unsynced_data_can_be_lost() {
        let untouched = BTreeSet::from([Some(vec![1; 513])]);
        assert_eq!(surviving(|_, _| ()), untouched);
        assert_eq!(surviving(|medium, file| medium.node(file).write(511, &[2, 0])).len(), 4, "any of two sectors");
        assert_eq!(surviving(|medium, file| medium.node(file).write(1_024, &[2, 3])).len(), 3, "any prefix");
        assert_eq!(surviving(|medium, _| medium.rename(ROOT, "file".as_ref(), None)).len(), 2, "removed or not");
        let synced_again = |medium: &mut Medium, file| {
            medium.node(file).write(511, &[2]);
            medium.node(file).fail_to_sync();
            medium.node(file).sync();
            assert_eq!(medium.node(file).read(510, 3), [1, 2, 1]);
        };
        assert_eq!(surviving(synced_again), untouched);
    }
}
