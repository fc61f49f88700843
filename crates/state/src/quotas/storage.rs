//! The cluster's storage quota, which overrides each member's `--quota-backend-bytes`.
//!
//! A value (version 1) holds the quota in bytes, as a big-endian `i64`. A negative quota means no limit.

use std::num::NonZeroI64;

use conclave_storage::engine::{self, Batch, Key, MetaKey, Read};

/// The feature level that introduced the record.
pub const LEVEL: u32 = 4;

const KEY: Key<'static> = Key::Meta(MetaKey::StorageQuota);
/// First byte of the value.
const VERSION: u8 = 1;

#[must_use]
pub fn get(read: &impl Read) -> Option<NonZeroI64> {
    let value = read.get(&KEY)?;
    Some(decode(&value).unwrap_or_else(|| engine::fatal("reading the storage quota", "cannot decode the value")))
}

/// Sets the quota, or removes it if `bytes` is 0.
pub fn set(batch: &mut Batch, bytes: i64) {
    if bytes == 0 {
        batch.delete(&KEY);
    } else {
        batch.put(&KEY, [&[VERSION], &bytes.to_be_bytes()[..]].concat().into());
    }
}

fn decode(value: &[u8]) -> Option<NonZeroI64> {
    NonZeroI64::new(i64::from_be_bytes(value.strip_prefix(&[VERSION])?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_stable() {
        let mut batch = Batch::new(engine::Engine::memory().view());
        for bytes in [-1, 0, 0x0102] {
            set(&mut batch, bytes);
            assert_eq!(get(&batch), NonZeroI64::new(bytes));
        }
        assert_eq!(batch.get(&KEY).as_deref(), Some(&[1, 0, 0, 0, 0, 0, 0, 1, 2][..]));
        assert_eq!([decode(&[]), decode(&[1; 8]), decode(&[2; 9])], [None; 3]);
    }
}
