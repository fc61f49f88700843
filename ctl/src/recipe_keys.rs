//! The layout of the recipes' keys (`docs/internals/recipe-keys.md`), by which `mirror` and `revert` recognize them.

use conclave_wire::mvccpb::KeyValue;
use serde::Deserialize;

const REVISION_DIGITS: usize = 20;
/// The value of the mirror's additions. A client writes as many random hexadecimal digits, and that form tells a
/// counter's keys from an application's.
pub(crate) const MARKER: &[u8] = b"0000000000000000";

/// The value of `NAME/about`.
#[derive(Deserialize)]
#[serde(tag = "recipe", rename_all = "kebab-case")]
pub(crate) enum Recipe {
    Queue,
    Topic,
    Ring,
    TwoPhase,
    Saga,
    Assigner,
    RateLimiter,
    Scheduler,
}

/// Returns `NAME/` if `key` is `NAME/segment`.
pub(crate) fn parent_of(key: &[u8], segment: &[u8]) -> Option<Vec<u8>> {
    key.strip_suffix(segment).filter(|parent| parent.ends_with(b"/")).map(Vec::from)
}

pub(crate) fn parse_number(digits: &[u8], radix: u32) -> Option<i64> {
    i64::from_str_radix(str::from_utf8(digits).ok()?, radix).ok()
}

/// Splits a key into its stem and a final number that is formatted like a revision.
pub(crate) fn split_number(key: &[u8]) -> Option<(&[u8], i64)> {
    let (stem, digits) = key.split_last_chunk::<REVISION_DIGITS>()?;
    Some((stem, parse_number(digits, 10)?))
}

/// If `kv` belongs to a counter, returns its `NAME/` and the key's share of the total.
pub(crate) fn contribution(kv: &KeyValue) -> Option<(&[u8], i128)> {
    let (stem, digits) = kv.key.split_last_chunk::<2>()?;
    let power = str::from_utf8(digits).ok()?.parse::<u32>().ok().filter(|power| *power < u64::BITS)?;
    let (prefix, sign) = match stem.strip_suffix(b"plus/") {
        Some(prefix) => (prefix, 1),
        None => (stem.strip_suffix(b"minus/")?, -1),
    };

    let has_marker = kv.value.len() == MARKER.len() && kv.value.iter().all(u8::is_ascii_hexdigit);
    let is_counter = has_marker && kv.lease == 0 && prefix.ends_with(b"/");
    is_counter.then(|| (prefix, sign * (i128::from(kv.version) << power)))
}
