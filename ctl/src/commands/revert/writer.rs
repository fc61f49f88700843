//! Applies the steps of a plan in as few transactions as the members' limits allow. A preview stops before the write.
//!
//! Each transaction requires that its keys are as they were when the revert began. That covers Consul's flags and
//! holders too, which change only together with their key.

use std::collections::VecDeque;

use bytes::Bytes;
use conclave_client::{Client, Delete, Error, Field, Get};
use conclave_wire::{
    etcdserverpb::{Compare, RequestOp, ResponseOp, TxnRequest, TxnResponse, response_op::Response},
    mvccpb::KeyValue,
};

use super::{
    Job, Scope,
    deletions::Deletions,
    plan::{Reason, Step, may_list_roles, write},
    recipes::configuration_copy,
    report::Report,
};
use crate::{
    client::Fault,
    commands::mirror::within_rate_quota,
    failure::{Failure, code},
    print::quote,
    server_error::{Kind, ServerError},
};

/// These two bound the memory of a transaction, even if the members would accept a larger one.
const MAX_OPERATIONS: usize = 100_000;
const MAX_BYTES: usize = 64 << 20;
/// The default of `--max-txn-ops`.
const USUAL_OPERATIONS: usize = 128;

/// The condition that `key` was last written at `revision`, or is missing if that is 0.
fn is_modified_at(key: &Bytes, revision: i64) -> Compare {
    Field::mod_revision(key.clone()).equals(revision)
}

fn revision_of(kv: Option<&KeyValue>) -> i64 {
    kv.map_or(0, |kv| kv.mod_revision)
}

fn conditions(batch: &[Step]) -> Vec<Compare> {
    batch.iter().map(|step| is_modified_at(step.change.key(), revision_of(step.change.old.as_ref()))).collect()
}

fn read(key: &Bytes) -> RequestOp {
    Get::key(key.clone()).into()
}

fn key_in(response: ResponseOp) -> Option<KeyValue> {
    let Some(Response::ResponseRange(range)) = response.response else { return None };
    range.kvs.into_iter().next()
}

/// Returns the response and its revision.
async fn send(client: &Client, request: TxnRequest) -> Result<(TxnResponse, i64), Error> {
    let response = within_rate_quota(async || client.txn(request.clone()).await).await?;
    let revision = response.header.unwrap_or_default().revision;
    Ok((response, revision))
}

/// Returns how many of the `wanted` operations fit in a transaction. Members do not publish their limit, so this
/// searches for it with transactions that neither read nor write.
async fn operation_limit(client: &Client, key: &Bytes, wanted: usize) -> Result<usize, Error> {
    let mut accepted = 1;
    let mut refused = wanted.min(MAX_OPERATIONS) + 1;
    while accepted + 1 < refused {
        let count = (accepted * 2).max(USUAL_OPERATIONS).min(accepted.midpoint(refused));
        let never = is_modified_at(key, -1);
        let request = TxnRequest { compare: vec![never; count], success: vec![read(key); count], failure: Vec::new() };
        match send(client, request).await {
            Ok(_) => accepted = count,
            Err(error) if error.is_too_large() => refused = count,
            Err(error) => return Err(error),
        }
    }
    Ok(accepted)
}

/// Finds a missing write permission before the first write. Members check the permissions of a transaction even if its
/// condition fails.
pub(super) struct PermissionCheck {
    /// `None` if no key needs a check.
    client: Option<Client>,
}

impl PermissionCheck {
    pub(super) const NONE: Self = Self { client: None };

    pub(super) fn is_needed(&self) -> bool {
        self.client.is_some()
    }

    pub(super) async fn new(job: &Job) -> Result<Self, Fault> {
        if !job.args.yes || may_list_roles(job.client.clone()).await? {
            return Ok(Self::NONE);
        }
        let client = job.client.config.connect().await?;
        let may_write_all = pretend_to_delete(&client, &job.scope).await.is_ok();
        Ok(Self { client: (!may_write_all).then_some(client) })
    }

