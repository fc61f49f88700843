//! Tells the log, systemd and the probe of `--ready-url` whether the files are current. A lasting problem is logged once.

use bytes::Bytes;
use conclave_net::url::Url;
use tokio::sync::watch;

use super::state::{Cause, State};
use crate::{
    failure::{Failure, code},
    holding::readiness::{self, tell_systemd},
    print::{notice, quote, warn},
};

/// The reason why the files are not current.
pub(super) struct Problem {
    pub(super) cause: Cause,
    pub(super) failure: Failure,
}

impl Problem {
    pub(super) fn empty_prefix(prefix: &[u8]) -> Self {
        let text = format!(
            "the prefix {} is empty or has no usable key; no file is removed and no command runs without \
             --allow-empty. After a mistaken delete, undo it before you put any key: once the prefix has a key, \
             the files of all missing keys are removed, and only an archive of them stays",
            quote(prefix)
        );
        Self { cause: Cause::EmptyPrefix, failure: Failure::new(code::ERROR, text) }
    }
}

pub(super) struct Report {
    prefix: Bytes,
    has_been_current: bool,
    /// The text of the last warning, until the files are current again.
    problem: Option<String>,
    /// The probe's answer, unless the source fails.
    pub(super) readiness: watch::Sender<(bool, &'static str)>,
    pub(super) is_source_failing: watch::Sender<bool>,
}

impl Report {
    pub(super) fn new(prefix: Bytes) -> Self {
        Self {
            prefix,
            has_been_current: false,
            problem: None,
            readiness: watch::Sender::new(State::default().readiness(/* has_command_failed */ false)),
            is_source_failing: watch::Sender::new(false),
        }
    }

    pub(super) async fn serve_probe(&self, url: &Url) -> Result<(), Failure> {
        let (answer, is_source_failing) = (self.readiness.subscribe(), self.is_source_failing.subscribe());
        let state =
            move || if *is_source_failing.borrow() { (false, "the prefix cannot be read") } else { *answer.borrow() };
        readiness::serve(url, state).await
    }

    pub(super) fn current(&mut self, revision: i64) {
        let had_problem = self.problem.take().is_some();
        if !self.has_been_current {
            self.has_been_current = true;
            notice(format_args!("Following {} from revision {revision}", quote(&self.prefix)));
            tell_systemd();
        } else if had_problem {
            notice(format_args!("Up to date again at revision {revision}"));
        }
    }

    pub(super) fn problem(&mut self, failure: &Failure) {
        if self.problem.as_deref() != Some(failure.text()) {
            warn(self.problem.insert(failure.text().to_owned()));
        }
    }
}
