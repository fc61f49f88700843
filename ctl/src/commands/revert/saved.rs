//! The file that holds a revert's whole plan, with the values to write.
//!
//! The revert's own writes can fill the store so far that the members compact the history that it came from. The file
//! may then be the only copy, so it stays until the revert has succeeded.
//!
//! | Part | Contents |
//! |---|---|
//! | Magic | [`MAGIC`] |
//! | Bookmark | The number of finished steps and its complement, in 8 bytes each. Only this part is ever rewritten |
//! | Body | A [`Header`], and a [`Record`] for each decision. Each follows its length, in 4 bytes |
//! | Checksum | The body's CRC-32 |

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Take},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use conclave_wire::{etcdserverpb::RequestOp, mvccpb::KeyValue};
use flate2::{Crc, CrcReader};
use prost::Message;
use rustix::fs::{Mode, OFlags};

use super::{
    identity::Identity,
    plan::{Decision, Reason, Step},
    spool::{Spool, check_private, directories, is_lasting, unsaved},
};
use crate::{
    commands::diff::Change,
    failure::{Failure, code},
    print::warn,
};

const MAGIC: &[u8] = b"conclave revert 1\n";
const BOOKMARK_OFFSET: u64 = MAGIC.len() as u64;
const BODY_OFFSET: u64 = BOOKMARK_OFFSET + 16;
const CHECKSUM_BYTES: u64 = 4;
const BUFFER_BYTES: usize = 256 << 10;

/// Says which keys a plan is for.
#[derive(Clone, Message)]
pub(super) struct Header {
    /// Empty in a preview.
    #[prost(message, required, tag = "1")]
    pub(super) identity: Identity,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) name: Bytes,
    #[prost(bool, tag = "3")]
    pub(super) is_prefix: bool,
    #[prost(int64, tag = "4")]
    pub(super) began: i64,
    #[prost(int64, tag = "5")]
    pub(super) unwritten_until: i64,
}

/// A step, or a key that is left for a reason.
#[derive(Message)]
struct Record {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(message, optional, tag = "2")]
    old: Option<KeyValue>,
    #[prost(message, optional, tag = "3")]
    new: Option<KeyValue>,
    #[prost(message, optional, tag = "4")]
    flags: Option<RequestOp>,
    #[prost(bytes = "bytes", tag = "5")]
    left_key: Bytes,
    #[prost(enumeration = "Reason", tag = "6")]
    reason: i32,
}

impl Record {
    fn of(decision: Decision) -> Self {
        match decision {
            Decision::Revert(step) => {
                let Step { number, change: Change { old, new }, flags } = *step;
                Self { number, old, new, flags, ..Self::default() }
            }
            Decision::Leave(left_key, reason) => Self { left_key, reason: reason.into(), ..Self::default() },
        }
    }

    fn into_decision(self) -> Decision {
        let reason = self.reason();
        match self {
            Self { old: None, new: None, left_key, .. } => Decision::Leave(left_key, reason),
            Self { number, old, new, flags, .. } => {
                Decision::Revert(Box::new(Step { number, change: Change { old, new }, flags }))
            }
        }
    }
}

/// The size of a plan.
#[derive(Default)]
pub(super) struct Totals {
    pub(super) steps: u64,
    pub(super) operations: usize,
    pub(super) creates_keys: bool,
    pub(super) left: u64,
    pub(super) first_recipe_key: Option<Bytes>,
}

impl Totals {
    fn add(&mut self, decision: &Decision) {
        match decision {
            Decision::Revert(step) => {
                self.steps += 1;
                self.operations += step.operation_count();
                self.creates_keys |= step.creates();
            }
            Decision::Leave(key, Reason::Recipe) if self.first_recipe_key.is_none() => {
                self.first_recipe_key = Some(Bytes::copy_from_slice(key));
            }
            Decision::Leave(..) => self.left += 1,
        }
    }
}

/// A plan that is being saved. Dropping it deletes the file.
pub(super) struct Draft {
    spool: Spool,
    is_preview: bool,
    /// The part of the body that the spool does not have yet.
    buffer: Vec<u8>,
    checksum: Crc,
    pub(super) totals: Totals,
}

impl Draft {
    pub(super) fn new(header: &Header, is_preview: bool) -> Result<Self, Failure> {
        let mut spool = Spool::new(directories(), /* needs_name */ !is_preview);
        spool.append(&[MAGIC, &encode_bookmark(0)].concat())?;
        let mut draft = Self { spool, is_preview, buffer: Vec::new(), checksum: Crc::new(), totals: Totals::default() };
        draft.append(header)?;
        Ok(draft)
    }

    pub(super) fn add(&mut self, decision: Decision) -> Result<(), Failure> {
        self.totals.add(&decision);
        self.append(&Record::of(decision))
    }

    fn append(&mut self, message: &impl Message) -> Result<(), Failure> {
        let length = u32::try_from(message.encoded_len()).map_err(unsaved)?;
        self.buffer.extend(length.to_be_bytes());
        message.encode(&mut self.buffer).map_err(unsaved)?;
        if self.buffer.len() >= BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), Failure> {
        self.checksum.update(&self.buffer);
        self.spool.append(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }

    /// From now on, only [`SavedPlan::remove`] deletes the file of a plan that writes keys.
    pub(super) fn finish(mut self) -> Result<SavedPlan, Failure> {
        self.flush()?;
        self.spool.append(&self.checksum.sum().to_be_bytes())?;

        let (file, path) = self.spool.finish(!self.is_preview && self.totals.steps > 0).map_err(unsaved)?;
        SavedPlan::from_start(file, path, self.totals).map_err(unsaved)
    }
}

/// A complete plan, which is read once, in key order.
pub(super) struct SavedPlan {
    pub(super) header: Header,
    pub(super) totals: Totals,
    /// `None` if the file ends with the process.
    pub(super) path: Option<PathBuf>,
    body: BufReader<Take<File>>,
}

impl SavedPlan {
    /// Opens the file of an earlier run, and checks all of it.
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        Self::read_and_check(path).map_err(|error| refusal(path, error))
    }

