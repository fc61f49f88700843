//! ZooKeeper's quotas on subtrees.
//!
//! Clients write the limits of PATH to `/zookeeper/quota/PATH/zookeeper_limits`, and the server keeps its usage in
//! `zookeeper_stats` beside it. Only the quota with the longest path applies to a znode.
//!
//! Throughout, `quota_path` is PATH: the root of the limited subtree, without `/zookeeper/quota`.

use bytes::Bytes;
use conclave_storage::engine::Batch;

use super::{Changes, Code, Node, edit::Edit, path::QUOTAS, table};

const LIMITS: &str = "/zookeeper_limits";
const STATS: &str = "/zookeeper_stats";

/// A number of znodes and the size of their data, or a change to them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub(super) count: i64,
    pub(super) bytes: i64,
}

impl Usage {
    pub(super) fn of(node: &Node) -> Self {
        Self { count: 1, bytes: node.data_bytes().cast_signed() }
    }

    /// Returns the recorded usage of a quota. A number that is missing or invalid reads as -1.
    fn read(edit: &mut Edit<'_>, quota_path: &str) -> Option<Self> {
        let text = edit.data(&[QUOTAS, quota_path, STATS].concat())?;
        Some(Self { count: field(&text, "count").unwrap_or(-1), bytes: field(&text, "bytes").unwrap_or(-1) })
    }

    /// As in ZooKeeper, this changes no version and fires no watch.
    fn write(self, edit: &mut Edit<'_>, quota_path: &str) {
        if let Some(node) = edit.node(&[QUOTAS, quota_path, STATS].concat()) {
            node.set_data(Some(Bytes::from(format!("count={},bytes={}", self.count, self.bytes))));
        }
    }

    fn plus(self, other: Self) -> Self {
        Self { count: self.count.saturating_add(other.count), bytes: self.bytes.saturating_add(other.bytes) }
    }
}

/// Reads a number from text like `count=1,bytes=2=;countHardLimit=3`.
fn field(text: &[u8], name: &str) -> Option<i64> {
    let mut pairs = str::from_utf8(text).ok()?.split([',', ';']);
    pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?.trim_end_matches('=').parse().ok()
}

/// Returns the path whose limits or usage the znode at `path` holds.
fn subject<'p>(path: &'p str, suffix: &str) -> Option<&'p str> {
    path.strip_prefix(QUOTAS)?.strip_suffix(suffix).filter(|subject| subject.starts_with('/'))
}

pub(super) fn is_limits_node(path: &str) -> bool {
    subject(path, LIMITS).is_some()
}

pub(super) fn is_stats_node(path: &str) -> bool {
    subject(path, STATS).is_some()
}

/// Returns the longest prefix of `path` that has a quota.
fn find<'p>(edit: &mut Edit<'_>, path: &'p str) -> Option<&'p str> {
    if edit.summary.quotas == 0 {
        return None;
    }
    let mut found = None;
    // For `/a/b`, these are `/a` and `/a/b`.
    let prefixes = path.match_indices('/').skip(1).map(|(at, _)| &path[..at]).chain([path]);
    for prefix in prefixes {
        // Without this znode, no longer prefix has a quota either.
        if edit.node(&[QUOTAS, prefix].concat()).is_none() {
            break;
        }
        if edit.node(&[QUOTAS, prefix, LIMITS].concat()).is_some() {
            found = Some(prefix);
        }
    }
    found
}

/// Adds a change at `path` to the usage of its quota.
pub(super) fn account(edit: &mut Edit<'_>, path: &str, change: Usage) {
    if let Some(quota_path) = find(edit, path)
        && let Some(used) = Usage::read(edit, quota_path)
    {
        used.plus(change).write(edit, quota_path);
    }
}

/// Fails if a change at `path` would leave a hard limit exceeded. Reports an exceeded soft limit in `changes`.
pub(super) fn check(edit: &mut Edit<'_>, path: &str, change: Usage, changes: &mut Changes) -> Result<(), Code> {
    let Some(quota_path) = find(edit, path) else { return Ok(()) };
    let Some(after) = Usage::read(edit, quota_path).map(|used| used.plus(change)) else { return Ok(()) };
    let limits = edit.data(&[QUOTAS, quota_path, LIMITS].concat()).unwrap_or_default();

    // The same rule applies to the count and to the bytes. A negative limit means none.
    for (change, after, hard, soft) in
        [(change.count, after.count, "countHardLimit", "count"), (change.bytes, after.bytes, "byteHardLimit", "bytes")]
    {
        let exceeds = |name| change != 0 && field(&limits, name).is_some_and(|limit| limit >= 0 && after > limit);
        if exceeds(hard) {
            return Err(Code::QuotaExceeded);
        }
        if exceeds(soft) {
            changes.over_quota = Some(quota_path.to_owned());
        }
    }
    Ok(())
}

/// Measures the subtree whose usage the znode at `path` holds. Does nothing for other znodes.
pub(super) fn measure(batch: &mut Batch, path: &str, changes: &mut Changes) {
    let Some(quota_path) = subject(path, STATS) else { return };
    let top = table::node(batch, quota_path).map(|node| Usage::of(&node)).unwrap_or_default();
    let below = table::descendants(batch, quota_path, |key, value| Usage::of(&table::decode_node(key, value)));
    let used = below.fold(top, Usage::plus);

    let mut edit = Edit::begin_at_last_zxid(batch);
    used.write(&mut edit, quota_path);
    edit.commit(changes);
}

/// Measures the subtrees of all quotas.
pub(super) fn measure_all(batch: &mut Batch, changes: &mut Changes) {
    let paths: Vec<_> = table::descendants(batch, QUOTAS, |key, _| table::node_path(key)).collect();
    paths.iter().for_each(|path| measure(batch, path, changes));
}
