//! `backup restore`, and test restores into a temporary directory.

use std::{
    fs::{self, OpenOptions},
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use conclave_node::{
    datadir::{DataDirError, RestoreDir},
    startup::InitialMember,
};
use conclave_offline::{
    inspect::StoppedMember,
    restore::{Increments, Restore, Until},
};
use conclave_storage::{engine::Family, types::Revision};

use super::{
    backup::{by_name, fetch},
    restore,
};
use crate::{
    backup::{Chains, Inventory, LIST_HINT, Location, Manifest, read_increments},
    cli::{Globals, NewMember, RestoreTarget},
    failure::{Failure, code},
    print::{Progress, emit},
};

/// Temporary downloads next to a data directory, fully verified before use and deleted on drop.
struct Fetched {
    snapshot: PathBuf,
    increments: Option<Increments>,
}

impl Fetched {
    async fn download(
        dir: &Path,
        location: &Location,
        backup: &Manifest,
        until: Option<Until>,
    ) -> Result<Self, Failure> {
        let named = |end| PathBuf::from(format!("{}.{end}", dir.components().as_path().display()));
        let mut fetched = Self { snapshot: named("restoring"), increments: None };
        // Remove leftovers of a killed attempt.
        let _ = (fs::remove_file(&fetched.snapshot), fs::remove_file(named("increments")));
        location.may_read(backup)?;
        if let Some(until) = until.filter(|until| *until != Until::End || backup.chain.is_some()) {
            let chains = Chains::list(location).await?;
            let wanted = chains.leading(backup, until)?;
            let file = &fetched.increments.insert(Increments { file: named("increments"), until }).file;
            let to_failure = |error| Failure::new(code::ERROR, format!("cannot write {}: {error}", file.display()));
            let mut out = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file).map_err(to_failure)?;
            let (mut progress, mut done) = (Progress::new(), 0);
            let read = read_increments(location, backup, wanted, |bytes| {
                done += 1;
                progress.report(|| format!("{done} of {} increments", wanted.len()));
                out.write_all(bytes).map_err(to_failure)
            })
            .await;
            progress.end();
            read?;
        }
        fetch(location, backup, &fetched.snapshot).await?;
        Ok(fetched)
    }
}

impl Drop for Fetched {
    fn drop(&mut self) {
        let _ = (fs::remove_file(&self.snapshot), self.increments.as_ref().map(|all| fs::remove_file(&all.file)));
    }
}

pub(super) async fn run(
    globals: &Globals,
    location: &Location,
    (name, target): (Option<&str>, &RestoreTarget),
    member: &NewMember,
    once: bool,
) -> Result<(), Failure> {
    let work = restore::work(member)?;
    match RestoreDir::may_begin(&work.data_dir) {
        Err(DataDirError::Occupied(_)) if once => {
            return emit(
                format!("{} already holds a member; nothing was restored\n", work.data_dir.display()).as_bytes(),
            );
        }
        Err(error) => return Err(restore::failure(&error.into())),
        Ok(()) => {}
    }
    if let Some(snapshot) = &target.snapshot {
        let snapshot_meta = PathBuf::from(format!("{}.restoring", work.data_dir.components().as_path().display()));
        let fetched = Fetched { snapshot: snapshot_meta, increments: None };
        location.download_snapshot(snapshot, &fetched.snapshot).await?;
        return restore::make(globals, &Restore { file: fetched.snapshot.clone(), ..work }, None);
    }
    let cluster = target.cluster_id.as_deref();
    let until = target.to_revision.map(|revision| Until::Revision(Revision(revision)));
    let until = until.or(target.to_time.map(|time| Until::Time(time.timestamp_millis())));
    let backup = match (name, until) {
        (Some(name), None) => by_name(location, name).await?,
        (Some(name), Some(until)) => named_base(location, name, until).await?,
        (None, _) => {
            let inventory = Inventory::read(location).await?;
            inventory.check_origin(cluster, once)?;
            let selection = inventory.select_in(cluster, until.unwrap_or(Until::End))?;
            selection.confirm(target.allow_incomplete)?;
            selection.base.backup.clone()
        }
    };
    if let Some(id) = cluster.filter(|id| backup.cluster != *id) {
        return Err(Failure::new(
            code::ERROR,
            format!("{} is a backup of cluster {}, not {id}", backup.name, backup.cluster),
        ));
    }
    let fetched =
        Fetched::download(&work.data_dir, location, &backup, until.or(name.is_none().then_some(Until::End))).await?;
    restore::make(
        globals,
        &Restore { file: fetched.snapshot.clone(), increments: fetched.increments.clone(), ..work },
        None,
    )
}

/// The named backup as the inventory has it, that is, without a chain that belongs to another history.
async fn named_base(location: &Location, name: &str, until: Until) -> Result<Manifest, Failure> {
    let (name, inventory) = (by_name(location, name).await?.name, Inventory::read(location).await?);
    let base = inventory.bases().find(|base| base.backup.name == name && base.backup.is_before(until));
    base.map(|base| base.backup.clone()).ok_or_else(|| {
        Failure::new(code::ERROR, format!("{name} is not early enough for the requested point")).hint(LIST_HINT)
    })
}

/// Restores a backup and its increments under `within`, reads the result and returns a summary.
pub(super) async fn test_restore(location: &Location, backup: &Manifest, within: &Path) -> Result<String, Failure> {
    let failed = |error: &dyn std::fmt::Display| Failure::new(code::ERROR, format!("in {}: {error}", within.display()));
    let dir = tempfile::tempdir_in(within).map_err(|error| failed(&error))?;
    let (data_dir, name) = (dir.path().join("data"), "trial".to_owned());
    let fetched = Fetched::download(&data_dir, location, backup, Some(Until::End)).await?;
    let work = Restore {
        file: fetched.snapshot.clone(),
        increments: fetched.increments.clone(),
        data_dir: data_dir.clone(),
        initial: vec![InitialMember { name: name.clone(), peer_urls: vec!["http://localhost:2380".to_owned()] }],
        name,
        ..Restore::default()
    };
    // Use a blocking thread, so that increments are still stored meanwhile.
    let done = tokio::task::spawn_blocking(move || -> Result<_, Box<dyn std::error::Error + Send + Sync>> {
        let revision = work.run(&mut |_, _, _| {})?.origin.began;
        let (stopped, mut keys) = (StoppedMember::open(&data_dir)?, 0_u64);
        stopped.log()?;
        stopped.state(&data_dir)?.records(Family::Cur, &mut |_, _| {
            keys += 1;
            true
        });
        Ok((revision, keys))
    });
    let (revision, keys) =
        done.await.expect("the task neither panics nor is aborted").map_err(|error| failed(&error))?;
    Ok(format!("{} passed a test restore: revision {revision}, {keys} keys", backup.name))
}
