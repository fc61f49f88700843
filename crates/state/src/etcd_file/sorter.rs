//! Sorts more records than fit in memory.
//!
//! A full buffer is sorted and *spilled*: written to an unnamed temporary file, where it forms a *run*. The runs are
//! merged at the end. The sort must also work when the disk is nearly full or read-only. The sorter then keeps only the
//! lowest records, and *postpones* the others to another pass over the input.
//!
//! The export of a snapshot in etcd's format uses this to order key versions by revision, and the load to order them by
//! key. The caller passes every record to [`Sorter::add`], and then calls [`Sorter::finish`].
//!
//! If that returns a new sorter, the caller adds all records again. The new sorter ignores those that earlier passes
//! have already returned.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    fs::File,
    io::{self, BufReader, BufWriter, Read, Write},
    ops::Range,
    os::unix::fs::FileExt,
    path::PathBuf,
};

use bytes::{Buf, BufMut};
use conclave_storage::fs::removal;
use rustix::fs::{Mode, OFlags};

/// A record's unique position in the order.
pub(super) type Rank = Vec<u8>;

/// A record in a run starts with the lengths of its rank and its data, and their checksum. The rank and data follow.
const HEADER_BYTES: usize = 3 * size_of::<u32>();
const IO_BUFFER_BYTES: usize = 256 << 10;

/// The resources of a sort.
#[derive(Clone, Debug)]
pub(super) struct Workspace {
    pub(super) memory_bytes: usize,
    pub(super) dir: PathBuf,
    /// The temporary file takes at most half of the free space above this.
    pub(super) reserved_disk_bytes: u64,
}

pub(super) struct Sorter {
    space: Workspace,
    /// The lowest rank of this pass.
    first: Rank,
    /// The lowest rank of the next pass, once a spill has failed.
    first_postponed: Option<Rank>,
    /// The buffered records, and their places in `data`.
    index: Vec<(Rank, Range<usize>)>,
    /// The total length of the ranks in `index`.
    rank_bytes: usize,
    data: Vec<u8>,
    file: Option<File>,
    runs: Vec<SpilledRun>,
    file_bytes: u64,
}

/// A sorted run in the temporary file.
struct SpilledRun {
    offset: u64,
    records: usize,
}

impl Sorter {
    /// Starts a pass for the ranks from `first` on.
    pub(super) fn new(space: Workspace, first: Rank) -> Self {
        Self {
            // Growing the buffer would copy it, and touch twice as many pages.
            data: Vec::with_capacity(space.memory_bytes),
            space,
            first,
            first_postponed: None,
            index: Vec::new(),
            rank_bytes: 0,
            file: None,
            runs: Vec::new(),
            file_bytes: 0,
        }
    }