    pub(super) async fn check(&self, key: &Bytes) -> Result<(), Failure> {
        let Some(client) = &self.client else { return Ok(()) };
        match pretend_to_delete(client, &Scope::Key(key.clone())).await {
            Err(error) if error.is(Kind::PermissionDenied) => Err(naming(key, Fault::from(error).into())),
            outcome => Ok(outcome.map_err(Fault::from)?),
        }
    }
}

async fn pretend_to_delete(client: &Client, scope: &Scope) -> Result<(), Error> {
    let never = is_modified_at(&scope.range().0, -1);
    let request =
        TxnRequest { compare: vec![never], success: vec![Delete::range(scope.keys()).into()], failure: Vec::new() };
    send(client, request).await.map(drop)
}

fn naming(key: &[u8], failure: Failure) -> Failure {
    failure.within(code::ERROR, |text| format!("cannot revert {}: {text}", quote(key)))
}

#[derive(Clone, Copy, Default)]
struct Size {
    operations: usize,
    bytes: usize,
}

impl Size {
    fn with(self, step: &Step) -> Self {
        Self { operations: self.operations + step.operation_count(), bytes: self.bytes + step.bytes() }
    }

    fn fits(self, limit: Self) -> bool {
        self.operations <= limit.operations && self.bytes <= limit.bytes
    }
}

pub(super) struct Writer<'a> {
    job: &'a Job,
    client: Client,
    deletions: Deletions,
    /// Its bytes are halved whenever the members refuse a transaction for its size.
    limit: Size,
    pending: VecDeque<Step>,
    pending_size: Size,
    /// The error of the first key that was too large. It ends the command once the other keys are done.
    too_large: Option<Failure>,
}

impl<'a> Writer<'a> {
    /// `operations` is the total of all steps that will be added.
    pub(super) async fn connect(job: &'a Job, operations: usize) -> Result<Self, Fault> {
        let client = job.client.config.connect().await?;
        let (first_key, _) = job.scope.range();
        let limit = Size { operations: operation_limit(&client, &first_key, operations).await?, bytes: MAX_BYTES };
        let deletions = Deletions::connect(job).await?;
        Ok(Self {
            job,
            client,
            deletions,
            limit,
            pending: VecDeque::new(),
            pending_size: Size::default(),
            too_large: None,
        })
    }

    pub(super) async fn add(&mut self, step: Step, report: &mut Report) -> Result<(), Failure> {
        while self.would_resemble_configuration(&step) {
            self.apply_next_batch(report).await?;
        }
        self.pending_size = self.pending_size.with(&step);
        self.pending.push_back(step);
        while !self.pending_size.fits(self.limit) {
            self.apply_next_batch(report).await?;
        }
        Ok(())
    }

    pub(super) async fn finish(mut self, report: &mut Report) -> Result<(), Failure> {
        while !self.pending.is_empty() {
            self.apply_next_batch(report).await?;
        }
        self.too_large.map_or(Ok(()), Err)
    }

    /// Whether `step` and a pending one would look like a configuration if they shared a transaction.
    fn would_resemble_configuration(&self, step: &Step) -> bool {
        let (Some(copy), Some(new)) = (configuration_copy(step.change.key()), &step.change.new) else { return false };
        let found = self.pending.binary_search_by(|pending| pending.change.key().cmp(&copy));
        found.is_ok_and(|at| self.pending[at].change.new.as_ref().is_some_and(|kv| kv.value == new.value))
    }

