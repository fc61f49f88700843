//! Reads the keys or sessions that a query selects, and their index.
//!
//! The *index* is the revision of the last change, including deletions. To record those, a deleted key leaves a tombstone
//! in [`Table::DeletedKeys`], and a recursive deletion leaves one for its prefix in [`Table::DeletedTrees`].
//!
//! A [`ReadMeter`] limits the work and memory of a read. Once it refuses, scans stop early. The caller then discards
//! the incomplete result, and repeats or fails the read.

use bytes::Bytes;
use conclave_api::ReadMeter;
use conclave_registry::consul_records::{Entry, Session, Table};
use conclave_state::{
    auth::Access,
    memory::Exhausted,
    mvcc::{self, Browse, KeyInfo, KeyRange, ReadView},
};

use super::{changes::Subject, json::EntryJson, permissions::Permissions};
use crate::{json::Array, session::json::SessionJson};

/// An etcd client's deletion leaves no tombstone, so the index also consults the history of this many deleted keys.
const MAX_DELETED_KEYS: usize = 1_024;
/// The index if nothing has changed. A client sends the index back to wait for a change, and 0 would not block.
const MIN_INDEX: i64 = 1;
/// An empty tree follows its parent only if that has at most this many rows, because each query scans them.
const MAX_PARENT_ROWS: usize = 1_024;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Selection {
    /// One key. With `raw`, the body is its bare value instead of JSON.
    Key { key: String, raw: bool },
    /// The keys under a prefix, with their values.
    Tree { prefix: String },
    /// Only the names under a prefix, each cut after the next `separator` unless that is empty.
    Names { prefix: String, separator: String },
    /// One session.
    Session { id: String },
    /// The sessions of one node, or of all nodes.
    Sessions { node: Option<String> },
}

#[derive(Clone)]
pub(super) struct Answer {
    pub(super) index: i64,
    /// `None` if nothing matches.
    pub(super) body: Option<Bytes>,
}

impl Selection {
    /// The stored keys whose changes can alter the answer.
    pub(super) fn subject(&self) -> Subject {
        match self {
            Self::Key { key, .. } => Subject::Key(Table::Values.key(key)),
            Self::Tree { prefix } | Self::Names { prefix, .. } => Subject::Prefix(Table::Values.key(prefix)),
            Self::Session { id } => Subject::Key(Table::Sessions.key(id)),
            Self::Sessions { node: Some(node) } => Subject::NodeSessions(node.to_ascii_lowercase().into()),
            Self::Sessions { node: None } => Subject::Prefix(Table::Sessions.key("")),
        }
    }

    /// Returns the index, and the stored keys whose changes raise it.
    pub(super) fn index_and_subject(&self, view: &ReadView, meter: &mut ReadMeter) -> (i64, Subject) {
        let index = self.own_index(view, meter);
        match self.followed_parent(view, meter) {
            Some(parent) => (index.max(parent.own_index(view, meter)), parent.subject()),
            None => (index, self.subject()),
        }
    }

    /// Returns the enclosing directory of a tree that has neither keys nor tombstones.
    ///
    /// In Consul, a write near such a tree ends its queries. Spring Cloud relies on that: it blocks on each of its
    /// prefixes in turn, most of which are empty, and would otherwise notice a changed setting minutes late.
    fn followed_parent(&self, view: &ReadView, meter: &mut ReadMeter) -> Option<Self> {
        let Self::Tree { prefix } = self else { return None };
        let parent = &prefix[..=prefix.trim_end_matches('/').rfind('/')?];
        let follows = has_at_most(view, prefix, 0, meter) && has_at_most(view, parent, MAX_PARENT_ROWS, meter);
        follows.then(|| Self::Tree { prefix: parent.to_owned() })
    }

    /// Returns the revision of the last change, and at least [`MIN_INDEX`].
    ///
    /// For a key or session that exists, that is its own revision. For a missing key or a prefix, it is the latest of:
    ///
    /// - the deletions that are still in the store's history, which include those by etcd clients;
    /// - the values and tombstones of the selected keys;
    /// - the recursive deletions that enclose the selection, such as that of `a/` for `a/b/`.
    ///
    /// Sessions have no tombstones. Instead, the single row of [`Table::SessionEnded`] is written whenever one ends.
    fn own_index(&self, view: &ReadView, meter: &mut ReadMeter) -> i64 {
        let revision_of = |table: Table, name: &str| table.get(view, name).map(|row| row.mod_revision);
        let last_session_end = || revision_of(Table::SessionEnded, "").unwrap_or(MIN_INDEX);
        match self {
            Self::Key { key, .. } => revision_of(Table::Values, key).unwrap_or_else(|| {
                last_deletion_in(view, &KeyRange::One(Table::Values.key(key)))
                    .max(revision_of(Table::DeletedKeys, key).unwrap_or(0))
                    .max(last_enclosing_deletion(view, key, meter))
            }),
            Self::Tree { prefix } | Self::Names { prefix, .. } => {
                last_put(view, &[Table::Values.range(prefix)], meter).max(last_deletion_under(view, prefix, meter))
            }
            Self::Session { id } => revision_of(Table::Sessions, id).unwrap_or_else(last_session_end),
            Self::Sessions { .. } => last_put(view, &[Table::Sessions.range("")], meter).max(last_session_end()),
        }
    }