    /// Adds a record, unless it belongs to another pass.
    pub(super) fn add<'r>(&mut self, rank: Rank, record: impl FnOnce() -> &'r [u8]) {
        if rank < self.first || self.is_postponed(&rank) {
            return;
        }
        let start = self.data.len();
        self.data.extend_from_slice(record());
        self.rank_bytes += rank.len();
        self.index.push((rank, start..self.data.len()));
        // A single record may exceed the limit, so that every pass makes progress.
        while self.buffered_bytes() > self.space.memory_bytes && self.index.len() > 1 {
            self.sort();
            // After one failed spill, do not try another in this pass. The failure may have left part of a run in the
            // file, so the offsets of later runs would be wrong.
            if self.has_postponed() {
                self.postpone_highest();
                continue;
            }
            if self.spill().is_err() {
                self.postpone_highest();
            }
        }
    }

    /// The stable sort is the faster one for input that has long ascending runs.
    fn sort(&mut self) {
        self.index.sort_by(|(one, _), (other, _)| one.cmp(other));
    }

    fn buffered_bytes(&self) -> usize {
        self.data.len() + self.rank_bytes + size_of_val(&self.index[..])
    }

    /// Whether a spill has failed, so that this pass leaves some ranks to the next.
    pub(super) fn has_postponed(&self) -> bool {
        self.first_postponed.is_some()
    }

    fn is_postponed(&self, rank: &Rank) -> bool {
        self.first_postponed.as_ref().is_some_and(|first| rank >= first)
    }

    /// Moves the sorted buffer to the file.
    fn spill(&mut self) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => {
                let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
                none.insert(rustix::fs::open(&self.space.dir, flags, Mode::RUSR | Mode::WUSR)?.into())
            }
        };

        let bytes = (self.data.len() + self.rank_bytes + self.index.len() * HEADER_BYTES) as u64;
        let disk = rustix::fs::fstatvfs(&*file)?;
        let usable_bytes = disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(self.space.reserved_disk_bytes);
        // After this write, at least as much must be free as the file takes.
        let new_file_bytes = self.file_bytes + bytes;
        if usable_bytes < bytes + new_file_bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let mut out = BufWriter::with_capacity(IO_BUFFER_BYTES, file);
        for (rank, place) in &self.index {
            let record = &self.data[place.clone()];
            let mut header = [0; HEADER_BYTES];
            let mut fields = &mut header[..];
            for len in [rank.len(), record.len()] {
                fields.put_u32(u32::try_from(len).expect("a record is far smaller than 4 GiB"));
            }
            fields.put_u32(checksum(rank, record));
            [&header[..], rank, record].into_iter().try_for_each(|part| out.write_all(part))?;
        }
        out.flush()?;

        self.runs.push(SpilledRun { offset: self.file_bytes, records: self.index.len() });
        self.file_bytes = new_file_bytes;
        self.index.clear();
        self.rank_bytes = 0;
        self.data.clear();
        Ok(())
    }

    /// Leaves the highest quarter of the sorted buffer, and all ranks above it, to the next pass.
    fn postpone_highest(&mut self) {
        let kept = self.index.len() * 3 / 4;
        self.first_postponed = self.index.drain(kept..).next().map(|(rank, _)| rank);
        self.rank_bytes = self.index.iter().map(|(rank, _)| rank.len()).sum();

        // Close the gaps in `data`.
        self.index.sort_unstable_by_key(|(_, place)| place.start);
        let mut end = 0;
        for (_, place) in &mut self.index {
            self.data.copy_within(place.clone(), end);
            *place = end..end + place.len();
            end = place.end;
        }
        self.data.truncate(end);
    }

    /// Visits the records in order. If some were postponed, returns a sorter to which all must be added again.
    pub(super) fn finish(mut self, mut visit: impl FnMut(&[u8], &[u8]) -> io::Result<()>) -> io::Result<Option<Self>> {
        self.sort();

        // `heads` holds the next header of each run, lowest rank first.
        let mut runs = Vec::new();
        let mut heads = BinaryHeap::new();
        if let Some(file) = &self.file {
            for &SpilledRun { offset, records: remaining } in &self.runs {
                let capacity = (self.space.memory_bytes / self.runs.len()).min(IO_BUFFER_BYTES);
                let mut run = Run { input: BufReader::with_capacity(capacity, FileCursor { file, offset }), remaining };
                heads.extend(run.read_header()?.map(|header| Reverse((header, runs.len()))));
                runs.push(run);
            }
        }

        // Merge the runs with the records that are still in memory.
        let mut buffered = self.index.iter().peekable();
        let mut record = Vec::new();
        while let Some(Reverse((header, run_index))) = heads.pop() {
            // A run is abandoned at its first postponed record. Verify that record's checksum too: a corrupt rank could
            // make it look postponed, and the rest of the run would be skipped.
            runs[run_index].read_record(&header, &mut record)?;
            if !self.is_postponed(&header.rank) {
                while let Some((rank, place)) = buffered.next_if(|(rank, _)| *rank < header.rank) {
                    visit(rank, &self.data[place.clone()])?;
                }
                visit(&header.rank, &record)?;
                heads.extend(runs[run_index].read_header()?.map(|header| Reverse((header, run_index))));
            }
        }
        buffered.try_for_each(|(rank, place)| visit(rank, &self.data[place.clone()]))?;
        Ok(self.first_postponed.take().map(|first| Self::new(self.space.clone(), first)))
    }
}

impl Drop for Sorter {
    fn drop(&mut self) {
        if let Some(file) = self.file.take() {
            // Closes the file, and frees its disk space in the background.
            removal::release(file);
        }
    }
}

/// Starts from the rank's length, so that it also shows a shifted boundary between the rank and the record.
fn checksum(rank: &[u8], record: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(rank.len() as u32, rank), record)
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Header {
    rank: Rank,
    len: u32,
    checksum: u32,
}

