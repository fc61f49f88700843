//! Computes HashKV exactly as etcd does (`server/storage/mvcc/{hash,kvstore,key_index}.go`).
//!
//! The hash is CRC32-Castagnoli over the name of etcd's bucket, then each record in revision order: its bucket key
//! (revision, `_`, sub, and `t` for a deletion) and the marshalled `mvccpb.KeyValue` (only the key for a deletion).
//! The *sub* is the index of a change within its revision.
//!
//! At revision Q with compacted revision C, the records are:
//!
//! - Above C, up to Q: all changes.
//! - Up to C: the versions still valid at Q, which etcd calls its *keep set*. If no key exists at Q, etcd treats the
//!   empty set as "keep everything" and hashes the versions valid at C. Deletions at C are omitted, since older
//!   releases do not keep them.
//!
//! Changes above C are read in order from `log`. Versions up to C are stored in key order but must be hashed in
//! revision order. Since CRCs can be combined, a pass holds only a revision, CRC and length for each of at most
//! [`RECORDS_PER_PASS`] records. Ten million keys take ten scans instead of a gigabyte.
//!
//! During a compaction etcd also hashes records that it has not yet deleted, so its result differs from Conclave's and
//! from its peers'. etcd also caches the hashes of its last ten compactions and returns them for exactly those
//! revisions. [`hash_compaction`] computes those.

use std::{collections::BinaryHeap, ops::ControlFlow};

use conclave_storage::{
    engine::Read,
    types::{Revision, Sub},
};

use super::{
    Position, Published,
    combine::combine,
    feed::walk,
    large::{Loaded, Value},
    past::MissingHistory,
    query::KeyRange,
    value::{NewVersion, Record, Stored},
    walk::ReadRevision,
};
use crate::error::Error;

/// etcd's name of the bucket that holds revisions.
const BUCKET: &[u8] = b"key";

/// Records held in one pass: 24 MB.
const RECORDS_PER_PASS: usize = 1_000_000;

/// Maximum attempts if compactions overtake the hash. They are normally minutes apart.
const MAX_ATTEMPTS: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    pub hash: u32,
    pub compacted: Revision,
    pub revision: Revision,
}

/// Computes etcd's HashKV at `revision`, or at the current revision if 0. `at` holds the current and the compacted
/// revision of `read`.
///
/// Reads all history above the compacted revision, so the result is valid only if that revision is unchanged
/// afterwards. [`hash_published`] checks this.
pub fn hash_kv(read: &impl Read, at: Position, revision: Revision) -> Result<HashKv, Error> {
    hash_in_passes(read, at, revision, RECORDS_PER_PASS)
}

/// Runs [`hash_kv`] on the published view, retrying after a concurrent compaction. Also returns the current revision.
pub fn hash_published(published: &Published, revision: Revision) -> Result<(HashKv, Revision), Error> {
    for _ in 0..MAX_ATTEMPTS {
        let view = published.load_full();
        let hash = hash_kv(&view.view, view.position, revision);
        if published.load().position.compacted == view.position.compacted {
            let wanted = if revision.0 == 0 { view.position.revision } else { revision };
            // No compaction ran during the read, so missing history means lost data, and `lost_history` stops the
            // process.
            if wanted >= view.position.compacted && hash == Err(Error::Compacted) {
                super::lost_history(view.position, wanted);
            }
            return hash.map(|hash| (hash, view.position.revision));
        }
    }
    Err(Error::Compacted)
}