    /// Lists omit what the caller may not read. The permission for a single key must have been checked.
    pub(super) fn answer(
        &self,
        view: &ReadView,
        permissions: &Permissions,
        meter: &mut ReadMeter,
    ) -> Result<Answer, Exhausted> {
        let is_readable = |session: &&Session| permissions.allow_sessions(Access::Read, &session.node);
        // `None` becomes a 404. Sessions, and the names under the empty prefix, are an empty list instead.
        let body = match self {
            Self::Key { key, raw } => {
                if let Some(entry) = Entry::read(view, key.as_bytes()) {
                    let body = if *raw { meter.reply(entry.value)? } else { meter.json(&[EntryJson::of(&entry)])? };
                    return Ok(Answer { index: entry.modify_index, body: Some(body) });
                }
                None
            }
            Self::Tree { prefix } => {
                let Tree { entries, last_put } = read_tree(view, prefix.as_bytes(), permissions, meter);
                if !entries.is_empty() {
                    // This equals `own_index`, which would scan the keys again.
                    let index = last_put.max(last_deletion_under(view, prefix, meter));
                    return Ok(Answer { index, body: Some(meter.json(&Array(entries.iter().map(EntryJson::of)))?) });
                }
                None
            }
            Self::Names { prefix, separator } => {
                let names = read_names(view, prefix.as_bytes(), separator.as_bytes(), permissions, meter);
                (!names.is_empty() || prefix.is_empty()).then(|| meter.json(&names))
            }
            Self::Session { id } => {
                Some(meter.json(&Array(Session::read(view, id).iter().filter(is_readable).map(SessionJson::of))))
            }
            Self::Sessions { node } => {
                let sessions = read_sessions(view, node.as_deref(), meter);
                Some(meter.json(&Array(sessions.iter().filter(is_readable).map(SessionJson::of))))
            }
        };
        let body = body.transpose()?;
        let (index, _) = self.index_and_subject(view, meter);
        Ok(Answer { index, body })
    }
}