/// The unread part of a sorted run.
struct Run<'f> {
    input: BufReader<FileCursor<'f>>,
    remaining: usize,
}

impl Run<'_> {
    fn read_header(&mut self) -> io::Result<Option<Header>> {
        let Some(remaining) = self.remaining.checked_sub(1) else { return Ok(None) };
        self.remaining = remaining;
        let mut header = [0; HEADER_BYTES];
        self.input.read_exact(&mut header)?;
        let mut fields = &header[..];
        let [rank_len, len, checksum] = [(); 3].map(|()| fields.get_u32());
        let mut rank = Rank::new();
        self.read(rank_len, &mut rank)?;
        Ok(Some(Header { rank, len, checksum }))
    }

    fn read(&mut self, len: u32, bytes: &mut Vec<u8>) -> io::Result<()> {
        // The length is not verified yet, so allocate only for bytes that exist.
        bytes.clear();
        bytes.reserve((len as usize).min(IO_BUFFER_BYTES));
        self.input.by_ref().take(len.into()).read_to_end(bytes).map(drop)
    }

    fn read_record(&mut self, header: &Header, record: &mut Vec<u8>) -> io::Result<()> {
        self.read(header.len, record)?;
        if checksum(&header.rank, record) != header.checksum {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the temporary file of the snapshot is corrupt"));
        }
        Ok(())
    }
}

/// Reads a shared file from its own offset.
struct FileCursor<'f> {
    file: &'f File,
    offset: u64,
}

impl Read for FileCursor<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buffer, self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    fn sorter(dir: PathBuf) -> Sorter {
        Sorter::new(Workspace { memory_bytes: 2_000, dir, reserved_disk_bytes: 0 }, Rank::new())
    }

    /// Sorts 500 random records while the disk fills up after `full_after` of them. Returns the number of passes.
    fn passes(sorter: Sorter, full_after: usize) -> usize {
        let mut rng = ChaCha8Rng::seed_from_u64(full_after as u64);
        // A few records are larger than the sorter's whole memory.
        let record = |n| {
            let rank = rng.random::<[u8; 16]>()[..rng.random_range(8..16)].to_vec();
            (rank, vec![rng.random(); if n % 97 == 0 { 3_000 } else { rng.random_range(0..40) }])
        };
        let mut records: Vec<(Rank, Vec<u8>)> = (0..500).map(record).collect();
        let mut next = Some(sorter);
        let mut sorted = Vec::new();
        let mut passes = 0;
        while let Some(mut sorter) = next {
            for (n, (rank, record)) in records.iter().enumerate() {
                sorter.space.reserved_disk_bytes = if n < full_after { 0 } else { u64::MAX };
                sorter.add(rank.clone(), || record);
                assert!(sorter.data.len() <= 3_000);
            }
            let collect = |rank: &[u8], record: &[u8]| {
                sorted.push((rank.to_vec(), record.to_vec()));
                Ok(())
            };
            next = sorter.finish(collect).expect("the file is intact");
            passes += 1;
        }
        records.sort();
        assert!(sorted == records);
        passes
    }

    #[test]
    fn one_pass_suffices_with_disk_space() {
        assert_eq!(passes(sorter(std::env::temp_dir()), usize::MAX), 1);
    }

    #[test]
    fn a_full_or_unwritable_disk_only_costs_more_passes() {
        assert!(passes(sorter(PathBuf::new()), usize::MAX) > 1);
        for full_after in [0, 100, 400] {
            assert!(passes(sorter(std::env::temp_dir()), full_after) > 1);
        }
    }

    #[test]
    fn a_corrupt_file_fails_the_sort() {
        for (field, offset) in [("rank length", 3), ("length", 7), ("checksum", 9), ("rank", 12), ("data", 40)] {
            let mut sorter = sorter(std::env::temp_dir());
            (0..100).for_each(|rank| sorter.add(vec![rank], || &[7; 50]));
            sorter.file.as_ref().expect("it spilled").write_all_at(&[0xee], offset).expect("it is writable");
            assert!(sorter.finish(|_, _| Ok(())).is_err(), "the first record's {field} is corrupt");
        }
    }
}
