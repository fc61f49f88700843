//! Determines the log's contents at open, distinguishing an interrupted write from corruption.
//!
//! Any unsynced data may be missing. Nothing is written until the whole log has been read and validated.

use std::{collections::BTreeMap, sync::Arc};

use conclave_storage::{
    fs::LogIo,
    mutants::{self, Mutant},
    types::{LogIndex, Term},
};

use super::{
    failure::{Corruption, Damage, LogFailed, OpenError},
    hard_state::{self, HardStateFile, Slot},
    index::{Index, LocatedRecord, SegmentFile},
    record::{self, Content, Parsed, Record},
    segment::{self, Header, HeaderRead, RECORDS, SyncWatermark},
    skip,
    spare::Spares,
};

/// Bytes read at a time during a scan. Grows for a longer record.
const WINDOW_BYTES: u64 = 1024 * 1024;

/// An interrupted write, truncated because its batch was never reported as durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    pub file: String,
    pub offset: u64,
}

/// The result of validating a log, before anything is written.
pub(super) struct ValidatedLog<I: LogIo> {
    pub(super) hard: HardStateFile<I>,
    pub(super) index: Index<I::File>,
    pub(super) active: Header,
    pub(super) end: u64,
    pub(super) chain: u32,
    pub(super) watermark: SyncWatermark,
    pub(super) commit: LogIndex,
    pub(super) torn: Option<TornTail>,
    /// Files that no segment of the log uses.
    pub(super) free: Vec<Arc<SegmentFile<I::File>>>,
    /// Greater than every file number seen, as `next_generation` is for generations.
    pub(super) next_slot: u64,
    pub(super) next_generation: u64,
    pub(super) skipped: Vec<(LogIndex, Term)>,
}

/// An open segment file, with its header if that is valid.
pub(super) struct InspectedSegment<F> {
    file: Arc<SegmentFile<F>>,
    pub(super) header: Option<Header>,
}

