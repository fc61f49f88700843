//! Golden vectors that define the on-disk format. Add to them, but never change them.

use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Engine, Family, Read},
    types::{LogIndex, Revision, Sub, Term},
};
use conclave_wire::{
    conclave::raft::v1::{Command, command::Kind},
    etcdserverpb::PutRequest,
};

use super::super::meta::{LastApplied, Outcome, ResumePoint};
use crate::{
    error::Error,
    mvcc::Position,
    state::idempotency::{Fingerprint, Remembered, StoredResult, Window, checksum, lookup},
};

fn last_applied() -> LastApplied {
    LastApplied {
        index: LogIndex(300),
        term: Term(2),
        position: Position { revision: Revision(7), compacted: Revision(4) },
        window: Window { oldest: 1, next: 3 },
        conf_state: Bytes::from_static(b"conf"),
    }
}

#[test]
fn applied_state_encoding_is_stable() {
    let bytes = last_applied().encode();
    assert_eq!(&bytes[..], b"\x01\xac\x02\x02\x07\x05\x01\x03conf");
    assert_eq!(LastApplied::decode(&bytes), Some(last_applied()));
    let fresh = LastApplied::fresh();
    assert_eq!(&fresh.encode()[..], b"\x01\x00\x00\x01\x00\x00\x00");
    assert_eq!(LastApplied::decode(&fresh.encode()), Some(fresh));
    for corruption in
        [b"".as_slice(), b"\x02\x00\x00\x01\x00\x00\x00", b"\x01\xac\x02\x02", b"\x01\x00\x00\x01\x00\x05\x03"]
    {
        assert_eq!(LastApplied::decode(&Bytes::copy_from_slice(corruption)), None, "{corruption:?}");
    }
}

fn outcome() -> Outcome {
    Outcome { path: vec![true, false], deleted: vec![0, 200] }
}

#[test]
fn resume_point_encoding_is_stable() {
    let resume_point =
        ResumePoint { index: LogIndex(301), revision: Revision(8), sub: Sub(5), op: 3, outcome: outcome() };
    let bytes = resume_point.encode();
    assert_eq!(&bytes[..], b"\x01\xad\x02\x08\x05\x03\x02\x01\x00\x02\x00\xc8\x01");
    assert_eq!(ResumePoint::decode(&bytes), Some(resume_point));
    for cut in 0..bytes.len() {
        assert_eq!(ResumePoint::decode(&bytes.slice(..cut)), None);
    }
    assert_eq!(
        ResumePoint::decode(&Bytes::from_static(b"\x01\x01\x02\x00\x00\x01\x02\x00")),
        None,
        "a branch is taken or not"
    );
    assert_eq!(
        ResumePoint::decode(&Bytes::from_static(b"\x01\x01\x02\x00\x00\xff\xff\xff\xff\x0f\x00")),
        None,
        "a corrupt count is rejected without allocating for it"
    );
}

fn remembered(result: Result<StoredResult, Error>) -> Remembered {
    Remembered { index: LogIndex(9), revision: Revision(3), fingerprint: Fingerprint::Crc32c(0x80), result }
}

#[test]
fn remembered_request_encoding_is_stable() {
    for (result, golden) in [
        (Ok(StoredResult::Complete(outcome())), b"\x01\x09\x03\x80\x01\x00\x02\x01\x00\x02\x00\xc8\x01".as_slice()),
        (Ok(StoredResult::BranchOnly(true)), b"\x01\x09\x03\x80\x01\x02\x01"),
        (Err(Error::KeyNotFound), b"\x01\x09\x03\x80\x01\x01etcdserver: key not found"),
    ] {
        let bytes = remembered(result.clone()).encode();
        assert_eq!(&bytes[..], golden);
        assert_eq!(Remembered::decode(&bytes), Some(remembered(result)));
    }
    assert_eq!(Remembered::decode(&Bytes::from_static(b"\x01\x09\x03\x80\x01\x01no such error")), None);
}

/// An outcome over a few kilobytes records only its outermost branch.
#[test]
fn a_long_outcome_is_truncated() {
    let long = Outcome { path: vec![true; 5_000], deleted: Vec::new() };
    let bytes = remembered(Ok(StoredResult::Complete(long))).encode();
    assert!(bytes.len() < 16);
    assert_eq!(Remembered::decode(&bytes), Some(remembered(Ok(StoredResult::BranchOnly(true)))));
}

/// Every recordable error must be decodable from its text.
#[test]
fn stored_errors_round_trip_by_text() {
    for error in Error::ALL {
        let bytes = remembered(Err(*error)).encode();
        assert_eq!(Remembered::decode(&bytes), Some(remembered(Err(*error))));
    }
}

/// The checksum is stored with outcomes, so it must not change between versions.
#[test]
fn request_checksum_is_stable() {
    let put = |value: &'static str| {
        let request = PutRequest { key: "k".into(), value: value.into(), ..Default::default() };
        checksum(&Command { kind: Some(Kind::Put(request)) })
    };
    assert_eq!(put("v"), 967_156_361);
    assert_ne!(put("v"), put("w"));
}

/// Evicted keys leave no records, and each remaining key has one age record.
#[test]
fn evicted_requests_leave_no_records() {
    let engine = Engine::memory();
    let mut batch = Batch::new(engine.view());
    let mut window = Window::default();
    for i in 0..40u64 {
        let key = format!("key {i}");
        window.remember(&mut batch, key.as_bytes(), &remembered(Ok(StoredResult::Complete(outcome()))), 5);
        let mut rows = 0;
        let mut cursor = batch.scan(Family::Requests, &[], None);
        while cursor.valid() {
            rows += 1;
            cursor.next();
        }
        assert_eq!(rows, 2 * (i + 1).min(5));
        let oldest = (i + 1).saturating_sub(5);
        assert!(lookup(&batch, format!("key {oldest}").as_bytes()).is_some());
        assert!(oldest == 0 || lookup(&batch, format!("key {}", oldest - 1).as_bytes()).is_none());
    }
}

#[test]
fn sha256_fingerprints_have_a_stable_encoding() {
    for (user, encoded) in [(None, vec![0]), (Some([1; 32]), vec![1; 33])] {
        let fingerprint = Fingerprint::Sha256 { command: [7; 32], user };
        let value = Remembered { fingerprint, ..remembered(Ok(StoredResult::BranchOnly(true))) };
        let bytes = value.encode();
        assert_eq!(bytes, [&[2, 9, 3][..], &[7; 32], &encoded, &[2, 1]].concat());
        assert_eq!(Remembered::decode(&bytes), Some(value));
        assert!((0..bytes.len()).all(|length| Remembered::decode(&bytes.slice(..length)).is_none()));
    }
}

/// Stores hold these texts in remembered outcomes, so rewording one makes existing data unreadable.
#[test]
fn stored_error_texts_never_change() {
    let full = "conclave: a quota is used up that the key's prefix has: delete keys, or have it raised";
    assert_eq!(Error::PrefixFull.text(), full);
    assert_eq!(Error::TooManyQuotas.text(), "conclave: there are as many quotas as there may be");
}
