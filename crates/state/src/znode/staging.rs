//! Replaces or extends a tree in one log entry, so that an interrupted import loses nothing.
//!
//! An import sends its znodes in batches. Each is *staged*: validated and stored beside the tree, which clients keep
//! using. The finish step then deletes the tree and builds the new one from those batches. It cannot fail once it has
//! deleted anything.
//!
//! `writer.batch()` is a different kind of batch: the store's pending writes. A finish step can be too large for one,
//! so `write_if_full` commits it in parts, and a crash can leave the entry half applied.
//!
//! The `Summary` is the tree's own record. Its `import` is the ID of the latest import that wrote to the tree, and
//! `importing` counts that import's znodes until it finishes.

use std::collections::BTreeSet;

use conclave_storage::engine::{Batch, Read};
use conclave_wire::conclave::admin::v1::{
    ImportZnodesRequest, ZnodeImportBatch, ZnodeImportFinish, import_znodes_request::Step,
};
use prost::Message;

use super::{Changes, ChunkedWriter, Summary, Zxid, import, quota, subtree, table};
use crate::error::Error;

/// The import whose znodes wait to replace the tree.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Staging {
    #[prost(fixed64, tag = "1")]
    import: u64,
    /// The number of staged znodes.
    #[prost(uint64, tag = "2")]
    received: u64,
    /// Set if the znodes are added to the tree instead.
    #[prost(message, optional, tag = "3")]
    subtree: Option<Subtree>,
}

#[derive(Clone, PartialEq, Eq, Message)]
struct Subtree {
    #[prost(string, tag = "1")]
    chroot: String,
    /// The highest zxid of the staged znodes.
    #[prost(int64, tag = "2")]
    zxid: Zxid,
    /// The number of znodes that the finish step has added, once it has begun.
    #[prost(uint64, optional, tag = "3")]
    added: Option<u64>,
}

impl Staging {
    pub(super) fn read(read: &impl Read) -> Option<Self> {
        table::get(read, table::STAGING)
    }

    fn is_complete(&self, finish: ZnodeImportFinish) -> bool {
        finish.total == self.received && finish.zxid <= import::MAX_ZXID
    }
}

/// Applies one step of an import. Its first step decides between three ways:
///
/// - `Begin` that replaces a tree in use: the batches are staged, and `Finish` replaces the tree.
/// - `BeginSubtree`: the batches are staged, and `FinishSubtree` adds them below a path of the tree, the *chroot*.
/// - Any other `Begin`: nothing is staged. [`import::apply`] rejects the import, or builds the tree in place.
///
/// Only one import is staged at a time, so staging a new one discards the previous one.
pub(super) fn apply(
    writer: &mut impl ChunkedWriter,
    request: &ImportZnodesRequest,
    no_space: bool,
    changes: &mut Changes,
) -> Result<(), Error> {
    if request.id == 0 {
        return Err(Error::ZnodeImportInvalid);
    }
    let step = request.step.as_ref().ok_or(Error::ZnodeImportInvalid)?;

    let summary = Summary::read(writer.batch());
    // The tree is worth protecting unless it is empty, half imported, or the result of this very import.
    let has_old_tree = summary.holds_znodes() && summary.importing.is_none() && summary.import != request.id;
    let staging = Staging::read(writer.batch());

    let this_import = staging.clone().filter(|staging| staging.import == request.id);
    match (step, this_import) {
        // A repeated step.
        (Step::Begin(_) | Step::BeginSubtree(_), Some(_)) => {}
        (Step::Begin(begin), None) if begin.replace && has_old_tree && !no_space => {
            discard(writer);
            table::put(writer.batch(), table::STAGING, &Staging { import: request.id, received: 0, subtree: None });
        }
        (Step::BeginSubtree(begin), None) => {
            subtree::check_vacant(writer.batch(), &begin.chroot)?;
            discard(writer);
            let subtree = Some(Subtree { chroot: begin.chroot.clone(), zxid: 0, added: None });
            table::put(writer.batch(), table::STAGING, &Staging { import: request.id, received: 0, subtree });
        }
        (Step::FinishSubtree(finish), Some(staged)) => add_subtree(writer, &staged, *finish, changes)?,
        (Step::Batch(znodes), Some(staged)) => stage(writer.batch(), staged, znodes)?,
        (Step::Finish(finish), Some(staged)) => replace_tree(writer, &staged, *finish, changes)?,
        // An abort discards the staged import, whatever its ID.
        (Step::Abort(_), _) if staging.is_some() => discard(writer),
        // This import is not staged: it runs in place, has finished, or must be rejected.
        _ => import::apply(writer, request, no_space, changes)?,
    }
    Ok(())
}

