//! Counts the changes that a watch sees during a short sample, to find the most frequently written keys and prefixes.

use std::collections::HashMap;

use bytes::Bytes;

/// Maximum distinct keys tracked. Others count only towards the total.
const MAX_KEYS: usize = 100_000;

/// Changes by key.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Duration of the sample.
    pub seconds: f64,
    /// The total number of changes.
    pub all: u64,
    /// Revision of the latest change.
    pub revision: i64,
    by_key: HashMap<Bytes, u64>,
}

impl Tally {
    pub fn add(&mut self, key: Bytes) {
        self.all += 1;
        if self.by_key.len() < MAX_KEYS || self.by_key.contains_key(&key) {
            *self.by_key.entry(key).or_default() += 1;
        }
    }

    /// Returns the most changed keys, in descending order.
    pub fn keys(&self, max: usize) -> Vec<(Bytes, u64)> {
        top(self.by_key.iter().map(|(key, count)| (key.clone(), *count)), max)
    }

    /// Like `keys`, but grouped by the prefix through the last `/`, or by the whole key if it has none.
    pub fn prefixes(&self, max: usize) -> Vec<(Bytes, u64)> {
        let mut dirs: HashMap<Bytes, u64> = HashMap::new();
        for (key, count) in &self.by_key {
            let end = key.iter().rposition(|byte| *byte == b'/').map_or(key.len(), |last| last + 1);
            *dirs.entry(key.slice(..end)).or_default() += count;
        }
        top(dirs, max)
    }
}

/// Returns the `max` highest counts. Ties are broken by key, so that a display that refreshes keeps its order.
fn top(counts: impl IntoIterator<Item = (Bytes, u64)>, max: usize) -> Vec<(Bytes, u64)> {
    let mut counts: Vec<_> = counts.into_iter().collect();
    counts.sort_unstable_by(|(key_a, count_a), (key_b, count_b)| count_b.cmp(count_a).then_with(|| key_a.cmp(key_b)));
    counts.truncate(max);
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(counts: &[(Bytes, u64)]) -> Vec<(&str, u64)> {
        counts.iter().map(|(key, count)| (std::str::from_utf8(key).unwrap_or("?"), *count)).collect()
    }

    #[test]
    fn keys_and_their_prefixes_are_counted() {
        let mut tally = Tally::default();
        for key in ["/a/x", "/b/y", "/a/x", "/a/z", "plain"] {
            tally.add(Bytes::from_static(key.as_bytes()));
        }
        assert_eq!(tally.all, 5);
        assert_eq!(texts(&tally.keys(2)), [("/a/x", 2), ("/a/z", 1)]);
        assert_eq!(texts(&tally.prefixes(9)), [("/a/", 3), ("/b/", 1), ("plain", 1)]);
    }
}
