//! The snapshot format: a header (`head`), blocks of records and a footer (`end`). See also
//! `docs/internals/disk-format.md`.
//!
//! A *family* is one ordered key space of the store. The *ConfState* is Raft's list of members.
//!
//! ```text
//! head   8 magic, u32 version, u32 length of the ConfState, u64 cluster, u64 index, u64 term, u64 revision,
//!        ConfState, u32 crc32c of all preceding bytes
//! block  u32 length of the body, u32 family, u32 number of records, u32 crc32c of the preceding 12 bytes and the body,
//!        body: for each record varint length of the key, key, varint length of the value, value
//! end    a block of family ffffffff without records; body: for each family u64 number of records, then the digest of
//!        everything before this block
//! ```
//!
//! Integers are little-endian. The digest and checksums detect only accidental corruption; senders are authorized
//! elsewhere.

use bytes::{Buf, Bytes};
use conclave_storage::{
    engine::Family,
    types::{ClusterId, LogIndex, Revision, Term},
};
use prost::encoding::{decode_varint, encode_varint};
use sha1::{Digest as _, Sha1};
use twox_hash::XxHash3_128;

use super::SnapshotMeta;

pub(super) const MAGIC: &[u8; 8] = b"CNCLVARC";
/// The newest version. All versions from 1 are readable. Version 2 changed the [`Digest`], and 3 added the optional
/// families.
pub(super) const VERSION: u32 = 3;
/// The version written while the optional families are empty, which members below feature level 3 can read.
pub(super) const COMPATIBLE_VERSION: u32 = 2;
/// Size of the snapshot's header before the ConfState.
pub(super) const HEAD_FIXED: usize = 48;
/// Size of a block header.
pub(super) const BLOCK_HEAD: usize = 16;

/// Where each field of the snapshot's header starts.
mod head_offset {
    pub(super) const VERSION: usize = 8;
    pub(super) const CONF_STATE_LENGTH: usize = 12;
    pub(super) const CLUSTER: usize = 16;
    pub(super) const INDEX: usize = 24;
    pub(super) const TERM: usize = 32;
    pub(super) const REVISION: usize = 40;
}

/// Where each field of a block header starts.
mod block_offset {
    pub(super) const BODY_LENGTH: usize = 0;
    pub(super) const FAMILY: usize = 4;
    pub(super) const RECORD_COUNT: usize = 8;
    pub(super) const CRC: usize = 12;
}

/// Transfer chunk size. Large enough to amortize framing and acknowledgement, and small enough to take one second at 2
/// Mbit/s.
pub const CHUNK_BYTES: usize = 256 << 10;
/// Body size at which a block is closed. Bounds the data read before corruption is detected.
pub(super) const BLOCK_TARGET: usize = 64 << 10;
/// Maximum accepted body size. It fits the largest `log` record: a key and two values, each from one log entry.
pub(super) const MAX_BLOCK: usize = 2 * conclave_storage::types::MAX_ENTRY_BYTES + 2 * BLOCK_TARGET;
/// Maximum accepted size of the ConfState. This is generous: seven voters take 80 bytes.
pub const MAX_CONF_STATE_BYTES: usize = 64 << 10;

/// The family code of the footer.
const FOOTER_CODE: u32 = u32::MAX;
const DIGEST_BYTES: usize = 20;

/// Returns the number of families that the footer of this version counts. The *optional* families (`val`, `superseded`
/// and `zk`) need feature level 3. They come last in `Family::ALL`, so an older footer holds a prefix of the counts,
/// and `read_block` leaves the rest at zero.
pub(super) fn counted_families(version: u32) -> usize {
    Family::ALL.iter().filter(|family| version > COMPATIBLE_VERSION || !family.is_optional()).count()
}

pub(super) fn version_of(head: &[u8]) -> u32 {
    u32_at(head, head_offset::VERSION)
}

/// Why a snapshot is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSnapshot {
    #[error("not a Conclave snapshot")]
    NotASnapshot,
    #[error("the snapshot has format version {0}, but this program supports versions up to {VERSION}")]
    Version(u32),
    #[error("checksum mismatch at byte {0}")]
    Checksum(u64),
    #[error("the block at byte {0} does not match its header")]
    Block(u64),
    #[error("records are out of order at byte {0}")]
    Order(u64),
    #[error("the trailer does not match the contents")]
    End,
    #[error("the snapshot differs from the announced one")]
    NotAsAnnounced,
    #[error("unexpected end of file")]
    Short,
}

