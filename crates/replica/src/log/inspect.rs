//! Inspects a log without writing to it or incrementing its epoch.

use std::sync::Arc;

use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, Term},
};

use super::{
    entry::HardState,
    failure::OpenError,
    reader::{LogReader, Shared},
    recover::{self, TornTail},
};

/// The contents of an inspected log.
pub struct Examined<I: LogIo> {
    pub hard_state: HardState,
    /// How often the log was opened.
    pub epoch: u64,
    /// One of the two copies of the HardState cannot be read.
    pub damaged_copy: bool,
    /// The entry before the first.
    pub base: (LogIndex, Term),
    pub last: (LogIndex, Term),
    /// The sync watermark. Loss of entries up to it is detected.
    pub marked: LogIndex,
    /// The highest commit index recorded in the log.
    pub commit: LogIndex,
    /// The interrupted write that the next open will truncate.
    pub torn: Option<TornTail>,
    pub entries: LogReader<I>,
}

/// Reads and validates a whole log, as opening it does.
///
/// # Errors
/// Fails if the log cannot be read or has lost synced data.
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
