//! Decides which history can be dropped after compaction. Both engines and snapshot export use this rule.
//!
//! History is kept in three column families:
//!
//! | Family | Key | Value |
//! |---|---|---|
//! | `log` | A revision and a *sub*, the position within that revision | The change |
//! | `idx` | A user key, then the revision and sub of a change that superseded a version of it | Not read here |
//! | `gone` | A deleted user key | The revision of the deletion |

use super::{Family, Key};
use crate::types::Revision;

/// Layout byte of the values in `gone` (`docs/internals/disk-format.md`).
const GONE_V1: u8 = 1;

/// Returns whether no read at or above `floor`, the compacted revision, needs this entry:
///
/// - `log` entries below the floor. Events at the floor remain for a watch that starts there.
/// - `idx` entries superseded at or below the floor, which serve only earlier reads.
/// - `gone` entries deleted at or below the floor, whose keys are invisible at the floor anyway.
///
/// Undecodable entries are kept, so that a reader reports the corruption instead of it vanishing silently.
#[must_use]
pub fn droppable(family: Family, key: &[u8], value: &[u8], floor: Revision) -> bool {
    match family {
        Family::Log => matches!(Key::decode(family, key), Ok(Key::Log { revision, .. }) if revision < floor),
        Family::Idx => superseding_revision(key).is_some_and(|revision| revision <= floor),
        Family::Gone => deletion_revision(value).is_some_and(|revision| revision <= floor),
        _ => false,
    }
}

/// Returns the revision in a key of `idx`. A compaction calls this for millions of keys, so it decodes only the end of
/// the key: 8 bytes of revision and 4 of sub.
fn superseding_revision(key: &[u8]) -> Option<Revision> {
    let (_, tail) = key.split_last_chunk::<12>()?;
    let (revision, _) = tail.split_first_chunk::<8>()?;
    i64::try_from(u64::from_be_bytes(*revision)).ok().map(Revision)
}

/// Parses the deletion revision, a LEB128 varint after the layout byte.
fn deletion_revision(value: &[u8]) -> Option<Revision> {
    let (&GONE_V1, varint) = value.split_first()? else { return None };
    let mut revision = 0_i64;
    for (i, byte) in varint.iter().enumerate() {
        // 9 groups of 7 bits fill the 63 bits of a revision.
        if i == 9 {
            return None;
        }
        revision |= i64::from(byte & 0x7f) << (7 * i);
        if byte & 0x80 == 0 {
            return (i + 1 == varint.len()).then_some(Revision(revision));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Sub;

    #[test]
    fn each_family_drops_records_by_its_own_bound() {
        let log = |revision| Key::Log { revision: Revision(revision), sub: Sub(0) }.encode();
        let idx = |revision| Key::Idx { key: b"k\0".into(), revision: Revision(revision), sub: Sub(9) }.encode();
        let floor = Revision(300);
        assert!(droppable(Family::Log, &log(299), b"", floor));
        assert!(!droppable(Family::Log, &log(300), b"", floor), "a watch may start at the compacted revision");
        assert!(droppable(Family::Idx, &idx(300), b"", floor));
        assert!(!droppable(Family::Idx, &idx(301), b"", floor));
        assert!(droppable(Family::Gone, b"k", b"\x01\xac\x02", floor));
        assert!(!droppable(Family::Gone, b"k", b"\x01\xad\x02", floor));
        assert!(!droppable(Family::Cur, b"k", b"\x01\x01", floor));
        assert!(!droppable(Family::Meta, b"applied", b"\x01\x01", floor));
    }

    #[test]
    fn undecodable_records_are_kept() {
        for value in [
            &b""[..],
            b"\x01",
            b"\x02\x01",
            b"\x01\x80",
            b"\x01\x01\x00",
            &[1, 255, 255, 255, 255, 255, 255, 255, 255, 255, 1],
        ] {
            assert!(!droppable(Family::Gone, b"k", value, Revision(i64::MAX)), "{value:02x?}");
        }
        assert!(!droppable(Family::Idx, b"short", b"", Revision(i64::MAX)));
        assert!(!droppable(Family::Idx, &[0xff; 14], b"", Revision(i64::MAX)));
        assert!(!droppable(Family::Log, b"short", b"", Revision(i64::MAX)));
    }
}
