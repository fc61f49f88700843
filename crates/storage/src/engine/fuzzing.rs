//! Fuzzes key encoding for round trips and order preservation.

use std::{borrow::Cow, cmp::Ordering};

use super::{Family, Key};
use crate::types::{Revision, Sub};

/// The first byte of `input` selects a family. The second says where to split the rest into two keys.
pub fn keys(input: &[u8]) {
    let Some(([family, left_len], rest)) = input.split_first_chunk() else { return };
    let family = Family::ALL[usize::from(*family) % Family::ALL.len()];
    let (left, right) = rest.split_at(rest.len().min(usize::from(*left_len)));
    // Any two user keys, in the family that has to escape them.
    assert_eq!(Key::idx_prefix(left).cmp(&Key::idx_prefix(right)), left.cmp(right));
    assert!(left == right || !Key::idx_prefix(left).starts_with(&Key::idx_prefix(right)));
    let superseded = Key::Idx { key: Cow::Borrowed(left), revision: Revision(i64::MAX), sub: Sub(0) };
    assert_eq!(Key::decode(Family::Idx, &superseded.encode()), Ok(superseded));
    // Any bytes that decode as a key.
    let (Ok(a), Ok(b)) = (Key::decode(family, left), Key::decode(family, right)) else { return };
    assert_eq!((a.encode(), b.encode()), (left.to_vec(), right.to_vec()));
    if let Some(order) = order(&a, &b) {
        assert_eq!(left.cmp(right), order, "{a:?} {b:?}");
    }
}

/// Returns the logical order of two keys, or `None` if their kinds differ.
fn order(a: &Key<'_>, b: &Key<'_>) -> Option<Ordering> {
    Some(match (a, b) {
        (Key::Log { revision: a, sub: c }, Key::Log { revision: b, sub: d }) => (a, c).cmp(&(b, d)),
        (Key::Idx { key: a, revision: c, sub: e }, Key::Idx { key: b, revision: d, sub: f }) => {
            (a, c, e).cmp(&(b, d, f))
        }
        (Key::Val(a), Key::Val(b)) => a.cmp(b),
        (Key::Superseded { revision: a, value: c }, Key::Superseded { revision: b, value: d }) => (a, c).cmp(&(b, d)),
        (Key::Lease(a), Key::Lease(b)) => a.cmp(b),
        (Key::LeaseKey { lease: a, key: c }, Key::LeaseKey { lease: b, key: d }) => (a, c).cmp(&(b, d)),
        (Key::RequestAge(a), Key::RequestAge(b)) => a.cmp(b),
        (Key::Member(a), Key::Member(b)) | (Key::MemberVersion(a), Key::MemberVersion(b)) => a.cmp(b),
        (Key::Alarm { kind: a, member: c }, Key::Alarm { kind: b, member: d }) => (a, c).cmp(&(b, d)),
        (Key::Cur(a), Key::Cur(b))
        | (Key::Gone(a), Key::Gone(b))
        | (Key::Count(a), Key::Count(b))
        | (Key::Request(a), Key::Request(b))
        | (Key::User(a), Key::User(b))
        | (Key::Role(a), Key::Role(b))
        | (Key::DeletedUser(a), Key::DeletedUser(b))
        | (Key::Quota(a), Key::Quota(b)) => a.cmp(b),
        _ => return None,
    })
}
