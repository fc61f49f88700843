//! Determines the log's contents at open, distinguishing an interrupted write from corruption.
//!
//! Any unsynced data may be missing. Nothing is written until the whole log has been read and validated.
//!
//! The log is a series of segment files, each identified by the *generation* in its header. The newest is *active*, and
//! the others are *closed*. Each record has a *chain*: a checksum that also covers the previous record's chain. An
//! offset and the chain there thus identify all records up to that offset.
//!
//! [`validate`] takes three steps:
//!
//! 1. It finds the segments from the first to the active generation, both of which the HardState file names.
//! 2. It reads each closed segment, which must end at the offset and chain that the next segment's header records.
//! 3. It reads the active segment up to its first invalid record. The segment's *sync watermark* holds an offset and
//!    chain that are known to have been synced. If the valid records reach it, the rest is blank or an interrupted
//!    write. If they do not, the log is corrupt.

use std::{collections::BTreeMap, sync::Arc};

use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, Term},
};

use super::{
    failure::{Corruption, Damage, LogFailed, OpenError},
    hard_state::{self, HardStateFile, Slot},
    index::{Index, LocatedRecord, SegmentFile},
    record::{self, Content, Parsed, Record},
    segment::{self, Header, HeaderRead, RECORDS_OFFSET, SyncWatermark},
    skip,
    spare::Spares,
};

/// Bytes read at a time during a scan. Grows for a longer record.
const WINDOW_BYTES: u64 = 1024 * 1024;
/// A segment's header lies within the file's first sector.
const HEADER_SECTOR_BYTES: usize = 512;

/// An interrupted write, truncated because its batch was never reported as durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    pub file: String,
    pub offset: u64,
}

/// The result of validating a log, before anything is written.
pub(super) struct ValidatedLog<I: LogIo> {
    pub(super) hard_state_file: HardStateFile<I>,
    pub(super) index: Index<I::File>,
    pub(super) active: Header,
    pub(super) tail: ActiveTail,
    /// The highest commit index in any record, the watermark or the HardState file. It can exceed the last index: each
    /// record carries the commit index of its whole batch, and a crash may have kept only the first records.
    pub(super) commit: LogIndex,
    /// Files that no segment of the log uses.
    pub(super) free: Vec<Arc<SegmentFile<I::File>>>,
    /// Greater than the number in every segment file's name.
    pub(super) next_file_number: u64,
    /// Greater than every generation seen, including those of free files. A free file keeps its old contents when it is
    /// reused, and the new generation is what marks those as leftovers.
    pub(super) next_generation: u64,
    /// The entries that an administrator has marked to be read as empty (`skip`).
    pub(super) skipped: Vec<(LogIndex, Term)>,
}

/// The end of the active segment, where writing resumes.
pub(super) struct ActiveTail {
    /// The offset after the last valid record.
    pub(super) end: u64,
    /// The chain at `end`.
    pub(super) chain: u32,
    pub(super) watermark: SyncWatermark,
    pub(super) torn: Option<TornTail>,
}

/// An open segment file, with its header if that is valid.
pub(super) struct InspectedSegment<F> {
    file: Arc<SegmentFile<F>>,
    pub(super) header: Option<Header>,
}

/// Creates an empty log, or redoes an interrupted creation. The HardState file is renamed into place last, before the
/// first record, so no record can exist without it.
pub(super) fn create<I: LogIo>(io: &Arc<I>, log_id: u64, size: u64) -> Result<(), OpenError> {
    // Remove the files of an interrupted creation. If any has records, this is a log that lost its HardState instead.
    let names = list(io)?;
    let is_leftover = |name: &str| segment::file_number(name).is_some() || name == hard_state::NEW_FILE;
    for name in names.iter().filter(|name| is_leftover(name)) {
        if holds_records(io, name)? {
            let detail = format!("it is missing, but {name} holds records");
            return Err(OpenError::HardStateLost { file: hard_state::FILE, detail });
        }
    }
    for name in names.iter().filter(|name| is_leftover(name)) {
        io.unlink(name).map_err(|source| LogFailed::new("remove", name, source))?;
    }

    let header = Header {
        log_id,
        generation: 1,
        size,
        prev_generation: 0,
        prev_index: LogIndex(0),
        prev_term: Term(0),
        prev_end: 0,
        prev_chain: 0,
    };
    // Use a number above those of the deleted files, which a crash might bring back.
    let highest_number = names.iter().filter_map(|name| segment::file_number(name)).max();
    let file_number = highest_number.map_or(0, |number| number + 1);
    // `Spares` creates the zero-filled files that become segments.
    let file = Spares::new(Arc::clone(io), size, file_number).take()?;
    io.write_at(&file.file, 0, &header.encode_head()).map_err(|source| LogFailed::new("write", &file.name, source))?;
    io.sync_data(&file.file).map_err(|source| LogFailed::new("sync", &file.name, source))?;

    let slot = Slot {
        log_id,
        counter: 1,
        hard_state: super::HardState::default(),
        first_generation: 1,
        active_generation: 1,
        epoch: 0,
    };
    Ok(HardStateFile::create(io.as_ref(), slot)?)
}

