//! Looking at a log without opening it: nothing is written, so no life of the member begins.

use std::sync::Arc;

use super::{
    entry::HardState,
    failure::OpenError,
    io::LogIo,
    reader::{LogReader, Shared},
    recover::{self, TornTail},
};
use crate::types::{LogIndex, Term};

/// What a log holds.
pub struct Examined<I: LogIo> {
    pub hard_state: HardState,
    /// How often the log was opened.
    pub epoch: u64,
    /// One of the two copies of the HardState cannot be read.
    pub damaged_copy: bool,
    /// The entry in front of the first.
    pub base: (LogIndex, Term),
    pub last: (LogIndex, Term),
    /// The last entry that a mark names: losing it would be noticed.
    pub marked: LogIndex,
    /// The highest commit index that the log speaks of.
    pub commit: LogIndex,
    /// Where the next opening will cut.
    pub torn: Option<TornTail>,
    pub entries: LogReader<I>,
}

/// Reads and judges all of a log, as an opening does.
///
/// # Errors
/// As for an opening: if it cannot be read, or lost what it had promised.
pub fn examine<I: LogIo>(io: &Arc<I>, log_id: u64) -> Result<Examined<I>, OpenError> {
    let judged = recover::judge(io, log_id)?;
    let slot = *judged.hard.now();
    Ok(Examined {
        hard_state: slot.hard_state,
        epoch: slot.epoch,
        damaged_copy: judged.hard.was_damaged(),
        base: judged.index.base(),
        last: (judged.index.last(), judged.index.last_term()),
        marked: judged.mark.last,
        commit: judged.commit,
        torn: judged.torn,
        entries: LogReader::new(Arc::new(Shared::new(Arc::clone(io), judged.index, judged.skipped))),
    })
}
