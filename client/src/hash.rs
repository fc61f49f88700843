//! Stable hashing, so that independent clients on any machine agree on a key's owner. Results must never change;
//! `balance/tests/hashing.rs` checks them against the reference implementation.

use twox_hash::XxHash64;

/// Computes XXH64.
///
/// The hash is not cryptographic: an attacker can choose keys that all map to one instance. Only a load bound protects
/// against that.
pub(crate) fn xxh64(bytes: &[u8], seed: u64) -> u64 {
    XxHash64::oneshot(seed, bytes)
}

/// Maps a hash to the open interval (0, 1), using its upper 52 bits plus one half, which is exact in an `f64`.
pub(crate) fn fraction(hash: u64) -> f64 {
    ((hash >> 12) as f64 + 0.5) / (1u64 << 52) as f64
}

/// The natural logarithm of a [`fraction`].
///
/// `f64::ln` may differ in its last bit from one machine to the next. This takes only steps that IEEE 754 rounds in one
/// way: with x = m·2ᵉ and s = (m − 1) / (m + 1), ln x = e·ln 2 + 2·(s + s³/3 + s⁵/5 + …).
pub(crate) fn ln(x: f64) -> f64 {
    use std::f64::consts::{LN_2, SQRT_2};
    // An `f64` stores e + 1023 above its 52 bits of mantissa. Storing 1023 there instead gives m, between 1 and 2.
    let bits = x.to_bits();
    let mut exponent = (bits >> 52) as f64 - 1023.0;
    let mut m = f64::from_bits(bits & ((1 << 52) - 1) | 1023 << 52);
    if m > SQRT_2 {
        exponent += 1.0;
        m /= 2.0;
    }

    let s = (m - 1.0) / (m + 1.0);
    // |s| is at most 0.172, so that the first term left out is below the last bit of a float.
    let series = (0..=10).rev().fold(0.0, |sum, k| sum * s * s + 1.0 / f64::from(2 * k + 1));
    exponent * LN_2 + 2.0 * s * series
}