fn batch_key(offset: u64) -> Vec<u8> {
    table::numbered_key(table::STAGED_BATCHES, offset.cast_signed(), "")
}

fn stage(batch: &mut Batch, mut staging: Staging, znodes: &ZnodeImportBatch) -> Result<(), Error> {
    if znodes.offset > staging.received {
        return Err(Error::ZnodeImportInvalid);
    }
    let is_repeated = znodes.offset < staging.received;
    if is_repeated || znodes.nodes.is_empty() {
        return Ok(());
    }

    let path_key = |path: &str| table::path_key(table::STAGED_PATHS, path);
    let mut paths = BTreeSet::<&str>::new();
    for record in &znodes.nodes {
        // The znode must be new, and its parent must exist. The closure tells whether this import already has a path.
        import::check_record(record, |path| {
            paths.contains(path) || table::get::<()>(batch, &path_key(path)).is_some()
        })?;
        paths.insert(&record.path);
    }

    if let Some(subtree) = &mut staging.subtree {
        subtree.zxid = znodes.nodes.iter().map(import::last_zxid).fold(subtree.zxid, Zxid::max);
    }
    paths.iter().for_each(|path| table::put(batch, &path_key(path), &()));
    table::put(batch, &batch_key(znodes.offset), znodes);
    table::put(batch, table::STAGING, &Staging { received: staging.received + paths.len() as u64, ..staging });
    Ok(())
}

/// After a crash, this runs again on what was written. The summary tells how far it got.
fn replace_tree(
    writer: &mut impl ChunkedWriter,
    staging: &Staging,
    finish: ZnodeImportFinish,
    changes: &mut Changes,
) -> Result<(), Error> {
    if !staging.is_complete(finish) || staging.subtree.is_some() {
        return Err(Error::ZnodeImportInvalid);
    }

    if Summary::read(writer.batch()).import != staging.import {
        // This ends all sessions and deletes the old tree, which is every key that sorts before the staged batches.
        import::begin(writer, staging.import, &[table::STAGED_BATCHES], changes);
    }
    while let Some(offset) = Summary::read(writer.batch()).importing.filter(|added| *added < finish.total) {
        let key = batch_key(offset);
        let znodes: ZnodeImportBatch = table::get(writer.batch(), &key).unwrap_or_else(|| table::corrupt(&key));
        import::append(writer.batch(), &znodes.nodes).unwrap_or_else(|_| table::corrupt(&key));
        writer.write_if_full();
    }

    discard(writer);
    import::finish(writer.batch(), finish.zxid)
}

/// After a crash, this runs again on what was written. [`Subtree::added`] tells how far it got.
fn add_subtree(
    writer: &mut impl ChunkedWriter,
    staging: &Staging,
    finish: ZnodeImportFinish,
    changes: &mut Changes,
) -> Result<(), Error> {
    if !staging.is_complete(finish) || finish.total == 0 {
        return Err(Error::ZnodeImportInvalid);
    }
    let target = staging.subtree.as_ref().ok_or(Error::ZnodeImportInvalid)?;

    if target.added.is_none() {
        // A client may have taken the path since the import began.
        subtree::check_vacant(writer.batch(), &target.chroot)?;
        subtree::begin(writer.batch(), finish.zxid.max(target.zxid), changes);
    }

    let mut added = target.added.unwrap_or(0);
    while added < finish.total {
        let key = batch_key(added);
        let znodes: ZnodeImportBatch = table::get(writer.batch(), &key).unwrap_or_else(|| table::corrupt(&key));
        added += znodes.nodes.len() as u64;
        subtree::add(writer.batch(), &target.chroot, znodes.nodes, changes);

        let subtree = Some(Subtree { added: Some(added), ..target.clone() });
        table::put(writer.batch(), table::STAGING, &Staging { subtree, ..*staging });
        writer.write_if_full();
    }

    discard(writer);
    quota::measure_all(writer.batch(), changes);
    Summary { import: staging.import, ..Summary::read(writer.batch()) }.write(writer.batch());
    Ok(())
}

/// Deletes the staged znodes. Their import's record goes last, so that a repetition after a crash takes the same path.
fn discard(writer: &mut impl ChunkedWriter) {
    table::delete_range(writer, &[table::STAGED_BATCHES], table::STAGING);
    table::delete(writer.batch(), table::STAGING);
}
