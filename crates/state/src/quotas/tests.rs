//! Tests the on-disk format of quotas.

use bytes::Bytes;

use super::{Limits, Quota, Used, table};

#[test]
fn quota_encoding_is_stable() {
    let limits = Limits { keys: 1_000, bytes: 1 << 40, writes: 7 };
    let whole = Quota { limits, used: Used { keys: 3, bytes: 300 }, counted_to: None };
    let started = Quota { counted_to: Some(Bytes::from_static(b"a/b")), ..whole.clone() };
    for (quota, bytes) in [
        (&whole, &b"\x01\xe8\x07\x80\x80\x80\x80\x80\x20\x07\x03\xac\x02\0"[..]),
        (&started, b"\x01\xe8\x07\x80\x80\x80\x80\x80\x20\x07\x03\xac\x02\x01a/b"),
    ] {
        assert_eq!(table::encode(quota), bytes);
        assert_eq!(table::decode(bytes).as_ref(), Some(quota));
        for cut in 0..bytes.len() - 3 {
            assert_eq!(table::decode(&bytes[..cut]), None, "cut at {cut}");
        }
    }
    assert_eq!(table::decode(b"\x02\0\0\0\0\0\0"), None, "another version");
    assert_eq!(table::decode(b"\x01\0\0\0\0\0\0more"), None, "more than there should be");
}
