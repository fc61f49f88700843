//! Builds and proposes one etcd transaction, which changes each stored key at most once.
//!
//! A [`Table`] is a prefix of stored keys, and a *row* is one key under it. A Consul key has rows in several tables.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_node::{ProposalResult, handle::Handle};
use conclave_registry::{
    consul_records::{Table, encode},
    propose_essential, system_caller,
};
use conclave_state::{
    error::Error,
    mvcc::ReadView,
    session::requests::{is, ops},
    state::{Reply, prefix_end},
};
use conclave_wire::{
    conclave::raft::v1::{Note, command::Kind},
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, TxnRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
    },
};

/// The tables whose rows are deleted with a key.
const KEY_TABLES: [Table; 3] = [Table::Values, Table::Meta, Table::Holders];

/// Whether a write must fit the quotas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Quotas {
    Enforced,
    /// The write frees a lock or space, which must stay possible when a quota is full.
    Waived,
}

#[derive(Default)]
pub(crate) struct Batch {
    compares: Vec<Compare>,
    /// `None` deletes the key. These take precedence over `deleted_prefixes`.
    writes: BTreeMap<Bytes, Option<PutRequest>>,
    deleted_prefixes: Vec<Bytes>,
}

impl Batch {
    /// Requires that the row still has the revision that it has in `view`, or is still absent.
    pub(crate) fn require_unchanged(&mut self, view: &ReadView, table: Table, name: &[u8]) {
        self.require_modified_at(&table.key(name), table.get(view, name).map_or(0, |row| row.mod_revision));
    }

    /// Requires that the key was last written at `revision`. 0 requires that it is absent.
    pub(crate) fn require_modified_at(&mut self, key: &Bytes, revision: i64) {
        self.compares.push(is(key, CompareTarget::Mod, TargetUnion::ModRevision(revision)));
    }

    pub(crate) fn require_created_at(&mut self, key: &Bytes, revision: i64) {
        self.compares.push(is(key, CompareTarget::Create, TargetUnion::CreateRevision(revision)));
    }

    /// Requires that no key with this prefix was put after `view`.
    pub(crate) fn require_no_put_since(&mut self, view: &ReadView, prefix: &Bytes) {
        let next_revision = view.position.revision.next().0;
        let compare = is(prefix, CompareTarget::Mod, TargetUnion::ModRevision(next_revision));
        self.compares.push(Compare { result: CompareResult::Less.into(), range_end: prefix_end(prefix), ..compare });
    }

    pub(crate) fn put(&mut self, key: Bytes, value: Bytes) {
        self.writes.insert(key, Some(PutRequest { value, ..Default::default() }));
    }

    /// Puts a row without content, of which only the existence and the revision matter. A `lease` of 0 means none.
    pub(crate) fn mark(&mut self, key: Bytes, lease: i64) {
        self.writes.insert(key, Some(PutRequest { value: encode(&()), lease, ..Default::default() }));
    }

    /// Gives an existing key a new revision.
    pub(crate) fn touch(&mut self, key: Bytes) {
        self.writes.insert(key, Some(PutRequest { ignore_value: true, ignore_lease: true, ..Default::default() }));
    }

    pub(crate) fn delete(&mut self, key: Bytes) {
        self.writes.insert(key, None);
    }

    /// Deletes the rows of a Consul key, and leaves a tombstone. A query reports the highest revision among its keys as
    /// its index, so without the tombstone, deleting the newest key would lower that index.
    pub(crate) fn delete_entry(&mut self, key: &[u8]) {
        for table in KEY_TABLES {
            self.delete(table.key(key));
        }
        self.mark(Table::DeletedKeys.key(key), 0);
    }

    pub(super) fn delete_tree(&mut self, prefix: &[u8]) {
        self.deleted_prefixes.extend(KEY_TABLES.map(|table| table.key(prefix)));
        self.mark(Table::DeletedTrees.key(prefix), 0);
    }

    pub(crate) fn into_request(self) -> TxnRequest {
        let delete =
            |key, range_end| Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false });
        let mut requests = Vec::with_capacity(self.writes.len());
        // A transaction must not put a key that it also deletes, so each range is split around the written keys.
        for mut from in self.deleted_prefixes {
            let end = prefix_end(&from);
            for (written, _) in self.writes.range(from.clone()..end.clone()) {
                if from < *written {
                    requests.push(delete(from, written.clone()));
                }
                // Continue at the next possible key.
                from = [&written[..], &[0]].concat().into();
            }
            requests.push(delete(from, end));
        }

        requests.extend(self.writes.into_iter().map(|(key, put)| match put {
            Some(put) => Request::RequestPut(PutRequest { key, ..put }),
            None => delete(key, Bytes::new()),
        }));
        TxnRequest { compare: self.compares, success: ops(requests), failure: Vec::new() }
    }
}

/// The row of [`Table::Held`] for a session and a key.
pub(crate) fn held_key(session: &str, key: &[u8]) -> Bytes {
    Table::Held.key([session.as_bytes(), b"/", key].concat())
}

/// Proposes a command that was computed from `view`, and returns its revision. `None` means that it had no effect,
/// because the data, the permissions or the leader changed, or a lease ended.
pub(crate) async fn propose(
    handle: &Handle,
    view: &ReadView,
    note: Option<Box<Note>>,
    command: Kind,
    quotas: Quotas,
) -> Result<Option<i64>, Error> {
    let outcome = match quotas {
        Quotas::Enforced => handle.propose_noted(system_caller(view), note, command, Bytes::new()).await,
        Quotas::Waived => propose_essential(handle, view, note, command).await,
    };
    match outcome {
        Ok(ProposalResult { reply: Reply::Txn(response), .. }) if !response.succeeded => Ok(None),
        Ok(result) => Ok(Some(result.revision.0)),
        // `UserEmpty` means that authentication was enabled after `view`.
        Err(Error::AuthOldRevision | Error::UserEmpty | Error::LeaderChanged | Error::LeaseNotFound) => Ok(None),
        Err(error) => Err(error),
    }
}
