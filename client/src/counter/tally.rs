//! Encodes numbers as key versions. Performs no I/O.
//!
//! A key's version counts its writes. Each write of `NAME/plus/P` adds 2^P to the total, and each write of
//! `NAME/minus/P` subtracts it.

use bytes::Bytes;
use conclave_proto::{
    etcdserverpb::{RangeRequest, RequestOp, request_op::Request},
    mvccpb::KeyValue,
};

use crate::{Keys, txn};

/// Returns the key on which all additions are conditional.
///
/// A client whose addition got no response writes this key, so that the addition can no longer be applied.
pub(super) fn fence(name: &str) -> String {
    format!("{name}/fence")
}

/// Returns the reads of the counter's own keys at `revision`, or at the latest if that is 0. Other counters may be nested
/// under its name.
pub(super) fn reads(name: &str, revision: i64) -> Vec<RequestOp> {
    let powers = |sign| Keys::between(format!("{name}/{sign}/00"), format!("{name}/{sign}/{}", u64::BITS));
    let read = |Keys { key, end: range_end }| {
        let range = RangeRequest { key, range_end, revision, ..Default::default() };
        RequestOp { request: Some(Request::RequestRange(range)) }
    };
    [Keys::one(fence(name)), powers("minus"), powers("plus")].map(read).into()
}

/// Returns operations that write one key per set bit of `amount`, then read all keys.
/// `marker` is a random value by which the client can recognize this addition in the history.
pub(super) fn addition(name: &str, amount: i64, marker: &Bytes) -> Vec<RequestOp> {
    let sign = if amount < 0 { "minus" } else { "plus" };
    let size = amount.unsigned_abs();
    let powers = (0..u64::BITS).filter(|power| size >> power & 1 == 1);
    let puts = powers.map(|power| txn::put(format!("{name}/{sign}/{power:02}"), marker.clone()));
    puts.chain(reads(name, 0)).collect()
}

/// Returns the total, saturated to `i64`, and the fence's revision.
pub(super) fn total(name: &str, kvs: &[KeyValue]) -> (i64, i64) {
    let mut total = 0_i128;
    let mut fence_revision = 0;
    for kv in kvs {
        let Some(rest) = kv.key.strip_prefix(name.as_bytes()).and_then(|rest| std::str::from_utf8(rest).ok()) else {
            continue;
        };
        // Ignore unrelated keys.
        let parse_power = |text: &str| text.parse::<u32>().ok().filter(|power| *power < u64::BITS);
        let contribution = |power| i128::from(kv.version) << power;
        if rest == "/fence" {
            fence_revision = kv.mod_revision;
        } else if let Some(power) = rest.strip_prefix("/plus/").and_then(parse_power) {
            total = total.saturating_add(contribution(power));
        } else if let Some(power) = rest.strip_prefix("/minus/").and_then(parse_power) {
            total = total.saturating_sub(contribution(power));
        }
    }
    let nearest = if total < 0 { i64::MIN } else { i64::MAX };
    (i64::try_from(total).unwrap_or(nearest), fence_revision)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// A fake store that tracks key versions.
    #[derive(Default)]
    struct Store(BTreeMap<Bytes, i64>);

    impl Store {
        fn add(&mut self, amount: i64) -> i64 {
            for op in addition("n", amount, &Bytes::from_static(b"x")) {
                if let Some(Request::RequestPut(put)) = op.request {
                    *self.0.entry(put.key).or_default() += 1;
                }
            }
            self.total()
        }

        fn total(&self) -> i64 {
            let kvs = self.0.iter().map(|(key, version)| KeyValue {
                key: key.clone(),
                version: *version,
                mod_revision: 7,
                ..Default::default()
            });
            total("n", &kvs.collect::<Vec<_>>()).0
        }
    }

    #[test]
    fn the_total_equals_the_sum_of_additions() {
        let (mut store, mut expected) = (Store::default(), 0);
        for amount in [1, 1, 5, -3, 0, 1 << 40, -(1 << 40) - 9, i64::from(i32::MAX), 1, -1] {
            expected += amount;
            assert_eq!(store.add(amount), expected, "after {amount}");
        }
    }

    #[test]
    fn the_total_saturates_without_losing_additions() {
        let mut store = Store::default();
        assert_eq!(store.add(i64::MIN), i64::MIN);
        assert_eq!(store.add(-1), i64::MIN);
        assert_eq!(store.add(1), i64::MIN, "nothing is lost at the ends");
        assert_eq!(store.add(2), i64::MIN + 2);
        assert_eq!(store.add(i64::MAX), 1);
        assert_eq!(store.add(i64::MAX), i64::MAX);
    }

    #[test]
    fn foreign_keys_are_ignored() {
        let kv = |key: &'static str, version| KeyValue {
            key: Bytes::from_static(key.as_bytes()),
            version,
            mod_revision: 9,
            ..Default::default()
        };
        let kvs = [
            kv("n/fence", 3),
            kv("n/plus/00", 4),
            kv("n/plus/64", 1),
            kv("n/plus/x", 1),
            kv("n/plus/-1", 1),
            kv("m/plus/00", 1),
            kv("n/minus/01", 1),
            kv("n/minus", 1),
        ];
        assert_eq!(total("n", &kvs), (2, 9));
    }
}
