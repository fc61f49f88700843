//! `backup run`: takes scheduled backups in one supervised process.
//!
//! Timestamped logs go to standard error, and completed backups to standard output. For monitoring, use the exit code
//! and `--status-file`.
//!
//! One loop takes full backups. With `--increments-every`, a second one *ships* increments: it stores the log entries
//! since the previous increment. An unbroken series of increments is a *chain*, and restoring it needs a full backup as
//! its *base*. So a full backup is taken at once when a new chain starts or the base is lost.

use std::{cell::RefCell, fs, ops::RangeInclusive, path::Path, time::Duration};

use chrono::{DateTime, SecondsFormat, Utc};
use conclave_backup::{
    BackupMetrics, Increment, Inventory, Location, Manifest, Name, Progress, Rules, Scope, check_key, due, named,
    pause, sweep,
};
use tokio::sync::watch;

use super::{
    create::{CompletedBackup, Stop, create},
    prune::plan_prune,
    restore::test_restore,
    resume::resume_point,
    ship::Shipper,
};
use crate::{
    arguments::serializable,
    cli::{Schedule, SnapshotArgs},
    failure::{Failure, code},
    invocation::Invocation,
    print::notices::{announce, notice, write_in_background},
};

/// Maximum sleep, so that a clock change or suspend is noticed.
const MAX_SLEEP: Duration = Duration::from_secs(30);
/// The shortest `--every`, which still gives backups distinct start times.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// The allowed values of `--increments-every`.
const INCREMENT_INTERVALS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(300);

/// Other users must be able to read the status file, regardless of the backup umask.
const STATUS_FILE_MODE: u32 = 0o644;

fn log(text: &str) {
    notice(format_args!("{} {text}", format_time(Utc::now())));
}

/// Formats a failure on one line.
fn one_line(failure: &Failure) -> String {
    failure.to_string().trim_end().replace('\n', "  ")
}

/// State shared by the concurrent backup and increment loops. Both run in one task, so they interleave only at an
/// `await`.
///
/// The increment loop can request a full backup in two ways, and both wake `wait_until_due`:
///
/// - `ship` puts a new ID in `chain`.
/// - `detect_lost_base` clears `base` and sets `base_lost`. The backup loop resets that flag when it starts a backup,
///   so that a failed backup is not repeated at once. `record_backup` resets it again, because the old base may have
///   been lost while the new one was being stored.
struct Runner<'r> {
    invocation: &'r Invocation,
    location: &'r Location,
    snapshot_args: &'r SnapshotArgs,
    schedule: &'r Schedule,
    /// The retention rules. Without them, nothing is pruned.
    rules: Option<Rules>,
    /// The content of `--status-file`.
    metrics: RefCell<BackupMetrics>,
    /// The oldest base and the last increment, between which a restore is possible. Served
    /// over HTTP for the Kubernetes operator.
    progress: watch::Sender<Progress>,
    /// The ID of the chain being written, or `None` without increments.
    chain: watch::Sender<Option<String>>,
    /// The full backup that new increments build on.
    base: RefCell<Option<Name>>,
    /// Set when the backup in `base` has been deleted or damaged.
    base_lost: watch::Sender<bool>,
}

fn check_flags(snapshot_args: &SnapshotArgs, schedule: &Schedule) -> Result<(), Failure> {
    let problem = match schedule {
        Schedule { retries: ..0, .. } => "--retries must not be negative",
        Schedule { max_missed: ..0, .. } => "--max-missed must not be negative",
        _ if schedule.every < MIN_INTERVAL => "--every must be at least 1s, such as 15m or 24h",
        Schedule { increments_every: Some(every), .. } if !INCREMENT_INTERVALS.contains(every) => {
            "--increments-every must be between 1s and 5m, because members keep their log only briefly"
        }
        _ if serializable(&snapshot_args.consistency)? && schedule.increments_every.is_some() => {
            "--increments-every needs a quorum and cannot be combined with --consistency=s"
        }
        Schedule { test_restore_dir: Some(dir), .. } if !dir.is_dir() => "--test-restore-dir is not a directory",
        _ => return Ok(()),
    };
    Err(Failure::bad_args(problem))
}