    fn read_and_check(path: &Path) -> io::Result<Self> {
        // Opening a pipe must not block.
        let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
        check_private(&file)?;
        check_complete(&file)?;

        let mut first_reading = Self::from_start(file.try_clone()?, None, Totals::default())?;
        while let Some(record) = read_message::<Record>(&mut first_reading.body)? {
            first_reading.totals.add(&record.into_decision());
        }
        Self::from_start(file, Some(std::path::absolute(path)?), first_reading.totals)
    }

    fn from_start(file: File, path: Option<PathBuf>, totals: Totals) -> io::Result<Self> {
        let mut body = BufReader::with_capacity(BUFFER_BYTES, body_of(file)?);
        let header = read_message(&mut body)?.ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(Self { header, totals, path, body })
    }

    pub(super) fn next(&mut self) -> Result<Option<Decision>, Failure> {
        Ok(read_message(&mut self.body).map_err(unreadable)?.map(Record::into_decision))
    }

    pub(super) fn outlasts_process(&self) -> bool {
        self.path.as_deref().is_some_and(is_lasting)
    }

    pub(super) fn bookmark(&self) -> Result<Bookmark, Failure> {
        let file = self.body.get_ref().get_ref().try_clone().map_err(unreadable)?;
        let stored: [u8; 16] = read_at(&file, BOOKMARK_OFFSET).map_err(unreadable)?;
        let steps = (u128::from_be_bytes(stored) >> 64) as u64;
        // The checksum does not cover it. Without it, the steps still have their conditions.
        Ok(Bookmark { file, finished_earlier: if stored == encode_bookmark(steps) { steps } else { 0 } })
    }

    pub(super) fn remove(self) {
        let Some(path) = self.path else { return };
        if let Err(error) = fs::remove_file(&path) {
            warn(format_args!("cannot remove {}: {error}", path.display()));
        }
    }
}

/// Records how far the revert has come. A key that it restored and another client then deleted looks like one that it
/// has yet to restore, and the history that would tell them apart may be compacted.
pub(super) struct Bookmark {
    file: File,
    /// The number of steps that earlier runs finished.
    finished_earlier: u64,
}

impl Bookmark {
    pub(super) fn was_finished_earlier(&self, step: &Step) -> bool {
        step.number < self.finished_earlier
    }

    /// Notes that all steps before `step` are finished.
    pub(super) fn advance_to(&self, step: &Step) {
        if step.number > self.finished_earlier {
            // An older bookmark is still true, so neither a failure nor a missing sync matters.
            let _ = self.file.write_all_at(&encode_bookmark(step.number), BOOKMARK_OFFSET);
        }
    }
}

fn encode_bookmark(steps: u64) -> [u8; 16] {
    ((u128::from(steps) << 64) | u128::from(!steps)).to_be_bytes()
}

pub(super) fn refusal(path: &Path, reason: impl std::fmt::Display) -> Failure {
    Failure::new(code::ERROR, format!("cannot resume from {}: {reason}", path.display()))
        .hint("Nothing was changed. Use the command that the interrupted revert printed, as the same user.")
}

fn unreadable(error: io::Error) -> Failure {
    Failure::new(code::ERROR, format!("cannot read the saved values: {error}"))
}

fn read_at<const N: usize>(file: &File, offset: u64) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}

fn body_of(mut file: File) -> io::Result<Take<File>> {
    let length = file.metadata()?.len().saturating_sub(BODY_OFFSET + CHECKSUM_BYTES);
    file.seek(SeekFrom::Start(BODY_OFFSET))?;
    Ok(file.take(length))
}

fn check_complete(file: &File) -> io::Result<()> {
    let incomplete = || io::Error::other("the file is incomplete or damaged");
    let length = file.metadata()?.len();
    if length <= BODY_OFFSET + CHECKSUM_BYTES {
        return Err(incomplete());
    }
    if read_at::<{ MAGIC.len() }>(file, 0)? != MAGIC {
        return Err(io::Error::other("the file was not written by this release's revert"));
    }

    let mut body = CrcReader::new(BufReader::with_capacity(BUFFER_BYTES, body_of(file.try_clone()?)?));
    io::copy(&mut body, &mut io::sink())?;
    let stored = u32::from_be_bytes(read_at(file, length - CHECKSUM_BYTES)?);
    if stored == body.crc().sum() { Ok(()) } else { Err(incomplete()) }
}

/// Returns `None` at the end of the body.
fn read_message<M: Message + Default>(body: &mut impl BufRead) -> io::Result<Option<M>> {
    if body.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut length = [0; 4];
    body.read_exact(&mut length)?;

    let mut encoded = vec![0; u32::from_be_bytes(length) as usize];
    body.read_exact(&mut encoded)?;
    Ok(Some(M::decode(Bytes::from(encoded))?))
}
