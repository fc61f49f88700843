//! The keys and values of the `zk` column family.
//!
//! | Table | Rest of the key | Value |
//! |---|---|---|
//! | `NODES` | The path, with a zero for its last slash: `/a/b` is `/a\0b` | The znode |
//! | `DATA` | Path | Data that is too large for the znode's record |
//! | `CHILD_LISTS` | Path | The names of the znode's children |
//! | `SESSIONS` | Session ID | The session |
//! | `EPHEMERALS` | Session ID, path | None |
//! | `REAPABLE` | The time when a container or TTL node is due for deletion, path | None |
//! | `STAGED_BATCHES` | Offset within an unfinished import | A batch of its znodes |
//! | `STAGED_PATHS` | Path of such a znode | None |
//! | `STAGING` | | That import's progress |
//! | `SUMMARY` | | The [`Summary`] |
//!
//! A path's *stem* is what precedes the last slash in its children's paths: the path itself, or nothing for the root.

use bytes::Bytes;
use conclave_storage::engine::{self, Batch, Family, Key, Read};
use prost::Message;

use super::{Node, SessionId, Zxid, node::StoredNode, path};

/// The first byte of every value.
const VERSION: u8 = 1;

// The first byte of a key selects its table.
pub(super) const CHILD_LISTS: u8 = b'c';
pub(super) const DATA: u8 = b'd';
pub(super) const EPHEMERALS: u8 = b'e';
pub(super) const NODES: u8 = b'n';
pub(super) const REAPABLE: u8 = b'r';
pub(super) const SESSIONS: u8 = b's';
pub(super) const STAGED_BATCHES: u8 = b't';
pub(super) const STAGED_PATHS: u8 = b'u';
pub(super) const STAGING: &[u8] = b"v";
/// Sorts after all other keys.
pub(super) const SUMMARY: &[u8] = b"z";

/// Work on an unbounded number of records, such as deleting a range, holds at most this many in memory at a time.
pub(super) const STEP_RECORDS: usize = 256;

/// Writes a change that may not fit in one batch.
pub(crate) trait ChunkedWriter {
    /// The batch that takes the next writes.
    fn batch(&mut self) -> &mut Batch;
    /// Writes the batch if it is full. After a crash, the change runs again from its start, on a store that already
    /// holds the batches written so far.
    fn write_if_full(&mut self);
}

/// The position and size of the tree.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Summary {
    #[prost(int64, tag = "1")]
    pub zxid: Zxid,
    /// Includes the built-in znodes. 0 before the first session or import.
    #[prost(uint64, tag = "2")]
    pub nodes: u64,
    #[prost(uint64, tag = "3")]
    pub ephemerals: u64,
    #[prost(uint64, tag = "4")]
    pub sessions: u64,
    /// The size of all paths and data.
    #[prost(uint64, tag = "5")]
    pub bytes: u64,
    /// The number of paths that have a quota.
    #[prost(uint64, tag = "6")]
    pub quotas: u64,
    /// The ID of the latest import.
    #[prost(fixed64, tag = "7")]
    pub import: u64,
    /// The number of znodes that this import has received, until it finishes.
    #[prost(uint64, optional, tag = "8")]
    pub importing: Option<u64>,
    /// No client has connected since the state was restored.
    #[prost(bool, tag = "9")]
    pub restored: bool,
    /// How far restores have moved the zxid ahead of the clock, at most. After a restore, the first connection raises
    /// the zxid to the Unix time in microseconds plus this lead, so that no zxid is used twice (see `epoch`).
    #[prost(int64, tag = "10")]
    pub clock_lead: Zxid,
}

impl Summary {
    pub(crate) fn read(read: &impl Read) -> Self {
        get(read, SUMMARY).unwrap_or_default()
    }

    /// Decodes a record of the column family, if it is a valid summary.
    #[must_use]
    pub fn of_record(key: &[u8], value: &[u8]) -> Option<Self> {
        if key != SUMMARY {
            return None;
        }
        Self::decode(value.strip_prefix(&[VERSION])?).ok()
    }

    /// Whether the tree has more than the built-in znodes.
    pub(super) fn holds_znodes(&self) -> bool {
        self.nodes > path::BUILT_IN.len() as u64
    }

    pub(super) fn write(&self, batch: &mut Batch) {
        put(batch, SUMMARY, self);
    }
}

pub(super) fn path_key(table: u8, path: &str) -> Vec<u8> {
    [&[table], path.as_bytes()].concat()
}

/// A key that sorts by a number, which is not negative, and then by path.
pub(super) fn numbered_key(table: u8, number: i64, path: &str) -> Vec<u8> {
    [&[table][..], &number.to_be_bytes(), path.as_bytes()].concat()
}

pub(super) fn split_numbered_key(key: &[u8]) -> (i64, &str) {
    let (number, path) = key[1..].split_first_chunk().unwrap_or_else(|| corrupt(key));
    (i64::from_be_bytes(*number), text(path))
}

/// The path with a zero in place of its last slash, so that siblings are adjacent and follow their parent.
pub(super) fn node_key(path: &str) -> Vec<u8> {
    let mut key = path_key(NODES, path);
    if let Some(slash) = key.iter_mut().rfind(|byte| **byte == b'/') {
        *slash = 0;
    }
    key
}

pub(super) fn text(bytes: &[u8]) -> &str {
    str::from_utf8(bytes).unwrap_or_else(|_| corrupt(bytes))
}

pub(super) fn corrupt(key: &[u8]) -> ! {
    engine::fatal("reading the ZooKeeper tree", format!("the record \"{}\" is missing or corrupt", key.escape_ascii()))
}

