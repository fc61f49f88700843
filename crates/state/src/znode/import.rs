//! Converts between the tree and portable records, for imports and etcd snapshots.
//!
//! An import takes many log entries. No session exists from its first to its last, so no client sees a part of it.

use bytes::Bytes;
use conclave_storage::engine::{Batch, Read};
use conclave_wire::conclave::admin::v1::{ImportZnodesRequest, ZnodeImportBatch, import_znodes_request::Step};

use super::{
    BUILT_IN, CONFIG, Changes, ChunkedWriter, Node, Record, Summary, Zxid, acl,
    edit::Edit,
    is_valid_path,
    node::{Fields, MAX_TTL_MS},
    path::ROOT,
    perms, quota, session, split_path, table,
};
use crate::error::Error;

/// The highest zxid that is accepted. The rest of the range is for later changes and restores.
const MAX_ZXID: Zxid = 1 << 61;
/// ZooKeeper keeps the leader's epoch above this many bits of a zxid.
const COUNTER_BITS: u32 = 32;

/// Applies one step of an import. A repetition of a step changes nothing.
pub(super) fn apply(
    writer: &mut impl ChunkedWriter,
    request: &ImportZnodesRequest,
    no_space: bool,
    changes: &mut Changes,
) -> Result<(), Error> {
    let summary = Summary::read(writer.batch());
    let step = request.step.as_ref().filter(|_| request.id != 0).ok_or(Error::ZnodeImportInvalid)?;
    match (step, summary.importing) {
        (Step::Begin(_), _) | (Step::Finish(_), None) if request.id == summary.import => {}
        (Step::Begin(begin), None) if !begin.replace && summary.nodes > BUILT_IN.len() as u64 => {
            return Err(Error::ZnodesExist);
        }
        // Nothing could replace the deleted tree. An unfinished import can still be aborted.
        (Step::Begin(_), None) if no_space => return Err(Error::NoSpace),
        (Step::Begin(_), _) => begin(writer, request.id, changes),
        _ if request.id != summary.import => return Err(Error::ZnodeImportSuperseded),
        (Step::Batch(batch), Some(received)) if batch.offset < received => {}
        (Step::Batch(ZnodeImportBatch { offset, nodes }), Some(received)) if *offset == received => {
            add_records(writer.batch(), nodes)?;
            let importing = Some(received + nodes.len() as u64);
            Summary { importing, ..Summary::read(writer.batch()) }.write(writer.batch());
        }
        (Step::Finish(finish), Some(received)) if finish.total == received => {
            finish_records(writer.batch(), finish.zxid)?;
            start_epoch(writer.batch(), 0);
        }
        _ => return Err(Error::ZnodeImportInvalid),
    }
    Ok(())
}

/// Deletes every session and znode.
fn begin(writer: &mut impl ChunkedWriter, import: u64, changes: &mut Changes) {
    session::end_all_sessions(writer, changes);
    let mut next = Some(Vec::new());
    while let Some(from) = next {
        writer.write_if_full();
        let keys = table::scan(writer.batch(), &from, table::SUMMARY, |key, _| key.to_vec());
        let mut keys: Vec<_> = keys.take(table::STEP_RECORDS).collect();
        keys.iter().for_each(|key| table::delete(writer.batch(), key));
        next = keys.pop();
    }
    let zxid = Summary::read(writer.batch()).zxid;
    Summary { zxid, import, importing: Some(0), ..Summary::default() }.write(writer.batch());
}

/// Adds znodes to a tree without sessions. Each must be new and follow its parent.
pub(crate) fn add_records(batch: &mut Batch, records: &[Record]) -> Result<(), Error> {
    let mut edit = Edit::begin(batch);
    for record in records {
        let path = record.path.as_str();
        let has_parent = path == ROOT || split_path(path).is_some_and(|(parent, _)| edit.node(parent).is_some());
        let is_reapable = record.container || record.ttl_ms != 0;
        let zxid = record.czxid.max(record.mzxid).max(record.pzxid);
        let is_valid = is_valid_path(path) && zxid <= MAX_ZXID && (0..=MAX_TTL_MS).contains(&record.ttl_ms);
        if !is_valid || !has_parent || edit.node(path).is_some() || (is_reapable && BUILT_IN.contains(&path)) {
            return Err(Error::ZnodeImportInvalid);
        }
        edit.summary.zxid = edit.summary.zxid.max(zxid);
        edit.insert(path, to_node(record.clone()));
    }
    edit.commit(&mut Changes::default());
    Ok(())
}

/// Completes a tree that was built from records. `zxid` is the last one of their source.
pub(crate) fn finish_records(batch: &mut Batch, zxid: Zxid) -> Result<(), Error> {
    if zxid > MAX_ZXID {
        return Err(Error::ZnodeImportInvalid);
    }
    let mut edit = Edit::begin(batch);
    add_built_in(&mut edit);
    edit.summary.zxid = edit.summary.zxid.max(zxid);
    edit.summary.importing = None;
    edit.commit(&mut Changes::default());
    // The source's usage includes ephemeral znodes.
    quota::measure_all(batch);
    Ok(())
}

/// Skips `bump` zxids and at least one whole epoch. Clients of the tree's source may have seen later changes, and they
/// reject a server whose zxid is lower than theirs.
pub(crate) fn start_epoch(batch: &mut Batch, bump: u64) {
    let summary = Summary::read(batch);
    if summary != Summary::default() {
        let epoch = summary.zxid.saturating_add_unsigned(bump) >> COUNTER_BITS;
        Summary { zxid: (epoch + 2) << COUNTER_BITS, ..summary }.write(batch);
    }
}

/// Adds the built-in znodes that are missing, with the Stat that ZooKeeper gives them.
pub(super) fn add_built_in(edit: &mut Edit<'_>) {
    for path in BUILT_IN {
        if edit.node(path).is_none() {
            let (acl, aversion) = if path == CONFIG { (vec![acl::anyone(perms::READ)], -1) } else { (Vec::new(), 0) };
            edit.insert(path, to_node(Record { data: Some(Bytes::new()), acl, aversion, ..Record::default() }));
        }
    }
}

/// Visits every znode that is not ephemeral, each after its parent.
pub(crate) fn visit_records<E>(read: &impl Read, visit: impl FnMut(Record) -> Result<(), E>) -> Result<(), E> {
    let decode = |key: &[u8], value: &[u8]| (table::node_path(key), table::decode_node(key, value));
    table::scan(read, &[table::NODES], &[table::NODES + 1], decode)
        .filter(|(_, node)| node.fields.owner == 0)
        .map(|(path, node)| to_record(table::data(read, &path, &node), path, &node))
        .try_for_each(visit)
}

fn to_node(record: Record) -> Node {
    let Record { czxid, mzxid, pzxid, ctime, mtime, version, aversion, children_created, container, ttl_ms, .. } =
        record;
    let base = Fields { inline: record.data, container, ttl_ms, ..Fields::default() };
    let fields = Fields { czxid, mzxid, pzxid, ctime, mtime, version, aversion, children_created, ..base };
    Node { acl: acl::from_stored(record.acl), fields }
}

fn to_record(data: Option<Bytes>, path: String, node: &Node) -> Record {
    let Fields { czxid, mzxid, pzxid, ctime, mtime, version, aversion, children_created, container, ttl_ms, .. } =
        node.fields;
    let acl = acl::to_stored(&node.acl);
    Record {
        path,
        data,
        acl,
        czxid,
        mzxid,
        pzxid,
        ctime,
        mtime,
        version,
        aversion,
        children_created,
        container,
        ttl_ms,
    }
}
