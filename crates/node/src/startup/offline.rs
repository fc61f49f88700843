//! Opens a member as at start-up without running it, for offline work on its data directory.

use conclave_replica::{
    log::{LogReader, Recovered},
    startup::reconcile,
};
use conclave_state::state::State;
use conclave_storage::{
    fs::RealIo,
    types::{LogIndex, Term},
};

use super::{DataCondition, Prepared, error::StartError, state_position};
use crate::datadir::DataDir;

/// An opened, offline member.
pub struct OfflineMember {
    pub dir: DataDir,
    pub state: State,
    pub log: LogReader<RealIo>,
    /// Index and term of the log's last entry.
    pub last: (LogIndex, Term),
    /// The last entry that the member knows to be committed.
    pub commit: LogIndex,
    /// The last term that the member knew of.
    pub term: Term,
}

impl Prepared {
    /// Converts to an offline member. As at start-up, an interrupted write has been truncated and any pending snapshot
    /// installed.
    ///
    /// # Errors
    /// Fails if the log or state is damaged.
    pub fn into_offline(self) -> Result<OfflineMember, StartError> {
        let Self { dir, state, condition, .. } = self;
        match condition {
            DataCondition::NeedsRecovery(damaged) => Err(StartError::Recovering(damaged.status.reason().to_owned())),
            DataCondition::Intact(consistent) => {
                // Apply the same checks as start-up.
                let reader = consistent.log.reader();
                let start = reconcile::fit(&consistent.opened_log, |index| reader.term(index), state_position(&state))?;
                let commit = start.hard_state.commit;
                let term = start.hard_state.term;
                let Recovered { last, last_term, .. } = consistent.opened_log;
                Ok(OfflineMember { dir: dir.dir, state, log: reader, last: (last, last_term), commit, term })
            }
        }
    }
}
