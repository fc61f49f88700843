//! Stable hashing, so that independent clients on any machine agree on a key's owner. Results must never change;
//! `balance/tests/hashing.rs` checks them against the reference implementation.

const PRIME_1: u64 = 0x9E37_79B1_85EB_CA87;
const PRIME_2: u64 = 0xC2B2_AE3D_27D4_EB4F;
const PRIME_3: u64 = 0x1656_67B1_9E37_79F9;
const PRIME_4: u64 = 0x85EB_CA77_C2B2_AE63;
const PRIME_5: u64 = 0x27D4_EB2F_1656_67C5;

/// Computes XXH64, per version 0.1.1 of Yann Collet's xxHash specification.
///
/// The hash is not cryptographic: an attacker can choose keys that all map to one instance. Only a load bound protects
/// against that.
pub(crate) fn xxh64(bytes: &[u8], seed: u64) -> u64 {
    let (stripes, rest) = bytes.as_chunks::<32>();
    let started = if stripes.is_empty() { seed.wrapping_add(PRIME_5) } else { lanes(stripes, seed) };
    let mut hash = started.wrapping_add(bytes.len() as u64);

    let (words, rest) = rest.as_chunks::<8>();
    for word in words {
        hash ^= round(0, u64::from_le_bytes(*word));
        hash = hash.rotate_left(27).wrapping_mul(PRIME_1).wrapping_add(PRIME_4);
    }
    let (halves, rest) = rest.as_chunks::<4>();
    for half in halves {
        hash ^= u64::from(u32::from_le_bytes(*half)).wrapping_mul(PRIME_1);
        hash = hash.rotate_left(23).wrapping_mul(PRIME_2).wrapping_add(PRIME_3);
    }
    for byte in rest {
        hash ^= u64::from(*byte).wrapping_mul(PRIME_5);
        hash = hash.rotate_left(11).wrapping_mul(PRIME_1);
    }

    hash = (hash ^ (hash >> 33)).wrapping_mul(PRIME_2);
    hash = (hash ^ (hash >> 29)).wrapping_mul(PRIME_3);
    hash ^ (hash >> 32)
}

/// Processes 32-byte stripes in four 8-byte lanes.
fn lanes(stripes: &[[u8; 32]], seed: u64) -> u64 {
    let first = seed.wrapping_add(PRIME_1).wrapping_add(PRIME_2);
    let mut lanes = [first, seed.wrapping_add(PRIME_2), seed, seed.wrapping_sub(PRIME_1)];
    for stripe in stripes {
        for (lane, word) in lanes.iter_mut().zip(stripe.as_chunks::<8>().0) {
            *lane = round(*lane, u64::from_le_bytes(*word));
        }
    }
    let rotated = lanes.iter().zip([1, 7, 12, 18]).map(|(lane, bits)| lane.rotate_left(bits));
    let sum = rotated.fold(0, u64::wrapping_add);
    lanes.iter().fold(sum, |hash, lane| (hash ^ round(0, *lane)).wrapping_mul(PRIME_1).wrapping_add(PRIME_4))
}

fn round(lane: u64, word: u64) -> u64 {
    lane.wrapping_add(word.wrapping_mul(PRIME_2)).rotate_left(31).wrapping_mul(PRIME_1)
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
