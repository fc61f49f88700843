//! The idempotency window. Records each idempotency key's outcome, so that a retry gets the same response and has no
//! second effect.
//!
//! The window holds the last [`WINDOW_KEYS`] keys regardless of time, because a clock is not deterministic. A new key
//! evicts the oldest in the same batch. A retry does not refresh a key.
//!
//! A key belongs to one request, identified by its [`Fingerprint`]. A different request with the same key is rejected.
//!
//! Two users may choose the same key. The first user's outcome is stored under the key itself, so that a retry is still
//! recognised after authentication was turned on or off. Any other user's is stored under a *scoped key*, a hash of the
//! user's name and the key.
//!
//! Each key has two records. `docs/internals/disk-format.md` describes their values.
//!
//! - `Key::Request(key)` holds a [`Remembered`], for lookups.
//! - `Key::RequestAge(sequence number)` holds the key, so that the oldest one can be found and evicted.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use conclave_storage::{
    engine::{self, Batch, Key, Read},
    types::{LeaseId, LogIndex, Revision},
};
use conclave_wire::{
    conclave::raft::v1::{self as entry, command::Kind},
    etcdserverpb::{self as pb, request_op::Request},
};
use prost::{
    Message,
    encoding::{decode_varint, encode_varint},
};
use ring::digest::{SHA256, digest};

use super::{
    compare::branch,
    meta::{Outcome, strip_version_byte},
};
use crate::error::Error;

/// Keys in the window. At one busy client's rate of about 10,000 puts a second, this covers six seconds, more than a
/// proposal's timeout. With [`OUTCOME_MAX_BYTES`] and the maximum key length, it bounds the window to 300 MB on disk,
/// or 20 MB for puts.
pub const WINDOW_KEYS: u64 = 65_536;

/// A larger outcome is stored as [`StoredResult::BranchOnly`]. This size fits a thousand nested operations, ten times
/// what `--max-txn-ops` allows per level.
const OUTCOME_MAX_BYTES: usize = 4_096;

/// The feature level from which an entry's fingerprint uses SHA-256. An entry of a lower level keeps CRC32C, because
/// existing logs must replay to the same bytes.
pub const SHA256_LEVEL: u32 = 2;

/// The first byte of every stored value, except those with [`VERSION_SHA256`].
const VERSION: u8 = 1;
/// The first byte of a stored `Remembered` with a SHA-256 fingerprint.
const VERSION_SHA256: u8 = 2;

// The kinds of stored result.
const OUTCOME: u8 = 0;
const ERROR: u8 = 1;
const BRANCH_ONLY: u8 = 2;

/// The sequence numbers (ages) in use, `oldest..next`. Each maps to one key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Window {
    pub(super) oldest: u64,
    pub(super) next: u64,
}

/// The record of a request that was applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Remembered {
    pub(super) index: LogIndex,
    /// The revision in the original response.
    pub(super) revision: Revision,
    pub(super) fingerprint: Fingerprint,
    pub(super) result: Result<StoredResult, Error>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StoredResult {
    /// Enough to rebuild the response without its key-values. `path` tells for each transaction that was entered,
    /// outermost first, whether its compares held. `deleted` has the number of keys that each delete removed.
    Complete(Outcome),
    /// The outcome was too large to store. This tells only whether the compares of the outermost transaction held.
    BranchOnly(bool),
}

type Hash = [u8; 32];

/// Identifies the request that was made under a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fingerprint {
    /// Feature level 1. A client can choose two requests with the same checksum.
    Crc32c(u32),
    /// Hashes of the command and, if it had one, of its user's name.
    Sha256 { command: Hash, user: Option<Hash> },
}

impl Fingerprint {
    pub(super) fn of(header: &entry::Header, command: &entry::Command) -> Self {
        if header.required_level < SHA256_LEVEL {
            return Self::Crc32c(checksum(command));
        }
        let user = header.caller.as_ref().map(|caller| sha256(caller.user.as_bytes()));
        Self::Sha256 { command: sha256(&command.encode_to_vec()), user }
    }

    fn matches(&self, command: &entry::Command) -> bool {
        match self {
            Self::Crc32c(stored) => *stored == checksum(command),
            Self::Sha256 { command: stored, .. } => *stored == sha256(&command.encode_to_vec()),
        }
    }