pub(super) fn decode<M: Message + Default>(key: &[u8], value: &[u8]) -> M {
    value.strip_prefix(&[VERSION]).and_then(|body| M::decode(body).ok()).unwrap_or_else(|| corrupt(key))
}

pub(super) fn get<M: Message + Default>(read: &impl Read, key: &[u8]) -> Option<M> {
    let value = read.get(&Key::Zk(key))?;
    let body = (value.first() == Some(&VERSION)).then(|| value.slice(1..));
    Some(body.and_then(|body| M::decode(body).ok()).unwrap_or_else(|| corrupt(key)))
}

/// Reads the data or child list that a znode refers to.
pub(super) fn get_part(read: &impl Read, table: u8, path: &str) -> Bytes {
    let key = path_key(table, path);
    get(read, &key).unwrap_or_else(|| corrupt(&key))
}

pub(super) fn put(batch: &mut Batch, key: &[u8], record: &impl Message) {
    let mut value = Vec::with_capacity(1 + record.encoded_len());
    value.push(VERSION);
    record.encode_raw(&mut value);
    batch.put(&Key::Zk(key), value.into());
}

pub(super) fn delete(batch: &mut Batch, key: &[u8]) {
    batch.delete(&Key::Zk(key));
}

/// Deletes any number of records in `from..to`.
pub(super) fn delete_range(writer: &mut impl ChunkedWriter, from: &[u8], to: &[u8]) {
    let mut next = Some(from.to_vec());
    while let Some(from) = next {
        writer.write_if_full();
        let mut keys: Vec<_> = scan(writer.batch(), &from, to, |key, _| key.to_vec()).take(STEP_RECORDS).collect();
        keys.iter().for_each(|key| delete(writer.batch(), key));
        // Continue from the last deleted key, until a scan finds none.
        next = keys.pop();
    }
}

/// Maps the records in `from..to`. The cursor advances only when the caller asks for another record, because
/// advancing may have to skip many deleted ones.
pub(super) fn scan<'r, R: Read, T, F: FnMut(&[u8], &[u8]) -> T>(
    read: &'r R,
    from: &[u8],
    to: &[u8],
    mut map: F,
) -> impl Iterator<Item = T> + use<'r, R, T, F> {
    let mut cursor = read.scan(Family::Zk, from, Some(to));
    let mut started = false;
    std::iter::from_fn(move || {
        if started && cursor.valid() {
            cursor.next();
        }
        started = true;
        cursor.valid().then(|| map(cursor.key(), cursor.value()))
    })
}

pub(super) fn node(read: &impl Read, path: &str) -> Option<Node> {
    // A zero in a relative path could imitate the key of another znode.
    if !path.starts_with('/') {
        return None;
    }
    get::<StoredNode>(read, &node_key(path)).map(Node::from)
}

pub(super) fn decode_node(key: &[u8], value: &[u8]) -> Node {
    decode::<StoredNode>(key, value).into()
}

pub(super) fn data(read: &impl Read, path: &str, node: &Node) -> Option<Bytes> {
    if node.fields.external_bytes > 0 { Some(get_part(read, DATA, path)) } else { node.fields.inline.clone() }
}

/// Maps the name and record of each child whose name sorts after `after`.
pub(super) fn children<T>(
    read: &impl Read,
    path: &str,
    after: &str,
    mut map: impl FnMut(&str, &[u8]) -> T,
) -> impl Iterator<Item = T> {
    // A child's key is the stem, a zero and its name. A further zero gives the first key after that of `after`.
    let stem = path_key(NODES, path::stem(path));
    let from = [&stem[..], &[0], after.as_bytes(), &[0]].concat();
    let to = [&stem[..], &[1]].concat();
    scan(read, &from, &to, move |key, value| map(text(&key[stem.len() + 1..]), value))
}

/// Maps the key and record of every znode below `path`, each after its parent.
pub(super) fn descendants<T>(read: &impl Read, path: &str, map: fn(&[u8], &[u8]) -> T) -> impl Iterator<Item = T> {
    let bound = |suffix: &[u8]| [&path_key(NODES, path::stem(path)), suffix].concat();
    // See `node_key`: a zero follows the stem in a child's key, and a slash in the key of a deeper znode.
    // The root's own key is its empty stem and one zero, so the scan starts at two zeros to leave it out.
    let children = scan(read, &bound(&[0, 0]), &bound(&[1]), map);
    let deeper = scan(read, &bound(b"/"), &bound(&[b'/' + 1]), map);
    children.chain(deeper)
}

/// The inverse of [`node_key`].
pub(super) fn node_path(key: &[u8]) -> String {
    text(&key[1..]).replace('\0', "/")
}

/// Returns the paths of a session's ephemeral znodes, starting at `from`.
pub(super) fn ephemerals(read: &impl Read, session: SessionId, from: &str) -> impl Iterator<Item = String> {
    let from = numbered_key(EPHEMERALS, session, from);
    let to = numbered_key(EPHEMERALS, session.saturating_add(1), "");
    scan(read, &from, &to, |key, _| split_numbered_key(key).1.to_owned())
}

/// Returns the paths of all ephemeral znodes, ordered by session.
pub(super) fn all_ephemerals(read: &impl Read) -> impl Iterator<Item = String> {
    scan(read, &[EPHEMERALS], &[EPHEMERALS + 1], |key, _| split_numbered_key(key).1.to_owned())
}

/// Returns the paths of the containers and TTL nodes that are due for deletion.
pub(super) fn reapable(read: &impl Read, now_ms: i64) -> impl Iterator<Item = String> {
    // An emptied container is listed at time 0, which the exclusive bound must always cover.
    let to = numbered_key(REAPABLE, now_ms.max(1), "");
    scan(read, &[REAPABLE], &to, |key, _| split_numbered_key(key).1.to_owned())
}
