//! Sorts and limits range results without buffering the rows that the limit excludes.

use std::{cmp::Ordering, collections::BTreeSet};

use conclave_storage::types::{LeaseId, Revision};

use super::query::{Sort, SortTarget, VersionRef};

/// Keeps the first `limit` versions in a sort order. A range read offers every version in its range, and then pops the
/// rows in order. Each row is inserted in its place, because one large sort at the end could not pause for other reads.
#[derive(Clone, Debug, Default)]
pub(super) struct TopN {
    rows: BTreeSet<Row>,
    bytes: usize,
}

/// A copy of one version.
#[derive(Clone, Debug)]
pub(super) struct Row {
    /// Key, then value: one allocation for both.
    bytes: Box<[u8]>,
    key_len: usize,
    create: Revision,
    modified: Revision,
    version: i64,
    lease: LeaseId,
    sort: Sort,
    /// False if the scan saved work by reading only the key and the field to sort by. The other fields may then be
    /// wrong, so the caller must read the version again before returning it.
    pub(super) is_complete: bool,
}

impl Row {
    pub(super) fn version(&self) -> VersionRef<'_> {
        let (key, value) = self.bytes.split_at(self.key_len);
        let Self { create, modified, version, lease, .. } = *self;
        VersionRef { key, create, modified, version, lease, value }
    }

    /// Counts the row twice, because the nodes of the tree may be half empty.
    fn size(&self) -> usize {
        2 * size_of::<Self>() + self.bytes.len()
    }
}

impl Ord for Row {
    fn cmp(&self, other: &Self) -> Ordering {
        compare(self.sort, self.version(), other.version())
    }
}

impl PartialOrd for Row {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Row {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Row {}

impl TopN {
    /// An upper bound on the memory of the rows. [`Self::pop_first`] does not lower it.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Keeps `version` if it is among the first `limit` so far. A limit of 0 keeps every version.
    pub(super) fn offer(&mut self, version: VersionRef<'_>, is_complete: bool, sort: Sort, limit: usize) {
        if self.rows.len() == limit
            && let Some(last) = self.rows.last()
        {
            if compare(sort, version, last.version()).is_gt() {
                return;
            }
            self.bytes -= last.size();
            self.rows.pop_last();
        }

        let row = Row {
            bytes: [version.key, version.value].concat().into(),
            key_len: version.key.len(),
            create: version.create,
            modified: version.modified,
            version: version.version,
            lease: version.lease,
            sort,
            is_complete,
        };
        self.bytes += row.size();
        self.rows.insert(row);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(super) fn pop_first(&mut self) -> Option<Row> {
        self.rows.pop_first()
    }
}

/// Ties are in ascending key order, in both directions.
fn compare(sort: Sort, a: VersionRef<'_>, b: VersionRef<'_>) -> Ordering {
    let ascending = match sort.target {
        SortTarget::Key => a.key.cmp(b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create.cmp(&b.create),
        SortTarget::Mod => a.modified.cmp(&b.modified),
        SortTarget::Value => a.value.cmp(b.value),
    };
    let order = if sort.descending { ascending.reverse() } else { ascending };
    order.then_with(|| a.key.cmp(b.key))
}
