//! `copy-self`: lets an init container hand this program to its Pod. The image has no `cp`.

use std::{
    fs::{File, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::Path,
};

use tempfile::NamedTempFile;

use crate::failure::{Failure, code};

pub(super) fn run(directory: &Path) -> Result<(), Failure> {
    copy_into(directory).map_err(|error| {
        Failure::new(code::ERROR, format!("cannot copy conclavectl into {}: {error}", directory.display()))
    })
}

/// Renames a complete copy into place, because an earlier one may be running.
fn copy_into(directory: &Path) -> io::Result<()> {
    let mut copy = NamedTempFile::new_in(directory)?;
    io::copy(&mut File::open("/proc/self/exe")?, copy.as_file_mut())?;
    // The application's container may have another user.
    copy.as_file().set_permissions(Permissions::from_mode(0o755))?;
    copy.persist(directory.join("conclavectl"))?;
    Ok(())
}
