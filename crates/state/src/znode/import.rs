//! Converts between the ZooKeeper tree and portable records, for imports and etcd snapshots.
//!
//! An import takes many log entries, and this module builds the tree *in place*. The first entry ends all sessions and
//! deletes the old tree. No session can open until the last entry, so no client sees a partial tree.
//!
//! An interrupted import would thus lose the old tree. To prevent that, `staging` first stores all batches beside the
//! tree, and then calls [`begin`], [`append`] and [`finish`] within a single entry.

use bytes::Bytes;
use conclave_storage::engine::{Batch, Read};
use conclave_wire::conclave::admin::v1::{ImportZnodesRequest, ZnodeImportBatch, import_znodes_request::Step};

use super::{
    BUILT_IN, CONFIG, Changes, ChunkedWriter, Node, Record, Summary, Zxid, acl,
    edit::Edit,
    epoch::start_epoch,
    is_valid_path,
    node::{Fields, MAX_TTL_MS},
    path::ROOT,
    perms, quota, session, split_path, table,
};
use crate::error::Error;

/// The highest zxid that is accepted. The rest of the range is for later changes and restores.
pub(super) const MAX_ZXID: Zxid = 1 << 61;

/// Applies one step of an import. A repetition of a step changes nothing.
///
/// An import is one `Begin`, which deletes the tree, then batches in the order of their offsets, then one `Finish`. All
/// carry the same ID. A `Begin` with another ID supersedes an unfinished import.
pub(super) fn apply(
    writer: &mut impl ChunkedWriter,
    request: &ImportZnodesRequest,
    no_space: bool,
    changes: &mut Changes,
) -> Result<(), Error> {
    let summary = Summary::read(writer.batch());
    // 0 stands for no import in the summary.
    if request.id == 0 {
        return Err(Error::ZnodeImportInvalid);
    }
    let step = request.step.as_ref().ok_or(Error::ZnodeImportInvalid)?;

    // `summary.import` is the ID of the latest import. `summary.importing` is the number of znodes that it has received,
    // or `None` if no import is running. The first matching arm decides.
    match (step, summary.importing) {
        // Only `staging` implements these steps.
        (Step::Abort(_) | Step::BeginSubtree(_), _) => return Err(Error::ZnodeImportInvalid),
        // A repeated step of the latest import.
        (Step::Begin(_), _) | (Step::Finish(_) | Step::FinishSubtree(_), None) if request.id == summary.import => {}
        // A new import may delete existing znodes only if the client asked for that.
        (Step::Begin(begin), None) if !begin.replace && summary.holds_znodes() => {
            return Err(Error::ZnodesExist);
        }
        // A full store would reject the batches, so keep the tree. A half-imported one may still be deleted.
        (Step::Begin(_), None) if no_space => return Err(Error::NoSpace),
        (Step::Begin(_), _) => begin(writer, request.id, table::SUMMARY, changes),
        // All other steps must belong to the latest import.
        _ if request.id != summary.import => return Err(Error::ZnodeImportSuperseded),
        // A repeated batch.
        (Step::Batch(batch), Some(received)) if batch.offset < received => {}
        (Step::Batch(ZnodeImportBatch { offset, nodes }), Some(received)) if *offset == received => {
            append(writer.batch(), nodes)?;
        }
        (Step::Finish(end), Some(received)) if end.total == received => finish(writer.batch(), end.zxid)?,
        // The step is out of order, or the total is wrong.
        _ => return Err(Error::ZnodeImportInvalid),
    }
    Ok(())
}

/// Ends every session, and deletes the old tree: the stored keys that sort before `end`. [`table::SUMMARY`] sorts last,
/// so that bound deletes everything else. `staging` passes a lower bound, to keep the batches that it has stored.
pub(super) fn begin(writer: &mut impl ChunkedWriter, import: u64, end: &[u8], changes: &mut Changes) {
    session::end_all_sessions(writer, changes);
    table::delete_range(writer, &[], end);

    let Summary { zxid, restored, clock_lead, .. } = Summary::read(writer.batch());
    Summary { zxid, restored, clock_lead, import, importing: Some(0), ..Summary::default() }.write(writer.batch());
}