    /// Whether the fingerprint names a user, and that user is not `caller`.
    fn belongs_to_other_than(&self, caller: &entry::Caller) -> bool {
        matches!(self, Self::Sha256 { user: Some(user), .. } if *user != sha256(caller.user.as_bytes()))
    }

    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Crc32c(checksum) => encode_varint(u64::from(*checksum), out),
            Self::Sha256 { command, user } => {
                out.put_slice(command);
                out.put_u8(u8::from(user.is_some()));
                if let Some(user) = user {
                    out.put_slice(user);
                }
            }
        }
    }

    fn decode(version: u8, rest: &mut Bytes) -> Option<Self> {
        let hash = |rest: &mut Bytes| {
            let mut hash = Hash::default();
            rest.try_copy_to_slice(&mut hash).ok().map(|()| hash)
        };
        match version {
            VERSION => Some(Self::Crc32c(u32::try_from(decode_varint(rest).ok()?).ok()?)),
            VERSION_SHA256 => {
                let command = hash(rest)?;
                let user = match rest.try_get_u8().ok()? {
                    0 => None,
                    1 => Some(hash(rest)?),
                    _ => return None,
                };
                Some(Self::Sha256 { command, user })
            }
            _ => None,
        }
    }
}

fn sha256(bytes: &[u8]) -> Hash {
    digest(&SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// The length prefix keeps user `a` with key `bc` apart from user `ab` with key `c`.
fn scoped_key(user: &str, key: &[u8]) -> Hash {
    sha256(&[&(user.len() as u64).to_le_bytes()[..], user.as_bytes(), key].concat())
}

/// The ID for a lease grant that has an idempotency key and names no ID. A retry through any member gets the same ID, and
/// is therefore the same command.
#[must_use]
pub fn lease_id_for(caller: Option<&entry::Caller>, idempotency_key: &[u8]) -> LeaseId {
    let hash = scoped_key(caller.map_or("", |caller| &caller.user), idempotency_key);
    // Clear the sign, and avoid 0, which means no lease.
    LeaseId(((&hash[..]).get_i64() & i64::MAX).max(1))
}

/// The result of looking up an entry's idempotency key.
pub(super) enum Slot {
    Used(Remembered),
    /// The outcome is to be stored under this key.
    Free(Bytes),
}

/// Looks up the entry's idempotency key. The first case that fits decides:
///
/// 1. The caller's scoped key has a record: return it.
/// 2. The plain key has another user's record: the request is new, and gets the scoped key.
/// 3. The plain key has any other record: return it.
/// 4. There is no record: the request is new, and gets the plain key.
///
/// An anonymous request starts at case 3. A record proves a retry only if it also passes [`Remembered::is_for`].
pub(super) fn find(read: &impl Read, header: &entry::Header) -> Slot {
    let key = &header.idempotency_key;
    let plain = lookup(read, key);
    if let Some(caller) = &header.caller {
        let scoped = scoped_key(&caller.user, key);
        // Scoped keys exist only from `SHA256_LEVEL` on. Below it, a match is a plain key that happens to equal the
        // hash. A log of that level must replay without finding it.
        if let Some(remembered) = lookup(read, &scoped)
            && crate::version::cluster(read).level >= SHA256_LEVEL
        {
            return Slot::Used(remembered);
        }
        if plain.as_ref().is_some_and(|other| other.fingerprint.belongs_to_other_than(caller)) {
            return Slot::Free(Bytes::copy_from_slice(&scoped));
        }
    }

    match plain {
        Some(remembered) => Slot::Used(remembered),
        None => Slot::Free(key.clone()),
    }
}

/// The number of deletes that a transaction executes along `path`; None if the path ends too early.
fn count_deletes(txn: &pb::TxnRequest, path: &mut std::slice::Iter<'_, bool>) -> Option<usize> {
    let ops = branch(txn, *path.next()?).iter();
    ops.map(|op| match &op.request {
        Some(Request::RequestDeleteRange(_)) => Some(1),
        Some(Request::RequestTxn(nested)) => count_deletes(nested, path),
        _ => Some(0),
    })
    .sum()
}

pub(super) fn checksum(command: &entry::Command) -> u32 {
    crc32c::crc32c(&command.encode_to_vec())
}

pub(super) fn lookup(read: &impl Read, key: &[u8]) -> Option<Remembered> {
    let value = read.get(&Key::Request(key))?;
    Some(Remembered::decode(&value).unwrap_or_else(|| {
        engine::fatal("reading the idempotency table", format!("the value of key {key:?} cannot be read"))
    }))
}

impl Window {
    /// Stores an outcome, and evicts the oldest if the window is full. The key must not be in the window.
    pub(super) fn remember(&mut self, batch: &mut Batch, key: &[u8], remembered: &Remembered, max_keys: u64) {
        while self.next - self.oldest >= max_keys {
            let Some(oldest) = batch.get(&Key::RequestAge(self.oldest)).as_ref().and_then(strip_version_byte) else {
                engine::fatal("reading the idempotency table", format!("age {} has no key", self.oldest))
            };
            batch.delete(&Key::Request(&oldest));
            batch.delete(&Key::RequestAge(self.oldest));
            self.oldest += 1;
        }
        let mut by_age = BytesMut::with_capacity(1 + key.len());
        by_age.put_u8(VERSION);
        by_age.put_slice(key);
        batch.put(&Key::RequestAge(self.next), by_age.freeze());
        batch.put(&Key::Request(key), remembered.encode());
        self.next += 1;
    }
}

impl Remembered {
    /// Returns whether this is the outcome of `command`.
    ///
    /// Two commands can have the same CRC32C. Rebuilding a response panics if the outcome lacks a branch or a delete
    /// count, so the outcome must also have the command's shape.
    pub(super) fn is_for(&self, command: &entry::Command) -> bool {
        let has_same_shape = match (&self.result, &command.kind) {
            // An error is returned as it is, so it fits any command.
            (Err(_), _) => true,
            (Ok(StoredResult::BranchOnly(_)), kind) => matches!(kind, Some(Kind::Txn(_))),
            // Following the stored branches must use up the path, and meet one delete for each stored count.
            (Ok(StoredResult::Complete(outcome)), Some(Kind::Txn(txn))) => {
                let mut path = outcome.path.iter();
                count_deletes(txn, &mut path) == Some(outcome.deleted.len()) && path.next().is_none()
            }
            // Any other command has no branches. A range delete has one delete count, and the rest have none.
            (Ok(StoredResult::Complete(outcome)), kind) => {
                let deletes = usize::from(matches!(kind, Some(Kind::DeleteRange(_))));
                outcome.path.is_empty() && outcome.deleted.len() == deletes
            }
        };
        has_same_shape && self.fingerprint.matches(command)
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(if matches!(self.fingerprint, Fingerprint::Crc32c(_)) { VERSION } else { VERSION_SHA256 });
        encode_varint(self.index.0, &mut out);
        encode_varint(u64::try_from(self.revision.0).expect("revisions are not negative"), &mut out);
        self.fingerprint.encode(&mut out);
        match &self.result {
            Ok(StoredResult::Complete(outcome)) => {
                let mut body = BytesMut::new();
                outcome.encode(&mut body);
                if body.len() <= OUTCOME_MAX_BYTES {
                    out.put_u8(OUTCOME);
                    out.put(body);
                } else {
                    put_branch_only(&mut out, outcome.path.first().copied().unwrap_or_default());
                }
            }
            Ok(StoredResult::BranchOnly(succeeded)) => put_branch_only(&mut out, *succeeded),
            Err(error) => {
                out.put_u8(ERROR);
                out.put_slice(error.text().as_bytes());
            }
        }
        out.freeze()
    }

    pub(super) fn decode(value: &Bytes) -> Option<Self> {
        let mut rest = value.clone();
        let version = rest.try_get_u8().ok()?;
        let mut number = || decode_varint(&mut rest).ok();
        let index = LogIndex(number()?);
        let revision = Revision(i64::try_from(number()?).ok()?);
        let fingerprint = Fingerprint::decode(version, &mut rest)?;
        let result = match rest.try_get_u8().ok()? {
            OUTCOME => Ok(StoredResult::Complete(Outcome::decode(&mut rest)?)),
            BRANCH_ONLY => Ok(StoredResult::BranchOnly(rest.try_get_u8().ok()? == 1)),
            ERROR => {
                let text = std::mem::take(&mut rest);
                Err(*Error::ALL.iter().find(|error| error.text().as_bytes() == text)?)
            }
            _ => return None,
        };
        rest.is_empty().then_some(Self { index, revision, fingerprint, result })
    }
}

fn put_branch_only(out: &mut BytesMut, succeeded: bool) {
    out.put_u8(BRANCH_ONLY);
    out.put_u8(u8::from(succeeded));
}
