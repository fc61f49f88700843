//! Replaces a log that is corrupt or inconsistent with the state by an empty one that starts after a peer's snapshot.
//! The intact HardState, with its votes, is kept.
//!
//! - The *epoch* counts how often the log was opened.
//! - A *segment* is one file of the log, and its *generation* is its position in the sequence of segments. That differs
//!   from the number in the file's name, because files are reused.
//! - The HardState file has two *slots*, which are written in turn. Each holds the term, the vote and the range of
//!   generations that form the log.
//!
//! The old log is *quarantined*: its segments are renamed to `NNNNNNNN.seg.aside-EPOCH`, and the HardState is copied to
//! `hard-state.aside-EPOCH`. These files are never overwritten, and only an administrator deletes them. At most
//! [`MAX_QUARANTINED`] logs are quarantined, since a disk that keeps losing data cannot be trusted.
//!
//! # Crash safety
//!
//! 1. The files are quarantined. After a crash here a segment is missing, so the log is still corrupt. The next start
//!    recovers again under the same epoch.
//! 2. The new segment is written under a temporary name and renamed. The HardState does not list its generation, so it
//!    is not yet part of the log.
//! 3. The HardState lists it as the only segment. This is the commit point: each slot describes either the corrupt log
//!    or the empty one, with the same votes.

use std::{collections::BTreeSet, sync::Arc};

use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, Term},
};

use super::{
    failure::{LogFailed, OpenError},
    hard_state::{self, HardStateFile, Slot},
    recover,
    segment::{self, Header},
    store::LogOptions,
};

/// Maximum quarantined logs. Each typically takes a few hundred MiB.
pub const MAX_QUARANTINED: usize = 3;

/// Between a file's name and the epoch.
const QUARANTINE_INFIX: &str = ".aside-";
/// Temporary file names. Such files are discarded if left by a crash.
const NEW_SEGMENT: &str = "segment.new";
const NEW_HARD_STATE_COPY: &str = "aside.new";
/// Bytes written at a time when creating a segment, as in [`super::spare`].
const FILL_CHUNK_BYTES: u64 = 1 << 20;
/// Bounds the memory for copying a HardState file, whatever length it has.
const MAX_HARD_STATE_COPY_BYTES: u64 = 1 << 20;

/// The surviving metadata of a damaged log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DamagedLog {
    pub hard_state: super::HardState,
    /// The epoch used to name the quarantined files.
    pub epoch: u64,
}

impl DamagedLog {
    /// Checks that the log can be replaced.
    ///
    /// # Errors
    /// Fails if the HardState is lost, which requires a new member ID, or if too many logs are quarantined.
    pub fn inspect<I: LogIo>(io: I, log_id: u64) -> Result<Self, OpenError> {
        let io = Arc::new(io);
        if !recover::list(&io)?.iter().any(|name| name == hard_state::FILE) {
            return Err(OpenError::Missing);
        }
        let hard_state_file = HardStateFile::open(Arc::clone(&io), log_id)?;
        let Slot { hard_state, epoch, .. } = *hard_state_file.current();
        let mut quarantined: BTreeSet<_> = recover::list(&io)?.iter().filter_map(|name| epoch_of(name)).collect();
        // Files of the current epoch come from an interrupted attempt to replace this same log.
        quarantined.remove(&epoch);
        if quarantined.len() >= MAX_QUARANTINED {
            return Err(OpenError::TooManyQuarantined(quarantined.len()));
        }
        Ok(Self { hard_state, epoch })
    }
}

/// Quarantines the log and creates an empty one after entry `base`, with a term of at least `term`. Returns the
/// quarantined file names. The log can then be opened normally.
///
/// # Errors
/// See [`OpenError`]. The next start can retry.
///
/// # Panics
/// Panics if `base` has a later term than `term`.
pub fn renew<I: LogIo>(
    io: I,
    options: LogOptions,
    base: (LogIndex, Term),
    term: Term,
) -> Result<Vec<String>, OpenError> {
    let (base_index, base_term) = base;
    assert!(base_term <= term, "no entry's term exceeds the HardState's");
    let io = Arc::new(io);
    let mut hard_state_file = HardStateFile::open(Arc::clone(&io), options.log_id)?;
    let before = *hard_state_file.current();
    let highest = quarantine(&io, &before)?;

    // No segment precedes this one, so the `prev_` fields name only the entry after which the log starts.
    let header = Header {
        log_id: options.log_id,
        generation: highest.generation + 1,
        size: options.segment_bytes,
        prev_generation: 0,
        prev_index: base_index,
        prev_term: base_term,
        prev_end: 0,
        prev_chain: 0,
    };
    create_segment(&io, &header, &segment::file_name(highest.file_number + 1))?;

    // This is the commit point.
    hard_state_file.save(|slot| {
        slot.first_generation = header.generation;
        slot.active_generation = header.generation;
        slot.hard_state.commit = base_index;
        // This member cannot have voted in a term later than its stored one.
        if term > slot.hard_state.term {
            slot.hard_state.term = term;
            slot.hard_state.vote = None;
        }
    })?;
    let names = recover::list(&io)?;
    Ok(names.into_iter().filter(|name| epoch_of(name) == Some(before.epoch)).collect())
}

