//! `follow`: keeps a directory equal to a prefix, and runs a command after each batch of changes.
//!
//! `source` delivers the keys, and `wanted` turns them into file names. `directory` writes the files, and `ledger`
//! remembers which are its own. `reload` runs the command. One loop drives them all, so only one acts at a time.
//!
//! *Invariants*
//!
//! - The command runs only when all files are of one revision, and none changes until it has ended.
//! - The command runs after every start, so a kill cannot lose a run.
//! - Once it has started, only a signal ends `follow`, unless `--once` is given.

mod directory;
mod ledger;
mod reload;
mod source;
mod wanted;

use std::{collections::BTreeMap, io, time::Duration};

use bytes::Bytes;
use conclave_client::CacheUpdate;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep_until},
};

use super::{Invocation, bytes, program::check_executable, readiness::tell_systemd};
use crate::{
    cli::{Follow, Globals},
    client::Config,
    failure::{Failure, code},
    print::{notice, notices, quote, shell_word, warn},
    supervisor::Stop,
};
use directory::{Directory, Outcome};
use reload::Reload;
use source::Source;
use wanted::{Batch, Wanted};

/// The least time between two comparisons of all files with their keys. They repair the changes of other programs,
/// and retry the files that could not be written.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(5);
/// With many files, the interval is this multiple of a comparison's duration, which bounds their share of the time.
const COMPARISON_PAUSE_FACTOR: u32 = 100;
/// The keys of an empty prefix often return in many transactions, as from `revert`. Applying the first would remove the
/// files of all others, so the writes must pause for this long first.
const REFILL_QUIET_TIME: Duration = Duration::from_secs(2);
/// The longest wait for that pause.
const MAX_REFILL_TIME: Duration = Duration::from_secs(60);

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
        revision: None,
        is_ready: false,
        problem: None,
        was_empty: false,
        refill_began: None,
        next_comparison: Instant::now(),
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
    /// The revision of all files, or `None` if they may be of several.
    revision: Option<i64>,
    is_ready: bool,
    /// The reported reason why the files are not current.
    problem: Option<String>,
    /// Whether the files were last kept because the prefix was empty.
    was_empty: bool,
    /// The time of the first write since then.
    refill_began: Option<Instant>,
    next_comparison: Instant,
}

impl Follower {
    async fn once(&mut self, config: &Config) -> Result<(), Failure> {
        let mut changes = source::subscribe(&config.connect().await?, &self.prefix).await?;
        self.wanted.update(changes.take_update());
        self.write_files().await?;
        self.reload.run(self.wanted.revision, self.directory.as_ref()).await
    }

    /// Returns when a signal asks to stop. A batch of files is finished first.
    async fn follow(&mut self, config: Config, stop: &mut Stop) {
        let mut source = Source::new(config, self.prefix.clone());
        loop {
            let reload_at = self.reload.due().filter(|_| self.revision.is_some());
            tokio::select! {
                biased;
                () = stop.requested() => return,
                update = source.next() => self.catch_up(Some(update)).await,
                () = sleep_until(self.next_comparison), if self.wanted.revision > 0 => self.catch_up(None).await,
                () = sleep_until(reload_at.unwrap_or_else(Instant::now)), if reload_at.is_some() => {}
            }

            if let Some(revision) = self.revision.filter(|_| self.reload.due().is_some_and(|at| at <= Instant::now())) {
                tokio::select! {
                    () = self.reload.run_and_reschedule(revision, self.directory.as_ref()) => {}
                    () = stop.requested() => return,
                }
            }
        }
    }

    /// Writes the files that `update` changes, or compares all files if there is none.
    async fn catch_up(&mut self, update: Option<CacheUpdate>) {
        let began = Instant::now();
        let (is_comparison, was_ready) = (update.is_none(), self.is_ready);
        match update {
            Some(update) => self.wanted.update(update),
            None => self.wanted.mark_all(),
        }

        if self.was_empty && !is_comparison {
            let limit = *self.refill_began.get_or_insert(began) + MAX_REFILL_TIME;
            self.next_comparison = limit.min(began + REFILL_QUIET_TIME);
            if began < limit {
                return;
            }
        }
        self.refill_began = None;

        let written = self.write_files().await;
        // Writing takes far longer than comparing, and says nothing about the next comparison.
        if is_comparison && matches!(written, Ok(false)) {
            self.next_comparison = Instant::now() + COMPARISON_INTERVAL.max(began.elapsed() * COMPARISON_PAUSE_FACTOR);
        } else if is_comparison || written.is_err() || !was_ready {
            self.next_comparison = Instant::now() + COMPARISON_INTERVAL;
        }

        let problem = written.err().map(|failure| failure.text().to_owned());
        if problem != self.problem {
            match &problem {
                Some(problem) => warn(problem),
                None if was_ready => notice(format_args!("Up to date again at revision {}", self.wanted.revision)),
                None => {}
            }
            self.problem = problem;
        }
    }

    /// Brings the files to the wanted revision, and returns whether any changed.
    async fn write_files(&mut self) -> Result<bool, Failure> {
        self.was_empty = self.wanted.is_empty() && !self.args.allow_empty;
        if self.was_empty {
            self.wanted.mark_all();
            let text = format!(
                "the prefix {} is empty or has no usable key; no file is removed and no command runs without \
                 --allow-empty. After a mistaken delete, undo it before you put any key: once the prefix has a key, \
                 the files of all missing keys are removed",
                quote(&self.prefix)
            );
            return Err(Failure::new(code::ERROR, text));
        }

        let has_changed = if self.args.dir.is_some() {
            let batch = self.wanted.take_batch();
            self.write_batch(batch).await.map_err(|error| {
                // Some files may have changed.
                self.revision = None;
                self.reload.request();
                self.wanted.mark_all();
                cannot_write(&self.args, &error)
            })?
        } else {
            self.wanted.take_has_changed()
        };
        self.revision = Some(self.wanted.revision);

        // This precedes the command, which may wait for a unit that starts only after this one.
        if !self.is_ready {
            self.is_ready = true;
            notice(format_args!("Following {} from revision {}", quote(&self.prefix), self.wanted.revision));
            tell_systemd();
        }
        if has_changed {
            self.reload.request();
        }
        Ok(has_changed)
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
