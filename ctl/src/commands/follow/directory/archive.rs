//! Keeps a private copy of files that the cluster may be unable to supply again.
//!
//! There is one archive, with the newest entries first. A later mistake must not push out the copies of an earlier one, so
//! an entry stays until its name has a file again, or newer entries leave it no room.

use std::{
    ffi::OsStr,
    fs::File,
    io::{self, BufReader, BufWriter, Read},
    os::unix::ffi::OsStrExt,
};

use rustix::{
    fs::{OFlags, renameat},
    io::Errno,
};

use super::{
    Directory,
    paths::{failed, open_file, open_parent, sync_directory},
    state_directory::STAGED_PREFIX,
};
use crate::{
    commands::follow::{ledger::open_private, wanted::check_name},
    print::{quote, warn},
};

const ARCHIVE: &str = "removed.tar";
/// How much of the last archive may pass into the next.
const MAX_EARLIER_BYTES: u64 = 64 << 20;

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
        self.append_earlier(&mut archive)?;
        archive.into_inner()?.into_inner()?.sync_all()?;
        renameat(state, &staged, state, ARCHIVE)?;
        sync_directory(state)?;

        warn(format_args!(
            "removing or replacing files that the cluster may be unable to supply again, as after an empty prefix or under another \
             cluster ID; {} has their copies",
            quote(self.state.path.join(ARCHIVE).as_os_str().as_bytes())
        ));
        Ok(())
    }

    /// Copies those entries of the last archive whose names are not claimed. The names of the new entries still are.
    fn append_earlier(&self, archive: &mut tar::Builder<BufWriter<File>>) -> io::Result<()> {
        let mut earlier = match open_file(&self.state.file, ARCHIVE.as_bytes()) {
            Err(Errno::NOENT) => return Ok(()),
            file => tar::Archive::new(BufReader::new(file?).take(MAX_EARLIER_BYTES)),
        };
        // The limit ends the entries, and so does damage, which must not stop all updates.
        for mut entry in earlier.entries()?.map_while(Result::ok) {
            let mut content = Vec::new();
            let is_whole = entry.read_to_end(&mut content).is_ok_and(|length| length as u64 == entry.size());
            let name = entry.path_bytes();
            if is_whole && check_name(&name).is_ok() && !self.ledger.claims.contains(&name[..]) {
                archive.append_data(&mut entry.header().clone(), OsStr::from_bytes(&name), &content[..])?;
            }
        }
        Ok(())
    }
}
