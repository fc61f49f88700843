//! Runs a transaction until its outcome is certain.
//!
//! Each attempt evaluates the Consul transaction on a view of the store. That yields its outcome and, if anything
//! changes, a *batch*: an etcd transaction whose compares fail if the data that the outcome relied on has changed. If
//! they fail, the next attempt starts from a newer view.

use std::sync::Arc;

use conclave_api::{Principal, ReadMeter};
use conclave_registry::consul_records::Table;
use conclave_state::{auth::Access, error::Error as StoreError, memory::Charge, mvcc::ReadView};
use conclave_wire::conclave::{
    admin::v1::ending::Cause,
    raft::v1::{Note, command::Kind},
};

use super::{
    batch::propose,
    operation::{Transaction, Verb},
    permissions::Permissions,
    plan::{COMMIT_INDEX, Outcome, Plan, plan},
};
use crate::{Consul, reply::Error};

/// The cluster feature level that writes of keys and sessions need. A leader of an older level would not end sessions.
pub(crate) const REQUIRED_LEVEL: u32 = 4;
pub(crate) const MAX_ATTEMPTS: usize = 100;

pub(crate) fn too_many_conflicts() -> Error {
    Error::internal(format!("gave up after {MAX_ATTEMPTS} conflicts with other writes; retry"))
}

impl Consul {
    pub(crate) async fn require_level(&self) -> Result<(), Error> {
        let handle = self.access.handle();
        if !handle.has_level(REQUIRED_LEVEL).await {
            // The upgrade may just have been finalized through another member.
            handle.linearizable().await?;
            if !handle.has_level(REQUIRED_LEVEL).await {
                return Err(Error::internal(StoreError::UpgradeNotFinalized.text()));
            }
        }
        Ok(())
    }

    /// Evaluates a transaction without writing. The charge covers the plan's memory.
    pub(super) async fn evaluate(
        &self,
        view: &Arc<ReadView>,
        txn: &Arc<Transaction>,
        principal: &Principal,
    ) -> Result<(Plan, Charge), Error> {
        let permissions = Permissions::load(view, principal)?;
        let txn = Arc::clone(txn);
        let read = move |view: &ReadView, meter: &mut ReadMeter| Ok(plan(view, &permissions, &txn, meter));
        Ok(self.access.read_store(view, read).await?)
    }

    /// Applies a transaction, and returns its outcome with the charge for the outcome's memory.
    ///
    /// - Attempt 0 uses this member's view, which saves a round trip to the leader. That view may be stale, so the
    ///   outcome counts only if a batch commits.
    /// - Attempt 1 waits for a linearizable view. From then on, an outcome without a batch counts too.
    /// - Later attempts use this member's view again, which is now at least that recent.
    pub(super) async fn commit(&self, txn: Transaction, principal: &Principal) -> Result<(Outcome, Charge), Error> {
        self.require_level().await?;
        let handle = self.access.handle();
        let txn = Arc::new(txn);
        let mut is_rate_charged = false;
        for attempt in 0..MAX_ATTEMPTS {
            let view = if attempt == 1 { handle.linearizable().await? } else { handle.read_view() };
            let (Plan { mut outcome, write }, charge) = self.evaluate(&view, &txn, principal).await?;
            let (request, quotas) = match write {
                Some((batch, quotas)) => (batch.into_request(), quotas),
                // Without a batch, nothing would detect a stale view.
                None if attempt == 0 => continue,
                None => return Ok((outcome, charge)),
            };

            // Fail if this member was cut off from the leader during the request. The client may have continued at
            // another member, and this write could undo its later ones.
            self.access.check_not_overtaken()?;
            if !is_rate_charged {
                is_rate_charged = true;
                let writes = txn.operations.iter().filter(|operation| operation.verb.access() == Access::Write);
                self.access.charge_write_rates(writes.map(|operation| Table::Values.key(&operation.key)))?;
            }
            // `quotas` says whether the write must fit the quotas. `None` means that the batch had no effect, because
            // the data, the permissions or the leader changed, so the loop tries again.
            if let Some(revision) =
                propose(handle, &view, self.note_for(&txn, principal), Kind::Txn(request), quotas).await?
            {
                // The plan could not know the revision of its own writes, and used `COMMIT_INDEX` as a placeholder.
                let indexes =
                    outcome.iter_mut().flatten().flat_map(|entry| [&mut entry.create_index, &mut entry.modify_index]);
                indexes.filter(|index| **index == COMMIT_INDEX).for_each(|index| *index = revision);
                return Ok((outcome, charge));
            }
        }
        Err(too_many_conflicts())
    }

    /// Returns the note of a transaction that may end a lock. An unlock names the session, so it comes from the holder.
    fn note_for(&self, txn: &Transaction, principal: &Principal) -> Option<Box<Note>> {
        let handle = self.access.handle();
        let verbs = || txn.operations.iter().map(|operation| &operation.verb);
        if verbs().any(|verb| matches!(verb, Verb::Delete | Verb::DeleteCas(_) | Verb::DeleteTree)) {
            self.sender_note(principal)
        } else if verbs().any(|verb| matches!(verb, Verb::Unlock(_))) {
            handle.ending_note(Cause::Released, "")
        } else {
            None
        }
    }

    /// Returns a note that only names the request's sender.
    pub(crate) fn sender_note(&self, principal: &Principal) -> Option<Box<Note>> {
        self.access.handle().note(|| Note { client: Some(self.access.client(principal)), ..Note::default() })
    }
}
