//! Parsed forms of etcd's range requests.

use bytes::Bytes;
use conclave_storage::types::{LeaseId, Revision};
use conclave_wire::mvccpb::KeyValue;

use super::walk::Fields;

/// A range of user keys. In etcd's encoding, an empty `range_end` means one key, `"\0"` means no upper bound, and any
/// other value is an exclusive end.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KeyRange {
    One(Bytes),
    Between { from: Bytes, to: Bytes },
    From(Bytes),
}

/// A range in the form used for scans.
#[derive(Clone, Copy)]
pub(super) enum Span<'a> {
    /// The end is at or below the start. etcd returns an empty result, not an error.
    Empty,
    One(&'a [u8]),
    List {
        from: &'a [u8],
        to: Option<&'a [u8]>,
    },
}

impl KeyRange {
    #[must_use]
    pub fn parse(key: &Bytes, range_end: &Bytes) -> Self {
        match &range_end[..] {
            [] => Self::One(key.clone()),
            [0] => Self::From(key.clone()),
            _ => Self::Between { from: key.clone(), to: range_end.clone() },
        }
    }

    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(one) => one == key,
            Self::Between { from, to } => &from[..] <= key && key < &to[..],
            Self::From(from) => &from[..] <= key,
        }
    }

    pub(super) fn span(&self) -> Span<'_> {
        match self {
            Self::One(key) => Span::One(key),
            Self::Between { from, to } if from >= to => Span::Empty,
            Self::Between { from, to } => Span::List { from, to: Some(to) },
            Self::From(from) => Span::List { from, to: None },
        }
    }

    /// Returns the part of the range at or above `from`, which must be in the range.
    #[must_use]
    pub fn at_or_above(&self, from: Bytes) -> Self {
        match self {
            Self::One(_) => Self::One(from),
            Self::Between { to, .. } => Self::Between { from, to: to.clone() },
            Self::From(_) => Self::From(from),
        }
    }
}

/// One version of a key, borrowed from the store: the visitor copies what it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionRef<'a> {
    pub key: &'a [u8],
    pub create: Revision,
    pub modified: Revision,
    pub version: i64,
    pub lease: LeaseId,
    pub value: &'a [u8],
}

/// One version of a key, owned.
pub type Version = KeyValue;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortTarget {
    Key,
    Version,
    Create,
    Mod,
    Value,
}

/// An order other than ascending by key. Ties stay in key order (in etcd their order is arbitrary for results of more
/// than twelve keys).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sort {
    pub target: SortTarget,
    pub descending: bool,
    /// etcd's SortOrder NONE with a target other than KEY: sorts after the limit.
    pub after_limit: bool,
}

/// A range query. Revision bounds are inclusive. A limit or bound of 0 means none.
#[derive(Clone, Debug)]
pub struct Query {
    pub range: KeyRange,
    /// 0 (or below, as in etcd): the current one.
    pub revision: Revision,
    pub limit: usize,
    /// None: ascending by key.
    pub sort: Option<Sort>,
    pub keys_only: bool,
    pub count_only: bool,
    pub min_mod: Revision,
    pub max_mod: Revision,
    pub min_create: Revision,
    pub max_create: Revision,
}

/// Totals of a query. `count` is the number of keys in the range at the revision, ignoring limit and bounds. `more` is
/// set if the limit truncated the result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub count: i64,
    pub more: bool,
}

impl Query {
    /// All keys of the range as they are now, in key order.
    #[must_use]
    pub fn all(range: KeyRange) -> Self {
        let none = Revision(0);
        Self {
            range,
            revision: none,
            limit: 0,
            sort: None,
            keys_only: false,
            count_only: false,
            min_mod: none,
            max_mod: none,
            min_create: none,
            max_create: none,
        }
    }

    /// Whether the query has neither a sort nor revision bounds.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.sort.is_none() && !self.is_filtered()
    }

    /// Returns whether any revision bound is set.
    pub(super) fn is_filtered(&self) -> bool {
        [self.min_mod, self.max_mod, self.min_create, self.max_create].iter().any(|bound| bound.0 != 0)
    }

    /// Whether a version lies within the bounds.
    pub(super) fn admits(&self, create: Revision, modified: Revision) -> bool {
        let at_least = |bound: Revision, it: Revision| bound.0 == 0 || it >= bound;
        let at_most = |bound: Revision, it: Revision| bound.0 == 0 || it <= bound;
        at_least(self.min_mod, modified)
            && at_most(self.max_mod, modified)
            && at_least(self.min_create, create)
            && at_most(self.max_create, create)
    }

    /// The fields that the result includes.
    pub(super) fn fields(&self) -> Fields {
        if self.keys_only { Fields::Metadata } else { Fields::All }
    }

    /// The fields to read of every key before sorting. With a limit, the result's remaining fields are read afterwards,
    /// and only for the keys within the limit.
    pub(super) fn fields_for_sorting(&self, sort: Sort) -> Fields {
        match sort.target {
            SortTarget::Value => Fields::All,
            // Every matching key is returned, so read all that the result needs at once.
            _ if self.limit == 0 => self.fields(),
            // Neither the order nor a bound depends on the mod revision or the version.
            SortTarget::Key | SortTarget::Create if self.min_mod.0 == 0 && self.max_mod.0 == 0 => Fields::Creation,
            _ => Fields::Metadata,
        }
    }

    /// Returns whether values are needed, for the result or for sorting.
    pub(super) fn reads_values(&self) -> bool {
        !self.keys_only || self.sorts_by_value()
    }

    /// Returns whether results include leases. Since 3.7, etcd serves keys-only queries from its key index, which has
    /// no leases, unless it sorts by value.
    pub(super) fn includes_leases(&self) -> bool {
        self.reads_values()
    }

    fn sorts_by_value(&self) -> bool {
        self.sort.is_some_and(|sort| sort.target == SortTarget::Value)
    }
}
