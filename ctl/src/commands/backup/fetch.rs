//! `backup fetch`: finds a full backup, and downloads it to a file.
//!
//! `backup restore` and `backup verify` also use these functions. A *location* is the directory or bucket with the
//! backups, and a *manifest* describes one full backup. *Increments* are the log entries that were stored after a full
//! backup. The downloaded file does not include them.

use std::{io::Write, path::Path};

use conclave_backup::{Inventory, LIST_HINT, Location, Manifest, Name, named, read};
use conclave_offline::restore::Until;

use crate::{
    commands::snapshot::AtomicFile,
    failure::{Failure, code},
    print::{Progress, quote, warn},
};

/// Returns the manifest of the named backup or, without a name, of the newest full backup.
pub(super) async fn choose_backup(
    location: &Location,
    name: Option<&str>,
    allow_incomplete: bool,
) -> Result<Manifest, Failure> {
    if let Some(name) = name {
        return by_name(location, name).await;
    }
    // Plan a restore of the latest state, to find the cluster's backups. `confirm` fails if that restore would have to
    // leave out stored data, unless the user allows it.
    let inventory = Inventory::read_for_restore(location).await?;
    let selection = inventory.select(Until::End)?;
    selection.confirm(allow_incomplete)?.iter().for_each(warn);

    let newest = selection.history.newest();
    let increments_end = selection.base.end();
    if increments_end.index > newest.index {
        warn(format_args!(
            "this full backup ends at index {}; `backup restore` also applies the increments up to {increments_end}",
            newest.index
        ));
    }
    Ok(newest.clone())
}

/// Reads the manifest of a backup. `text` is the backup's name, or the name of one of its files.
pub(super) async fn by_name(location: &Location, text: &str) -> Result<Manifest, Failure> {
    let text = text.trim_end_matches(".json").trim_end_matches(".archive");
    let missing = || {
        Failure::new(code::ERROR, format!("{} holds no backup {}", location.display(), quote(text.as_bytes())))
            .hint(LIST_HINT)
    };
    let name = Name::parse(text).ok_or_else(missing)?;
    let manifest_or_damage = named(location, &name).await?.ok_or_else(missing)?;
    manifest_or_damage
        .map_err(|reason| Failure::new(code::ERROR, format!("{name} in {}: {reason}", location.display())))
}

/// Downloads a backup. The file gets its final name only once verified and synced.
pub(super) async fn fetch(location: &Location, manifest: &Manifest, file: &Path) -> Result<(), Failure> {
    let to_failure = |error| Failure::new(code::ERROR, format!("cannot write {}: {error}", file.display()));
    if file.symlink_metadata().is_ok() {
        return Err(Failure::new(code::ERROR, format!("{} exists", file.display())).hint("Choose another file name."));
    }

    let mut part = AtomicFile::begin(file)?;
    let mut progress = Progress::new();
    let total = manifest.archive.bytes;
    read(location, manifest, |bytes, remaining| {
        progress.show(total - remaining, remaining);
        part.file.write_all(bytes).map_err(to_failure)
    })
    .await?;
    part.finish()
}
