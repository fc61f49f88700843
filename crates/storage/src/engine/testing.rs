//! Keys and writes for the tests of both backends.

use std::collections::BTreeMap;

use bytes::Bytes;
use rand::{Rng, RngExt};
use rand_chacha::ChaCha8Rng;

use super::{Batch, Key};
use crate::types::{Revision, Sub};

pub fn idx(key: &[u8], revision: i64, sub: u32) -> Key<'_> {
    Key::Idx { key: key.into(), revision: Revision(revision), sub: Sub(sub) }
}

pub fn log(revision: i64, sub: u32) -> Key<'static> {
    Key::Log { revision: Revision(revision), sub: Sub(sub) }
}

/// Keys that collide in prefixes and hold zero bytes and 0xff.
pub fn random_key(rng: &mut impl Rng) -> Vec<u8> {
    const BYTES: [u8; 5] = [0, 1, b'a', b'b', 0xff];
    (0..rng.random_range(0..4)).map(|_| BYTES[rng.random_range(0..BYTES.len())]).collect()
}

pub type Model = BTreeMap<Vec<u8>, Bytes>;

pub fn first(model: &Model, at: &[u8]) -> Option<(Vec<u8>, Bytes)> {
    model.range(at.to_vec()..).next().map(|(key, value)| (key.clone(), value.clone()))
}

/// A few puts and deletes.
pub fn change(batch: &mut Batch, model: &mut Model, rng: &mut ChaCha8Rng) {
    for _ in 0..rng.random_range(1..4) {
        let key = random_key(rng);
        if rng.random_ratio(1, 3) {
            let value = Bytes::from(vec![rng.random(); rng.random_range(0..9)]);
            batch.put(&Key::Count(&key), value.clone());
            model.insert(key, value);
        } else {
            batch.delete(&Key::Count(&key));
            model.remove(&key);
        }
    }
}
