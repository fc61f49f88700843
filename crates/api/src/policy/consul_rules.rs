//! Consul's rules for services, nodes and sessions, which `conclavectl consul token` stores as ordinary permissions.
//!
//! The right to a name is a permission on the key `/consul/~state/acl/RESOURCE/NAME`, so a range can express a prefix
//! and its exceptions. No such key exists, and only the root role could create one.
//!
//! A permission on `/` or `/consul/` contains these keys by accident. So a range counts only if it lies within one
//! resource, and only for a user that also has a permission on exactly the key [`ROOT`].

use std::ops::Range;

use bytes::Bytes;
use conclave_state::{
    auth::{self, Access, Account},
    mvcc::ReadView,
    state::prefix_end,
};
use conclave_wire::authpb::{Permission, permission::Type};

const ROOT: &[u8] = b"/consul/~state/acl/";
/// Sorts after every name, because UTF-8 never uses this byte.
const AFTER_ALL_NAMES: &[u8] = &[0xff];

/// A user's rules. The default allows nothing.
#[derive(Default)]
pub struct ConsulRules {
    pub services: NameRules,
    pub nodes: NameRules,
    /// By the name of the session's node.
    pub sessions: NameRules,
}

impl ConsulRules {
    /// Returns `None` if the user was not given any policy of Consul's, or has the root role.
    pub(crate) fn of(view: &ReadView, account: &Account) -> Option<Self> {
        if account.is_root || !account.permitted(Access::Read).cover(ROOT, &[]) {
            return None;
        }
        let roles = account.user.as_ref()?.roles.iter();
        let permissions: Vec<_> = roles.filter_map(|name| auth::role(&view.view, name)).flatten().collect();

        let has_rules = permissions.iter().any(|permission| permission.key == ROOT && permission.range_end.is_empty());
        has_rules.then(|| Self {
            services: NameRules::of(&permissions, b"service/"),
            nodes: NameRules::of(&permissions, b"node/"),
            sessions: NameRules::of(&permissions, b"session/"),
        })
    }
}

/// The permitted names of one resource, as sorted ranges that do not touch.
#[derive(Default)]
pub struct NameRules {
    readable: Vec<Range<Bytes>>,
    writable: Vec<Range<Bytes>>,
}

impl NameRules {
    fn of(permissions: &[Permission], resource: &[u8]) -> Self {
        let prefix = [ROOT, resource].concat();
        let [readable, writable] = [Type::Read, Type::Write].map(|kind| {
            let granting = permissions.iter().filter(|one| [kind, Type::Readwrite].contains(&one.perm_type()));
            merged(granting.filter_map(|permission| names_in(permission, &prefix)).collect())
        });
        Self { readable, writable }
    }

    #[must_use]
    pub fn allow(&self, access: Access, name: &str) -> bool {
        let ranges = if access == Access::Read { &self.readable } else { &self.writable };
        let name = name.as_bytes();
        ranges.get(ranges.partition_point(|range| range.end <= name)).is_some_and(|range| range.start <= name)
    }

    /// The start and the end of each readable range.
    pub(crate) fn readable_bounds(&self) -> impl Iterator<Item = &Bytes> {
        self.readable.iter().flat_map(|range| [&range.start, &range.end])
    }

    pub(crate) fn allow_reading_all(&self) -> bool {
        self.readable.first().is_some_and(|range| range.start.is_empty() && range.end >= AFTER_ALL_NAMES)
    }
}

/// Returns the names that a permission covers, or `None` if it reaches outside `prefix`.
fn names_in(Permission { key, range_end, .. }: &Permission, prefix: &[u8]) -> Option<Range<Bytes>> {
    let start = key.strip_prefix(prefix)?;
    let end = if range_end.is_empty() {
        [start, &[0]].concat()
    } else if *range_end == prefix_end(prefix) {
        AFTER_ALL_NAMES.to_vec()
    } else {
        range_end.strip_prefix(prefix)?.to_vec()
    };
    Some(Bytes::copy_from_slice(start)..end.into())
}

fn merged(mut ranges: Vec<Range<Bytes>>) -> Vec<Range<Bytes>> {
    ranges.sort_by(|a, b| a.start.cmp(&b.start));
    let mut merged: Vec<Range<Bytes>> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(last) if range.start <= last.end => last.end = range.end.max(last.end.clone()),
            _ => merged.push(range),
        }
    }
    merged
}
