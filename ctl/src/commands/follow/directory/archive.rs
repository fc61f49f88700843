//! Keeps a private copy of files that the cluster may be unable to supply again. Each archive replaces the last.

use std::{
    ffi::OsStr,
    io::{self, BufWriter, Read},
    os::unix::ffi::OsStrExt,
};

use rustix::fs::{OFlags, renameat};

use super::{
    Directory,
    paths::{failed, open_file, open_parent, sync_directory},
    state_directory::STAGED_PREFIX,
};
use crate::{
    commands::follow::ledger::open_private,
    print::{quote, warn},
};

const ARCHIVE: &str = "removed.tar";

impl Directory {
    /// Returns once the copies would survive a power failure.
    pub(super) fn archive(&self, names: &[&[u8]]) -> io::Result<()> {
        let (state, staged) = (&self.state.file, format!("{STAGED_PREFIX}archive"));
        let mut archive =
            tar::Builder::new(BufWriter::new(open_private(state, &staged, OFlags::WRONLY | OFlags::EXCL)?));
        for name in names {
            let opened = open_parent(&self.root, name).and_then(|parent| open_file(&parent, name));
            let mut file = opened.map_err(|errno| failed("read", name, errno))?;
            let mut content = Vec::new();
            file.read_to_end(&mut content)?;

            let mut header = tar::Header::new_gnu();
            header.set_metadata(&file.metadata()?);
            header.set_size(content.len() as u64);
            archive.append_data(&mut header, OsStr::from_bytes(name), &content[..])?;
        }
        archive.into_inner()?.into_inner()?.sync_all()?;
        renameat(state, &staged, state, ARCHIVE)?;
        sync_directory(state)?;

        warn(format_args!(
            "removing files that the cluster may be unable to supply again, as after an empty prefix or under another \
             cluster ID; {} has their copies",
            quote(self.state.path.join(ARCHIVE).as_os_str().as_bytes())
        ));
        Ok(())
    }
}
