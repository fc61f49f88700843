//! Imports the tree of a ZooKeeper ensemble (the *source*) below a chroot, while clients use the rest of this cluster's
//! tree. Those clients see the whole import as one write.
//!
//! The *chroot* is the path that the imported root gets. Within one log entry, `staging` calls [`check_vacant`], then
//! [`begin`], and then [`add`] for each batch of znodes.

use conclave_storage::engine::Batch;

use super::{
    BUILT_IN, Changes, EventKind, Record, Summary, Zxid,
    edit::Edit,
    epoch::start_epoch,
    import::{add_built_in, to_node},
    is_valid_path,
    path::{QUOTAS, ROOT},
    table,
};
use crate::error::Error;

/// Returns whether an imported tree may have this path as its root.
#[must_use]
pub fn is_valid_chroot(path: &str) -> bool {
    is_valid_path(path) && !ancestors(path).chain([path]).any(|path| BUILT_IN.contains(&path))
}

/// Returns the paths between the root and `path`, shortest first.
fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').skip(1).map(|(end, _)| &path[..end])
}

/// Fails unless a znode can be created at `chroot`.
pub(super) fn check_vacant(batch: &Batch, chroot: &str) -> Result<(), Error> {
    if !is_valid_chroot(chroot) {
        return Err(Error::ZnodePathInvalid);
    }
    if Summary::read(batch).importing.is_some() {
        return Err(Error::ZnodeImportUnfinished);
    }
    let is_ephemeral = |path| table::node(batch, path).is_some_and(|node| node.fields.owner != 0);
    if table::node(batch, chroot).is_some() || ancestors(chroot).any(is_ephemeral) {
        return Err(Error::ZnodesExist);
    }
    Ok(())
}

/// Moves the tree to a new epoch of zxids, after both its own last zxid and the source's. Clients of either side then
/// never see the zxid go back.
pub(super) fn begin(batch: &mut Batch, source_zxid: Zxid, changes: &mut Changes) {
    let mut edit = Edit::begin(batch);
    add_built_in(&mut edit);
    edit.summary.zxid = edit.summary.zxid.max(source_zxid);
    edit.commit(changes);

    let extra_zxids_to_skip = 0;
    start_epoch(batch, extra_zxids_to_skip);
}

/// Adds the source's next znodes. The caller measures the quotas afterwards.
pub(super) fn add(batch: &mut Batch, chroot: &str, records: Vec<Record>, changes: &mut Changes) {
    // All batches of the import share one zxid.
    let mut edit = Edit::begin_at_last_zxid(batch);
    for record in records {
        if record.path != ROOT && BUILT_IN.contains(&record.path.as_str()) {
            continue;
        }

        // `/` moves to `CHROOT`. `/a` moves to `CHROOT/a`, and its quota from
        // `/zookeeper/quota/a` to `/zookeeper/quota/CHROOT/a`.
        let limited_path = record.path.strip_prefix(QUOTAS).filter(|rest| rest.starts_with('/'));
        let path = match limited_path {
            Some(limited) => [QUOTAS, chroot, limited].concat(),
            None if record.path == ROOT => chroot.to_owned(),
            None => [chroot, record.path.as_str()].concat(),
        };
        // Most imported znodes have an imported parent, whose metadata (its Stat) already reflects them. The imported
        // root and the quota znodes can instead get a parent from this cluster, whose Stat must be updated.
        let may_have_old_parent = limited_path.is_some() || record.path == ROOT;

        // Nothing existed below the chroot, so a path can be taken only below `/zookeeper/quota`. In that case, keep
        // the znode that this cluster already has.
        if edit.node(&path).is_some() {
            continue;
        }
        let has_parent = create_ancestors(&mut edit, &path);
        if !has_parent {
            continue;
        }

        if may_have_old_parent {
            edit.create(&path, to_node(record));
        } else {
            edit.insert_silently(&path, to_node(record));
            edit.notify(EventKind::Created, &path);
        }
    }
    edit.commit(changes);
}

/// Creates the missing ancestors of `path`. Returns `false` at an ephemeral one (its owner is not 0), which can have no
/// children.
fn create_ancestors(edit: &mut Edit<'_>, path: &str) -> bool {
    let zxid = edit.zxid;
    for ancestor in ancestors(path) {
        match edit.node(ancestor).map(|node| node.fields.owner) {
            Some(0) => {}
            Some(_) => return false,
            None => {
                let data = Some(bytes::Bytes::new());
                edit.create(
                    ancestor,
                    to_node(Record { data, czxid: zxid, mzxid: zxid, pzxid: zxid, ..Record::default() }),
                );
            }
        }
    }
    true
}