/// Creates an empty log, or redoes an interrupted creation. The HardState file is renamed into place last, before the
/// first record, so no record can exist without it.
pub(super) fn create<I: LogIo>(io: &Arc<I>, log_id: u64, size: u64) -> Result<(), OpenError> {
    let names = list(io)?;
    for name in &names {
        if segment::slot_of(name).is_none() && name != hard_state::NEW_FILE {
            continue;
        }
        if holds_records(io, name)? {
            let detail = format!("it is missing, but {name} holds records");
            return Err(OpenError::HardStateLost { file: hard_state::FILE, detail });
        }
    }
    for name in names.iter().filter(|name| segment::slot_of(name).is_some() || *name == hard_state::NEW_FILE) {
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
    let slot = names.iter().filter_map(|name| segment::slot_of(name)).max().map_or(0, |slot| slot + 1);
    let file = Spares::new(Arc::clone(io), size, slot).take()?;
    io.write_at(&file.file, 0, &header.head()).map_err(|source| LogFailed::new("write", &file.name, source))?;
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
    if len >= RECORDS {
        let mut head = [0; 512];
        io.read_at(&file, 0, &mut head).map_err(|source| LogFailed::new("read", name, source))?;
        match Header::decode(&head) {
            // A file shorter than its header states has been truncated and may have lost records.
            HeaderRead::Header(found) if found.size <= len => header = Some(found),
            HeaderRead::Newer(found) => {
                let file = name.to_owned();
                return Err(OpenError::NewerFormat { file, found, known: segment::VERSION });
            }
            HeaderRead::Header(_) | HeaderRead::None => {}
        }
    }
    Ok(InspectedSegment { file: Arc::new(SegmentFile { file, name: name.to_owned() }), header })
}

/// Reads the whole log and builds its index, without changing any file.
pub(super) fn validate<I: LogIo>(io: &Arc<I>, log_id: u64) -> Result<ValidatedLog<I>, OpenError> {
    let hard = HardStateFile::open(Arc::clone(io), log_id)?;

    // Sort the files into the segments that the HardState file names, and free ones.
    let mut segments = BTreeMap::new();
    let mut free = Vec::new();
    let mut next_slot = 0;
    let mut next_generation = hard.now().active_generation + 1;
    let mut skipped = Vec::new();
    for name in list(io)? {
        skipped.extend(skip::marked_by(&name));
        let Some(slot) = segment::slot_of(&name) else { continue };
        next_slot = next_slot.max(slot + 1);
        let inspected = inspect_segment(io, &name)?;
        let Some(header) = inspected.header else {
            free.push(inspected.file);
            continue;
        };
        if header.log_id != log_id {
            return Err(OpenError::Foreign { file: name });
        }

        next_generation = next_generation.max(header.generation + 1);
        let in_use = (hard.now().first_generation..=hard.now().active_generation).contains(&header.generation);
        if !in_use {
            free.push(inspected.file);
        } else if segments.insert(header.generation, (header, inspected.file)).is_some() {
            return Err(OpenError::Foreign { file: name });
        }
    }
    let ordered = order_segments(hard.now(), &mut segments)?;
    free.extend(segments.into_values().map(|(_, file)| file));

    let first = ordered.first().expect("the active segment at least").0;
    let mut builder = IndexBuilder { io, index: Index::new((first.prev_index, first.prev_term)), commit: LogIndex(0) };
    for pair in ordered.windows(2) {
        let (header, file) = &pair[0];
        let (next_header, _) = &pair[1];
        builder.read_closed(header, file, next_header)?;
    }
    let (active, file) = ordered.last().expect("the active segment at least");
    let (end, chain, watermark, torn) = builder.read_active(active, file)?;

    let commit = builder.commit.max(watermark.commit).max(hard.now().hard_state.commit);
    let IndexBuilder { index, .. } = builder;
    Ok(ValidatedLog {
        hard,
        index,
        active: *active,
        end,
        chain,
        watermark,
        commit,
        torn,
        free,
        next_slot,
        next_generation,
        skipped,
    })
}

/// A segment's head and its file.
type Segment<F> = (Header, Arc<SegmentFile<F>>);

/// The segments of the log, oldest first, by the links from each to the one before it.
fn order_segments<F>(slot: &Slot, segments: &mut BTreeMap<u64, Segment<F>>) -> Result<Vec<Segment<F>>, OpenError> {
    let mut ordered = Vec::new();
    let mut generation = slot.active_generation;
    loop {
        let Some((header, file)) = segments.remove(&generation) else {
            let known = ordered.last().map(|(header, _): &(Header, _)| header.prev_index);
            return Err(OpenError::Corrupt(Box::new(Corruption {
                file: format!("segment number {generation}"),
                offset: 0,
                damage: Damage::Segment,
                readable_to: LogIndex(0),
                durable_to: known.unwrap_or(slot.hard_state.commit),
            })));
        };
        ordered.push((header, file));
        if generation == slot.first_generation {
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
    commit: LogIndex,
}

impl<I: LogIo> IndexBuilder<'_, I> {
    /// Reads a closed segment. It was synced before the next header recorded its end.
    fn read_closed(
        &mut self,
        header: &Header,
        file: &Arc<SegmentFile<I::File>>,
        next: &Header,
    ) -> Result<(), OpenError> {
        let Scanned { end, chain, .. } = self.read(header, file, next.prev_end, None)?;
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
    fn read_active(
        &mut self,
        header: &Header,
        file: &Arc<SegmentFile<I::File>>,
    ) -> Result<(u64, u32, SyncWatermark, Option<TornTail>), OpenError> {
        let mut head = vec![0; usize::try_from(RECORDS).expect("three pages")];
        self.io.read_at(&file.file, 0, &mut head).map_err(|source| LogFailed::new("read", &file.name, source))?;
        let Some(watermark) = header.read_marks(&head) else {
            return Err(self.corruption(file, 0, Damage::Marks, header.prev_index));
        };
        let Scanned { end, chain, torn } = self.read(header, file, header.size, Some(&watermark))?;
        let torn = torn.then(|| TornTail { file: file.name.clone(), offset: end });
        Ok((end, chain, watermark, torn))
    }

    /// Indexes a segment up to its first invalid record, which must not precede `watermark`.
    fn read(
        &mut self,
        header: &Header,
        file: &Arc<SegmentFile<I::File>>,
        limit: u64,
        watermark: Option<&SyncWatermark>,
    ) -> Result<Scanned, OpenError> {
        self.index.add_file(header.generation, Arc::clone(file));
        let mut reached_watermark =
            watermark.is_none_or(|watermark| watermark.end == RECORDS && watermark.chain == header.seed());
        let mut out_of_order = None;
        let index = &mut self.index;
        let commit = &mut self.commit;
        let scanned = scan(self.io.as_ref(), file, header, limit, |offset, before, record| {
            *commit = (*commit).max(record.meta.commit);
            reached_watermark |= watermark.is_some_and(|watermark| {
                watermark.end == offset + record.len as u64 && watermark.chain == record.chain
            });
            let Some(located) = locate(header.generation, offset, before, record) else { return };
            if out_of_order.is_none() && index.append(&located).is_err() {
                out_of_order = Some(offset);
            }
        })?;

        let durable_to = watermark.map_or(self.index.last(), |watermark| watermark.last);
        if let Some(offset) = out_of_order {
            return Err(self.corruption(file, offset, Damage::Order, durable_to));
        }
        let trusted = mutants::is(if scanned.torn { Mutant::CutAtRot } else { Mutant::TrustShortLog });
        if !reached_watermark && !trusted {
            return Err(self.corruption(file, scanned.end, Damage::Record, durable_to));
        }
        Ok(scanned)
    }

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

fn locate(generation: u64, offset: u64, chain: u32, record: &Record<'_>) -> Option<LocatedRecord> {
    matches!(record.content, Content::Entries { .. }).then(|| LocatedRecord {
        generation,
        offset,
        bytes: u32::try_from(record.len).expect("a record fits a segment"),
        chain,
        first: record.meta.first,
        prev_term: record.meta.prev_term,
        terms: runs(record.terms()),
    })
}

/// Run-length encodes terms, since a batch nearly always has just one.
pub(super) fn runs(terms: impl Iterator<Item = Term>) -> Vec<(Term, u64)> {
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

/// Scans a segment, calling `visit` with each valid record, its offset and the preceding chain.
fn scan<I: LogIo>(
    io: &I,
    file: &SegmentFile<I::File>,
    header: &Header,
    limit: u64,
    mut visit: impl FnMut(u64, u32, &Record<'_>),
) -> Result<Scanned, LogFailed> {
    let mut offset = RECORDS;
    let mut chain = header.seed();
    let mut window = Vec::new();
    let mut window_start = offset;
    let mut needed_bytes = record::HEADER as u64;
    // Terminates because each iteration advances `offset`, enlarges the window to fit the current record, or returns.
    loop {
        let capacity = limit.saturating_sub(offset);
        if window_start + (window.len() as u64) < offset + needed_bytes.min(capacity) {
            window.resize(usize::try_from(WINDOW_BYTES.max(needed_bytes).min(capacity)).expect("fits memory"), 0);
            window_start = offset;
            io.read_at(&file.file, offset, &mut window).map_err(|source| LogFailed::new("read", &file.name, source))?;
        }

        let buf = &window[usize::try_from(offset - window_start).expect("within the window")..];
        match record::parse(buf, header.tag(), usize::try_from(capacity).expect("fits memory"), chain) {
            Parsed::Record(record) => {
                visit(offset, chain, &record);
                offset += record.len as u64;
                chain = record.chain;
                needed_bytes = record::HEADER as u64;
            }
            Parsed::Need(len) => needed_bytes = len as u64,
            Parsed::Blank => return Ok(Scanned { end: offset, chain, torn: false }),
            Parsed::Broken => return Ok(Scanned { end: offset, chain, torn: true }),
        }
    }
}
