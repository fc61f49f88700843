//! `follow`: keeps a directory equal to a prefix, and runs a command after each batch of changes.
//!
//! | Module | Job |
//! |---|---|
//! | `source`, `wanted` | Deliver the keys; turn them into batches of file names |
//! | `state`, `report` | Make the decisions of the loop below; tell the user about them |
//! | `files`, `directory`, `ledger` | Write and check a batch; change the directory; remember which files are its own |
//! | `reload`, `command` | Decide when the command is due; run it or the check |
//!
//! One loop drives them all, so only one acts at a time.
//!
//! *Invariants*
//!
//! - The command runs only when all files are of one revision and have passed the check, and none changes until it has
//!   ended.
//! - The command runs after every start, so a kill cannot lose a run.
//! - Once it has started, only a signal ends `follow`, unless `--once` is given.

mod command;
mod directory;
mod files;
mod ledger;
mod reload;
mod report;
mod source;
mod state;
mod wanted;

use std::future::pending;

use bytes::Bytes;
use conclave_supervisor::{Stop, keep_reaping_orphans};
use tokio::time::{Instant, sleep_until};

use crate::{
    arguments::bytes,
    cli::{Follow, Globals},
    client::Config,
    failure::Failure,
    invocation::Invocation,
    print::{notices, quote, shell_word},
};
use command::UserCommand;
use directory::{Directory, Settings};
use files::Files;
use reload::Reload;
use report::{Problem, Report};
use source::Source;
use state::{Action, Cause, State, Trigger};
use wanted::Wanted;

pub(super) async fn run(globals: &Globals, args: Follow) -> Result<(), Failure> {
    let prefix = bytes(args.prefix);
    if !prefix.ends_with(b"/") {
        let hint = format!("Use {}.", shell_word(&[&prefix[..], b"/"].concat()));
        return Err(Failure::bad_args(format!("the prefix {} does not end in /", quote(&prefix))).hint(hint));
    }
    let command = UserCommand::new(&args.command, args.timeout)?;
    let check = args.check.map(|script| UserCommand::check(&script, args.timeout)).transpose()?;
    let mut config = Invocation::new(globals)?.config;
    config.is_long_running = true;

    // A unit's reload may send SIGHUP, which must not end this command.
    let mut stop = Stop::for_command(/* has_program */ true)?;
    notices::write_in_background()?;
    keep_reaping_orphans()?;
    let settings = args.dir.map(|path| Settings {
        path,
        prefix: prefix.clone(),
        mode: args.mode,
        owner: args.owner,
        has_check: check.is_some(),
        is_once: args.once,
    });
    let mut follower = Follower {
        wanted: Wanted::new(prefix.clone(), settings.is_some()),
        files: settings.map(|settings| Files::open(settings, check)).transpose()?,
        reload: Reload::new(command),
        state: State::default(),
        report: Report::new(prefix.clone()),
        allows_empty: args.allow_empty,
        prefix,
    };

    if args.once {
        return follower.once(&config, &mut stop).await;
    }
    if let Some(url) = &args.ready_url {
        follower.report.serve_probe(url).await?;
    }
    follower.follow(config, &mut stop).await;
    Ok(())
}

struct Follower {
    prefix: Bytes,
    allows_empty: bool,
    wanted: Wanted,
    /// `None` without `--dir`.
    files: Option<Files>,
    reload: Reload,
    state: State,
    report: Report,
}

impl Follower {
    async fn once(&mut self, config: &Config, stop: &mut Stop) -> Result<(), Failure> {
        let read = async { Ok(source::subscribe(&config.connect().await?, &self.prefix).await?.take_update()) };
        let update = unless_stopped(stop, read).await?;
        self.wanted.update(update);

        self.write_files(stop).await.map_err(|problem| problem.failure)?;
        self.report.current(self.wanted.revision);
        unless_stopped(stop, self.reload.run(self.wanted.revision, directory(self.files.as_ref()))).await
    }

    /// Returns when a signal asks to stop. A batch of files is finished first, or taken back if it is being checked.
    async fn follow(&mut self, config: Config, stop: &mut Stop) {
        let mut source = Source::new(config, self.prefix.clone(), self.report.is_source_failing.clone());
        loop {
            self.publish_readiness();
            let reload_at = self.state.revision().and(self.reload.due());
            let action = tokio::select! {
                biased;
                () = stop.requested() => return,
                update = source.next() => {
                    let has_changed = self.wanted.update(update);
                    self.state.on_update(has_changed, Instant::now())
                }
                () = wait_until(self.state.timer()) => {
                    self.wanted.mark_all();
                    Action::Write(Trigger::Timer)
                }
                () = wait_until(reload_at) => Action::Wait,
            };

            if let Action::Write(trigger) = action {
                let began = Instant::now();
                match self.write_files(stop).await {
                    Ok(has_changed) => self.on_written(trigger, has_changed, began),
                    Err(problem) if problem.failure.signal.is_some() => return,
                    Err(problem) => self.on_problem(trigger, &problem),
                }
                self.publish_readiness();
            }

            let is_due = self.reload.due().is_some_and(|at| at <= Instant::now());
            if let Some(revision) = self.state.revision().filter(|_| is_due) {
                tokio::select! {
                    () = self.reload.run_and_reschedule(revision, directory(self.files.as_ref())) => {}
                    () = stop.requested() => return,
                }
            }
        }
    }

    /// Brings the files to the wanted revision, and returns whether any changed.
    async fn write_files(&mut self, stop: &mut Stop) -> Result<bool, Problem> {
        if self.wanted.is_empty() && !self.allows_empty {
            if let Some(files) = &mut self.files {
                files.record_empty_prefix().await;
            }
            return Err(Problem::empty_prefix(&self.prefix));
        }
        match &mut self.files {
            Some(files) => files.write(self.wanted.take_batch(), stop).await,
            None => Ok(self.wanted.take_has_changed()),
        }
    }

    fn on_written(&mut self, trigger: Trigger, has_changed: bool, began: Instant) {
        self.state.on_written(trigger, self.wanted.revision, has_changed, began..Instant::now());
        // This precedes the command, which may wait for a unit that starts only after this one.
        self.report.current(self.wanted.revision);
        if has_changed {
            self.reload.request();
        }
    }

    fn on_problem(&mut self, trigger: Trigger, problem: &Problem) {
        self.state.on_problem(trigger, problem.cause, Instant::now());
        self.report.problem(&problem.failure);
        self.wanted.mark_all();
        if problem.cause == Cause::Directory {
            // Some files may have changed.
            self.reload.request();
        }
    }

    fn publish_readiness(&self) {
        self.report.readiness.send_replace(self.state.readiness(self.reload.has_failed));
    }
}

fn directory(files: Option<&Files>) -> Option<&Directory> {
    files?.directory.as_ref()
}

async fn unless_stopped<T>(stop: &mut Stop, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::select! {
        biased;
        signal = stop.next_request() => Err(Failure::signalled(signal.as_raw())),
        outcome = work => outcome,
    }
}

/// Never completes without a time.
async fn wait_until(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => pending().await,
    }
}