/// The digest of all bytes before the footer.
#[derive(Clone)]
pub(super) enum Digest {
    /// Used by version 1. Without CPU support, it takes half the work of a transfer.
    Sha1(Sha1),
    /// Unseeded 128-bit XXH3, big-endian, followed by four zero bytes.
    Xxh3(Box<XxHash3_128>),
}

impl Digest {
    pub(super) fn new() -> Self {
        Self::Xxh3(Box::new(XxHash3_128::new()))
    }

    /// Selects the digest by the header's version.
    pub(super) fn of_head(head: &[u8]) -> Self {
        if version_of(head) == 1 { Self::Sha1(Sha1::new()) } else { Self::new() }
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Sha1(digest) => digest.update(bytes),
            Self::Xxh3(digest) => digest.write(bytes),
        }
    }

    pub(super) fn finish(self) -> [u8; DIGEST_BYTES] {
        match self {
            Self::Sha1(digest) => digest.finalize().into(),
            Self::Xxh3(digest) => {
                let mut bytes = [0; DIGEST_BYTES];
                bytes[..16].copy_from_slice(&digest.finish_128().to_be_bytes());
                bytes
            }
        }
    }
}

/// Returns a family's on-disk code. Never renumber these.
pub(super) fn family_code(family: Family) -> u32 {
    match family {
        Family::Cur => 1,
        Family::Log => 2,
        Family::Idx => 3,
        Family::Gone => 4,
        Family::Count => 5,
        Family::Leases => 6,
        Family::LeaseKeys => 7,
        Family::Requests => 8,
        Family::Auth => 9,
        Family::Members => 10,
        Family::Meta => 11,
        Family::Val => 12,
        Family::Superseded => 13,
        Family::Zk => 14,
        Family::Heads => unreachable!("a snapshot holds only replicated families"),
    }
}

fn family_of(code: u32) -> Option<Family> {
    Family::ALL.into_iter().find(|family| family_code(*family) == code)
}

pub(super) fn write_head(version: u32, meta: &SnapshotMeta, out: &mut Vec<u8>) {
    let start = out.len();
    let length = u32::try_from(meta.conf_state.len()).expect("a ConfState is small");
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&version.to_le_bytes());
    out.extend_from_slice(&length.to_le_bytes());
    let revision = u64::try_from(meta.revision.0).expect("revisions begin at 1");
    for number in [meta.cluster.0, meta.index.0, meta.term.0, revision] {
        out.extend_from_slice(&number.to_le_bytes());
    }
    out.extend_from_slice(&meta.conf_state);
    let crc = crc32c::crc32c(&out[start..]);
    out.extend_from_slice(&crc.to_le_bytes());
}

/// Parses the header and returns it with its length, or `None` if more bytes are needed.
pub(super) fn read_head(bytes: &[u8]) -> Result<Option<(SnapshotMeta, usize)>, InvalidSnapshot> {
    if !bytes.starts_with(&MAGIC[..bytes.len().min(MAGIC.len())]) {
        return Err(InvalidSnapshot::NotASnapshot);
    }
    if bytes.len() < HEAD_FIXED {
        return Ok(None);
    }
    let version = version_of(bytes);
    if !(1..=VERSION).contains(&version) {
        return Err(InvalidSnapshot::Version(version));
    }

    let conf_state_bytes = u32_at(bytes, head_offset::CONF_STATE_LENGTH) as usize;
    if conf_state_bytes > MAX_CONF_STATE_BYTES {
        return Err(InvalidSnapshot::NotASnapshot);
    }
    let crc_offset = HEAD_FIXED + conf_state_bytes;
    let length = crc_offset + size_of::<u32>();
    if bytes.len() < length {
        return Ok(None);
    }
    if crc32c::crc32c(&bytes[..crc_offset]) != u32_at(bytes, crc_offset) {
        return Err(InvalidSnapshot::Checksum(0));
    }

    let meta = SnapshotMeta {
        cluster: ClusterId(u64_at(bytes, head_offset::CLUSTER)),
        index: LogIndex(u64_at(bytes, head_offset::INDEX)),
        term: Term(u64_at(bytes, head_offset::TERM)),
        revision: Revision(
            i64::try_from(u64_at(bytes, head_offset::REVISION)).map_err(|_| InvalidSnapshot::NotASnapshot)?,
        ),
        conf_state: Bytes::copy_from_slice(&bytes[HEAD_FIXED..crc_offset]),
    };
    Ok(Some((meta, length)))
}

/// Fills one block.
pub(super) struct BlockWriter {
    family: Family,
    count: u32,
    bytes: Vec<u8>,
}

impl BlockWriter {
    pub(super) fn new(family: Family) -> Self {
        // The last record overshoots the target.
        let mut bytes = Vec::with_capacity(2 * BLOCK_TARGET);
        bytes.resize(BLOCK_HEAD, 0);
        Self { family, count: 0, bytes }
    }

