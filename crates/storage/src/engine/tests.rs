//! Tests the key format and the caches. `conclave-disk` runs the same scripts on both backends.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod prefetch;
mod value_cache;

use std::cell::Cell;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{
    testing::{Model, change, first, idx, log, random_key},
    *,
};
use crate::types::{LeaseId, MemberId, Revision, Sub};

#[test]
fn key_encodings_are_stable() {
    let value = super::ValueId { revision: Revision(2), sub: Sub(3), bytes: 4096 };
    let golden: [(Key<'_>, &[u8]); 27] = [
        (Key::Val(value), b"\0\0\0\0\0\0\0\x02\0\0\0\x03\0\0\x10\0"),
        (Key::Superseded { revision: Revision(5), value }, b"\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x02\0\0\0\x03\0\0\x10\0"),
        (Key::Meta(MetaKey::Releasing), b"releasing"),
        (Key::Meta(MetaKey::StorageQuota), b"storage_quota"),
        (Key::Meta(MetaKey::PendingBump), b"pending_bump"),
        (Key::Zk(b"z"), b"z"),
        (Key::Cur(b"k"), b"k"),
        (log(258, 3), &[0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 3]),
        (idx(b"a\0b", 1, 0), b"a\0\xffb\0\x01\0\0\0\0\0\0\0\x01\0\0\0\0"),
        (Key::Gone(b"k"), b"k"),
        (Key::Count(b""), b""),
        (Key::Lease(LeaseId(1)), &[0x80, 0, 0, 0, 0, 0, 0, 1]),
        (Key::Lease(LeaseId(-1)), &[0x7f, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff]),
        (Key::LeaseKey { lease: LeaseId(2), key: b"k" }, b"\x80\0\0\0\0\0\0\x02k"),
        (Key::Request(b"r"), b"kr"),
        (Key::RequestAge(7), b"a\0\0\0\0\0\0\0\x07"),
        (Key::AuthStatus, b"s"),
        (Key::User(b"alice"), b"ualice"),
        (Key::Role(b""), b"r"),
        (Key::DeletedUser(b"bob"), b"dbob"),
        (Key::Member(MemberId(9)), &[0, 0, 0, 0, 0, 0, 0, 9]),
        (Key::Meta(MetaKey::Applied), b"applied"),
        (Key::Meta(MetaKey::Founders), b"founders"),
        (Key::Alarm { kind: 1, member: MemberId(9) }, b"alarm/\x80\0\0\x01\0\0\0\0\0\0\0\x09"),
        (Key::Quota(b"a/"), b"quota/a/"),
        (Key::Alarm { kind: -1, member: MemberId(9) }, b"alarm/\x7f\xff\xff\xff\0\0\0\0\0\0\0\x09"),
        (Key::MemberVersion(MemberId(9)), b"version/\0\0\0\0\0\0\0\x09"),
    ];
    for (key, bytes) in golden {
        assert_eq!(key.encode(), bytes, "{key:?}");
        assert_eq!(Key::decode(key.family(), bytes).as_ref(), Ok(&key));
    }
}

#[test]
fn keys_round_trip_and_sort_by_their_fields() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    for _ in 0..20_000 {
        let (a, b) = (random_key(&mut rng), random_key(&mut rng));
        let (ra, rb) = (rng.random_range(0..3), rng.random_range(0..3));
        let (sa, sb) = (rng.random_range(0..3), rng.random_range(0..3));
        let (ka, kb) = (idx(&a, ra, sa), idx(&b, rb, sb));
        assert_eq!(ka.encode().cmp(&kb.encode()), (&a, ra, sa).cmp(&(&b, rb, sb)), "{ka:?} {kb:?}");
        assert_eq!(log(ra, sa).encode().cmp(&log(rb, sb).encode()), (ra, sa).cmp(&(rb, sb)));
        assert_eq!(Key::decode(Family::Idx, &ka.encode()), Ok(ka.clone()));
        assert!(a == b || !kb.encode().starts_with(&Key::idx_prefix(&a)), "a prefix is of one key only");
        let (la, lb) = (rng.random::<i64>(), rng.random::<i64>());
        assert_eq!(Key::Lease(LeaseId(la)).encode().cmp(&Key::Lease(LeaseId(lb)).encode()), la.cmp(&lb));
    }
}

#[test]
fn invalid_key_bytes_are_rejected() {
    for (family, bytes) in [
        (Family::Log, &b"short"[..]),
        (Family::Log, &[0xff; 12]),
        (Family::Idx, b"unclosed\0\0\0\0\0\0\0\0\0\0\0\0"),
        (Family::Leases, b"1"),
        (Family::Requests, b"x"),
        (Family::Members, b""),
        (Family::Meta, b"unheard of"),
        (Family::Meta, b"alarm/short"),
        (Family::Meta, b"version/12345678901234567890"),
        (Family::Auth, b"anything"),
        (Family::Auth, b"status"),
        (Family::Auth, b""),
    ] {
        assert!(Key::decode(family, bytes).is_err(), "{family:?} {bytes:?}");
    }
}

#[test]
fn a_larger_seek_cache_saves_store_reads() {
    let run_with = |bound: usize| {
        let (mut rng, mut model) = (ChaCha8Rng::seed_from_u64(24), Model::new());
        let (engine, recent, request) = (Engine::memory(), ValueCache::new(bound), Cell::new(0));
        for _ in 0..2_000 {
            let mut batch = Batch::new(engine.view());
            change(&mut batch, &mut model, &mut rng);
            recent.record(batch, drop);
            for _ in 0..5 {
                let at = random_key(&mut rng);
                let seek = || first(&model, &at).inspect(|_| request.set(request.get() + 1));
                assert_eq!(recent.first_from(Family::Count, &at, recent.written_batches(), seek), first(&model, &at));
                assert!(recent.bytes() <= bound / 8, "{} bytes", recent.bytes());
            }
        }
        request.get()
    };
    let (large, tight) = (run_with(1 << 20), run_with(4 << 10));
    assert!(large < 2_000 && tight > 5_000, "of 10,000 lookups, {large} and {tight} reached the store");
}
