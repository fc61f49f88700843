//! Stores records in a series of files, called *segments*, and deletes the oldest to stay within a size.
//!
//! A segment is a series of *frames*: a length, a checksum and a protobuf message. The first is its [`Header`]. Nothing
//! after a damaged frame is read, and nothing is appended to such a segment.

use std::{
    collections::VecDeque,
    fs::{self, File, OpenOptions},
    io::{self, BufReader, BufWriter, Read, Write},
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

use conclave_wire::conclave::admin::v1::Moment;
use prost::Message;

/// All revisions.
pub(crate) const ALL: RangeInclusive<i64> = 0..=i64::MAX;
/// A full ring has this many segments.
const SEGMENTS: u64 = 8;
/// Damage ends a segment early, so a ring can have more.
const MAX_SEGMENTS: usize = 32;
/// A longer frame is damaged. Each text in a record is limited, so that it stays far below this.
const MAX_FRAME_BYTES: usize = 64 << 10;
/// A segment is full this far below its size, which its last record may take.
const LAST_RECORD_BYTES: u64 = 8 << 10;
const BUFFER_BYTES: usize = 64 << 10;

/// Appends `message`, which must not be empty, to `buffer` as a frame.
pub(crate) fn frame(buffer: &mut Vec<u8>, message: &impl Message) {
    let payload = message.encode_to_vec();
    buffer.extend((payload.len() as u32).to_le_bytes());
    buffer.extend(crc32c::crc32c(&payload).to_le_bytes());
    buffer.extend(payload);
}

/// Reads the frames at the start of a file.
pub(crate) struct Frames {
    file: BufReader<File>,
    unread_bytes: u64,
    payload: Vec<u8>,
}

impl Frames {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let unread_bytes = file.metadata()?.len();
        Ok(Self { file: BufReader::with_capacity(BUFFER_BYTES, file), unread_bytes, payload: Vec::new() })
    }

    /// Returns the next message, or `None` at the end or at damage.
    pub(crate) fn read(&mut self) -> Option<&[u8]> {
        let mut head = [[0; 4]; 2];
        self.file.read_exact(head.as_flattened_mut()).ok()?;
        let [length, checksum] = head.map(u32::from_le_bytes);
        let unread_bytes = self.unread_bytes.checked_sub(size_of_val(&head) as u64 + u64::from(length))?;
        // Zeros, which a crash can leave, would pass as an empty frame.
        if !(1..=MAX_FRAME_BYTES).contains(&(length as usize)) {
            return None;
        }

        self.payload.resize(length as usize, 0);
        self.file.read_exact(&mut self.payload).ok()?;
        if crc32c::crc32c(&self.payload) != checksum {
            return None;
        }
        self.unread_bytes = unread_bytes;
        Some(&self.payload)
    }

    /// Returns whether the whole file has been read without damage.
    pub(crate) fn is_finished(&self) -> bool {
        self.unread_bytes == 0
    }

    /// Reads the first frame. Returns `None` if it is damaged or belongs to another journal.
    pub(crate) fn header(&mut self, journal: u64) -> Option<Header> {
        Header::decode(self.read()?).ok().filter(|header| header.journal == journal)
    }
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Header {
    /// Differs for each data directory and format, and after each restore or recovery.
    #[prost(fixed64, required, tag = "1")]
    pub(crate) journal: u64,
    /// No record of an earlier segment is later than this.
    #[prost(message, required, tag = "2")]
    pub(crate) after: Moment,
}

struct Segment {
    number: u64,
    after: Moment,
    bytes: u64,
}

pub(crate) struct Ring {
    /// The path of each segment, without its number.
    stem: PathBuf,
    journal: u64,
    capacity: u64,
    segments: VecDeque<Segment>,
    next_number: u64,
    /// The last segment is missing or damaged.
    has_lost_tail: bool,
    /// The last segment, once it is open for writing.
    writer: Option<BufWriter<File>>,
    has_unsynced_records: bool,
}

impl Ring {
    /// Finds the segments `PART.NUMBER` in `dir`, and deletes those that are unusable.
    pub(crate) fn open(dir: &Path, part: &str, journal: u64, capacity: u64) -> io::Result<Self> {
        let mut numbers = Vec::new();
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name();
            let number = name.to_str().and_then(|name| name.strip_prefix(part)?.strip_prefix('.')?.parse::<u32>().ok());
            numbers.extend(number.map(u64::from));
        }
        numbers.sort_unstable();

        let mut ring = Self {
            stem: dir.join(part),
            journal,
            capacity,
            segments: VecDeque::new(),
            next_number: numbers.last().map_or(0, |last| last + 1),
            has_lost_tail: true,
            writer: None,
            has_unsynced_records: false,
        };
        for number in numbers {
            let path = ring.path(number);
            let mut frames = Frames::open(&path)?;
            let bytes = frames.unread_bytes;
            let Some(Header { after, .. }) = frames.header(journal) else {
                fs::remove_file(path)?;
                continue;
            };
            ring.segments.push_back(Segment { number, after, bytes });
            if number + 1 == ring.next_number {
                while frames.read().is_some() {}
                ring.has_lost_tail = !frames.is_finished();
            }
        }
        Ok(ring)
    }

    fn path(&self, number: u64) -> PathBuf {
        self.stem.with_extension(number.to_string())
    }

    /// Treats the ring as if its latest records were damaged.
    pub(crate) fn lose_tail(&mut self) {
        self.has_lost_tail = true;
        // Readers notice the missing number.
        self.next_number += 1;
    }

    /// Opens a segment that can take a record. No earlier record may be later than `now`.
    pub(crate) fn prepare(&mut self, now: Moment) -> io::Result<()> {
        let segment_bytes = self.capacity / SEGMENTS;
        let is_usable = |last: &&Segment| last.bytes + LAST_RECORD_BYTES < segment_bytes && !self.has_lost_tail;
        if let Some(last) = self.segments.back().filter(is_usable) {
            if self.writer.is_none() {
                let file = OpenOptions::new().append(true).open(self.path(last.number))?;
                self.writer = Some(BufWriter::with_capacity(BUFFER_BYTES, file));
            }
            return Ok(());
        }

        self.sync()?;
        let kept_bytes = self.capacity - segment_bytes;
        while self.segments.iter().map(|segment| segment.bytes).sum::<u64>() > kept_bytes {
            self.remove(0)?;
        }
        // A failing disk leaves many short segments, which must not displace the full ones.
        if self.segments.len() >= MAX_SEGMENTS {
            let smallest = (0..self.segments.len()).min_by_key(|at| self.segments[*at].bytes);
            self.remove(smallest.unwrap_or(0))?;
        }

        let file = File::create_new(self.path(self.next_number))?;
        self.writer = Some(BufWriter::with_capacity(BUFFER_BYTES, file));
        self.segments.push_back(Segment { number: self.next_number, after: now, bytes: 0 });
        self.next_number += 1;
        self.has_lost_tail = false;
        self.write(&Header { journal: self.journal, after: now })?;
        // Otherwise a crash could lose the file, and keep the marks that vouch for its records.
        self.stem.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
    }

    fn remove(&mut self, at: usize) -> io::Result<()> {
        self.segments.remove(at).map_or(Ok(()), |segment| fs::remove_file(self.path(segment.number)))
    }

    pub(crate) fn append(&mut self, record: &impl Message, now: Moment) -> io::Result<()> {
        self.prepare(now)?;
        self.write(record)
    }

    fn write(&mut self, message: &impl Message) -> io::Result<()> {
        let (Some(writer), Some(segment)) = (&mut self.writer, self.segments.back_mut()) else { return Ok(()) };
        let mut bytes = Vec::new();
        frame(&mut bytes, message);
        segment.bytes += bytes.len() as u64;
        self.has_unsynced_records = true;
        writer.write_all(&bytes)
    }

    /// Makes the records visible to readers.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.writer.as_mut().map_or(Ok(()), Write::flush)
    }

    pub(crate) fn sync(&mut self) -> io::Result<()> {
        self.flush()?;
        match &self.writer {
            Some(writer) if std::mem::take(&mut self.has_unsynced_records) => writer.get_ref().sync_data(),
            _ => Ok(()),
        }
    }

    /// Opens the segments that may have records of these revisions. `now` is the journal's latest moment.
    pub(crate) fn reader(&self, revisions: RangeInclusive<i64>, now: Moment) -> RingReader {
        let skipped = self.segments.iter().skip(1).take_while(|next| next.after.revision < *revisions.start()).count();
        let open = |segment: &Segment| (segment.number, segment.after, Frames::open(&self.path(segment.number)).ok());
        let wanted =
            self.segments.iter().skip(skipped).take_while(|segment| segment.after.revision <= *revisions.end());
        let segments = wanted.map(open).collect();
        RingReader { segments, journal: self.journal, has_lost_tail: self.has_lost_tail, now }
    }
}

/// A ring as it was at one moment. Later writes and deletions do not affect it.
pub(crate) struct RingReader {
    segments: Vec<(u64, Moment, Option<Frames>)>,
    journal: u64,
    has_lost_tail: bool,
    now: Moment,
}

pub(crate) enum Found<'a> {
    Record(&'a [u8]),
    /// Records may be missing between the previous one and this moment. Every scan begins with this.
    MissingUntil(Moment),
}

impl RingReader {
    /// Visits the records in the order in which they were written.
    pub(crate) fn scan(self, mut visit: impl FnMut(Found<'_>)) {
        let mut expected_number = None;
        for (number, after, frames) in self.segments {
            if expected_number.take() != Some(number) {
                visit(Found::MissingUntil(after));
            }
            let Some(mut frames) = frames else { continue };
            if frames.header(self.journal).is_some() {
                while let Some(record) = frames.read() {
                    visit(Found::Record(record));
                }
                expected_number = frames.is_finished().then_some(number + 1);
            }
        }
        if expected_number.is_none() || self.has_lost_tail {
            visit(Found::MissingUntil(self.now));
        }
    }
}
