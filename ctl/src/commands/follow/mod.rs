//! `follow`: keeps a directory equal to a prefix, and runs a command after each batch of changes.
//!
//! `source` delivers the keys, and `wanted` turns them into file names. `directory` writes the files, and `ledger`
//! remembers which are its own. `reload` runs the command. One loop drives them all, so only one acts at a time.
//! `state` makes that loop's decisions, and `report` tells the user about them.
//!
//! *Invariants*
//!
//! - The command runs only when all files are of one revision, and none changes until it has ended.
//! - The command runs after every start, so a kill cannot lose a run.
//! - Once it has started, only a signal ends `follow`, unless `--once` is given.

mod directory;
mod ledger;
mod reload;
mod report;
mod source;
mod state;
mod wanted;

use std::{collections::BTreeMap, future::pending, io};

use bytes::Bytes;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep_until},
};

use super::{Invocation, bytes, program::check_executable};
use crate::{
    cli::{Follow, Globals},
    client::Config,
    failure::{Failure, code},
    print::{notices, quote, shell_word},
    supervisor::Stop,
};
use directory::{Directory, Outcome};
use reload::Reload;
use report::{Problem, Report};
use source::Source;
use state::{Action, Cause, State, Trigger};
use wanted::{Batch, Wanted};

pub(super) async fn run(globals: &Globals, args: Follow) -> Result<(), Failure> {
    let prefix = bytes(args.prefix.clone());
    if !prefix.ends_with(b"/") {
        let hint = format!("Use {}.", shell_word(&[&prefix[..], b"/"].concat()));
        return Err(Failure::bad_args(format!("the prefix {} does not end in /", quote(&prefix))).hint(hint));
    }
    if !args.command.is_empty() {
        check_executable(&args.command)?;
    }
    let mut config = Invocation::new(globals)?.config;
    config.is_long_running = true;

    // A unit's reload may send SIGHUP, which must not end this command.
    let mut stop = Stop::for_command(/* has_program */ true)?;
    notices::write_in_background()?;
    let directory = args.dir.as_ref().map(|path| Directory::open(path, args.mode, &prefix)).transpose();
    let mut follower = Follower {
        directory: directory.map_err(|error| cannot_write(&args, &error))?,
        wanted: Wanted::new(prefix.clone(), args.dir.is_some()),
        reload: Reload::new(args.command.clone(), args.timeout),
        skipped: BTreeMap::new(),
        state: State::default(),
        report: Report::new(prefix.clone()),
        prefix,
        args,
    };

    if !follower.args.once {
        follower.follow(config, &mut stop).await;
        return Ok(());
    }
    tokio::select! {
        outcome = follower.once(&config) => outcome,
        signal = stop.next_request() => Err(Failure::signalled(signal.as_raw())),
    }
}

struct Follower {
    args: Follow,
    prefix: Bytes,
    wanted: Wanted,
    /// `None` without `--dir`, and after an error. Opening it again recovers as a restart does.
    directory: Option<Directory>,
    reload: Reload,
    /// The names that were reported as skipped, with the reason.
    skipped: BTreeMap<Bytes, String>,
    state: State,
    report: Report,
}

impl Follower {
    async fn once(&mut self, config: &Config) -> Result<(), Failure> {
        let mut changes = source::subscribe(&config.connect().await?, &self.prefix).await?;
        self.wanted.update(changes.take_update());
        self.write_files().await.map_err(|problem| problem.failure)?;
        self.report.current(self.wanted.revision);
        self.reload.run(self.wanted.revision, self.directory.as_ref()).await
    }

    /// Returns when a signal asks to stop. A batch of files is finished first.
    async fn follow(&mut self, config: Config, stop: &mut Stop) {
        let mut source = Source::new(config, self.prefix.clone());
        loop {
            let reload_at = self.state.revision().and(self.reload.due());
            let action = tokio::select! {
                biased;
                () = stop.requested() => return,
                update = source.next() => {
                    self.wanted.update(update);
                    self.state.on_update(Instant::now())
                }
                () = wait_until(self.state.timer()) => {
                    self.wanted.mark_all();
                    Action::Write(Trigger::Timer)
                }
                () = wait_until(reload_at) => Action::Wait,
            };
            if let Action::Write(trigger) = action {
                self.catch_up(trigger).await;
            }

            let is_due = self.reload.due().is_some_and(|at| at <= Instant::now());
            if let Some(revision) = self.state.revision().filter(|_| is_due) {
                tokio::select! {
                    () = self.reload.run_and_reschedule(revision, self.directory.as_ref()) => {}
                    () = stop.requested() => return,
                }
            }
        }
    }

    /// Writes the files, and moves to the resulting state.
    async fn catch_up(&mut self, trigger: Trigger) {
        let began = Instant::now();
        match self.write_files().await {
            Ok(has_changed) => {
                self.state.on_written(trigger, self.wanted.revision, has_changed, began..Instant::now());
                // This precedes the command, which may wait for a unit that starts only after this one.
                self.report.current(self.wanted.revision);
                if has_changed {
                    self.reload.request();
                }
            }
            Err(Problem { cause, failure }) => {
                self.state.on_problem(cause, Instant::now());
                self.report.problem(&failure);
                self.wanted.mark_all();
                if cause == Cause::Directory {
                    // Some files may have changed.
                    self.reload.request();
                }
            }
        }
    }

    /// Brings the files to the wanted revision, and returns whether any changed.
    async fn write_files(&mut self) -> Result<bool, Problem> {
        if self.wanted.is_empty() && !self.args.allow_empty {
            return Err(Problem::empty_prefix(&self.prefix));
        }
        if self.args.dir.is_none() {
            return Ok(self.wanted.take_has_changed());
        }

        let batch = self.wanted.take_batch();
        let written = self.write_batch(batch).await;
        written.map_err(|error| Problem { cause: Cause::Directory, failure: cannot_write(&self.args, &error) })
    }

    async fn write_batch(&mut self, batch: Batch) -> io::Result<bool> {
        let directory = self.directory.take();
        let (path, mode, prefix) = (self.args.dir.clone().unwrap_or_default(), self.args.mode, self.prefix.clone());
        // On another thread, so that the cache keeps up and the next batch has all that arrives meanwhile.
        let write = move || {
            let mut directory = directory.map_or_else(|| Directory::open(&path, mode, &prefix), Ok)?;
            directory.apply(&batch).map(|outcome| (directory, batch, outcome))
        };
        let (directory, batch, Outcome { has_changed, mut skipped, is_blocked }) = spawn_blocking(write).await??;
        self.directory = Some(directory);

        skipped.extend(batch.shadowed);
        for (name, reason) in skipped.iter().filter(|(name, reason)| self.skipped.get(*name) != Some(*reason)) {
            wanted::report_skipped(&self.prefix, name, reason);
        }
        if batch.is_complete {
            self.skipped.clear();
        }
        for name in batch.files.keys() {
            self.skipped.remove(name);
        }
        self.skipped.extend(skipped);
        if is_blocked && self.args.once {
            return Err(io::Error::other(
                "not every key's file is current; move away what blocks the skipped keys, or use an empty directory",
            ));
        }
        Ok(has_changed)
    }
}

fn cannot_write(args: &Follow, error: &io::Error) -> Failure {
    let path = args.dir.as_deref().map(|path| quote(path.as_os_str().as_encoded_bytes())).unwrap_or_default();
    Failure::new(code::ERROR, format!("cannot update the directory {path}: {error}"))
}

/// Never completes without a time.
async fn wait_until(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => pending().await,
    }
}
