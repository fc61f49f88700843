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
    engine::View,
    types::{Revision, Sub},
};

use super::{
    Exported, Position, Published, combine::combine, feed::sweep, past::MissingHistory, query::KeyRange,
    walk::ReadRevision,
};
use crate::error::Error;

/// etcd's name of the bucket that holds revisions.
const BUCKET: &[u8] = b"key";

/// Records held in one pass: 24 MB.
const RECORDS_PER_PASS: usize = 1_000_000;

/// The CRC is several times faster on this many bytes at once than on single records.
const CHUNK_BYTES: usize = 32 << 10;

/// Maximum attempts if compactions overtake the hash. They are normally minutes apart.
const MAX_ATTEMPTS: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    pub hash: u32,
    pub compacted: Revision,
    pub revision: Revision,
}

/// Computes etcd's HashKV at `revision`, or at the current revision if 0. `at` holds the current and the compacted
/// revision of `view`.
///
/// Reads all history above the compacted revision, so the result is valid only if that revision is unchanged
/// afterwards. [`hash_published`] checks this.
pub fn hash_kv(view: &View, at: Position, revision: Revision) -> Result<HashKv, Error> {
    hash_in_passes(view, at, revision, RECORDS_PER_PASS)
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
    view: &View,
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
    let valid_at = if compacted > Revision(0) && !has_keys(view, at, revision)? { compacted } else { revision };
    hash_records(view, at, revision, valid_at, records_per_pass)
}

/// Computes the hash that etcd records for a valid compaction at `revision`, from the state before it.
///
/// Unlike in [`hash_kv`], the keep set is never empty: a compaction also keeps the deletions at its revision.
pub fn hash_compaction(view: &View, before: Position, revision: Revision) -> Result<HashKv, Error> {
    hash_records(view, before, revision, revision, RECORDS_PER_PASS)
}

/// Hashes the versions made up to the compacted revision that are still valid at `valid_at`, then all changes after
/// the compacted revision up to `revision`.
fn hash_records(
    view: &View,
    at: Position,
    revision: Revision,
    valid_at: Revision,
    records_per_pass: usize,
) -> Result<HashKv, Error> {
    let compacted = at.compacted;
    let mut hash = crc32c::crc32c(BUCKET);
    if compacted > Revision(0) {
        hash = append_versions(view, ReadRevision::of(at, valid_at)?, compacted, records_per_pass, hash)?;
    }

    let mut unhashed = Vec::new();
    sweep(view, compacted.max(Revision::FIRST).next(), revision, &mut |revision, sub, encoded| {
        encode(Exported::of_change(revision, sub, encoded), view, &mut unhashed);
        if unhashed.len() >= CHUNK_BYTES {
            hash = crc32c::crc32c_append(hash, &unhashed);
            unhashed.clear();
        }
        ControlFlow::Continue(())
    })?;
    Ok(HashKv { hash: crc32c::crc32c_append(hash, &unhashed), compacted, revision })
}

fn all_keys() -> KeyRange {
    KeyRange::From(bytes::Bytes::from_static(&[0]))
}

fn has_keys(view: &View, at: Position, revision: Revision) -> Result<bool, Error> {
    let mut found = false;
    ReadRevision::of(at, revision)?.walk(view, &all_keys(), &mut |_, _| {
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
    view: &View,
    read_revision: ReadRevision,
    compacted: Revision,
    records_per_pass: usize,
    mut hash: u32,
) -> Result<u32, MissingHistory> {
    let mut record = Vec::new();
    let mut last_hashed = (Revision(0), Sub(0));
    loop {
        // This is a max-heap, so `peek` and `pop` give the newest of the versions kept so far.
        let mut oldest: BinaryHeap<Digest> = BinaryHeap::new();
        read_revision.walk(view, &all_keys(), &mut |key, stored| {
            let position = (stored.modified, stored.sub);
            let is_pending = position > last_hashed && stored.modified <= compacted;
            let is_full = oldest.len() == records_per_pass;
            let fits_this_pass = !is_full || oldest.peek().is_some_and(|newest| position < newest.position);
            if is_pending && fits_this_pass {
                if is_full {
                    oldest.pop();
                }
                record.clear();
                encode(Exported::of_version(key, stored), view, &mut record);
                let len = u32::try_from(record.len()).expect("a request is far smaller than 4 GiB");
                oldest.push(Digest { position, crc: crc32c::crc32c(&record), len });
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

/// Appends the bytes of a record that the hash covers.
fn encode(record: Exported<'_>, view: &View, out: &mut Vec<u8>) {
    record.encode_key(out);
    record.encode(view, out);
}