pub(super) fn hash_in_passes(
    read: &impl Read,
    at: Position,
    requested: Revision,
    records_per_pass: usize,
) -> Result<HashKv, Error> {
    let compacted = at.compacted;
    if requested.0 > 0 && requested < compacted {
        return Err(Error::Compacted);
    }
    if requested > at.revision {
        return Err(Error::FutureRev);
    }
    // etcd accepts a negative revision and hashes no records for it.
    if requested.0 < 0 {
        return Ok(HashKv { hash: crc32c::crc32c(BUCKET), compacted, revision: requested });
    }

    let revision = if requested.0 == 0 { at.revision } else { requested };
    // Without any key at `revision`, etcd hashes the versions that were valid at the compaction.
    let valid_at = if compacted > Revision(0) && !has_keys(read, at, revision)? { compacted } else { revision };
    hash_records(read, at, revision, valid_at, records_per_pass)
}

/// Computes the hash that etcd records for a valid compaction at `revision`, from the state before it.
///
/// Unlike in [`hash_kv`], the keep set is never empty: a compaction also keeps the deletions at its revision.
pub fn hash_compaction(read: &impl Read, before: Position, revision: Revision) -> Result<HashKv, Error> {
    hash_records(read, before, revision, revision, RECORDS_PER_PASS)
}

/// Hashes the versions made up to the compacted revision that are still valid at `valid_at`, then all changes after
/// the compacted revision up to `revision`.
fn hash_records(
    read: &impl Read,
    at: Position,
    revision: Revision,
    valid_at: Revision,
    records_per_pass: usize,
) -> Result<HashKv, Error> {
    let compacted = at.compacted;
    let mut hash = crc32c::crc32c(BUCKET);
    if compacted > Revision(0) {
        hash = append_versions(read, ReadRevision::of(at, valid_at)?, compacted, records_per_pass, hash)?;
    }

    let mut encoder = RecordEncoder::default();
    walk(read, compacted.max(Revision::FIRST).next(), revision, &mut |revision, sub, encoded| {
        hash = encoder.append_change(read, hash, revision, sub, &Record::decode(encoded));
        ControlFlow::Continue(())
    })?;
    Ok(HashKv { hash, compacted, revision })
}

fn all_keys() -> KeyRange {
    KeyRange::From(bytes::Bytes::from_static(&[0]))
}

fn has_keys(read: &impl Read, at: Position, revision: Revision) -> Result<bool, Error> {
    let mut found = false;
    ReadRevision::of(at, revision)?.walk(read, &all_keys(), &mut |_, _| {
        found = true;
        ControlFlow::Break(())
    })?;
    Ok(found)
}

/// What is needed to append a record to the hash later, without keeping its bytes. Sorts in etcd's order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Digest {
    position: (Revision, Sub),
    crc: u32,
    len: u32,
}

/// Appends the versions that are valid at `read_revision` and were made up to `compacted`.
///
/// The walk yields versions by key, but they must be hashed by revision. Each pass therefore walks all keys, keeps the
/// `records_per_pass` oldest versions that are not hashed yet, and appends those in order.
fn append_versions(
    read: &impl Read,
    read_revision: ReadRevision,
    compacted: Revision,
    records_per_pass: usize,
    mut hash: u32,
) -> Result<u32, MissingHistory> {
    let mut encoder = RecordEncoder::default();
    let mut last_hashed = (Revision(0), Sub(0));
    loop {
        // This is a max-heap, so `peek` and `pop` give the newest of the versions kept so far.
        let mut oldest: BinaryHeap<Digest> = BinaryHeap::new();
        read_revision.walk(read, &all_keys(), &mut |key, stored| {
            let position = (stored.modified, stored.sub);
            let is_pending = position > last_hashed && stored.modified <= compacted;
            let is_full = oldest.len() == records_per_pass;
            let fits_this_pass = !is_full || oldest.peek().is_some_and(|newest| position < newest.position);
            if is_pending && fits_this_pass {
                if is_full {
                    oldest.pop();
                }
                let (crc, len) = encoder.digest_version(read, key, &stored);
                oldest.push(Digest { position, crc, len });
            }
            ControlFlow::Continue(())
        })?;

        let is_full = oldest.len() == records_per_pass;
        for Digest { position, crc, len } in oldest.into_sorted_vec() {
            hash = combine(hash, crc, len);
            last_hashed = position;
        }
        if !is_full {
            return Ok(hash);
        }
    }
}

