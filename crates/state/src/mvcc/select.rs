//! Sorts and limits range results without buffering the rows that the limit excludes.

use std::{cmp::Ordering, ops::ControlFlow};

use conclave_storage::types::{LeaseId, Revision};

use super::{
    Sink,
    query::{Query, Sort, SortTarget, VersionRef},
    value::Stored,
};

/// Keeps the first `limit` versions in a sort order. Holds at most about twice that many, so finding the oldest of many
/// keys needs little memory.
pub(super) struct TopN<'q> {
    query: &'q Query,
    sort: Sort,
    bytes: usize,
    offered: usize,
    rows: Vec<Row>,
}

struct Row {
    /// Key, then value: one allocation for both.
    bytes: Vec<u8>,
    key_len: usize,
    create: Revision,
    modified: Revision,
    version: i64,
    lease: LeaseId,
}

impl Row {
    fn new(key: &[u8], stored: &Stored<'_>, value: &[u8]) -> Self {
        let mut bytes = Vec::with_capacity(key.len() + value.len());
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(value);
        let Stored { create, modified, version, lease, .. } = *stored;
        Self { bytes, key_len: key.len(), create, modified, version, lease }
    }

    /// Counts the row twice, for the spare capacity of the list and the sort's buffer.
    fn size(&self) -> usize {
        2 * size_of::<Self>() + self.bytes.len()
    }

    fn key(&self) -> &[u8] {
        &self.bytes[..self.key_len]
    }

    fn value(&self) -> &[u8] {
        &self.bytes[self.key_len..]
    }
}

impl<'q> TopN<'q> {
    /// Rows are discarded only once they take this much, so that a small limit does not cause a sort for every row.
    const SLACK_BYTES: usize = 8 << 10;

    pub(super) fn new(query: &'q Query, sort: Sort) -> Self {
        Self { query, sort, bytes: 0, offered: 0, rows: Vec::new() }
    }

    /// The memory that the rows take.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn offer(&mut self, key: &[u8], stored: Stored<'_>, value: &[u8]) {
        let (row, limit) = (Row::new(key, &stored, value), self.query.limit);
        self.offered += 1;
        self.bytes += row.size();
        self.rows.push(row);
        if limit > 0 && self.rows.len() >= limit.saturating_mul(2) && self.bytes >= Self::SLACK_BYTES {
            self.order();
            self.rows.truncate(limit);
            self.bytes = self.rows.iter().map(Row::size).sum();
        }
    }

    /// The sort is stable and rows arrive in key order, so a discarded row cannot belong in the result.
    fn order(&mut self) {
        let sort = self.sort;
        self.rows.sort_by(|a, b| {
            let ascending = compare(sort.target, a, b);
            if sort.descending { ascending.reverse() } else { ascending }
        });
    }

    /// Sends the result to `sink` and returns whether the limit truncated it.
    pub(super) fn emit(mut self, sink: &mut impl Sink) -> ControlFlow<(), bool> {
        self.order();
        let limit = if self.query.limit == 0 { usize::MAX } else { self.query.limit };
        for row in self.rows.into_iter().take(limit) {
            sink.push(VersionRef {
                key: row.key(),
                create: row.create,
                modified: row.modified,
                version: row.version,
                lease: if self.query.includes_leases() { row.lease } else { LeaseId::NONE },
                value: if self.query.keys_only { &[] } else { row.value() },
            })?;
        }
        ControlFlow::Continue(self.offered > limit)
    }
}

fn compare(target: SortTarget, a: &Row, b: &Row) -> Ordering {
    match target {
        SortTarget::Key => a.key().cmp(b.key()),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create.cmp(&b.create),
        SortTarget::Mod => a.modified.cmp(&b.modified),
        SortTarget::Value => a.value().cmp(b.value()),
    }
}
