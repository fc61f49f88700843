//! Generates client commands. Keys are few, so that they collide. Values are unique, so that each effect is
//! identifiable.

use bytes::Bytes;
use conclave_storage::types::{LeaseId, Revision};
use conclave_wire::{
    conclave::raft::v1::{Compact, LeaseGrant, LeaseRevoke, PutNumbered, command::Kind},
    etcdserverpb as pb,
};
use rand::{Rng, RngExt};

const KEYS: u32 = 12;
const LEASES: usize = 4;
/// Shorter than a run, so that leases expire in it.
const TTL_MS: i64 = 2_000;

pub(super) fn key(rng: &mut impl Rng) -> Bytes {
    Bytes::from(format!("k{:02}", rng.random_range(0..KEYS)))
}

/// Returns a random range end half of the time.
pub(super) fn range_end(rng: &mut impl Rng) -> Bytes {
    if rng.random() { Bytes::new() } else { key(rng) }
}

/// The ids of leases that clients know.
#[derive(Debug)]
pub(super) struct Leases {
    known: [i64; LEASES],
    /// Reuse IDs, to check that an in-flight expiry does not hit the new lease.
    reuse: bool,
    /// The last ID chosen for revocation.
    revoked: Option<i64>,
}

impl Leases {
    pub(super) fn new(reuse: bool) -> Self {
        Self { known: [0; LEASES], reuse, revoked: None }
    }

    pub(super) fn any(&self, rng: &mut impl Rng) -> LeaseId {
        LeaseId(self.known[rng.random_range(0..LEASES)].max(1))
    }

    /// With ID reuse, often revokes and regrants a lease, to race with its expiry.
    fn regrant(&mut self, rng: &mut impl Rng) -> Option<Kind> {
        if !self.reuse || !rng.random_ratio(1, 5) {
            return None;
        }
        Some(match self.revoked.take() {
            Some(id) => Kind::LeaseGrant(LeaseGrant { id, ttl_ms: TTL_MS }),
            None => {
                let id = self.any(rng).0;
                self.revoked = Some(id);
                Kind::LeaseRevoke(LeaseRevoke { id })
            }
        })
    }

    fn next_id(&mut self, rng: &mut impl Rng, unique: u64) -> i64 {
        let index = rng.random_range(0..LEASES);
        self.known[index] = if self.reuse { index as i64 + 1 } else { i64::try_from(unique).expect("a small number") };
        self.known[index]
    }
}

fn put(rng: &mut impl Rng, leases: &Leases, unique: u64) -> pb::PutRequest {
    let size = if rng.random_bool(0.05) { 6_000 } else { rng.random_range(0..300) };
    let mut value = unique.to_string().into_bytes();
    value.resize(value.len() + size, b'.');
    let lease = if rng.random_bool(0.2) { leases.any(rng).0 } else { 0 };
    pb::PutRequest { key: key(rng), value: value.into(), lease, prev_kv: rng.random(), ..Default::default() }
}

fn delete(rng: &mut impl Rng) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key(rng), range_end: range_end(rng), prev_kv: rng.random() }
}

/// Generates a valid transaction, which writes each key at most once per branch. Some read past, compacted or future
/// revisions.
fn txn(rng: &mut impl Rng, leases: &Leases, unique: u64, revision: Revision) -> pb::TxnRequest {
    let op = |request| pb::RequestOp { request: Some(request) };
    let compare = pb::Compare {
        result: pb::compare::CompareResult::Greater.into(),
        target: pb::compare::CompareTarget::Version.into(),
        key: key(rng),
        target_union: Some(pb::compare::TargetUnion::Version(rng.random_range(0..3))),
        ..Default::default()
    };
    let revision = if rng.random_bool(0.7) { 0 } else { (revision.0 + rng.random_range(-20..3)).max(1) };
    let read = pb::RangeRequest { key: key(rng), range_end: range_end(rng), revision, ..Default::default() };
    let first = put(rng, leases, unique);
    let mut success = vec![op(pb::request_op::Request::RequestPut(first.clone()))];
    let second = put(rng, leases, unique);
    if second.key != first.key {
        success.push(op(pb::request_op::Request::RequestPut(second)));
    }
    success.push(op(pb::request_op::Request::RequestRange(read)));
    let failure = vec![op(pb::request_op::Request::RequestDeleteRange(delete(rng)))];
    pb::TxnRequest { compare: vec![compare], success, failure }
}

/// `unique` goes into the values that are written; `revision` is what the client last saw.
pub(super) fn random(rng: &mut impl Rng, leases: &mut Leases, unique: u64, revision: Revision) -> Kind {
    if let Some(again) = leases.regrant(rng) {
        return again;
    }
    match rng.random_range(0..100) {
        0..55 => Kind::Put(put(rng, leases, unique)),
        // Numbered keys extend the regular keys. Keep them few enough to read.
        55..57 => {
            let put = pb::PutRequest { prev_kv: false, ..put(rng, leases, unique) };
            Kind::PutNumbered(PutNumbered { put: Some(put) })
        }
        57..72 => Kind::DeleteRange(delete(rng)),
        72..84 => Kind::Txn(txn(rng, leases, unique, revision)),
        84..88 => Kind::Compact(Compact { revision: (revision.0 - rng.random_range(0..20)).max(1), automatic: false }),
        88..95 => Kind::LeaseGrant(LeaseGrant { id: leases.next_id(rng, unique), ttl_ms: TTL_MS }),
        _ => Kind::LeaseRevoke(LeaseRevoke { id: leases.any(rng).0 }),
    }
}
