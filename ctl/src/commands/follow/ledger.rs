//! Remembers across restarts which files and directories belong to `follow`.
//!
//! The ledger is a file of records that each end in a zero byte: `=PREFIX` names the prefix, `+NAME` *claims* a name,
//! and `-NAME` releases it. A directory's name ends in `/`. `@CLUSTER REVISION` gives the [`Origin`] of the files, and `@`
//! alone says that it is unknown. Other records are ignored, as `@` is by 0.7.0. Records are appended, so one change costs
//! the same in any directory.
//!
//! A name is claimed before its file appears, and released after that is gone. A kill or a power failure can therefore
//! leave a claim without a file, but never a file without a claim.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Read, Write},
};

use bytes::Bytes;
use rustix::fs::{Mode, OFlags, openat, renameat};

use super::wanted::check_name;
use crate::print::quote;

/// The claim for the directory itself.
pub(super) const ROOT: &[u8] = b"/";
const FILE: &str = "ledger";
const NEW_FILE: &str = "ledger.new";
/// The file is rewritten when it has this many records more than twice its claims.
const SPARE_RECORDS: usize = 1_000;

/// The state of the cluster from which files were written.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) cluster_id: u64,
    pub(super) revision: i64,
}

impl Origin {
    fn parse(text: &[u8]) -> Option<Self> {
        let (cluster_id, revision) = str::from_utf8(text).ok()?.split_once(' ')?;
        Some(Self { cluster_id: cluster_id.parse().ok()?, revision: revision.parse().ok()? })
    }

    fn text(origin: Option<Self>) -> String {
        origin.map(|Self { cluster_id, revision }| format!("{cluster_id} {revision}")).unwrap_or_default()
    }
}

pub(super) struct Ledger {
    file: File,
    records: usize,
    prefix: Bytes,
    pub(super) claims: BTreeSet<Bytes>,
    /// `None` after an empty prefix, and in a ledger of 0.7.0.
    pub(super) origin: Option<Origin>,
}

/// Opens or creates a private file in `directory`.
pub(super) fn open_private(directory: &File, name: &str, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(directory, name, flags, Mode::RUSR | Mode::WUSR)?.into())
}

impl Ledger {
    pub(super) fn open(state: &File, prefix: &Bytes) -> io::Result<Self> {
        let mut file = open_private(state, FILE, OFlags::RDWR | OFlags::APPEND)?;
        let mut text = Vec::new();
        file.read_to_end(&mut text)?;
        // A kill or a full disk may have cut off the last record, and a power failure may leave zeros.
        text.truncate(text.iter().rposition(|byte| *byte == 0).map_or(0, |last| last + 1));
        file.set_len(text.len() as u64)?;

        let mut ledger = Self { file, records: 0, prefix: Bytes::new(), claims: BTreeSet::new(), origin: None };
        for record in text.split(|byte| *byte == 0) {
            ledger.replay(record);
        }
        if ledger.prefix != *prefix {
            if ledger.claims.iter().any(|name| !name.ends_with(b"/")) {
                let other = quote(&ledger.prefix);
                return Err(io::Error::other(format!("it has the files of the prefix {other}; use another directory")));
            }
            ledger.append(b'=', [&prefix[..]])?;
        }
        Ok(ledger)
    }

    fn replay(&mut self, record: &[u8]) {
        self.records += 1;
        match record {
            [b'=', prefix @ ..] => self.prefix = Bytes::copy_from_slice(prefix),
            // Even a damaged ledger must not lead out of the directory.
            [b'+', name @ ..] if name == ROOT || check_name(name.strip_suffix(b"/").unwrap_or(name)).is_ok() => {
                self.claims.insert(Bytes::copy_from_slice(name));
            }
            [b'-', name @ ..] => drop(self.claims.remove(name)),
            [b'@', origin @ ..] => self.origin = Origin::parse(origin),
            _ => {}
        }
    }

    /// Returns once the claims would survive a power failure.
    pub(super) fn claim<'a>(&mut self, names: impl IntoIterator<Item = &'a [u8]>) -> io::Result<()> {
        let new: Vec<_> = names.into_iter().filter(|name| !self.claims.contains(*name)).collect();
        if new.is_empty() {
            return Ok(());
        }
        self.append(b'+', new)?;
        self.file.sync_data()
    }

    pub(super) fn release<'a>(&mut self, names: impl IntoIterator<Item = &'a [u8]>) -> io::Result<()> {
        let claimed: Vec<_> = names.into_iter().filter(|name| self.claims.contains(*name)).collect();
        self.append(b'-', claimed)
    }

    /// With `is_durable`, returns once the change would survive a power failure.
    pub(super) fn set_origin(&mut self, origin: Option<Origin>, is_durable: bool) -> io::Result<()> {
        if origin == self.origin {
            return Ok(());
        }
        self.append(b'@', [Origin::text(origin).as_bytes()])?;
        if is_durable { self.file.sync_data() } else { Ok(()) }
    }

    fn append<'a>(&mut self, kind: u8, names: impl IntoIterator<Item = &'a [u8]>) -> io::Result<()> {
        let text = encode(kind, names);
        self.file.write_all(&text)?;
        text.split(|byte| *byte == 0).filter(|record| !record.is_empty()).for_each(|record| self.replay(record));
        Ok(())
    }

    /// Rewrites the file if most of its records are obsolete.
    pub(super) fn compact(&mut self, state: &File) -> io::Result<()> {
        if self.records < 2 * self.claims.len() + SPARE_RECORDS {
            return Ok(());
        }
        let mut file = open_private(state, NEW_FILE, OFlags::WRONLY | OFlags::APPEND | OFlags::TRUNC)?;
        file.write_all(&encode(b'=', [&self.prefix[..]]))?;
        file.write_all(&encode(b'@', [Origin::text(self.origin).as_bytes()]))?;
        file.write_all(&encode(b'+', self.claims.iter().map(|name| &name[..])))?;
        file.sync_data()?;
        renameat(state, NEW_FILE, state, FILE)?;
        (self.file, self.records) = (file, self.claims.len());
        state.sync_all()
    }
}

pub(super) fn encode<'a>(kind: u8, names: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    names.into_iter().flat_map(|name| [&[kind], name, &[0]].concat()).collect()
}