pub(super) fn list<I: LogIo>(io: &Arc<I>) -> Result<Vec<String>, LogFailed> {
    io.list().map_err(|source| LogFailed::new("list", "the log directory", source))
}

fn holds_records<I: LogIo>(io: &Arc<I>, name: &str) -> Result<bool, OpenError> {
    let inspected = inspect_segment(io, name)?;
    let Some(header) = inspected.header else { return Ok(false) };
    let mut records = 0;
    scan(io.as_ref(), &inspected.file, &header, header.size, |_, _, _| records += 1)?;
    Ok(records > 0)
}

pub(super) fn inspect_segment<I: LogIo>(io: &Arc<I>, name: &str) -> Result<InspectedSegment<I::File>, OpenError> {
    let file = io.open(name).map_err(|source| LogFailed::new("open", name, source))?;
    let len = io.len(&file).map_err(|source| LogFailed::new("measure", name, source))?;
    let mut header = None;
    if len >= RECORDS_OFFSET {
        let mut head = [0; HEADER_SECTOR_BYTES];
        io.read_at(&file, 0, &mut head).map_err(|source| LogFailed::new("read", name, source))?;
        match Header::decode(&head) {
            HeaderRead::Header(found) if found.size <= len => header = Some(found),
            HeaderRead::Newer(found) => {
                let file = name.to_owned();
                return Err(OpenError::NewerFormat { file, found, known: segment::VERSION });
            }
            // A file shorter than its header states may have lost records, so it counts as having no header.
            HeaderRead::Header(_) | HeaderRead::None => {}
        }
    }
    Ok(InspectedSegment { file: Arc::new(SegmentFile { file, name: name.to_owned() }), header })
}

/// Reads the whole log and builds its index, without changing any file.
pub(super) fn validate<I: LogIo>(io: &Arc<I>, log_id: u64) -> Result<ValidatedLog<I>, OpenError> {
    let hard_state_file = HardStateFile::open(Arc::clone(io), log_id)?;
    let saved = *hard_state_file.current();

    // Sort the files into the segments that the HardState file names, and free ones.
    let mut segments = BTreeMap::new();
    let mut free = Vec::new();
    let mut next_file_number = 0;
    let mut next_generation = saved.active_generation + 1;
    let mut skipped = Vec::new();
    for name in list(io)? {
        skipped.extend(skip::marked_by(&name));
        let Some(file_number) = segment::file_number(&name) else { continue };
        next_file_number = next_file_number.max(file_number + 1);
        let inspected = inspect_segment(io, &name)?;
        let Some(header) = inspected.header else {
            // Never used, or damaged. If the log needs this segment, `order_segments` reports it as missing.
            free.push(inspected.file);
            continue;
        };
        if header.log_id != log_id {
            return Err(OpenError::Foreign { file: name });
        }

        next_generation = next_generation.max(header.generation + 1);
        let in_use = (saved.first_generation..=saved.active_generation).contains(&header.generation);
        if !in_use {
            free.push(inspected.file);
            continue;
        }
        let duplicate = segments.insert(header.generation, Segment { header, file: inspected.file });
        if duplicate.is_some() {
            // A log uses each generation once, so one of the two files came from elsewhere.
            return Err(OpenError::Foreign { file: name });
        }
    }
    let ordered = order_segments(&saved, &mut segments)?;
    // No segment links to the remaining ones: a crash came before they were added to the log.
    free.extend(segments.into_values().map(|segment| segment.file));

    let first = ordered.first().expect("the active segment at least").header;
    let mut builder = IndexBuilder { io, index: Index::new((first.prev_index, first.prev_term)), commit: LogIndex(0) };
    for (closed, next) in ordered.iter().zip(&ordered[1..]) {
        builder.read_closed(&closed.header, &closed.file, &next.header)?;
    }
    let active = ordered.last().expect("the active segment at least");
    let tail = builder.read_active(&active.header, &active.file)?;

    let commit = builder.commit.max(tail.watermark.commit).max(saved.hard_state.commit);
    let IndexBuilder { index, .. } = builder;
    Ok(ValidatedLog {
        hard_state_file,
        index,
        active: active.header,
        tail,
        commit,
        free,
        next_file_number,
        next_generation,
        skipped,
    })
}