pub(super) async fn run(
    invocation: &Invocation,
    location: &Location,
    snapshot_args: &SnapshotArgs,
    schedule: &Schedule,
    rules: Option<Rules>,
) -> Result<(), Failure> {
    check_flags(snapshot_args, schedule)?;
    // A log that nobody reads must not stop the backups.
    write_in_background()?;
    let mut stop = Stop::new()?;
    let progress = Progress::publish().await?;

    // Full backups also work with credentials that may not list the location. The first backup is then due at once.
    let inventory = Inventory::read(location).await.map_err(Failure::from);
    let inventory = inventory.inspect_err(|reason| log(&format!("cannot list existing backups: {}", one_line(reason))));
    let resumed = if let Ok(found) = inventory { resume_point(invocation, &found, schedule).await } else { None };
    let (newest, chain_end) = match resumed {
        Some((backup, chain_end)) if is_readable(location, &backup, chain_end).await => (Some(backup), chain_end),
        _ => (None, None),
    };
    log(&match &newest {
        Some(backup) => {
            format!("the newest backup in {} started at {}", location.display(), format_time(backup.created))
        }
        None => format!("this cluster has no backup in {} yet", location.display()),
    });

    let runner = Runner {
        invocation,
        location,
        snapshot_args,
        schedule,
        rules,
        metrics: RefCell::default(),
        progress,
        chain: watch::Sender::new(None),
        base: RefCell::default(),
        base_lost: watch::Sender::new(false),
    };
    if let Some(backup) = &newest {
        runner.record_backup(backup, Duration::ZERO);
    }
    let Some(every) = schedule.increments_every else { return runner.take_backups(newest, &mut stop).await };

    // Store an increment first, so that the next full backup can name its chain.
    runner.chain.send_replace(chain_end.map(|end| end.chain()));
    runner.progress.send_modify(|progress| progress.end = chain_end);
    if let Some(backup) = &newest {
        runner.publish_oldest_base(backup).await;
    }
    let mut shipper = Shipper::new(invocation, location, chain_end);
    runner.ship(&mut shipper).await?;

    let increments = async {
        loop {
            tokio::time::sleep(every).await;
            if let Err(failure) = runner.ship(&mut shipper).await {
                log(&format!("increment failed: {}", one_line(&failure)));
                runner.reload_store_files();
            }
        }
    };
    let backups_result = tokio::select! {
        result = runner.take_backups(newest, &mut stop) => result,
        never = increments => never,
    };
    // Store a final increment even if the backups have failed.
    backups_result.and(runner.ship(&mut shipper).await)
}

/// Returns whether this run can read `backup` and the end of its chain, and logs the reason if not. For example, the
/// encryption key may have been replaced. New increments could then not be restored, so the run must start afresh.
async fn is_readable(location: &Location, backup: &Manifest, chain_end: Option<Increment>) -> bool {
    let mut checked = check_key(location, backup).await;
    if checked.is_ok()
        && let Some(end) = chain_end
    {
        checked = end.check_chain(location, backup).await;
    }

    let Err(error) = checked else { return true };
    log(&format!("cannot continue from the stored data; taking a full backup: {}", one_line(&Failure::from(error))));
    false
}

fn format_time(time: DateTime<Utc>) -> String {
    time.to_rfc3339_opts(SecondsFormat::Secs, true)
}

