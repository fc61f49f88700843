//! Takes a batch through the directory and `--check`, and reports the keys that it has skipped.

use std::{collections::BTreeMap, io, sync::Arc};

use bytes::Bytes;
use conclave_supervisor::Stop;
use tokio::task::spawn_blocking;

use super::{
    command::UserCommand,
    directory::{Directory, Outcome, Settings},
    report::Problem,
    state::Cause,
    unless_stopped,
    wanted::{Batch, report_skipped},
};
use crate::{
    failure::{Failure, code},
    print::quote,
};

const BLOCKED: &str = "not every key's file is current, so no command runs; move away what blocks the skipped keys, or \
                       use an empty directory";

pub(super) struct Files {
    settings: Arc<Settings>,
    /// `None` after an error. Opening it again recovers as a restart does.
    pub(super) directory: Option<Directory>,
    check: Option<UserCommand>,
    /// Until then, even unchanged files are checked, because an earlier run may have had no check.
    has_passed_check: bool,
    /// The names that were reported as skipped, with the reason.
    skipped: BTreeMap<Bytes, String>,
}

impl Files {
    pub(super) fn open(settings: Settings, check: Option<UserCommand>) -> Result<Self, Failure> {
        let directory = Some(Directory::open(&settings).map_err(|error| cannot_write(&settings, &error))?);
        Ok(Self { settings: Arc::new(settings), directory, check, has_passed_check: false, skipped: BTreeMap::new() })
    }

    /// Writes and checks the files, and returns whether any changed. A signal ends only the check, which then fails.
    pub(super) async fn write(&mut self, batch: Batch, stop: &mut Stop) -> Result<bool, Problem> {
        let apply = move |directory: &mut Directory| directory.apply(&batch).map(|outcome| (batch, outcome));
        let (batch, Outcome { has_changed, skipped, is_blocked }) = self.with_directory(apply).await?;
        let revision = batch.origin.revision;
        self.report_skipped(batch, skipped);

        let mut verdict =
            if is_blocked { Err(cannot_write(&self.settings, &io::Error::other(BLOCKED))) } else { Ok(()) };
        let is_checked = has_changed || (!is_blocked && !self.has_passed_check);
        let Some(check) = self.check.as_ref().filter(|_| is_checked) else {
            return verdict.map(|()| has_changed).map_err(|failure| Problem { cause: Cause::Directory, failure });
        };

        if verdict.is_ok() {
            verdict = unless_stopped(stop, check.run(revision, self.directory.as_ref())).await;
        }
        match verdict {
            Ok(()) => {
                self.with_directory(Directory::accept).await?;
                self.has_passed_check = true;
                Ok(has_changed)
            }
            Err(failure) => {
                let undone = self.with_directory(Directory::undo).await;
                // A request to stop must reach the caller in any case.
                if failure.signal.is_none() {
                    undone?;
                }
                let (code, result) = (failure.code, if has_changed { "; the previous files are back" } else { "" });
                Err(Problem { cause: Cause::Check, failure: failure.within(code, |text| text + result) })
            }
        }
    }

    /// Notes that the files may now be the only copy of their keys.
    pub(super) async fn record_empty_prefix(&mut self) {
        // Without the note, the later keys' create revisions still show the gap, unless the cluster has lost its data.
        let _ = self.with_directory(Directory::forget_origin).await;
    }

    /// Runs `work` on another thread, so that the cache keeps up and the next batch has all that arrives meanwhile.
    async fn with_directory<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Directory) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Problem> {
        let (directory, settings) = (self.directory.take(), Arc::clone(&self.settings));
        let done = spawn_blocking(move || {
            let mut directory = directory.map_or_else(|| Directory::open(&settings), Ok)?;
            let done = work(&mut directory).map(|value| (directory, value));
            if done.is_err() && settings.has_check {
                // Opening puts the previous files back. Unchecked ones must not stay until the next attempt.
                let _ = Directory::open(&settings);
            }
            done
        });

        let (directory, value) = done
            .await
            .unwrap_or_else(|panic| Err(panic.into()))
            .map_err(|error| Problem { cause: Cause::Directory, failure: cannot_write(&self.settings, &error) })?;
        self.directory = Some(directory);
        Ok(value)
    }

    /// Warns of each skipped key once, unless its reason changes.
    fn report_skipped(&mut self, batch: Batch, mut skipped: BTreeMap<Bytes, String>) {
        skipped.extend(batch.shadowed);
        for (name, reason) in skipped.iter().filter(|(name, reason)| self.skipped.get(*name) != Some(*reason)) {
            report_skipped(&self.settings.prefix, name, reason);
        }

        if batch.is_complete {
            self.skipped.clear();
        }
        for name in batch.files.keys() {
            self.skipped.remove(name);
        }
        self.skipped.extend(skipped);
    }
}

fn cannot_write(settings: &Settings, error: &io::Error) -> Failure {
    let path = quote(settings.path.as_os_str().as_encoded_bytes());
    Failure::new(code::ERROR, format!("cannot update the directory {path}: {error}"))
}
