//! Keeps the owners and summaries that have not ended: a map in memory, with a file of its changes. The
//! file is rewritten when half of it is outdated.

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
};

use conclave_wire::conclave::admin::v1::{ClientIdentity, Ending, Moment};
use prost::Message;

use crate::ring::{Frames, Header, frame};

/// An upper bound on the bytes that a frame adds to its key and value.
const OVERHEAD_BYTES: usize = 16;

/// The first byte of a key in the map.
#[derive(Clone, Copy)]
pub(crate) enum Table {
    /// By lease ID: its [`Owner`].
    Leases,
    /// By the ID of a Consul session: its [`Owner`].
    Sessions,
    /// By lease ID and token: an empty [`Owner`] for each key in the queue of a semaphore.
    Permits,
    /// By class and name: the summary that is still growing.
    Summaries,
}

impl Table {
    pub(crate) fn key(self, name: &[u8]) -> Vec<u8> {
        [&[self as u8], name].concat()
    }

    pub(crate) fn key_of_ids(self, ids: &[i64]) -> Vec<u8> {
        [self as u8].into_iter().chain(ids.iter().flat_map(|id| id.to_be_bytes())).collect()
    }
}

/// The client that created a lease or a Consul session.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Owner {
    #[prost(message, optional, tag = "1")]
    pub(crate) client: Option<ClientIdentity>,
    /// The log index of a lease's grant.
    #[prost(uint64, tag = "2")]
    pub(crate) granted: u64,
    /// The revision at which a gap began. The ID may have been reused since then.
    #[prost(int64, optional, tag = "3")]
    pub(crate) known_until: Option<i64>,
    /// Why a Consul session became invalid. Its keys are released in later entries.
    #[prost(message, optional, tag = "4")]
    pub(crate) ending: Option<Ending>,
}

#[derive(Clone, PartialEq, Message)]
struct Change {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    /// `None` removes the key.
    #[prost(bytes = "vec", optional, tag = "2")]
    value: Option<Vec<u8>>,
}

pub(crate) struct Live {
    path: PathBuf,
    journal: u64,
    /// A third of the space on disk: the file may be twice as large, and its replacement is written beside it.
    max_bytes: usize,
    entries: BTreeMap<Vec<u8>, Vec<u8>>,
    bytes: usize,
    unwritten: Vec<u8>,
    /// `None` if the file is missing or damaged.
    file_bytes: Option<usize>,
}

impl Live {
    /// Reads the file. The map is empty if any of it is damaged, because a lost change could leave a wrong owner.
    pub(crate) fn open(dir: &Path, journal: u64, capacity: u64) -> io::Result<Self> {
        let path = dir.join("live");
        let (mut entries, mut file_bytes) = (BTreeMap::new(), None);
        if path.try_exists()? {
            let mut frames = Frames::open(&path)?;
            if frames.header(journal).is_some() {
                while let Some(Ok(Change { key, value })) = frames.read().map(Change::decode) {
                    match value {
                        Some(value) => entries.insert(key, value),
                        None => entries.remove(&key),
                    };
                }
                file_bytes = frames.is_finished().then_some(fs::metadata(&path)?.len() as usize);
            }
        }
        if file_bytes.is_none() {
            entries.clear();
        }

        let bytes = entries.iter().map(|(key, value)| size(key, value)).sum();
        Ok(Self { path, journal, max_bytes: capacity as usize / 3, entries, bytes, unwritten: Vec::new(), file_bytes })
    }

    pub(crate) fn is_intact(&self) -> bool {
        self.file_bytes.is_some()
    }

    pub(crate) fn get<M: Message + Default>(&self, key: &[u8]) -> Option<M> {
        M::decode(&self.entries.get(key)?[..]).ok()
    }

    pub(crate) fn list<M: Message + Default>(&self, table: Table) -> Vec<(Vec<u8>, M)> {
        let entries = self.entries.range(vec![table as u8]..vec![table as u8 + 1]);
        entries.filter_map(|(key, value)| Some((key.clone(), M::decode(&value[..]).ok()?))).collect()
    }

    /// Returns false if the key is new and the map is full. Owners leave some space for summaries.
    pub(crate) fn set(&mut self, key: Vec<u8>, value: &impl Message) -> bool {
        let value = value.encode_to_vec();
        let is_summary = key.first() == Some(&(Table::Summaries as u8));
        let limit = self.max_bytes / 8 * if is_summary { 7 } else { 6 };
        let replaced_bytes = self.entries.get(&key).map(|old| size(&key, old));
        if replaced_bytes.is_none() && self.bytes + size(&key, &value) > limit {
            return false;
        }

        self.bytes = self.bytes + size(&key, &value) - replaced_bytes.unwrap_or(0);
        self.log(&Change { key: key.clone(), value: Some(value.clone()) });
        self.entries.insert(key, value);
        true
    }

    pub(crate) fn remove(&mut self, key: Vec<u8>) {
        if let Some(value) = self.entries.remove(&key) {
            self.bytes -= size(&key, &value);
            self.log(&Change { key, value: None });
        }
    }

    fn log(&mut self, change: &Change) {
        // Beyond this size, `sync` rewrites the file.
        if self.unwritten.len() <= 2 * self.max_bytes {
            frame(&mut self.unwritten, change);
        }
    }

    /// Trusts the owners only for keys up to `revision`. Those that ended in the gap will never be removed, so all are
    /// dropped once they take half of the space.
    pub(crate) fn begin_gap(&mut self, revision: i64) {
        let is_crowded = self.bytes > self.max_bytes / 2;
        for table in [Table::Leases, Table::Sessions, Table::Permits] {
            for (key, owner) in self.list::<Owner>(table) {
                if is_crowded {
                    self.remove(key);
                } else if owner.known_until.is_none() {
                    self.set(key, &Owner { known_until: Some(revision), ..owner });
                }
            }
        }
    }

    pub(crate) fn sync(&mut self) -> io::Result<()> {
        let changes = std::mem::take(&mut self.unwritten);
        let limit = (2 * self.bytes).clamp(self.max_bytes / 4, 2 * self.max_bytes);
        match self.file_bytes.map(|bytes| bytes + changes.len()) {
            Some(_) if changes.is_empty() => Ok(()),
            Some(bytes) if bytes <= limit => {
                self.file_bytes = Some(bytes);
                let mut file = OpenOptions::new().append(true).open(&self.path)?;
                file.write_all(&changes)?;
                file.sync_data()
            }
            _ => self.rewrite(),
        }
    }

    fn rewrite(&mut self) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(self.bytes);
        frame(&mut bytes, &Header { journal: self.journal, after: Moment::default() });
        for (key, value) in &self.entries {
            frame(&mut bytes, &Change { key: key.clone(), value: Some(value.clone()) });
        }

        let replacement = self.path.with_extension("new");
        let mut file = File::create(&replacement)?;
        file.write_all(&bytes)?;
        file.sync_data()?;
        fs::rename(replacement, &self.path)?;
        self.file_bytes = Some(bytes.len());
        self.path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
    }
}

fn size(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() + OVERHEAD_BYTES
}