/// Returns the epoch in a quarantined file's name.
fn epoch_of(name: &str) -> Option<u64> {
    name.split_once(QUARANTINE_INFIX)?.1.parse().ok()
}

/// The highest numbers that were used.
struct HighestNumbers {
    file_number: u64,
    generation: u64,
}

/// Quarantines the log, and removes temporary files and empty segments.
///
/// Returns the highest numbers in use, which the new segment must exceed.
fn quarantine<I: LogIo>(io: &Arc<I>, slot: &Slot) -> Result<HighestNumbers, OpenError> {
    let names = recover::list(io)?;
    let quarantined = |name: &str| format!("{name}{QUARANTINE_INFIX}{}", slot.epoch);
    // Quarantined files keep their numbers, so they count too.
    let file_number =
        |name: &String| segment::file_number(name.split_once(QUARANTINE_INFIX).map_or(name, |(name, _)| name));
    let mut highest = HighestNumbers {
        file_number: names.iter().filter_map(file_number).max().unwrap_or(0),
        generation: slot.active_generation,
    };

    for name in names.iter().filter(|name| [NEW_SEGMENT, NEW_HARD_STATE_COPY].contains(&name.as_str())) {
        remove(io, name)?;
    }
    copy_hard_state(io, &names, &quarantined(hard_state::FILE))?;

    for name in names.iter().filter(|name| segment::file_number(name).is_some()) {
        let header = recover::inspect_segment(io, name)?.header;
        if header.is_some_and(|header| header.log_id != slot.log_id) {
            return Err(OpenError::Foreign { file: name.clone() });
        }
        highest.generation = highest.generation.max(header.map_or(0, |header| header.generation));
        match header {
            // Empty: left by an interrupted attempt, or preallocated for the old log.
            Some(header) if header.generation > slot.active_generation => remove(io, name)?,
            // A spare file awaiting reuse.
            Some(header) if header.generation < slot.first_generation => {}
            // A segment of the log, or a file with an unreadable header, which may be one.
            _ => {
                let failed = |source| LogFailed::new("quarantine", name, source);
                // The rename would silently replace a file that was quarantined earlier under this name.
                if names.contains(&quarantined(name)) {
                    return Err(failed(std::io::ErrorKind::AlreadyExists.into()).into());
                }
                io.rename(name, &quarantined(name)).map_err(failed)?;
            }
        }
    }
    sync_dir(io)?;
    Ok(highest)
}

/// Copies the HardState for diagnosis. The segments alone do not show which of them formed the log.
fn copy_hard_state<I: LogIo>(io: &Arc<I>, names: &[String], to: &str) -> Result<(), LogFailed> {
    if names.iter().any(|name| name == to) {
        return Ok(());
    }
    let failed = |action| move |source| LogFailed::new(action, hard_state::FILE, source);
    let from = io.open(hard_state::FILE).map_err(failed("open"))?;
    let length = io.len(&from).map_err(failed("measure"))?;
    let mut bytes = vec![0; usize::try_from(length.min(MAX_HARD_STATE_COPY_BYTES)).expect("bounded")];
    io.read_at(&from, 0, &mut bytes).map_err(failed("read"))?;

    let failed = |action| move |source| LogFailed::new(action, NEW_HARD_STATE_COPY, source);
    let copy = io.create(NEW_HARD_STATE_COPY).map_err(failed("create"))?;
    io.write_at(&copy, 0, &bytes).map_err(failed("write"))?;
    io.sync_data(&copy).map_err(failed("sync"))?;
    io.rename(NEW_HARD_STATE_COPY, to).map_err(failed("rename"))
}

fn create_segment<I: LogIo>(io: &Arc<I>, header: &Header, name: &str) -> Result<(), LogFailed> {
    let failed = |action| move |source| LogFailed::new(action, NEW_SEGMENT, source);
    let file = io.create(NEW_SEGMENT).map_err(failed("create"))?;
    let mut offset = 0;
    while offset < header.size {
        let chunk = FILL_CHUNK_BYTES.min(header.size - offset);
        let zeros = vec![0; usize::try_from(chunk).expect("a chunk fits memory")];
        match io.write_at(&file, offset, &zeros).map_err(failed("fill")) {
            Err(error) if error.is_full() => {
                // The reserve is disk space that was set aside for a full disk. If any is freed, retry this chunk.
                let has_freed_space = io.release_reserve();
                if has_freed_space {
                    continue;
                }
                return Err(error);
            }
            filled => filled?,
        }
        io.sync_data(&file).map_err(failed("sync"))?;
        offset += chunk;
    }

    io.write_at(&file, 0, &header.encode_head()).map_err(failed("write the header of"))?;
    io.sync_data(&file).map_err(failed("sync"))?;
    io.rename(NEW_SEGMENT, name).map_err(failed("rename"))?;
    sync_dir(io)
}

fn remove<I: LogIo>(io: &Arc<I>, name: &str) -> Result<(), LogFailed> {
    io.unlink(name).map_err(|source| LogFailed::new("remove", name, source))
}

fn sync_dir<I: LogIo>(io: &Arc<I>) -> Result<(), LogFailed> {
    io.sync_dir().map_err(|source| LogFailed::new("sync", "the log directory", source))
}