/// Visits stored keys for as long as the meter allows.
fn browse(
    view: &ReadView,
    ranges: &[KeyRange],
    meter: &mut ReadMeter,
    mut visit: impl FnMut(KeyInfo<'_>, &mut ReadMeter) -> Browse,
) {
    mvcc::browse(&view.view, ranges, &mut |row| if meter.count_key() { visit(row, meter) } else { Browse::Stop });
}

/// Returns whether a prefix has no more than `limit` keys and tombstones.
fn has_at_most(view: &ReadView, prefix: &str, limit: usize, meter: &mut ReadMeter) -> bool {
    let mut rows = 0;
    let ranges = [Table::Values, Table::DeletedKeys, Table::DeletedTrees].map(|table| table.range(prefix));
    browse(view, &ranges, meter, |_, _| {
        rows += 1;
        if rows > limit { Browse::Stop } else { Browse::Next }
    });
    rows <= limit
}

/// Returns the highest revision among the rows in `ranges`, or 0 if there are none.
fn last_put(view: &ReadView, ranges: &[KeyRange], meter: &mut ReadMeter) -> i64 {
    let mut last = 0;
    browse(view, ranges, meter, |row, _| {
        last = row.modified.0.max(last);
        Browse::Next
    });
    last
}

/// Returns the revision of the last deletion in `range` that the store's history has, and at least [`MIN_INDEX`].
fn last_deletion_in(view: &ReadView, range: &KeyRange) -> i64 {
    mvcc::last_deletion(&view.view, view.position, range, MAX_DELETED_KEYS).map_or(MIN_INDEX, |revision| revision.0)
}

/// Returns the revision of the last deletion of any kind that concerns a prefix, and at least [`MIN_INDEX`].
fn last_deletion_under(view: &ReadView, prefix: &str, meter: &mut ReadMeter) -> i64 {
    let tombstones = [Table::DeletedKeys, Table::DeletedTrees].map(|table| table.range(prefix));
    last_deletion_in(view, &Table::Values.range(prefix))
        .max(last_put(view, &tombstones, meter))
        .max(last_enclosing_deletion(view, prefix, meter))
}

/// Returns the revision of the last recursive deletion of a prefix of `key`, or 0 if there was none.
fn last_enclosing_deletion(view: &ReadView, key: &str, meter: &mut ReadMeter) -> i64 {
    // Every prefix of the key sorts at or before the key itself.
    let longest_prefix = Table::DeletedTrees.key(key);
    let range =
        KeyRange::Between { from: Table::DeletedTrees.key(""), to: [&longest_prefix[..], &[0]].concat().into() };
    let mut last = 0;
    browse(view, &[range], meter, |row, _| {
        let common_len = row.key.iter().zip(longest_prefix.iter()).take_while(|(a, b)| a == b).count();
        if common_len < row.key.len() {
            // This row is no prefix of the key. Skip all rows with the same mismatch: for the key `cat`, the row
            // `cab/1` rules out every row that starts with `cab`.
            return Browse::SkipPrefix(common_len + 1);
        }
        last = row.modified.0.max(last);
        Browse::Next
    });
    last
}

/// The memory that an entry takes. The struct counts twice, because a growing vector may be half empty.
pub(super) fn memory_bytes(entry: &Entry) -> usize {
    2 * size_of::<Entry>() + entry.key.len() + entry.value.len()
}

/// The keys under a prefix.
#[derive(Default)]
pub(super) struct Tree {
    /// Those that the caller may read.
    pub(super) entries: Vec<Entry>,
    /// The highest revision among all of them, or 0.
    last_put: i64,
}

pub(super) fn read_tree(view: &ReadView, prefix: &[u8], permissions: &Permissions, meter: &mut ReadMeter) -> Tree {
    // Most trees have no flags or locks, which saves two lookups for each key.
    let mut has_records = false;
    mvcc::browse(&view.view, &[Table::Holders.range(prefix), Table::Meta.range(prefix)], &mut |_| {
        has_records = true;
        Browse::Stop
    });

    let mut tree = Tree::default();
    browse(view, &[Table::Values.range(prefix)], meter, |row, meter| {
        tree.last_put = tree.last_put.max(row.modified.0);
        if permissions.allow_key(Access::Read, Table::Values.name(row.key))
            && let Some(entry) = entry_of(view, row, has_records)
        {
            let fits = meter.hold(memory_bytes(&entry));
            if fits {
                tree.entries.push(entry);
            }
        }
        Browse::Next
    });
    tree
}

fn entry_of(view: &ReadView, row: KeyInfo<'_>, may_have_records: bool) -> Option<Entry> {
    let key = Table::Values.name(row.key);
    let Some(value) = row.inline_value else { return Entry::read(view, key) };
    let entry = Entry {
        key: Bytes::copy_from_slice(key),
        value: Bytes::copy_from_slice(value),
        create_index: row.create.0,
        modify_index: row.modified.0,
        ..Entry::default()
    };
    Some(if may_have_records { entry.with_records(view) } else { entry })
}

/// Lists keys, each cut after the first separator that follows the prefix.
fn read_names(
    view: &ReadView,
    prefix: &[u8],
    separator: &[u8],
    permissions: &Permissions,
    meter: &mut ReadMeter,
) -> Vec<String> {
    let mut names = Vec::new();
    browse(view, &[Table::Values.range(prefix)], meter, |row, meter| {
        let key = Table::Values.name(row.key);
        if !permissions.allow_key(Access::Read, key) {
            return Browse::Next;
        }

        let cut = (prefix.len()..key.len())
            .find(|at| !separator.is_empty() && key[*at..].starts_with(separator))
            .map(|at| at + separator.len());
        // If the meter refuses, `browse` stops at the next key.
        meter.hold(size_of::<String>() + key.len());
        names.push(String::from_utf8_lossy(&key[..cut.unwrap_or(key.len())]).into_owned());
        // Skip the other keys that would be cut to the same name.
        cut.map_or(Browse::Next, |length| Browse::SkipPrefix(Table::Values.prefix().len() + length))
    });
    names
}

pub(crate) fn read_sessions(view: &ReadView, node: Option<&str>, meter: &mut ReadMeter) -> Vec<Session> {
    let mut sessions = Vec::new();
    browse(view, &[Table::Sessions.range("")], meter, |row, meter| {
        if let Some(session) = Session::read(view, &String::from_utf8_lossy(Table::Sessions.name(row.key)))
            && node.is_none_or(|node| session.node.eq_ignore_ascii_case(node))
        {
            let fits = meter.hold(size_of::<Session>() + row.value_bytes);
            if fits {
                sessions.push(session);
            }
        }
        Browse::Next
    });
    sessions
}
