//! `backup restore`, and test restores into a temporary directory.
//!
//! A restore loads a full backup, and can then apply its *increments*: the stored log entries that follow it. The
//! `--to-*` flags give the *point* at which it stops. A *history* is the set of backups of one Raft log.
//!
//! | NAME | Point | Result |
//! |---|---|---|
//! | no | no | The latest stored state |
//! | no | yes | A backup before the point, with its increments up to the point |
//! | yes | no | That backup alone |
//! | yes | yes | That backup, with its increments up to the point |

use std::{fs::File, io::Write, path::Path};

use conclave_backup::{Base, Chains, Inventory, LIST_HINT, Location, Manifest, Selection, read_increments};
use conclave_node::datadir::{DataDirError, RestoreDir};
use conclave_offline::{
    inspect::StoppedMember,
    restore::{Increments, Restore, Until},
};
use conclave_storage::types::Revision;

use super::{
    fetch::{by_name, fetch},
    report,
    scratch::Scratch,
};
use crate::{
    cli::{Globals, NewMember, RestoreTarget},
    commands::restore,
    failure::{Failure, code},
    print::{Format, Progress, emit, warn},
};

/// The input of a restore.
pub(super) enum Input<'i> {
    SnapshotFile(&'i str),
    /// A backup, and the point up to which its increments apply.
    Backup(&'i Manifest, Option<Until>),
}

/// The backup that the user's arguments select.
pub(super) struct Choice {
    pub(super) backup: Manifest,
    /// The backup of the same history whose increments reach furthest. It is only for `warn_of_later_writes`, and
    /// `None` if a backup is restored alone.
    furthest: Option<Base>,
}

/// The arguments of `backup restore` that do not describe the location or the member.
#[derive(Clone, Copy)]
pub(super) struct Request<'r> {
    pub(super) name: Option<&'r str>,
    pub(super) target: &'r RestoreTarget,
    /// The command runs unattended, as in an init container, and does nothing if the directory already holds a member.
    pub(super) once: bool,
    pub(super) or_earlier: bool,
    pub(super) report: Option<&'r Path>,
}

/// Restores into a new data directory.
pub(super) async fn run(
    globals: &Globals,
    location: &Location,
    member: &NewMember,
    request: Request<'_>,
) -> Result<(), Failure> {
    let mut options = restore::member_options(member)?;
    let format = restore::report_format(globals)?;
    // Create the file first, so that a bad path cannot fail a restore that is complete.
    let report_file = request.report.map(report::create).transpose()?;

    let backup = match RestoreDir::may_begin(&options.data_dir) {
        Err(DataDirError::Occupied(_)) if request.once => {
            emit(format!("{} already holds a member; nothing was restored\n", options.data_dir.display()).as_bytes())?;
            None
        }
        Err(error) => return Err(restore::failure(&error.into())),
        Ok(()) => fill(&mut options, location, request, format).await?,
    };
    let Some(file) = report_file else { return Ok(()) };
    report::write(file, &options.data_dir, location, request, backup).await
}

/// Restores into the directory, and prints the result. Returns the backup, or `None` for a snapshot file.
async fn fill(
    options: &mut Restore,
    location: &Location,
    request: Request<'_>,
    format: Format,
) -> Result<Option<Manifest>, Failure> {
    let target = request.target;
    if let Some(snapshot) = &target.snapshot {
        let restore_dir = prepare(options, location, Input::SnapshotFile(snapshot)).await?;
        let restored = restore::with_progress(|show| options.run_in(restore_dir, show))?;
        return restore::report(format, snapshot, options, &restored).map(|()| None);
    }

    let (Choice { backup, furthest }, until) = match choose_earlier(location, request).await? {
        Some(earlier) => earlier,
        None => choose(location, request.name, target, request.once).await?,
    };
    let restore_dir = prepare(options, location, Input::Backup(&backup, until)).await?;
    let restored = restore::with_progress(|show| options.run_in(restore_dir, show))?;
    if let Some((revision, furthest)) = target.to_revision.zip(furthest) {
        warn_of_later_writes(revision, restored.origin.index.0, &furthest);
    }
    let origin = &restored.origin;
    if origin.began > origin.revision && !origin.bumps_to_clock {
        warn_of_reused_revisions(location, origin.began, origin.began.0.abs_diff(origin.revision.0)).await;
    }
    restore::report(format, &backup.name, options, &restored)?;
    Ok(Some(backup))
}

