//! Fuzzes the interval tree against a linear scan.

use bytes::Bytes;

use super::interval::{Interval, IntervalMap};

/// Every three bytes give a range to insert or remove, and a key to look up.
pub fn watched(input: &[u8]) {
    let (mut map, mut list) = (IntervalMap::default(), Vec::new());
    for step in input.as_chunks::<3>().0.iter().take(256) {
        let range = Interval { from: key(step[0]), to: (step[1] % 4 > 0).then(|| key(step[1] / 4)) };
        match list.iter().position(|one| *one == range) {
            Some(at) => assert_eq!(map.remove(&range), Some(list.remove(at))),
            None => {
                assert_eq!(map.remove(&range), None);
                map.insert(range.clone(), range.clone());
                list.push(range);
                list.sort();
            }
        }
        let (key, mut found) = (key(step[2]), Vec::new());
        map.for_each_containing(&key, &mut |range| found.push(range.clone()));
        let holds = |range: &&Interval| range.from <= key && range.to.as_ref().is_none_or(|to| key < *to);
        assert_eq!(found, list.iter().filter(holds).cloned().collect::<Vec<_>>());
    }
}

fn key(byte: u8) -> Bytes {
    Bytes::copy_from_slice(&[byte / 8 % 8, byte % 8][..usize::from(byte % 3)])
}
