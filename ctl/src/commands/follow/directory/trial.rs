//! Takes back a batch that has not passed `--check`, also after a kill or a power failure.
//!
//! A *trial* lasts from before the batch's first change until it is accepted or undone. Meanwhile, each previous file has a
//! second link in the state directory, and a *journal* has records like the ledger's: `-NAME` for each of those files in the
//! order of their links, and `+NAME` for each new one.
//!
//! The journal appears after the links, and goes before them. An interrupted undo can be repeated.

use std::{
    collections::BTreeSet,
    io::{self, Read, Write},
};

use rustix::{
    fs::{AtFlags, OFlags, linkat, renameat, statat, unlinkat},
    io::Errno,
};

use super::{
    Directory, Found,
    paths::{failed, last_component, open_file, open_parent, sync_directory, sync_parents},
    state_directory::STAGED_PREFIX,
};
use crate::commands::follow::{
    ledger::{encode, open_private},
    wanted::check_name,
};

fn journal_name() -> String {
    format!("{STAGED_PREFIX}journal")
}

fn link_name(number: usize) -> String {
    format!("{STAGED_PREFIX}previous-{number}")
}

impl Directory {
    /// `previous` are the files that the batch will replace or remove, and `new` are those that it will create.
    pub(super) fn begin_trial(&self, previous: &[&[u8]], new: &[&[u8]]) -> io::Result<()> {
        let state = &self.state.file;
        for (number, name) in previous.iter().enumerate() {
            open_parent(&self.root, name)
                .and_then(|parent| linkat(parent, last_component(name), state, link_name(number), AtFlags::empty()))
                .map_err(|errno| failed("make the hard link that --check needs to", name, errno))?;
        }

        let unfinished = format!("{STAGED_PREFIX}new-journal");
        let mut journal = open_private(state, &unfinished, OFlags::WRONLY | OFlags::EXCL)?;
        journal.write_all(&[encode(b'-', previous.iter().copied()), encode(b'+', new.iter().copied())].concat())?;
        journal.sync_all()?;
        renameat(state, &unfinished, state, journal_name())?;
        sync_directory(state)
    }

    /// Keeps the files of the last batch.
    pub(in crate::commands::follow) fn accept(&mut self) -> io::Result<()> {
        self.is_settled = true;
        self.end_trial()
    }

    /// Puts the previous files back, if a trial has begun.
    pub(in crate::commands::follow) fn undo(&mut self) -> io::Result<()> {
        let mut journal = Vec::new();
        match open_file(&self.state.file, journal_name().as_bytes()) {
            Err(Errno::NOENT) => return self.state.remove_staged(),
            file => file?.read_to_end(&mut journal)?,
        };
        let names = |kind: u8| journal.split(|byte| *byte == 0).filter_map(move |record| record.strip_prefix(&[kind]));

        let new: BTreeSet<_> = names(b'+').flat_map(|name| self.claims_on_path(name)).collect();
        self.remove(&new)?;
        // Even a damaged journal must not lead out of the directory.
        for (number, name) in names(b'-').enumerate().filter(|(_, name)| check_name(name).is_ok()) {
            self.put_back(&link_name(number), name)?;
        }
        sync_parents(&self.root, names(b'-').filter(|name| self.ledger.claims.contains(*name)))?;
        self.end_trial()
    }

    fn put_back(&mut self, link: &str, name: &[u8]) -> io::Result<()> {
        let is_back = statat(&self.state.file, link, AtFlags::SYMLINK_NOFOLLOW).err() == Some(Errno::NOENT);
        let is_new = match self.look(name)? {
            Found::Own(..) if !is_back => false,
            Found::Vacant if !is_back => true,
            _ => return Ok(()),
        };
        self.ledger.claim([name])?;
        self.put_in_place(link, name, is_new).map_err(|error| failed("put back", name, error))
    }

    /// Removes the journal, and all staged files.
    pub(super) fn end_trial(&self) -> io::Result<()> {
        match unlinkat(&self.state.file, journal_name(), AtFlags::empty()) {
            Ok(()) => sync_directory(&self.state.file)?,
            Err(Errno::NOENT) => {}
            Err(errno) => return Err(errno.into()),
        }
        self.state.remove_staged()
    }
}
