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
pub struct InspectedLog<I: LogIo> {
    pub hard_state: HardState,
    /// Number of times that the log was opened.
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
pub fn inspect<I: LogIo>(io: &Arc<I>, log_id: u64) -> Result<InspectedLog<I>, OpenError> {
    let validated = recover::validate(io, log_id)?;
    let slot = *validated.hard_state_file.current();
    Ok(InspectedLog {
        hard_state: slot.hard_state,
        epoch: slot.epoch,
        damaged_copy: validated.hard_state_file.was_damaged(),
        base: validated.index.base(),
        last: (validated.index.last(), validated.index.last_term()),
        marked: validated.tail.watermark.last,
        commit: validated.commit,
        torn: validated.tail.torn,
        entries: LogReader::new(Arc::new(Shared::new(Arc::clone(io), validated.index, validated.skipped))),
    })
}
