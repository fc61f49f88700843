//! Inspect.ListZnodeLocks: lists the locks and elections of ZooKeeper's clients. It ignores ACLs, so it is for root.
//!
//! In the recipes of Curator, kazoo and others, each contender creates an ephemeral sequential child of the lock's
//! znode. These children, lowest number first, are the lock's *queue*. The tree does not tell which of them hold the
//! lock: readers share one, and a semaphore has several holders.
//!
//! The handler finds locks in the index of ephemeral znodes, so its work does not grow with the rest of the tree. That
//! index is ordered by session, so each page scans it again, and selects the paths after its cursor.

use std::collections::BTreeSet;

use bytes::Bytes;
use conclave_state::{
    error::Error,
    znode::{Node, NodeKind, Tree, child_path, is_valid_path, split_path},
};
use conclave_wire::conclave::admin::v1 as pb;

use super::{
    Allowance,
    keys::{MAX_PREVIEWED_BYTES, PREVIEW_BYTES},
    locks::MAX_QUEUE_ENTRIES,
};
use crate::{
    Api,
    pipeline::{codec, status::Status},
};

/// The most of the index of ephemeral znodes that one call examines.
const INDEX_ALLOWANCE: Allowance = Allowance { keys: 250_000, bytes: 32 << 20 };
/// The most children that are read for one lock. A page takes no further lock once it has read this many in all.
const MAX_EXAMINED_CHILDREN: usize = 20_000;
/// A page takes no further lock or queue entry at this size. Pages are large, because each one scans the index.
const PAGE_BYTES: usize = 512 << 10;
const SEQUENCE_DIGITS: usize = 10;

pub(crate) async fn list(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let request: pb::ListZnodeLocksRequest = codec::decode(message)?;
    if !request.path.is_empty() && !is_valid_path(&request.path) {
        return Err(Error::ZnodePathInvalid.into());
    }
    let tree = api.handle.zk_tree();
    let page = api.readers.run(move || read_page(&tree, &request)).await?;
    Ok(codec::encode(&pb::ListZnodeLocksResponse { header: Some(api.current_header()), ..page }))
}

fn read_page(tree: &Tree, request: &pb::ListZnodeLocksRequest) -> pb::ListZnodeLocksResponse {
    let pb::ListZnodeLocksRequest { path, after, limit } = request;
    let mut page = pb::ListZnodeLocksResponse::default();
    let mut allowance = Allowance::of_keys(MAX_EXAMINED_CHILDREN);

    if !path.is_empty() {
        let Some(node) = tree.node(path) else { return page };
        page.exists = true;
        if after.is_empty() {
            page.locks.extend(read_lock(tree, path, MAX_QUEUE_ENTRIES, &mut allowance));
        }
        if !page.locks.is_empty() || node.stat().num_children == 0 {
            return page;
        }
    }

    let (candidates, incomplete) = candidate_paths(tree, &child_path(path, ""), after);
    page.incomplete = incomplete;

    let mut page_bytes = 0;
    let mut candidates = candidates.into_iter().peekable();
    while let Some(candidate) = candidates.next() {
        if let Some(lock) = read_lock(tree, &candidate, /* max_entries */ 1, &mut allowance) {
            page_bytes += lock.path.len() + lock.queue.iter().map(entry_bytes).sum::<usize>();
            page.locks.push(lock);
        }
        let is_full = (*limit > 0 && page.locks.len() >= *limit as usize) || page_bytes >= PAGE_BYTES;
        if (is_full || allowance.is_spent()) && candidates.peek().is_some() {
            page.next = candidate;
            break;
        }
    }
    page
}

/// Returns the paths that start with `prefix`, sort after `after`, and have an ephemeral child whose name ends in a
/// number. Also returns whether a part of the index was not examined.
fn candidate_paths(tree: &Tree, prefix: &str, after: &str) -> (BTreeSet<String>, bool) {
    let mut parents = BTreeSet::new();
    let mut allowance = INDEX_ALLOWANCE;
    for path in tree.all_ephemerals() {
        if allowance.is_spent() {
            return (parents, true);
        }
        allowance.spend(1, path.len());

        if let Some((parent, name)) = split_path(&path)
            && parent.starts_with(prefix)
            && parent > after
            && final_number(name).is_some()
            && !parents.contains(parent)
        {
            parents.insert(parent.to_owned());
        }
    }
    (parents, false)
}

/// Reads the queue of the znode at `path`, and lists its first `max_entries`. Returns `None` if it has no queue.
fn read_lock(tree: &Tree, path: &str, max_entries: usize, page_allowance: &mut Allowance) -> Option<pb::ZnodeLock> {
    let parent = tree.node(path)?;
    let mut lock = pb::ZnodeLock { path: path.to_owned(), ..Default::default() };

    // Each lock has an allowance of its own, so that its place on a page does not change the result.
    let mut allowance = Allowance::of_keys(MAX_EXAMINED_CHILDREN);
    let mut queue = Vec::new();
    // Stop at the last child, because a busy lock has many tombstones after it.
    for (name, child) in tree.children_after(path, "").take(parent.stat().num_children as usize) {
        if allowance.is_spent() {
            // The lowest number may be among the children that were not read.
            return Some(pb::ZnodeLock { length: queue.len() as u64, truncated: true, ..lock });
        }
        allowance.spend(1, name.len());
        page_allowance.spend(1, name.len());

        // The tree does not record that a znode is sequential. Other names end in ten digits too, such as Dubbo's
        // with a timestamp and some UUIDs, but the parent has not counted that far.
        if let (NodeKind::Ephemeral(_), Some(number)) = (child.kind(), final_number(&name))
            && i64::from(number) < parent.children_created()
        {
            queue.push((number, name, child));
        }
    }

    lock.length = queue.len() as u64;
    queue.sort_by_key(|(number, _, child)| (*number, child.stat().czxid));
    let mut listed_bytes = 0;
    for (_, name, child) in queue.into_iter().take(max_entries) {
        let entry = describe(tree, path, name, &child);
        listed_bytes += entry_bytes(&entry);
        lock.queue.push(entry);
        if listed_bytes >= PAGE_BYTES {
            break;
        }
    }
    (lock.length > 0).then_some(lock)
}

/// Returns the number at the end of a name, if it could be a sequence number.
fn final_number(name: &str) -> Option<i32> {
    let digits = name.get(name.len().checked_sub(SEQUENCE_DIGITS)?..)?;
    if digits.bytes().all(|byte| byte.is_ascii_digit()) { digits.parse().ok() } else { None }
}

fn describe(tree: &Tree, parent: &str, name: String, node: &Node) -> pb::ZnodeQueueEntry {
    let stat = node.stat();
    let data_size = u64::try_from(stat.data_length).unwrap_or(0);
    let data = if data_size <= MAX_PREVIEWED_BYTES { tree.data(&child_path(parent, &name), node) } else { None };
    let preview = data.map(|data| Bytes::copy_from_slice(&data[..data.len().min(PREVIEW_BYTES)])).unwrap_or_default();
    pb::ZnodeQueueEntry { name, session: stat.ephemeral_owner, created_unix_ms: stat.ctime, data_size, preview }
}

fn entry_bytes(entry: &pb::ZnodeQueueEntry) -> usize {
    entry.name.len() + entry.preview.len()
}
