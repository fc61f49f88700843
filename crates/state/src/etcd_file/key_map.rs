//! Remembers a small value for each key of a database, without holding the keys.

use std::collections::HashMap;

use ring::digest::{SHA256, digest};

/// Identifies a key of any length. Clients choose the keys, so the hash must be a cryptographic one.
type KeyHash = [u8; 16];

/// A hash table holds both its old and its new memory while it grows, so there is a small one for each first byte.
pub(super) struct KeyMap<V>(Vec<HashMap<KeyHash, V>>);

impl<V> KeyMap<V> {
    pub(super) fn new() -> Self {
        Self((0..=u8::MAX).map(|_| HashMap::new()).collect())
    }

    /// Sets or removes a key's value, and returns the previous one.
    pub(super) fn replace(&mut self, key: &[u8], value: Option<V>) -> Option<V> {
        let hash: KeyHash = *digest(&SHA256, key).as_ref().first_chunk().expect("a digest has 32 bytes");
        let table = &mut self.0[usize::from(hash[0])];
        match value {
            Some(value) => table.insert(hash, value),
            None => table.remove(&hash),
        }
    }

    /// Returns the values in no particular order.
    pub(super) fn into_values(self) -> impl Iterator<Item = V> {
        self.0.into_iter().flat_map(HashMap::into_values)
    }
}