/// Adds the next znodes of the running import.
pub(super) fn append(batch: &mut Batch, records: &[Record]) -> Result<(), Error> {
    add_records(batch, records)?;

    let summary = Summary::read(batch);
    let importing = summary.importing.map(|received| received + records.len() as u64);
    Summary { importing, ..summary }.write(batch);
    Ok(())
}

/// Completes the running import. Skips an epoch of zxids, because clients may have seen later changes at the source.
pub(super) fn finish(batch: &mut Batch, source_zxid: Zxid) -> Result<(), Error> {
    finish_records(batch, source_zxid)?;
    let extra_zxids_to_skip = 0;
    start_epoch(batch, extra_zxids_to_skip);
    Ok(())
}

/// Fails unless the record is a valid, new znode whose parent exists.
pub(super) fn check_record(record: &Record, mut exists: impl FnMut(&str) -> bool) -> Result<(), Error> {
    let path = record.path.as_str();
    let has_parent = path == ROOT || split_path(path).is_some_and(|(parent, _)| exists(parent));
    // Containers and TTL nodes are deleted automatically, which must never happen to a built-in znode.
    let is_reapable = record.container || record.ttl_ms != 0;
    let is_valid = is_valid_path(path) && last_zxid(record) <= MAX_ZXID && (0..=MAX_TTL_MS).contains(&record.ttl_ms);
    if !is_valid || !has_parent || exists(path) || (is_reapable && BUILT_IN.contains(&path)) {
        return Err(Error::ZnodeImportInvalid);
    }
    Ok(())
}

pub(super) fn last_zxid(record: &Record) -> Zxid {
    record.czxid.max(record.mzxid).max(record.pzxid)
}

/// Adds znodes to a tree without sessions. Each must be new and follow its parent.
pub(crate) fn add_records(batch: &mut Batch, records: &[Record]) -> Result<(), Error> {
    let mut edit = Edit::begin(batch);
    for record in records {
        check_record(record, |path| edit.node(path).is_some())?;
        edit.summary.zxid = edit.summary.zxid.max(last_zxid(record));
        edit.insert_silently(&record.path, to_node(record.clone()));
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
    // Measure the usage of each quota again. The source's figures include ephemeral znodes, which are not copied.
    quota::measure_all(batch, &mut Changes::default());
    Ok(())
}

/// Adds the built-in znodes that are missing, with the Stat that ZooKeeper gives them.
pub(super) fn add_built_in(edit: &mut Edit<'_>) {
    for path in BUILT_IN {
        if edit.node(path).is_none() {
            let (acl, aversion) = if path == CONFIG { (vec![acl::anyone(perms::READ)], -1) } else { (Vec::new(), 0) };
            edit.insert_silently(
                path,
                to_node(Record { data: Some(Bytes::new()), acl, aversion, ..Record::default() }),
            );
        }
    }
}

/// Visits every znode that is not ephemeral (its owner is 0), each after its parent.
pub fn visit_records<E>(read: &impl Read, visit: impl FnMut(Record) -> Result<(), E>) -> Result<(), E> {
    let decode = |key: &[u8], value: &[u8]| (table::node_path(key), table::decode_node(key, value));
    table::scan(read, &[table::NODES], &[table::NODES + 1], decode)
        .filter(|(_, node)| node.fields.owner == 0)
        .map(|(path, node)| to_record(table::data(read, &path, &node), path, &node))
        .try_for_each(visit)
}

pub(super) fn to_node(record: Record) -> Node {
    let Record { czxid, mzxid, pzxid, ctime, mtime, version, aversion, container, ttl_ms, .. } = record;
    let children_created = record.children_created.into();
    let base = Fields { inline: record.data, container, ttl_ms, ..Fields::default() };
    let fields = Fields { czxid, mzxid, pzxid, ctime, mtime, version, aversion, children_created, ..base };
    Node { acl: acl::from_stored(record.acl), fields }
}

fn to_record(data: Option<Bytes>, path: String, node: &Node) -> Record {
    let Fields { czxid, mzxid, pzxid, ctime, mtime, version, aversion, container, ttl_ms, .. } = node.fields;
    let children_created = node.fields.next_sequence();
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