struct Segment<F> {
    header: Header,
    file: Arc<SegmentFile<F>>,
}

/// Takes the log's segments out of `segments`, and returns them oldest first. Generations can have gaps, so this follows
/// the link in each header, from the active segment back to the first.
fn order_segments<F>(saved: &Slot, segments: &mut BTreeMap<u64, Segment<F>>) -> Result<Vec<Segment<F>>, OpenError> {
    let mut ordered: Vec<Segment<F>> = Vec::new();
    let mut generation = saved.active_generation;
    loop {
        let Some(Segment { header, file }) = segments.remove(&generation) else {
            // The segment after the missing one records its last index. The active segment has no such successor.
            let durable_to = ordered.last().map_or(saved.hard_state.commit, |successor| successor.header.prev_index);
            return Err(OpenError::Corrupt(Box::new(Corruption {
                file: format!("segment number {generation}"),
                offset: 0,
                damage: Damage::Segment,
                readable_to: LogIndex(0),
                durable_to,
            })));
        };
        ordered.push(Segment { header, file });
        if generation == saved.first_generation {
            break;
        }
        generation = header.prev_generation;
    }
    ordered.reverse();
    Ok(ordered)
}

/// Builds the index while the segments are read in order.
struct IndexBuilder<'a, I: LogIo> {
    io: &'a Arc<I>,
    index: Index<I::File>,
    /// The highest commit index in the records so far.
    commit: LogIndex,
}

impl<I: LogIo> IndexBuilder<'_, I> {
    /// Reads a closed segment. All its records were synced before the header `next` was written, so a mismatch with
    /// that header is corruption, and never an interrupted write.
    fn read_closed(
        &mut self,
        header: &Header,
        file: &Arc<SegmentFile<I::File>>,
        next: &Header,
    ) -> Result<(), OpenError> {
        let Scanned { end, chain, .. } = self.index_records(header, file, next.prev_end, None)?;
        let damage = if end != next.prev_end || chain != next.prev_chain {
            Damage::Record
        } else if next.prev_index != self.index.last() || next.prev_term != self.index.last_term() {
            Damage::Order
        } else {
            return Ok(());
        };
        Err(self.corruption(file, end, damage, next.prev_index))
    }

    /// Reads the active segment. Data up to its watermark must be intact, and anything may follow.
    fn read_active(&mut self, header: &Header, file: &Arc<SegmentFile<I::File>>) -> Result<ActiveTail, OpenError> {
        let mut head = vec![0; usize::try_from(RECORDS_OFFSET).expect("three pages")];
        self.io.read_at(&file.file, 0, &mut head).map_err(|source| LogFailed::new("read", &file.name, source))?;
        let Some(watermark) = header.latest_watermark(&head) else {
            return Err(self.corruption(file, 0, Damage::Marks, header.prev_index));
        };
        let Scanned { end, chain, torn } = self.index_records(header, file, header.size, Some(&watermark))?;
        let torn = torn.then(|| TornTail { file: file.name.clone(), offset: end });
        Ok(ActiveTail { end, chain, watermark, torn })
    }

    /// Indexes a segment up to the offset `limit` or its first invalid record. The valid records must reach `watermark`,
    /// which is given only for the active segment.
    fn index_records(
        &mut self,
        header: &Header,
        file: &Arc<SegmentFile<I::File>>,
        limit: u64,
        watermark: Option<&SyncWatermark>,
    ) -> Result<Scanned, OpenError> {
        self.index.add_file(header.generation, Arc::clone(file));

        let is_watermark_at =
            |end: u64, chain: u32| watermark.is_some_and(|mark| mark.end == end && mark.chain == chain);
        // The watermark of a new segment lies before the first record.
        let mut reached_watermark = watermark.is_none() || is_watermark_at(RECORDS_OFFSET, header.initial_chain());
        let mut out_of_order_at = None;
        let index = &mut self.index;
        let commit = &mut self.commit;
        let scanned = scan(self.io.as_ref(), file, header, limit, |offset, chain_before, record| {
            *commit = (*commit).max(record.meta.commit);
            if is_watermark_at(offset + record.len as u64, record.chain) {
                reached_watermark = true;
            }
            let Some(located) = locate(header.generation, offset, chain_before, record) else { return };
            // Indexing ends at the first record that is out of order.
            if out_of_order_at.is_some() {
                return;
            }
            if index.append(&located).is_err() {
                out_of_order_at = Some(offset);
            }
        })?;

        let durable_to = watermark.map_or(self.index.last(), |watermark| watermark.last);
        if let Some(offset) = out_of_order_at {
            return Err(self.corruption(file, offset, Damage::Order, durable_to));
        }
        if !reached_watermark {
            return Err(self.corruption(file, scanned.end, Damage::Record, durable_to));
        }
        Ok(scanned)
    }

    /// Describes damage at `offset`. The entries indexed so far are readable, and those up to `durable_to` are known to
    /// have been synced.
    fn corruption(
        &self,
        file: &Arc<SegmentFile<I::File>>,
        offset: u64,
        damage: Damage,
        durable_to: LogIndex,
    ) -> OpenError {
        let readable_to = self.index.last();
        OpenError::Corrupt(Box::new(Corruption { file: file.name.clone(), offset, damage, readable_to, durable_to }))
    }
}

