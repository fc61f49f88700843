//! The files that the keys of a prefix ask for. A file's *name* is its key without the prefix.
//!
//! Which keys become files depends only on the current keys, never on the order in which they were written.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use bytes::Bytes;
use conclave_client::CacheUpdate;

use super::{directory::STATE_DIRECTORIES, ledger::Origin};
use crate::print::{quote, warn};

/// The limit of Linux's file systems.
const MAX_COMPONENT_BYTES: usize = 255;
/// Half of Linux's limit for a path, which leaves the rest for the directory.
const MAX_NAME_BYTES: usize = 2_048;

/// The files to bring up to date.
#[derive(Default)]
pub(super) struct Batch {
    /// The content for each name, or `None` if there must be no such file.
    pub(super) files: BTreeMap<Bytes, Option<Bytes>>,
    /// Whether `files` has all names, so that every other file must go.
    pub(super) is_complete: bool,
    /// The names that need a directory where another key is a file, with the reason to report.
    pub(super) shadowed: BTreeMap<Bytes, String>,
    pub(super) origin: Origin,
    /// The prefix has had a key at every revision since this one.
    in_use_since: i64,
}

impl Batch {
    /// Whether the keys have developed from those at `earlier`, without an empty prefix in between. Otherwise, the files
    /// of that time may be the only copy of their keys.
    pub(super) fn continues(&self, earlier: Origin) -> bool {
        earlier.cluster_id == self.origin.cluster_id
            && (self.in_use_since..=self.origin.revision).contains(&earlier.revision)
    }
}

#[derive(Default)]
pub(super) struct Wanted {
    prefix: Bytes,
    has_files: bool,
    values: BTreeMap<Bytes, Bytes>,
    /// The names that no file can have. They have been reported, and are not in `values`.
    invalid: BTreeSet<Bytes>,
    /// The names to put into the next batch, or `None` for all.
    marked: Option<BTreeSet<Bytes>>,
    has_changed: bool,
    /// The lowest create revision that a key has had since the prefix was last read completely.
    oldest_creation: i64,
    cluster_id: u64,
    /// 0 until the first update.
    pub(super) revision: i64,
}

impl Wanted {
    pub(super) fn new(prefix: Bytes, has_files: bool) -> Self {
        Self { prefix, has_files, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Returns whether a usable key has changed.
    pub(super) fn update(&mut self, update: CacheUpdate) -> bool {
        let entries = update.entries.into_iter().map(|(key, value)| (key.slice(self.prefix.len()..), value));
        let mut entries: BTreeMap<_, _> = entries.collect();
        if update.is_complete {
            for name in self.values.keys().chain(&self.invalid) {
                entries.entry(name.clone()).or_insert(None);
            }
        }

        let mut has_changed = false;
        for (name, value) in entries {
            match check_name(&name).err().filter(|_| self.has_files) {
                None => has_changed |= self.set(&name, value),
                Some(_) if value.is_none() => drop(self.invalid.remove(&name)),
                Some(reason) => {
                    if self.invalid.insert(Bytes::copy_from_slice(&name)) {
                        report_skipped(&self.prefix, &name, reason);
                    }
                }
            }
        }

        let known = if update.is_complete { i64::MAX } else { self.oldest_creation };
        self.oldest_creation = known.min(update.oldest_creation);
        (self.cluster_id, self.revision) = (update.cluster_id, update.revision);
        self.has_changed |= has_changed;
        has_changed
    }

    /// Returns whether the value has changed.
    fn set(&mut self, name: &[u8], value: Option<Bytes>) -> bool {
        // A clone would keep the whole response in memory.
        let name = Bytes::copy_from_slice(name);
        let former = match &value {
            Some(value) => self.values.insert(name.clone(), value.clone()),
            None => self.values.remove(&name),
        };
        if former == value {
            return false;
        }

        let Some(marked) = &mut self.marked else { return true };
        if former.is_some() != value.is_some() {
            // This key begins or ceases to shadow those below it. `0` follows `/` in ASCII.
            let [first, end] = [b"/", b"0"].map(|last| Bytes::from([&name[..], last].concat()));
            marked.extend(self.values.range(first..end).map(|(below, _)| below.clone()));
        }
        marked.insert(name);
        true
    }

    pub(super) fn mark_all(&mut self) {
        self.marked = None;
    }

    /// Returns whether a key has changed since the previous call.
    pub(super) fn take_has_changed(&mut self) -> bool {
        mem::take(&mut self.has_changed)
    }

    pub(super) fn take_batch(&mut self) -> Batch {
        let marked = self.marked.replace(BTreeSet::new());
        let mut batch = Batch {
            is_complete: marked.is_none(),
            origin: Origin { cluster_id: self.cluster_id, revision: self.revision },
            in_use_since: if self.is_empty() { i64::MAX } else { self.oldest_creation },
            ..Batch::default()
        };
        for name in marked.unwrap_or_else(|| self.values.keys().cloned().collect()) {
            let file_above = parents(&name).find(|parent| self.values.contains_key(*parent));
            let value = self.values.get(&name);
            if let (Some(file), Some(_)) = (file_above, value) {
                batch.shadowed.insert(name.clone(), format!("{} is a file, so it cannot be a directory", quote(file)));
            }
            batch.files.insert(name.clone(), value.filter(|_| file_above.is_none()).cloned());
        }
        batch
    }
}

/// Returns `a` and `a/b` for `a/b/c`.
pub(super) fn parents(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    (0..name.len()).filter(|end| name[*end] == b'/').map(|end| &name[..end])
}

/// Fails unless `name` is a path below the directory, and the only spelling of that path.
pub(super) fn check_name(name: &[u8]) -> Result<(), &'static str> {
    name.split(|byte| *byte == b'/').try_for_each(|component| match component {
        b"" => Err("a part of its name is empty"),
        b"." | b".." => Err("a part of its name is . or .."),
        _ if STATE_DIRECTORIES.iter().any(|own| component == own.as_bytes()) => {
            Err("`follow` needs that name for itself")
        }
        _ if component.contains(&0) => Err("its name has a zero byte"),
        _ if component.len() > MAX_COMPONENT_BYTES || name.len() > MAX_NAME_BYTES => Err("its name is too long"),
        _ => Ok(()),
    })
}

pub(super) fn report_skipped(prefix: &[u8], name: &[u8], reason: &str) {
    warn(format_args!("skipped the key {}: {reason}", quote(&[prefix, name].concat())));
}
