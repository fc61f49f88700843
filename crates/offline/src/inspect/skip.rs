//! Skips a log entry that stops every member (`docs/operations/skip-entry.md`).

use conclave_replica::log::{self, LogFailed};
use conclave_state::state::Point;
use conclave_storage::{
    engine::{Key, MetaKey, Read},
    fs::RealIo,
    types::{LogIndex, Term},
};

use super::{State, StoppedMember};
use crate::owner::OwnerGuard;

/// Why an entry was not skipped. The data directory is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum SkipError {
    #[error(
        "this member has already applied all or part of entry {0}, so skipping it would make the members differ; see \
         docs/operations/skip-entry.md"
    )]
    Applied(LogIndex),
    #[error(
        "the log of this member has no entry {0} of term {1}; check both numbers. A member that never received the entry \
         needs no change"
    )]
    NotFound(LogIndex, Term),
    #[error("the applied index of this member cannot be read")]
    UnreadableState,
    #[error(transparent)]
    Open(#[from] log::OpenError),
    #[error(transparent)]
    Write(#[from] LogFailed),
}

impl StoppedMember {
    /// Makes this member treat an entry as an empty one from now on. `state` is [`StoppedMember::state`].
    ///
    /// # Errors
    /// See [`SkipError`].
    pub fn skip_entry(&self, state: &State, index: LogIndex, term: Term) -> Result<(), SkipError> {
        let view = state.0.view();
        let point = view.get(&Key::Meta(MetaKey::Applied)).and_then(|value| Point::of_value(&value));
        let applied = point.ok_or(SkipError::UnreadableState)?.index;
        // A resume point means that the next entry is partly applied.
        let last_started = if view.get(&Key::Meta(MetaKey::Resume)).is_some() { applied.next() } else { applied };

        let log = self.log()?;
        // A log that starts above the applied index belongs to a snapshot, which the next start installs.
        if index <= last_started.max(log.base.0) {
            return Err(SkipError::Applied(index));
        }
        if log.entries.term(index) != Some(term) {
            return Err(SkipError::NotFound(index, term));
        }

        let _owner = OwnerGuard::if_needed(self.dir.path());
        Ok(log::mark_skipped(&RealIo::new(&self.dir.log_dir()), index, term)?)
    }
}
