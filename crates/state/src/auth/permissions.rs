//! A user's effective permissions: the union of those of its roles.

use std::{collections::BTreeMap, ops::Bound};

use conclave_storage::engine::Read;
use conclave_wire::authpb::{Permission, permission::Type};

use super::{User, role};
use crate::mvcc::KeyRange;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// The ranges that a user may read, or write, with adjacent ranges merged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PermittedRanges {
    /// The end of each span, by its first key.
    spans: BTreeMap<Vec<u8>, RangeEnd>,
}

/// Where a span ends, exclusive.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RangeEnd {
    Before(Vec<u8>),
    Unbounded,
}

impl RangeEnd {
    /// Parses a `range_end`: empty means a single key, and a zero byte means no upper bound.
    fn parse(key: &[u8], range_end: &[u8]) -> Self {
        match range_end {
            [] => Self::Before([key, &[0]].concat()),
            [0] => Self::Unbounded,
            end => Self::Before(end.to_vec()),
        }
    }

    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => end.as_slice() > key,
            Self::Unbounded => true,
        }
    }
}

impl PermittedRanges {
    /// Collects the permissions of the user's roles, skipping deleted roles.
    #[must_use]
    pub fn of(read: &impl Read, user: &User, access: Access) -> Self {
        let mut permissions = Self::default();
        for permission in user.roles.iter().filter_map(|name| role(read, name)).flatten() {
            permissions.grant(&permission, access);
        }
        permissions
    }

    /// Its approximate size in memory.
    pub(super) fn bytes(&self) -> usize {
        let end_bytes = |end: &RangeEnd| if let RangeEnd::Before(key) = end { key.len() } else { 0 };
        // Each entry counts twice, because the nodes of a B-tree may be half empty.
        self.spans.iter().map(|(start, end)| 2 * size_of::<(Vec<u8>, RangeEnd)>() + start.len() + end_bytes(end)).sum()
    }

    /// Permits every key.
    #[must_use]
    pub fn all() -> Self {
        Self { spans: [(Vec::new(), RangeEnd::Unbounded)].into() }
    }

    /// Returns the permitted parts of a range in order, each as its start and its exclusive end. `None` means no upper bound.
    pub fn within<'a>(
        &'a self,
        from: &'a [u8],
        to: Option<&'a [u8]>,
    ) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> {
        self.spans.iter().filter_map(move |(start, end)| {
            let start = from.max(start.as_slice());
            let end = match end {
                RangeEnd::Before(end) => Some(to.map_or(end.as_slice(), |to| to.min(end.as_slice()))),
                RangeEnd::Unbounded => to,
            };
            end.is_none_or(|end| start < end).then_some((start, end))
        })
    }

    pub(super) fn grant(&mut self, permission: &Permission, access: Access) {
        let grants_access = match Type::try_from(permission.perm_type) {
            Ok(Type::Readwrite) => true,
            Ok(Type::Read) => access == Access::Read,
            Ok(Type::Write) => access == Access::Write,
            Err(_) => false,
        };
        if grants_access {
            self.insert(permission.key.to_vec(), RangeEnd::parse(&permission.key, &permission.range_end));
        }
    }

    /// Joins the span with those that it overlaps or touches.
    fn insert(&mut self, mut from: Vec<u8>, mut to: RangeEnd) {
        loop {
            // Spans are disjoint, so if the last one that starts at or before `to` does not reach `from`, none does.
            let below = match &to {
                RangeEnd::Before(to) => self.spans.range::<Vec<u8>, _>(..=to).next_back(),
                RangeEnd::Unbounded => self.spans.last_key_value(),
            };
            let touching = below.filter(|(_, end)| **end >= RangeEnd::Before(from.clone()));
            let Some(start) = touching.map(|(start, _)| start.clone()) else { break };
            let end = self.spans.remove(&start).expect("it was just found");
            from = from.min(start);
            to = to.max(end);
        }
        self.spans.insert(from, to);
    }

    /// Returns whether the whole range is permitted. `range_end` is as the client sent it.
    ///
    /// As in etcd, an empty range (its end at or below its key) is permitted if its key is.
    #[must_use]
    pub fn cover(&self, key: &[u8], range_end: &[u8]) -> bool {
        self.end_of_range_containing(key).is_some_and(|end| *end >= RangeEnd::parse(key, range_end))
    }

    /// Like [`Self::cover`], for a parsed range.
    #[must_use]
    pub fn cover_range(&self, range: &KeyRange) -> bool {
        match range {
            KeyRange::One(key) => self.cover(key, &[]),
            KeyRange::Between { from, to } => self.cover(from, to),
            KeyRange::From(key) => self.cover(key, &[0]),
        }
    }

    /// Returns the exclusive end of the permitted span containing `key`. `Some(None)` means no upper bound, and `None`
    /// that `key` is not permitted.
    #[must_use]
    pub fn reach(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        self.end_of_range_containing(key).map(|end| match end {
            RangeEnd::Before(end) => Some(end.as_slice()),
            RangeEnd::Unbounded => None,
        })
    }

    /// Returns `None` if `key` is not permitted.
    pub(crate) fn end_of_range_containing(&self, key: &[u8]) -> Option<&RangeEnd> {
        let mut below = self.spans.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        below.next_back().map(|(_, end)| end).filter(|end| end.is_after(key))
    }
}
