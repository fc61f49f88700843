//! An in-memory set of the prefixes that have a quota, consulted on every write.

use std::collections::BTreeSet;

use bytes::Bytes;
use conclave_storage::engine::{Batch, Read};

use super::{Used, table};

/// The prefixes in the quota table.
#[derive(Clone, Debug, Default)]
pub struct Prefixes {
    all: BTreeSet<Bytes>,
    /// The distinct prefix lengths. Each costs one lookup.
    lengths: BTreeSet<usize>,
}

impl Prefixes {
    #[must_use]
    pub fn read(read: &impl Read) -> Self {
        let all: BTreeSet<Bytes> = table::all(read).into_iter().map(|(prefix, _)| prefix).collect();
        Self { lengths: all.iter().map(Bytes::len).collect(), all }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns the prefixes that match `key`, shortest first.
    pub fn of<'k>(&self, key: &'k [u8]) -> impl Iterator<Item = &'k [u8]> {
        let heads = self.lengths.iter().map_while(|length| key.get(..*length));
        heads.filter(|head| self.all.contains(*head))
    }

    /// Updates usage after a key is created, changed or deleted. `old_size` and `new_size` are the size of key and
    /// value, or `None` if absent.
    pub fn changed(&self, batch: &mut Batch, key: &[u8], old_size: Option<usize>, new_size: Option<usize>) {
        for prefix in self.of(key) {
            let mut quota = table::get(batch, prefix).expect("a prefix is listed with its quota");
            // A new quota is still counting existing keys, and will see this one when it gets there.
            if quota.counted_to.as_ref().is_some_and(|to| key >= &to[..]) {
                continue;
            }

            let Used { keys, bytes } = quota.used;
            quota.used = Used {
                keys: keys + u64::from(new_size.is_some()) - u64::from(old_size.is_some()),
                bytes: bytes + new_size.unwrap_or(0) as u64 - old_size.unwrap_or(0) as u64,
            };
            table::put(batch, prefix, &quota);
        }
    }
}
