//! The two records of the state's position: one after complete entries, and one within an entry that spans several
//! batches. Each is written in the batch that it describes, so both are accurate after a crash.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use conclave_storage::types::{LogIndex, Revision, Sub, Term};
use prost::encoding::{decode_varint, encode_varint};

use super::idempotency::Window;
use crate::mvcc::Position;

/// First byte of both values.
const VERSION: u8 = 1;

/// The state's position after the last completely applied entry.
///
/// All fields that must agree are in one value, so they are consistent for any prefix of the writes.
///
/// A version 1 value has varints for the applied index, term, revision, compacted revision + 1 (0 if never compacted),
/// and the oldest and next age in the idempotency window. The rest is Raft's ConfState.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LastApplied {
    pub(super) index: LogIndex,
    pub(super) term: Term,
    pub(super) position: Position,
    /// Each stored outcome of a request with an idempotency key has a sequence number, its *age*. This is their range.
    pub(super) window: Window,
    pub(super) conf_state: Bytes,
}

impl LastApplied {
    /// Returns the position of an empty store.
    pub(super) fn fresh() -> Self {
        Self {
            index: LogIndex(0),
            term: Term(0),
            position: Position { revision: Revision::FIRST, compacted: Revision::NEVER },
            window: Window::default(),
            conf_state: Bytes::new(),
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(64 + self.conf_state.len());
        out.put_u8(VERSION);
        let Position { revision, compacted } = self.position;
        for number in [
            self.index.0,
            self.term.0,
            unsigned(revision.0),
            unsigned(compacted.0 + 1),
            self.window.oldest,
            self.window.next,
        ] {
            encode_varint(number, &mut out);
        }
        out.put_slice(&self.conf_state);
        out.freeze()
    }

    pub(super) fn decode(value: &Bytes) -> Option<Self> {
        let mut rest = strip_version_byte(value)?;
        let mut number = || decode_varint(&mut rest).ok();
        let index = LogIndex(number()?);
        let term = Term(number()?);
        let revision = i64::try_from(number()?).ok()?;
        let compacted_plus_one = i64::try_from(number()?).ok()?;
        let position = Position { revision: Revision(revision), compacted: Revision(compacted_plus_one - 1) };
        let window = Window { oldest: number()?, next: number()? };
        (window.oldest <= window.next).then_some(Self { index, term, position, window, conf_state: rest })
    }
}

/// The resume point of an entry that is too large for one batch.
///
/// The first batch changes the state that the comparisons saw, so their results are stored, with everything else that
/// the outcome needs. Operations before `op` are fully written. If `op` is a range delete or lease revocation, it may
/// be partly done; repeating it deletes the remaining keys.
///
/// A version 1 value has varints for index, revision, sub and op, then the encoded [`Outcome`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ResumePoint {
    pub(super) index: LogIndex,
    /// The revision that the entry makes.
    pub(super) revision: Revision,
    /// The first sub-revision that is free.
    pub(super) sub: Sub,
    /// The index of the operation to resume, in execution order.
    pub(super) op: u64,
    pub(super) outcome: Outcome,
}

impl ResumePoint {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(VERSION);
        for number in [self.index.0, unsigned(self.revision.0), u64::from(self.sub.0), self.op] {
            encode_varint(number, &mut out);
        }
        self.outcome.encode(&mut out);
        out.freeze()
    }

    pub(super) fn decode(value: &Bytes) -> Option<Self> {
        let mut rest = strip_version_byte(value)?;
        let mut number = || decode_varint(&mut rest).ok();
        let index = LogIndex(number()?);
        let revision = Revision(i64::try_from(number()?).ok()?);
        let sub = Sub(u32::try_from(number()?).ok()?);
        let op = number()?;
        let outcome = Outcome::decode(&mut rest)?;
        rest.is_empty().then_some(Self { index, revision, sub, op, outcome })
    }
}

/// The results that a request and its revision do not determine: the branches taken and the number of keys per delete.
/// Enough to rebuild the response without its key-values.
///
/// Encoded as the number of branches and a byte for each, then the number of deletes and a varint for each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Outcome {
    /// Whether the compares of each txn held, in the order in which txns are entered.
    pub(super) path: Vec<bool>,
    /// Keys removed by each delete, in execution order. In a [`ResumePoint`], the last count may be incomplete.
    pub(super) deleted: Vec<u64>,
}

impl Outcome {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        encode_varint(self.path.len() as u64, out);
        self.path.iter().for_each(|held| out.put_u8(u8::from(*held)));
        encode_varint(self.deleted.len() as u64, out);
        self.deleted.iter().for_each(|count| encode_varint(*count, out));
    }

    pub(super) fn decode(value: &mut Bytes) -> Option<Self> {
        let branches = decode_varint(value).ok()?;
        let path = (0..branches).map(|_| take_bool(value)).collect::<Option<_>>()?;
        let deletes = decode_varint(value).ok()?;
        let deleted = (0..deletes).map(|_| decode_varint(value).ok()).collect::<Option<_>>()?;
        Some(Self { path, deleted })
    }
}

fn take_bool(value: &mut Bytes) -> Option<bool> {
    match value.try_get_u8().ok()? {
        0 => Some(false),
        1 => Some(true),
        _ => None,
    }
}

pub(super) fn strip_version_byte(value: &Bytes) -> Option<Bytes> {
    (value.first() == Some(&VERSION)).then(|| value.slice(1..))
}

/// Revisions start at 1 and only grow; a compacted revision is -1 at least and stored with one added.
fn unsigned(revision: i64) -> u64 {
    u64::try_from(revision).expect("revisions are not negative")
}