/// Describes a record for the index. Returns `None` for one that only marks an opening of the log.
fn locate(generation: u64, offset: u64, chain_before: u32, record: &Record<'_>) -> Option<LocatedRecord> {
    matches!(record.content, Content::Entries { .. }).then(|| LocatedRecord {
        generation,
        offset,
        bytes: u32::try_from(record.len).expect("a record fits a segment"),
        chain: chain_before,
        first: record.meta.first,
        prev_term: record.meta.prev_term,
        terms: term_runs(record.terms()),
    })
}

/// Run-length encodes terms, since a batch nearly always has just one.
pub(super) fn term_runs(terms: impl Iterator<Item = Term>) -> Vec<(Term, u64)> {
    let mut runs: Vec<(Term, u64)> = Vec::with_capacity(1);
    for term in terms {
        match runs.last_mut() {
            Some((last, count)) if *last == term => *count += 1,
            _ => runs.push((term, 1)),
        }
    }
    runs
}

/// Where a segment's valid records end, and the chain checksum there.
struct Scanned {
    end: u64,
    chain: u32,
    /// The data at `end` is a broken record of this generation.
    torn: bool,
}

/// Scans a segment up to the offset `limit`. Calls `visit` with the offset of each valid record, the chain before it,
/// and the record.
fn scan<I: LogIo>(
    io: &I,
    file: &SegmentFile<I::File>,
    header: &Header,
    limit: u64,
    mut visit: impl FnMut(u64, u32, &Record<'_>),
) -> Result<Scanned, LogFailed> {
    let mut offset = RECORDS_OFFSET;
    let mut chain = header.initial_chain();
    // A read buffer, which holds the file's bytes from `window_start` on.
    let mut window = Vec::new();
    let mut window_start = offset;
    let mut needed_bytes = record::HEADER_LEN as u64;
    // Terminates because each iteration advances `offset`, enlarges the window to fit the current record, or returns.
    loop {
        let bytes_left = limit.saturating_sub(offset);
        let window_end = window_start + window.len() as u64;
        let needed_end = offset + needed_bytes.min(bytes_left);
        if window_end < needed_end {
            let read_bytes = WINDOW_BYTES.max(needed_bytes).min(bytes_left);
            window.resize(usize::try_from(read_bytes).expect("fits memory"), 0);
            window_start = offset;
            io.read_at(&file.file, offset, &mut window).map_err(|source| LogFailed::new("read", &file.name, source))?;
        }

        let buf = &window[usize::try_from(offset - window_start).expect("within the window")..];
        match record::parse(buf, header.tag(), usize::try_from(bytes_left).expect("fits memory"), chain) {
            Parsed::Record(record) => {
                visit(offset, chain, &record);
                offset += record.len as u64;
                chain = record.chain;
                needed_bytes = record::HEADER_LEN as u64;
            }
            Parsed::Need(len) => needed_bytes = len as u64,
            Parsed::Blank => return Ok(Scanned { end: offset, chain, torn: false }),
            Parsed::Broken => return Ok(Scanned { end: offset, chain, torn: true }),
        }
    }
}
