//! Applies the ZooKeeper command of a log entry.
//!
//! The state machine calls [`apply`], which dispatches on the action. `Attach` opens or resumes a session on a
//! connection. `Write` and `Close` are that connection's requests, which it numbers so that they apply in order.
//! `Expire` ends sessions that have timed out, and `Reap` deletes emptied containers and expired TTL nodes. The import
//! actions load another ensemble's tree: `Import` writes directly to the tree, and `StagedImport` collects the znodes
//! beside the tree until its last step.

use conclave_storage::{engine::Batch, types::LogIndex};
use conclave_wire::conclave::{
    admin::v1::import_znodes_request::Step,
    raft::v1::{ZkCommand, zk_command::Action},
};
use prost::Message as _;

use super::{Changes, ChunkedWriter, Op, Reply, Summary, edit::Edit, epoch, import, session, staging, table, write};
use crate::error::Error;

/// The estimated size of a znode without its path, data and ACL.
const NODE_COST_BYTES: usize = 64;

/// The circumstances of an entry, which are the same on every member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Context {
    pub(crate) index: LogIndex,
    /// The entry committed in the term in which it was proposed.
    pub(crate) in_own_term: bool,
    /// The NOSPACE alarm is active.
    pub(crate) no_space: bool,
}

/// Applies a command. A write that ZooKeeper would reject is an `Ok` reply, because it consumes a sequence number.
pub(crate) fn apply(
    writer: &mut impl ChunkedWriter,
    command: &ZkCommand,
    context: Context,
    changes: &mut Changes,
) -> Result<Reply, Error> {
    Ok(match command.action.as_ref().ok_or(Error::NotCapable)? {
        Action::Attach(_) if Summary::read(writer.batch()).importing.is_some() => {
            return Err(Error::ZnodeImportUnfinished);
        }
        Action::Attach(attach) => {
            // Clients may have seen higher zxids than a restored tree has, so its first connection raises the zxid.
            epoch::advance_to_clock(writer.batch(), command.time_ms);
            Reply::Attached(session::attach(writer.batch(), attach, context.index.0, changes))
        }
        Action::Write(write) => Reply::Write(match session::admit(writer.batch(), write.order.unwrap_or_default()) {
            Ok(()) => write::apply(writer.batch(), write, command.time_ms, write.no_space || context.no_space, changes),
            Err(outcome) => outcome,
        }),
        Action::Close(order) => Reply::Write(session::close(writer, *order, changes)),
        Action::Expire(expire) => {
            // Ignore an expiry that committed in a later term than it was proposed in. The new leader has restarted
            // the session timeouts, and may already have told a client that its session was renewed.
            if context.in_own_term {
                session::expire(writer, expire, changes);
            }
            Reply::Done
        }
        Action::Reap(_) => {
            let deleted = reap(writer.batch(), command.time_ms, changes);
            Reply::Reaped { more: deleted == table::STEP_RECORDS }
        }
        // Reject only the import steps that add znodes. The other steps have no cost.
        Action::Import(_) | Action::StagedImport(_) if context.no_space && cost(command) > 0 => {
            return Err(Error::NoSpace);
        }
        Action::Import(request) => import::apply(writer, request, context.no_space, changes).map(|()| Reply::Done)?,
        Action::StagedImport(request) => {
            staging::apply(writer, request, context.no_space, changes).map(|()| Reply::Done)?
        }
    })
}

/// Deletes some of the containers and TTL nodes that are due, and returns their number.
fn reap(batch: &mut Batch, now_ms: i64, changes: &mut Changes) -> usize {
    let paths: Vec<_> = table::reapable(batch, now_ms).take(table::STEP_RECORDS).collect();
    let mut edit = Edit::begin(batch);
    // Delete nothing during an import: a znode may look childless only because its children are in a later batch.
    if paths.is_empty() || edit.summary.importing.is_some() {
        return 0;
    }
    paths.iter().for_each(|path| edit.delete(path));
    // The deletions share one new zxid, which becomes the tree's latest.
    edit.summary.zxid = edit.zxid;
    edit.commit(changes);
    paths.len()
}

/// Estimates the bytes that a command adds to the store.
pub(crate) fn cost(command: &ZkCommand) -> u64 {
    let bytes: usize = match &command.action {
        Some(Action::Write(write)) => {
            let growing =
                write.ops.iter().filter(|op| matches!(op.op, Some(Op::Create(_) | Op::SetData(_) | Op::SetAcl(_))));
            growing.map(|op| NODE_COST_BYTES + op.encoded_len()).sum()
        }
        Some(Action::Import(request) | Action::StagedImport(request)) => match &request.step {
            Some(Step::Batch(batch)) => batch.encoded_len(),
            _ => 0,
        },
        _ => 0,
    };
    bytes as u64
}
