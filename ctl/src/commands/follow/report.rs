//! Tells the log and systemd whether the files are current. A lasting problem is logged once.

use bytes::Bytes;

use super::state::Cause;
use crate::{
    commands::readiness::tell_systemd,
    failure::{Failure, code},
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
             the files of all missing keys are removed",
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
}

impl Report {
    pub(super) fn new(prefix: Bytes) -> Self {
        Self { prefix, has_been_current: false, problem: None }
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
