//! Fuzzes overlapping, adjacent and duplicate permissions against a per-key model.

use conclave_wire::authpb::{Permission, permission::Type};

use super::{Access, PermittedRanges};

/// The alphabet size, small enough to try all keys.
const LETTERS: u8 = 3;

/// Interprets every three bytes as a grant or a query.
pub fn permissions(input: &[u8]) {
    let mut permissions = PermittedRanges::default();
    let mut given = Vec::new();
    for range in input.as_chunks::<3>().0.iter().take(64) {
        let (key, end) = (key(range[0]), range_end(range[1]));
        // Empty ranges are never granted, and the per-key model does not apply to them.
        if !end.is_empty() && end != [0] && key >= end {
            continue;
        }
        if range[2] % 2 == 0 {
            permissions.grant(
                &Permission {
                    perm_type: Type::Readwrite.into(),
                    key: key.clone().into(),
                    range_end: end.clone().into(),
                },
                Access::Read,
            );
            given.push((key, end));
            continue;
        }
        // The smallest uncovered key is the end of a granted range or the start of the queried one.
        let request = |one: &[u8]| holds(&key, &end, one);
        let ends = given.iter().map(|(from, to)| if to.is_empty() { [from, &[0][..]].concat() } else { to.clone() });
        let covered = ends
            .chain([key.clone()])
            .filter(|one| request(one))
            .all(|one| given.iter().any(|(from, to)| holds(from, to, &one)));
        assert_eq!(permissions.cover(&key, &end), covered, "{key:?} to {end:?} in {given:?}");
    }
}

/// Returns a key of up to two letters. The alphabet includes the zero byte, which marks an open range end.
fn key(byte: u8) -> Vec<u8> {
    let (first, second) = (byte % LETTERS, byte / LETTERS % (LETTERS + 1));
    if second == LETTERS { vec![first] } else { vec![first, second] }
}

fn range_end(byte: u8) -> Vec<u8> {
    if byte < 64 { Vec::new() } else { key(byte) }
}

/// As in requests, an empty end means a single key, and a zero byte means no upper bound.
fn holds(from: &[u8], to: &[u8], key: &[u8]) -> bool {
    match to {
        [] => key == from,
        [0] => key >= from,
        to => from <= key && key < to,
    }
}
