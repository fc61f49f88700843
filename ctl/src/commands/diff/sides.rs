//! Merges the keys of two states.

use std::mem;

use bytes::Bytes;
use conclave_wire::mvccpb::KeyValue;

use crate::{failure::Failure, pages::Pages};

/// A source of keys in ascending order, such as `Pages`, which reads them from the cluster.
pub(in crate::commands) trait Keys {
    async fn next(&mut self) -> Result<Option<KeyValue>, Failure>;
}

impl Keys for Pages {
    async fn next(&mut self) -> Result<Option<KeyValue>, Failure> {
        Self::next(self).await
    }
}

/// Two states of the same range, side by side, with the next key of each.
pub(in crate::commands) struct Sides<K> {
    pub(super) old: K,
    pub(super) new: K,
    next_old: Option<KeyValue>,
    next_new: Option<KeyValue>,
}

impl<K: Keys> Sides<K> {
    pub(in crate::commands) async fn new(mut old: K, mut new: K) -> Result<Self, Failure> {
        let next_old = old.next().await?;
        let next_new = new.next().await?;
        Ok(Self { old, new, next_old, next_new })
    }

    /// Returns the old and new state of the next key, even if they are equal.
    pub(in crate::commands) async fn next_key(&mut self) -> Result<Option<Change>, Failure> {
        // Advance the side with the smaller key, or both if the keys are equal.
        let (advance_old, advance_new) = match (&self.next_old, &self.next_new) {
            (None, None) => return Ok(None),
            (Some(old), Some(new)) => (old.key <= new.key, new.key <= old.key),
            (old, new) => (old.is_some(), new.is_some()),
        };
        let old = if advance_old { mem::replace(&mut self.next_old, self.old.next().await?) } else { None };
        let new = if advance_new { mem::replace(&mut self.next_new, self.new.next().await?) } else { None };
        Ok(Some(Change { old, new }))
    }
}

/// A key in two states. At least one side is present.
pub(in crate::commands) struct Change {
    pub(in crate::commands) old: Option<KeyValue>,
    pub(in crate::commands) new: Option<KeyValue>,
}

impl Change {
    pub(in crate::commands) fn key(&self) -> &Bytes {
        &self.old.as_ref().or(self.new.as_ref()).expect("the key exists at one of the revisions").key
    }

    /// Whether the key was written between two states of the same cluster.
    pub(super) fn is_written(&self) -> bool {
        self.old.as_ref().map(|kv| kv.mod_revision) != self.new.as_ref().map(|kv| kv.mod_revision)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    struct Listed(std::vec::IntoIter<(&'static str, i64)>);

    impl Keys for Listed {
        async fn next(&mut self) -> Result<Option<KeyValue>, Failure> {
            Ok(self.0.next().map(|(key, mod_revision)| KeyValue {
                key: key.into(),
                mod_revision,
                ..Default::default()
            }))
        }
    }

    #[tokio::test]
    async fn only_differences_are_reported() {
        let old = vec![("a", 2), ("b", 3), ("d", 4), ("e", 5)];
        let new = vec![("b", 3), ("c", 7), ("d", 8), ("e", 5), ("f", 9)];
        let mut sides = Sides::new(Listed(old.into_iter()), Listed(new.into_iter())).await.unwrap();
        let mut found = Vec::new();
        while let Some(change) = sides.next_key().await.unwrap() {
            found.extend(change.is_written().then(|| (change.key()[0], change.old.is_some(), change.new.is_some())));
        }
        assert_eq!(found, [(b'a', true, false), (b'c', false, true), (b'd', true, true), (b'f', false, true)]);
    }
}