    pub(super) fn add(&mut self, key: &[u8], value: &[u8]) {
        for part in [key, value] {
            encode_varint(part.len() as u64, &mut self.bytes);
            self.bytes.extend_from_slice(part);
        }
        self.count += 1;
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes.len() - BLOCK_HEAD >= BLOCK_TARGET
    }

    pub(super) fn count(&self) -> u32 {
        self.count
    }

    /// # Panics
    /// Panics if a record exceeds the maximum block size, which the request size limit prevents.
    pub(super) fn finish(self) -> Vec<u8> {
        seal(family_code(self.family), self.count, self.bytes)
    }
}

/// Encodes the snapshot's footer.
pub(super) fn write_end(counts: &[u64], digest: Digest) -> Vec<u8> {
    let mut bytes = vec![0; BLOCK_HEAD];
    counts.iter().for_each(|count| bytes.extend_from_slice(&count.to_le_bytes()));
    bytes.extend_from_slice(&digest.finish());
    seal(FOOTER_CODE, 0, bytes)
}

/// Writes the block header into the first [`BLOCK_HEAD`] bytes, which the caller has reserved.
fn seal(code: u32, count: u32, mut bytes: Vec<u8>) -> Vec<u8> {
    let length = bytes.len() - BLOCK_HEAD;
    assert!(length <= MAX_BLOCK, "a record of {length} bytes is larger than any request may be");
    set_u32_at(&mut bytes, block_offset::BODY_LENGTH, u32::try_from(length).expect("checked above"));
    set_u32_at(&mut bytes, block_offset::FAMILY, code);
    set_u32_at(&mut bytes, block_offset::RECORD_COUNT, count);
    let crc = checksum(&bytes);
    set_u32_at(&mut bytes, block_offset::CRC, crc);
    bytes
}

fn checksum(block: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&block[..block_offset::CRC]), &block[BLOCK_HEAD..])
}

/// A valid block.
pub(super) enum Block {
    Records { family: Family, count: u32, body: Bytes },
    End { counts: [u64; Family::ALL.len()], digest: [u8; DIGEST_BYTES] },
}

/// Returns the next block's length including its header, or `None` if more bytes are needed. `at` is the offset for
/// errors.
pub(super) fn block_length(version: u32, bytes: &[u8], at: u64) -> Result<Option<usize>, InvalidSnapshot> {
    if bytes.len() < BLOCK_HEAD {
        return Ok(None);
    }
    let length = u32_at(bytes, block_offset::BODY_LENGTH) as usize;
    let code = u32_at(bytes, block_offset::FAMILY);
    let fits = if code == FOOTER_CODE {
        length == size_of::<u64>() * counted_families(version) + DIGEST_BYTES
    } else {
        length <= MAX_BLOCK && family_of(code).is_some()
    };
    if fits { Ok(Some(BLOCK_HEAD + length)) } else { Err(InvalidSnapshot::Block(at)) }
}

/// Parses `bytes` as exactly one block, whose length [`block_length`] returned.
pub(super) fn read_block(bytes: &Bytes, at: u64) -> Result<Block, InvalidSnapshot> {
    if checksum(bytes) != u32_at(bytes, block_offset::CRC) {
        return Err(InvalidSnapshot::Checksum(at));
    }
    let code = u32_at(bytes, block_offset::FAMILY);
    let count = u32_at(bytes, block_offset::RECORD_COUNT);
    let body = bytes.slice(BLOCK_HEAD..);
    if code != FOOTER_CODE {
        let family = family_of(code).ok_or(InvalidSnapshot::Block(at))?;
        return if count > 0 { Ok(Block::Records { family, count, body }) } else { Err(InvalidSnapshot::Block(at)) };
    }

    if count != 0 {
        return Err(InvalidSnapshot::Block(at));
    }
    let mut counts = [0; Family::ALL.len()];
    let (listed, &digest) = body.split_last_chunk().ok_or(InvalidSnapshot::Block(at))?;
    for (count, bytes) in counts.iter_mut().zip(listed.as_chunks::<{ size_of::<u64>() }>().0) {
        *count = u64_at(bytes, 0);
    }
    Ok(Block::End { counts, digest })
}

/// Takes the next record off a block's body.
pub(super) fn take_record(body: &mut Bytes) -> Option<(Bytes, Bytes)> {
    let mut part = || {
        let length = usize::try_from(decode_varint(body).ok()?).ok()?;
        (length <= body.remaining()).then(|| body.split_to(length))
    };
    Some((part()?, part()?))
}

fn set_u32_at(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