impl Runner<'_> {
    fn update_status(&self, change: impl FnOnce(&mut BackupMetrics)) {
        change(&mut self.metrics.borrow_mut());
        self.progress.send_modify(|progress| progress.prune_failed = self.metrics.borrow().failed_prunes > 0);
        write_status(&self.schedule.status_file, &self.metrics.borrow());
    }

    /// Picks up a renewed CA or credential file of the store.
    fn reload_store_files(&self) {
        if let Err(error) = self.location.reload() {
            log(&format!("keeping the store's earlier CA and credentials: {}", one_line(&error.into())));
        }
    }

    /// Makes `backup` the base of new increments, and reports it in the status file.
    fn record_backup(&self, backup: &Manifest, elapsed: Duration) {
        self.base.replace(Some(backup.parsed_name()));
        self.base_lost.send_replace(false);
        self.update_status(|metrics| {
            metrics.last_success = Some(backup.created);
            metrics.revision = backup.revision;
            metrics.index = backup.index;
            metrics.bytes = backup.archive.bytes;
            metrics.elapsed = elapsed;
            metrics.missed = 0;
        });
    }

    /// Stores the writes since the last increment, and publishes the new end of the chain. If the end has moved,
    /// also checks that the base still exists.
    async fn ship(&self, shipper: &mut Shipper<'_>) -> Result<(), Failure> {
        let previous_index = shipper.end.map(|end| end.last);
        shipper.ship().await?;
        let chain = shipper.end.map(|end| end.chain());
        let previous_chain = self.chain.send_replace(chain.clone());
        if previous_chain.is_some() && previous_chain != chain {
            log("no member's log continues from the last increment; starting a new chain with a full backup");
        }

        self.update_status(|metrics| metrics.shipped = shipper.end.map(|end| end.time));
        self.progress.send_modify(|progress| {
            progress.current_at = shipper.end.map(|end| end.time);
            // `progress.end` must name a stored increment, and the time is part of that name. The time of `shipper.end`
            // advances even if nothing was stored, so copy it only if its chain or index has changed.
            let position = |end: Increment| (end.chain(), end.last);
            if progress.end.map(position) != shipper.end.map(position) {
                progress.end = shipper.end;
            }
        });

        if shipper.end.map(|end| end.last) != previous_index {
            self.detect_lost_base().await;
        }
        Ok(())
    }

    /// Publishes the oldest backup in the chain of `newest`, or `newest` itself if the location cannot be listed.
    async fn publish_oldest_base(&self, newest: &Manifest) {
        // Without a status port, nothing reads the progress.
        if self.progress.is_closed() {
            return;
        }
        let inventory = Inventory::read(self.location).await;
        let mut backups = inventory.iter().flat_map(Inventory::bases).map(|base| &base.backup);
        let oldest = backups.find(|backup| backup.chain == newest.chain).unwrap_or(newest);
        self.progress.send_modify(|progress| progress.base = Some(oldest.clone()));
    }

    /// Requests a full backup if the one that the increments need is gone, for example through a lifecycle rule.
    async fn detect_lost_base(&self) {
        let Some(base) = self.base.borrow().clone() else { return };
        // The manifest is missing or damaged. A failed request to the store proves nothing.
        let is_lost = matches!(named(self.location, &base).await, Ok(None | Some(Err(_))));
        // A newer backup may have replaced it during the check.
        let is_still_base = self.base.borrow().as_ref() == Some(&base);
        if is_lost && is_still_base {
            self.base.replace(None);
            log(&format!("the base of the increments is missing or damaged; taking a full backup to replace {base}"));
            self.base_lost.send_replace(true);
            self.progress.send_modify(|progress| progress.base = None);
        }
    }

    /// Takes full backups until stopped. Fails if the first one fails, or after `--max-missed` failures in a row.
    async fn take_backups(&self, mut newest: Option<Manifest>, stop: &mut Stop) -> Result<(), Failure> {
        // Start time of the last backup, successful or not.
        let mut started = newest.as_ref().map(|backup| backup.created);
        // The chain that was being written when that backup started. It is updated even if the backup fails, or
        // `wait_until_due` would keep seeing a new chain and repeat the backup at once.
        let mut chain = newest.as_ref().and_then(|backup| backup.chain.clone());
        let mut has_succeeded = false;
        while self.wait_until_due(started, &chain, stop).await {
            started = Some(Utc::now());
            chain.clone_from(&self.chain.borrow());
            let was_base_lost = self.base_lost.send_replace(false);
            // A lost backup must not be chosen for the test restore below.
            if was_base_lost {
                newest = None;
            }

            match self.create_with_retries(stop).await {
                Ok(created) => {
                    has_succeeded = true;
                    self.record_backup(&created.manifest, created.elapsed);
                    announce(created.text(self.location).trim_end());
                    // Test the previous backup of the same chain, because restoring it also applies the increments
                    // since then. If there is none, test the new backup.
                    let previous = newest.replace(created.manifest.clone());
                    let previous_in_chain = previous.filter(|previous| chain.is_some() && previous.chain == chain);
                    let to_test = previous_in_chain.as_ref().unwrap_or(&created.manifest);
                    self.test_and_prune(to_test, Scope::HistoryOf(&created.manifest.name)).await;
                    self.publish_oldest_base(&created.manifest).await;
                }
                Err(failure) if stop.was_requested() => {
                    log(&one_line(&failure));
                    return Err(Failure::silent(code::INTERRUPTED));
                }
                Err(failure) => {
                    log(&format!("backup failed: {}", one_line(&failure)));
                    self.update_status(|metrics| metrics.missed += 1);
                    // `--max-missed=0` means no limit: the count is at least 1 here, so it never matches.
                    let missed_too_many = i64::from(self.metrics.borrow().missed) == self.schedule.max_missed;
                    if !has_succeeded || missed_too_many {
                        // Keep the message but replace the exit code: `INTERRUPTED` is reserved for a requested stop.
                        return Err(failure.within(code::ERROR, |text| text));
                    }
                }
            }
        }
        log("stopped");
        Ok(())
    }

    /// Waits until the next full backup must start. Returns false on a stop signal.
    ///
    /// `last` and `chain` are the start time and the chain of the previous backup. The wait ends after `--every`, or
    /// earlier if the increment loop starts another chain or finds that the base is lost.
    async fn wait_until_due(&self, last: Option<DateTime<Utc>>, chain: &Option<String>, stop: &mut Stop) -> bool {
        let mut chains = self.chain.subscribe();
        let mut base_lost = self.base_lost.subscribe();
        while !stop.was_requested() {
            let remaining = due(last, self.schedule.every, Utc::now());
            if remaining.is_zero() {
                return true;
            }
            tokio::select! {
                () = tokio::time::sleep(remaining.min(MAX_SLEEP)) => {}
                _ = chains.wait_for(|current| current.is_some() && current != chain) => return true,
                _ = base_lost.wait_for(|lost| *lost) => return true,
                () = stop.requested() => {}
            }
        }
        false
    }

    async fn create_with_retries(&self, stop: &mut Stop) -> Result<CompletedBackup, Failure> {
        let mut failures = 0;
        loop {
            self.reload_store_files();
            let chain = self.chain.borrow().clone();
            let failure = match create(self.invocation, self.location, self.snapshot_args, chain, stop).await {
                Ok(created) => return Ok(created),
                Err(failure) => failure,
            };

            failures += 1;
            if i64::from(failures) > self.schedule.retries || stop.was_requested() {
                return Err(failure);
            }
            let delay = pause(failures);
            log(&format!("attempt {failures} failed, retrying in {} s: {}", delay.as_secs(), one_line(&failure)));
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = stop.requested() => return Err(failure),
            }
        }
    }

    /// Runs a test restore if due, then prunes. Failures do not fail the backup, and are retried next time.
    async fn test_and_prune(&self, backup: &Manifest, scope: Scope<'_>) {
        let is_due =
            due(self.metrics.borrow().last_test_restore, self.schedule.test_restore_interval, Utc::now()).is_zero();
        if is_due && let Some(dir) = &self.schedule.test_restore_dir {
            match test_restore(self.location, backup, dir).await {
                Ok(text) => log(&text),
                Err(failure) => {
                    self.update_status(|metrics| metrics.failed_prunes += u32::from(self.rules.is_some()));
                    return log(&format!("test restore failed; skipping pruning: {}", one_line(&failure)));
                }
            }
            self.update_status(|metrics| metrics.last_test_restore = Some(Utc::now()));
        }

        // Without retention rules, nothing is pruned.
        let Some(rules) = self.rules else { return };
        match self.prune(rules, scope).await {
            Ok(()) => self.update_status(|metrics| metrics.failed_prunes = 0),
            Err(failure) => {
                self.update_status(|metrics| metrics.failed_prunes += 1);
                log(&format!("pruning failed: {}", one_line(&failure)));
            }
        }
    }

    async fn prune(&self, rules: Rules, scope: Scope<'_>) -> Result<(), Failure> {
        let inventory = Inventory::read_checked(self.location, scope, rules.last).await?;
        self.update_status(|metrics| metrics.damaged = inventory.catalog.damaged().count());
        if let Some(damage) = inventory.catalog.describe_damage() {
            log(&format!("keeping {damage}"));
        }

        let plan = plan_prune(self.location, &inventory, rules, scope, self.snapshot_args.verify).await?;
        let log_deletion = |description| {
            log(&format!("deleted {description}"));
            Ok(())
        };
        sweep(self.location, &plan, log_deletion).await
    }
}

/// Writes the status file atomically.
fn write_status(file: &str, metrics: &BackupMetrics) {
    if file.is_empty() {
        return;
    }
    let part = format!("{file}.part");
    let written = fs::write(&part, metrics.text()).and_then(|()| {
        fs::set_permissions(&part, std::os::unix::fs::PermissionsExt::from_mode(STATUS_FILE_MODE))?;
        fs::rename(&part, Path::new(file))
    });
    if let Err(error) = written {
        log(&format!("cannot write {file}: {error}"));
    }
}