/// Returns the last stored state before the requested time, if the user accepts it and no increments reach that time.
async fn choose_earlier(location: &Location, request: Request<'_>) -> Result<Option<(Choice, Option<Until>)>, Failure> {
    let Some(time) = request.target.to_time.filter(|_| request.or_earlier) else { return Ok(None) };
    let until = Until::Time(time.timestamp_millis());
    let cluster = request.target.cluster_id.as_deref();
    let inventory = Inventory::read_for_restore(location).await?;
    if request.name.is_none() {
        inventory.check_origin(cluster, request.once)?;
    }

    let is_candidate = |Base { backup, .. }: &&Base| {
        backup.is_before(until)
            && cluster.is_none_or(|id| backup.cluster == id)
            && request.name.is_none_or(|name| backup.name == name)
    };
    let mut all = inventory.bases().filter(is_candidate);
    if all.any(|base| inventory.chains.increments_to_reach(&base.backup, until).is_ok()) {
        return Ok(None);
    }

    // The last state of each history, with the latest one at the end.
    let mut last_states: Vec<_> = (inventory.histories.iter())
        .filter_map(|history| {
            Some((history, history.bases.iter().filter(is_candidate).max_by_key(|base| base.end().index)?))
        })
        .collect();
    last_states.sort_by_key(|(_, base)| base.end().time);
    let Some((history, base)) = last_states.pop() else { return Ok(None) };
    let end = base.end();

    if request.name.is_none() {
        let rivals = last_states.iter().map(|(_, rival)| format!("a separate history that ends at {}", rival.end()));
        let later =
            inventory.catalog.damaged().rfind(|(name, _)| (end.time..=time).contains(&name.time_and_revision().0));
        let damaged = later.map(|(name, defect)| format!("the damaged backup {name} ({defect})"));
        let omissions = rivals.chain(damaged).collect();
        let selection = Selection { history, base, omissions, warnings: Vec::new() };
        selection.confirm(request.target.allow_incomplete)?.iter().for_each(warn);
    }
    warn(format_args!("no increments reach that time; restoring the last stored state before it, {end}"));
    let until = (end.index > base.backup.index).then_some(Until::Index(end.index));
    Ok(Some((Choice { backup: base.backup.clone(), furthest: None }, until)))
}

/// Returns the backup that the arguments select, and the point up to which its increments apply.
pub(super) async fn choose(
    location: &Location,
    name: Option<&str>,
    target: &RestoreTarget,
    unattended: bool,
) -> Result<(Choice, Option<Until>), Failure> {
    // A named backup is restored without increments, unless a point is given too.
    let default_point = if name.is_some() { None } else { Some(Until::End) };
    let until = requested_point(target).or(default_point);
    let choice = match name {
        Some(name) => choose_by_name(location, name, until).await?,
        None => choose_by_point(location, target, unattended).await?,
    };
    let backup = &choice.backup;
    if let Some(id) = target.cluster_id.as_ref().filter(|id| backup.cluster != **id) {
        let text = format!("{} is a backup of cluster {}, not {id}", backup.name, backup.cluster);
        return Err(Failure::new(code::ERROR, text));
    }
    Ok((choice, until))
}

/// Returns the point of the `--to-*` flag. The parser allows at most one of them.
pub(super) fn requested_point(target: &RestoreTarget) -> Option<Until> {
    let revision = target.to_revision.map(|revision| Until::Revision(Revision(revision)));
    let time = target.to_time.map(|time| Until::Time(time.timestamp_millis()));
    revision.or(time).or(target.to_index.map(Until::Index)).or(target.to_end.then_some(Until::End))
}

/// Chooses the backup for the requested point. An `unattended` restore fails if there are several clusters to choose
/// from, because no one would read a warning.
async fn choose_by_point(location: &Location, target: &RestoreTarget, unattended: bool) -> Result<Choice, Failure> {
    let cluster = target.cluster_id.as_deref();
    let inventory = Inventory::read_for_restore(location).await?;
    inventory.check_origin(cluster, unattended)?;

    let selection = inventory.select_in(cluster, requested_point(target).unwrap_or(Until::End))?;
    // Fails if the restore would omit data, unless the user has allowed that.
    let warnings = selection.confirm(target.allow_incomplete)?;
    warnings.iter().for_each(warn);
    Ok(Choice { backup: selection.base.backup.clone(), furthest: Some(selection.history.furthest().clone()) })
}

async fn choose_by_name(location: &Location, name: &str, until: Option<Until>) -> Result<Choice, Failure> {
    let backup = by_name(location, name).await?;
    let Some(until) = until else { return Ok(Choice { backup, furthest: None }) };

    // A stored manifest can name a chain of increments that belongs to another history. The inventory's copy of the
    // manifest does not, so use that copy.
    let inventory = Inventory::read(location).await?;
    let choice = inventory.histories.iter().find_map(|history| {
        let base = history.bases.iter().find(|base| base.backup.name == backup.name && backup.is_before(until))?;
        Some(Choice { backup: base.backup.clone(), furthest: Some(history.furthest().clone()) })
    });
    choice.ok_or_else(|| {
        Failure::new(code::ERROR, format!("{} is not early enough for the requested point", backup.name))
            .hint(LIST_HINT)
    })
}

