//! The versions of znodes within one batch of log entries.
//!
//! A client may send write A, a read and write B without waiting for replies. The read must see A but not B. If both
//! writes are applied in one batch, no view of the store shows that state, because views exist only between batches. So
//! apply records each changed znode with the *zxid* (the number) of its change. `Tree` answers the read from the view
//! before the batch, overlaid with the versions up to the zxid that the read needs.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
};

use super::{Node, Zxid};

/// A znode after a change. New data is inline, whatever its size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    pub(super) zxid: Zxid,
    pub(super) path: String,
    /// `None` if it was deleted.
    pub(super) node: Option<Node>,
}

impl Version {
    /// Estimates its memory. The ACL is counted with the change's event.
    pub(super) fn bytes(&self) -> usize {
        let data = self.node.as_ref().and_then(|node| node.fields.inline.as_ref());
        size_of::<Self>() + self.path.len() + data.map_or(0, |data| data.len())
    }
}

/// A batch's versions by path, oldest first.
#[derive(Debug, Default)]
pub struct RecentVersions(BTreeMap<String, Vec<(Zxid, Option<Node>)>>);

impl RecentVersions {
    #[must_use]
    pub fn new(versions: Vec<Version>) -> Self {
        let mut recent = Self::default();
        for Version { zxid, path, node } in versions {
            recent.0.entry(path).or_default().push((zxid, node));
        }
        recent
    }

    /// Returns the versions of a path up to `zxid`, newest first. `None` is a deletion.
    pub(super) fn of(&self, path: &str, zxid: Zxid) -> impl Iterator<Item = Option<&Node>> + use<'_> {
        let all = self.0.get(path).map(Vec::as_slice).unwrap_or_default();
        let visible = all.partition_point(|(changed, _)| *changed <= zxid);
        all[..visible].iter().rev().map(|(_, node)| node.as_ref())
    }

    /// Returns each changed path below `parent` with its version at `zxid`, ordered by path.
    pub(super) fn below(&self, parent: &str, zxid: Zxid) -> Vec<(&str, Option<&Node>)> {
        let prefix = super::child_path(parent, "");
        let paths = self.0.range::<str, _>((Excluded(prefix.as_str()), Unbounded)).map(|(path, _)| path.as_str());
        let paths = paths.take_while(|path| path.starts_with(&prefix));
        paths.filter_map(|path| Some((path, self.of(path, zxid).next()?))).collect()
    }
}