/// Encodes records in etcd's storage format, using reusable buffers.
#[derive(Default)]
struct RecordEncoder {
    /// Everything before the value.
    head: Vec<u8>,
    /// Everything after the value.
    tail: Vec<u8>,
}

/// Tags of `mvccpb.KeyValue`: field number and wire type.
mod tag {
    /// The wire type of bytes. That of integers is 0.
    const LENGTH_DELIMITED: u8 = 2;

    pub(super) const KEY: u8 = 1 << 3 | LENGTH_DELIMITED;
    pub(super) const CREATE_REVISION: u8 = 2 << 3;
    pub(super) const MOD_REVISION: u8 = 3 << 3;
    pub(super) const VERSION: u8 = 4 << 3;
    pub(super) const VALUE: u8 = 5 << 3 | LENGTH_DELIMITED;
    pub(super) const LEASE: u8 = 6 << 3;
}

impl RecordEncoder {
    fn append_change(&mut self, read: &impl Read, hash: u32, revision: Revision, sub: Sub, record: &Record<'_>) -> u32 {
        let value = match &record.new {
            Some(new) => self.encode_put(record.key, revision, sub, new).load(read),
            None => {
                self.begin_record(revision, sub);
                self.head.push(b't');
                self.write_key(record.key);
                Loaded::Borrowed(&[])
            }
        };
        [&self.head[..], &value, &self.tail].into_iter().fold(hash, crc32c_append)
    }

    /// Returns the CRC and the length of a version's record.
    fn digest_version(&mut self, read: &impl Read, key: &[u8], stored: &Stored<'_>) -> (u32, u32) {
        let Stored { create, modified, sub, version, lease, value } = *stored;
        let value = self.encode_put(key, modified, sub, &NewVersion { create, version, lease, value }).load(read);
        let crc = [&self.head[..], &value, &self.tail].into_iter().fold(0, crc32c_append);
        let len = self.head.len() + value.len() + self.tail.len();
        (crc, u32::try_from(len).expect("a request is far smaller than 4 GiB"))
    }

    /// Fills `head` and `tail` with the record of a put. Returns the value, which belongs between them.
    fn encode_put<'v>(&mut self, key: &[u8], revision: Revision, sub: Sub, new: &NewVersion<'v>) -> Value<'v> {
        self.begin_record(revision, sub);
        self.write_key(key);
        write_number(&mut self.head, tag::CREATE_REVISION, new.create.0);
        write_number(&mut self.head, tag::MOD_REVISION, revision.0);
        write_number(&mut self.head, tag::VERSION, new.version);
        write_length(&mut self.head, tag::VALUE, new.value.len());
        write_number(&mut self.tail, tag::LEASE, new.lease.0);
        new.value
    }

    fn begin_record(&mut self, revision: Revision, sub: Sub) {
        self.head.clear();
        self.tail.clear();
        self.head.extend_from_slice(&revision.0.to_be_bytes());
        self.head.push(b'_');
        self.head.extend_from_slice(&u64::from(sub.0).to_be_bytes());
    }

    fn write_key(&mut self, key: &[u8]) {
        write_length(&mut self.head, tag::KEY, key.len());
        self.head.extend_from_slice(key);
    }
}

fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    if bytes.is_empty() { crc } else { crc32c::crc32c_append(crc, bytes) }
}

/// Writes an integer field. Proto3 omits it if it is zero.
fn write_number(out: &mut Vec<u8>, tag: u8, number: i64) {
    if number != 0 {
        out.push(tag);
        super::value::put_varint(out, number as u64);
    }
}

fn write_length(out: &mut Vec<u8>, tag: u8, bytes: usize) {
    if bytes > 0 {
        out.push(tag);
        super::value::put_varint(out, bytes as u64);
    }
}