    /// Takes as many steps as fit in a transaction, and at least one.
    async fn apply_next_batch(&mut self, report: &mut Report) -> Result<(), Failure> {
        let mut batch = Vec::new();
        let mut size = Size::default();
        while let Some(step) = self.pending.front().filter(|step| batch.is_empty() || size.with(step).fits(self.limit))
        {
            size = size.with(step);
            batch.extend(self.pending.pop_front());
        }
        self.deletions.forget_before(batch[0].change.key());

        match self.apply(&mut batch, report).await {
            Err(failure) if failure.is_too_large() => {
                if let [step] = batch.as_slice() {
                    report.leave(step.change.key(), Reason::TooLarge)?;
                    self.too_large.get_or_insert_with(|| naming(step.change.key(), failure));
                } else {
                    self.limit.bytes = size.bytes / 2;
                    batch.into_iter().rev().for_each(|step| self.pending.push_front(step));
                }
            }
            outcome => outcome?,
        }
        self.pending_size = self.pending.iter().fold(Size::default(), Size::with);
        Ok(())
    }

    async fn apply(&mut self, batch: &mut Vec<Step>, report: &mut Report) -> Result<(), Failure> {
        let mut may_have_written = self.job.args.began_at.is_some();
        // An attempt fails only if one of its keys has changed, and the next attempt omits that key.
        for _ in 0..=batch.len() {
            self.drop_changed(batch, may_have_written, report).await?;
            if batch.is_empty() || !self.job.args.yes {
                return report.preview(batch);
            }

            let success = batch.iter().flat_map(Step::operations).collect();
            match send(&self.client, TxnRequest { compare: conditions(batch), success, failure: Vec::new() }).await {
                Ok((response, revision)) if response.succeeded => {
                    report.committed(batch, revision);
                    return self.take_back_late_creations(batch, revision, report).await;
                }
                Ok(_) => {}
                Err(Error::Unknown(_)) => may_have_written = true,
                Err(error) => return Err(Fault::from(error).into()),
            }
        }
        Err(Failure::new(code::ERROR, "the members did not confirm a transaction").hint("Check `conclavectl status`."))
    }

    /// Removes the steps whose keys have changed since the revert began. If this revert `may_have_written` them, those
    /// that have their target value count as done.
    async fn drop_changed(
        &mut self,
        batch: &mut Vec<Step>,
        may_have_written: bool,
        report: &mut Report,
    ) -> Result<(), Failure> {
        let failure = batch.iter().map(|step| read(step.change.key())).collect();
        let request = TxnRequest { compare: conditions(batch), success: Vec::new(), failure };
        let (response, revision) = send(&self.client, request).await.map_err(Fault::from)?;
        if batch.iter().any(|step| step.change.old.is_none()) {
            self.deletions.catch_up(revision).await?;
        }

        // There are no responses if all conditions held.
        let mut responses = response.responses.into_iter();
        for step in std::mem::take(batch) {
            let key = step.change.key();
            let current = responses.next().map_or_else(|| step.change.old.clone(), key_in);
            let has_same_revision = revision_of(current.as_ref()) == revision_of(step.change.old.as_ref());
            let has_target_value = current.as_ref().map(|kv| &kv.value) == step.change.new.as_ref().map(|kv| &kv.value);
            if has_same_revision && !self.deletions.contains(key) {
                batch.push(step);
            } else if has_target_value && (may_have_written || self.job.args.undo.is_some()) {
                report.found_reverted(revision, may_have_written);
            } else {
                report.leave(key, Reason::ChangedSince)?;
            }
        }
        Ok(())
    }

    /// Another client can create and delete a key between the last check and the transaction at `revision`. No condition
    /// can prevent that, so the key is deleted again.
    async fn take_back_late_creations(
        &mut self,
        batch: &[Step],
        revision: i64,
        report: &mut Report,
    ) -> Result<(), Failure> {
        for key in batch.iter().filter(|step| step.change.old.is_none()).map(|step| step.change.key()) {
            self.deletions.catch_up(revision - 1).await?;
            if !self.deletions.contains(key) {
                continue;
            }
            let compare = vec![is_modified_at(key, revision)];
            let request = TxnRequest { compare, success: vec![write(key.clone(), None)], failure: Vec::new() };
            let (response, _) = send(&self.client, request).await.map_err(Fault::from)?;
            if response.succeeded {
                report.took_back(key)?;
            }
        }
        self.deletions.skip_own(revision);
        Ok(())
    }
}
