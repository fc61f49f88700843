//! Recognizes a lock's key. Nothing marks it but its shape: it names its own lease.

use conclave_storage::types::LeaseId;

use super::queue_prefix;

/// Returns `NAME/` if `key`, which is attached to `lease`, is in the queue of the lock `NAME`.
///
/// etcd's clients write `NAME/LEASE`, and Conclave's `NAME/LEASE/PLACE[/shared]`.
#[must_use]
pub fn lock_prefix(key: &[u8], lease: LeaseId) -> Option<&[u8]> {
    let is_followed_by_lease = |prefix: &&[u8]| {
        key[prefix.len()..].split(|byte| *byte == b'/').next().is_some_and(|segment| names_lease(segment, lease))
    };
    let without_last_segment = key.iter().rposition(|byte| *byte == b'/').map(|slash| &key[..=slash]);
    [queue_prefix(key), without_last_segment].into_iter().flatten().find(is_followed_by_lease)
}

/// Returns whether a key below a lock's `name` is a lock key: of that lock, or of a nested one such as `NAME/a`.
#[must_use]
pub fn is_lock_key(name: &[u8], key: &[u8], lease: LeaseId) -> bool {
    key.strip_prefix(name).unwrap_or(key).split(|byte| *byte == b'/').any(|segment| names_lease(segment, lease))
}

/// Most clients write the ID in hexadecimal, and Node's `etcd3` in decimal.
fn names_lease(segment: &[u8], lease: LeaseId) -> bool {
    let Ok(segment) = str::from_utf8(segment) else { return false };
    // The cast accepts a negative ID with a sign or in two's complement.
    let is_id = |radix| i128::from_str_radix(segment, radix).is_ok_and(|id| id as i64 == lease.0);
    lease != LeaseId::NONE && (is_id(16) || is_id(10))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefix(key: &str, lease: i64) -> Option<&str> {
        lock_prefix(key.as_bytes(), LeaseId(lease)).map(|prefix| &key[..prefix.len()])
    }

    #[test]
    fn keys_of_every_client_are_recognized() {
        for key in ["a/b/1f", "a/b/31", "a/b/1f/2", "a/b/1f/2/shared", "a/b/1f/1f"] {
            assert_eq!(prefix(key, 31), Some("a/b/"), "{key}");
        }
        for key in ["a/-1f", "a/-31", "a/ffffffffffffffe1", "a/ffffffffffffffe1/7"] {
            assert_eq!(prefix(key, -31), Some("a/"), "{key}");
        }
    }

    #[test]
    fn other_keys_are_not() {
        for key in ["", "1f", "a/", "a/20", "a/1fx", "a/1f/b/c", "a/20/2"] {
            assert_eq!(prefix(key, 31), None, "{key}");
        }
        assert_eq!(prefix("a/0", 0), None);
    }

    #[test]
    fn the_lease_must_follow_the_name() {
        assert!(is_lock_key(b"a/", b"a/nested/1f", LeaseId(31)));
        assert!(!is_lock_key(b"1f/", b"1f/config", LeaseId(31)));
    }
}