/// Warns if a restore to `revision`, which ended at `index`, leaves out writes that created no revision. The user may
/// expect the revision to include them.
fn warn_of_later_writes(revision: i64, index: u64, furthest: &Base) {
    let end = furthest.end();
    let later_entries = end.index.saturating_sub(index);
    let later_revisions = end.revision.abs_diff(revision);
    // An entry creates at most one revision, so the surplus entries created none.
    let without_revision = later_entries.saturating_sub(later_revisions);
    if without_revision > 0 {
        warn(format_args!(
            "leaving out {without_revision} later log entries that created no revision, such as changes to znodes or \
             users; restore everything with {}",
            furthest.backup.restore_arguments(Until::Index(end.index))
        ));
    }
}

/// Warns if a stored backup has already reached `first`, the restored cluster's initial revision. This happens when a
/// backup is restored twice with a fixed `bump`, which is explicit or due to the level of the data.
///
/// The bump is not raised automatically. Members are restored one by one, and must all get the same revision even if
/// the location changes meanwhile.
async fn warn_of_reused_revisions(location: &Location, first: Revision, bump: u64) {
    // A restore by name also works with credentials that may not list the location.
    let Ok(inventory) = Inventory::read(location).await else { return };
    let Some(highest) = inventory.bases().max_by_key(|base| base.end().revision) else { return };
    let reached = highest.end().revision;
    if reached < first.0 {
        return;
    }

    // That cluster may have written more after its last backup, so leave a margin of another `bump`.
    let bump_to_reach = bump.saturating_add(reached.abs_diff(first.0));
    warn(format_args!(
        "the restored cluster starts at revision {first}, but cluster {} has already reached {reached}; if they have \
         the same clients, restore all members again with --bump-revision={} so that no revision is reused",
        highest.backup.cluster,
        bump_to_reach.saturating_add(bump)
    ));
}

/// Claims the data directory, downloads the input into it, and points `options` at those files.
pub(super) async fn prepare(
    options: &mut Restore,
    location: &Location,
    input: Input<'_>,
) -> Result<RestoreDir, Failure> {
    let restore_dir = RestoreDir::begin(&options.data_dir).map_err(|error| restore::failure(&error.into()))?;
    match download(options, &restore_dir, location, input).await {
        Ok(()) => Ok(restore_dir),
        Err(failure) => {
            restore_dir.abandon();
            Err(failure)
        }
    }
}

async fn download(
    options: &mut Restore,
    restore_dir: &RestoreDir,
    location: &Location,
    input: Input<'_>,
) -> Result<(), Failure> {
    let dir = restore_dir.create_download_dir().map_err(|error| restore::failure(&error.into()))?;
    options.file = dir.join("snapshot");
    match input {
        Input::SnapshotFile(name) => location.download_snapshot(name, &options.file).await?,
        Input::Backup(backup, until) => {
            // Fails if the backup is encrypted and no key was given, or the reverse.
            location.may_read(backup)?;
            // A backup without a chain of increments is its own end, so `Until::End` needs no download.
            if let Some(until) = until
                && (until != Until::End || backup.chain.is_some())
            {
                let increments = options.increments.insert(Increments { file: dir.join("increments"), until });
                download_increments(location, backup, increments).await?;
            }
            fetch(location, backup, &options.file).await?;
        }
    }
    Ok(())
}

async fn download_increments(location: &Location, backup: &Manifest, destination: &Increments) -> Result<(), Failure> {
    let chains = Chains::list(location).await?;
    let increments = chains.increments_to_reach(backup, destination.until)?;
    let cannot_write =
        |error| Failure::new(code::ERROR, format!("cannot write {}: {error}", destination.file.display()));
    let mut file = File::create_new(&destination.file).map_err(cannot_write)?;

    let mut progress = Progress::new();
    let mut done = 0;
    read_increments(location, backup, increments, |bytes| {
        done += 1;
        progress.report(|| format!("{done} of {} increments", increments.len()));
        file.write_all(bytes).map_err(cannot_write)
    })
    .await
}

/// Restores a backup and its increments under `within`, reads the result and returns a summary.
pub(super) async fn test_restore(location: &Location, backup: &Manifest, within: &Path) -> Result<String, Failure> {
    let failed = |error: &dyn std::fmt::Display| Failure::new(code::ERROR, format!("in {}: {error}", within.display()));
    let scratch = Scratch::create(within)?;
    let mut options = scratch.options();
    let restore_dir = prepare(&mut options, location, Input::Backup(backup, Some(Until::End))).await?;

    let _progress = Progress::begin("testing the restore");
    // A backup schedule may be storing increments on this runtime, so the restore must not block it.
    let done = tokio::task::spawn_blocking(move || -> Result<_, Box<dyn std::error::Error + Send + Sync>> {
        let origin = options.run_in(restore_dir, &mut |_, _, _| {})?.origin;
        let stopped = StoppedMember::open(&options.data_dir)?;
        // Check that the log can be read, too.
        stopped.log()?;
        let census = stopped.state(&options.data_dir)?.census();
        Ok(format!("revision {}, {} keys, {}, index {}", origin.began, census.keys, census.counts(), origin.index))
    });
    let contents = done.await.expect("the task neither panics nor is aborted").map_err(|error| failed(&error))?;
    Ok(format!("{} passed a test restore: {contents}", backup.name))
}
