//! Applies the steps of a plan in as few transactions as the members' limits allow. A preview stops before the write.
//!
//! Each transaction requires that its keys are as they were when the revert began. That covers Consul's flags and
//! holders too, which change only together with their key.
//!
//! A *batch* is the steps of one transaction. No two batches share a key, so a large revert sends a *wave* of them at
//! once, and they share the members' syncs. A *check* is a read that finds the changed keys of a batch before its write.

use std::collections::VecDeque;

use bytes::Bytes;
use conclave_client::{Backoff, Client, Error, Field, Get};
use conclave_wire::{
    etcdserverpb::{Compare, RequestOp, ResponseOp, TxnRequest, TxnResponse, response_op::Response},
    mvccpb::KeyValue,
};
use futures::future::join_all;

use super::{
    Job,
    deletions::Deletions,
    plan::{Decision, Reason, Step, write},
    recipes::configuration_copy,
    report::Report,
    saved::{Bookmark, SavedPlan},
};
use crate::{
    client::{Fault, within_rate_quota},
    failure::{Failure, code},
    pages::USUAL_OPERATIONS,
    print::{quote, warn},
    server_error::ServerError,
};

/// These two bound the memory of a transaction, even if the members would accept a larger one.
const MAX_OPERATIONS: usize = 100_000;
const MAX_BYTES: usize = 64 << 20;
const MAX_WAVE_BATCHES: usize = 16;
/// A wave is sent once the pending steps exceed both this and one transaction.
const WAVE_SIZE: Size = Size { operations: MAX_WAVE_BATCHES * USUAL_OPERATIONS, bytes: 4 << 20 };

/// The condition that `key` was last written at `revision`, or is missing if that is 0.
pub(super) fn is_modified_at(key: &Bytes, revision: i64) -> Compare {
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
pub(super) async fn send(client: &Client, request: TxnRequest) -> Result<(TxnResponse, i64), Error> {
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

pub(super) fn naming(key: &[u8], failure: Failure) -> Failure {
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

/// The steps of one transaction.
struct Batch {
    steps: Vec<Step>,
    /// Whether an earlier run, or an attempt without a response, may have applied them.
    may_have_written: bool,
}

impl Batch {
    fn check_request(&self) -> TxnRequest {
        let failure = self.steps.iter().map(|step| read(step.change.key())).collect();
        TxnRequest { compare: conditions(&self.steps), success: Vec::new(), failure }
    }

    fn write_request(&self) -> TxnRequest {
        let success = self.steps.iter().flat_map(Step::operations).collect();
        TxnRequest { compare: conditions(&self.steps), success, failure: Vec::new() }
    }

    fn created_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.steps.iter().filter(|step| step.creates()).map(|step| step.change.key())
    }

    fn creates(&self) -> bool {
        self.steps.iter().any(Step::creates)
    }
}

pub(super) struct Writer<'a> {
    job: &'a Job,
    client: Client,
    /// `None` if no step creates a key.
    deletions: Option<Deletions<'a>>,
    bookmark: Bookmark,
    plan_outlasts_process: bool,
    /// Its bytes are halved whenever the members refuse a transaction for its size.
    limit: Size,
    /// In key order.
    pending: VecDeque<Step>,
    pending_size: Size,
    committed_batches: usize,
    /// Whether the next wave needs a check. A write fails by itself on a changed key, but that costs a log entry.
    expects_changes: bool,
    /// The error of the first key that was too large. It ends the command once the other keys are done.
    too_large: Option<Failure>,
}

impl<'a> Writer<'a> {
    pub(super) async fn connect(job: &'a Job, plan: &SavedPlan) -> Result<Self, Failure> {
        let totals = &plan.totals;
        let client = job.client.config.connect().await?;
        let (first_key, _) = job.scope.range();
        let operations = operation_limit(&client, &first_key, totals.operations).await.map_err(Fault::from)?;
        let deletions = if totals.creates_keys { Some(Deletions::connect(job).await?) } else { None };
        Ok(Self {
            job,
            client,
            deletions,
            bookmark: plan.bookmark()?,
            plan_outlasts_process: plan.outlasts_process(),
            limit: Size { operations, bytes: MAX_BYTES },
            pending: VecDeque::new(),
            pending_size: Size::default(),
            committed_batches: 0,
            expects_changes: true,
            too_large: None,
        })
    }

    /// The last steps may stay pending until [`Self::finish`].
    pub(super) async fn carry_out(&mut self, decision: Decision, report: &mut Report) -> Result<(), Failure> {
        match decision {
            Decision::Revert(step) => self.add(*step, report).await,
            Decision::Leave(key, reason) => report.leave(&key, reason),
        }
    }

    /// The waves are boxed, or their large future would be copied for every step.
    async fn add(&mut self, step: Step, report: &mut Report) -> Result<(), Failure> {
        while self.would_resemble_configuration(&step) {
            Box::pin(self.apply_next_wave(report)).await?;
        }
        self.pending_size = self.pending_size.with(&step);
        self.pending.push_back(step);
        while self.has_full_wave() {
            Box::pin(self.apply_next_wave(report)).await?;
        }
        Ok(())
    }

    pub(super) async fn finish(mut self, report: &mut Report) -> Result<(), Failure> {
        while !self.pending.is_empty() {
            self.apply_next_wave(report).await?;
        }
        self.too_large.map_or(Ok(()), Err)
    }

    /// Whether `step` and a pending one would look like a configuration if they shared a transaction.
    fn would_resemble_configuration(&self, step: &Step) -> bool {
        let (Some(copy), Some(new)) = (configuration_copy(step.change.key()), &step.change.new) else { return false };
        let found = self.pending.binary_search_by(|pending| pending.change.key().cmp(&copy));
        found.is_ok_and(|at| self.pending[at].change.new.as_ref().is_some_and(|kv| kv.value == new.value))
    }

    /// Waves grow with the writes that have succeeded, so a preview and a short revert keep to key order.
    ///
    /// A wave also leaves more time between a check and its write. So there are none once another client has created
    /// and deleted a key in the range.
    fn wave_batches(&self) -> usize {
        let has_rival = self.deletions.as_ref().is_some_and(Deletions::has_found_any);
        if has_rival { 1 } else { (self.committed_batches / 2).clamp(1, MAX_WAVE_BATCHES) }
    }

    fn has_full_wave(&self) -> bool {
        let operations = WAVE_SIZE.operations.min(self.limit.operations * self.wave_batches());
        !self.pending_size.fits(self.limit) && !self.pending_size.fits(Size { operations, ..WAVE_SIZE })
    }

    /// Takes as many steps as fit in a transaction, and at least one.
    fn take_batch(&mut self) -> Batch {
        let mut steps = Vec::new();
        let mut size = Size::default();
        while let Some(step) = self.pending.front().filter(|step| steps.is_empty() || size.with(step).fits(self.limit))
        {
            size = size.with(step);
            steps.extend(self.pending.pop_front());
        }
        self.pending_size.operations -= size.operations;
        self.pending_size.bytes -= size.bytes;
        Batch { steps, may_have_written: self.job.args.began_at.is_some() || self.job.args.resume.is_some() }
    }

    async fn apply_next_wave(&mut self, report: &mut Report) -> Result<(), Failure> {
        let mut wave = vec![self.take_batch()];
        while wave.len() < self.wave_batches() && !self.pending.is_empty() && !self.pending_size.fits(self.limit) {
            wave.push(self.take_batch());
        }
        if let Some(deletions) = &mut self.deletions {
            deletions.forget_before(wave[0].steps[0].change.key());
        }
        // A key that was too large is unfinished: it fits once the members' limit is raised.
        if self.too_large.is_none() {
            self.bookmark.advance_to(&wave[0].steps[0]);
        }

        // After a check, a batch is repeated only without a key that has changed, or after another batch has committed.
        let most_steps = wave.iter().map(|batch| batch.steps.len()).max().unwrap_or(0);
        for _ in 0..most_steps + wave.len() + 1 {
            // No condition shows that a missing key was created and deleted meanwhile.
            let needs_check = self.expects_changes || !self.job.args.yes || wave.iter().any(Batch::creates);
            if needs_check {
                wave = self.check(wave, report).await?;
            }
            if !self.job.args.yes {
                return wave.iter().try_for_each(|batch| report.preview(&batch.steps));
            }

            wave = self.commit(wave, needs_check, report).await?;
            if wave.is_empty() {
                return Ok(());
            }
            self.expects_changes = true;
        }
        Err(Failure::new(code::ERROR, "the members did not confirm a transaction").hint("Check `conclavectl status`."))
    }

    /// Returns the wave without the steps whose keys have changed since the revert began.
    async fn check(&mut self, wave: Vec<Batch>, report: &mut Report) -> Result<Vec<Batch>, Failure> {
        let outcomes = join_all(wave.iter().map(|batch| send(&self.client, batch.check_request()))).await;
        let newest = outcomes.iter().flatten().map(|(_, revision)| *revision).max().unwrap_or(0);
        if let Some(deletions) = self.deletions.as_mut().filter(|_| wave.iter().any(Batch::creates)) {
            deletions.catch_up(newest).await?;
        }

        self.expects_changes = false;
        let mut unchanged = Vec::new();
        for (mut batch, outcome) in wave.into_iter().zip(outcomes) {
            match outcome {
                Ok((response, _)) => {
                    self.drop_changed(&mut batch, response, newest, report)?;
                    unchanged.extend(Some(batch).filter(|batch| !batch.steps.is_empty()));
                }
                Err(error) => self.split_if_too_large(batch, error, report)?,
            }
        }
        Ok(unchanged)
    }

    /// Removes the steps that a check at or before `revision` found changed. If this revert may have written them, those
    /// that have their target value count as done.
    fn drop_changed(
        &mut self,
        batch: &mut Batch,
        check: TxnResponse,
        revision: i64,
        report: &mut Report,
    ) -> Result<(), Failure> {
        // There are no responses if all conditions held.
        let mut responses = check.responses.into_iter();
        for step in std::mem::take(&mut batch.steps) {
            let key = step.change.key();
            let current = responses.next().map_or_else(|| step.change.old.clone(), key_in);
            let has_same_revision = revision_of(current.as_ref()) == revision_of(step.change.old.as_ref());
            let was_deleted = self.deletions.as_ref().is_some_and(|deletions| deletions.contains(key));
            if has_same_revision && !was_deleted && !self.bookmark.was_finished_earlier(&step) {
                batch.steps.push(step);
                continue;
            }

            self.expects_changes = true;
            let has_target_value = current.as_ref().map(|kv| &kv.value) == step.change.new.as_ref().map(|kv| &kv.value);
            if has_target_value && (batch.may_have_written || self.job.args.undo.is_some()) {
                report.found_reverted(revision, batch.may_have_written);
            } else {
                report.leave(key, Reason::ChangedSince)?;
            }
        }
        Ok(())
    }

    /// Writes the wave, and returns the batches that need another attempt.
    async fn commit(&mut self, wave: Vec<Batch>, is_checked: bool, report: &mut Report) -> Result<Vec<Batch>, Failure> {
        let _writing = self.job.writing.lock().await;
        let outcomes = join_all(wave.iter().map(|batch| self.send_write(batch))).await;

        let has_progress = outcomes.iter().flatten().any(|(response, _)| response.succeeded);
        let (mut committed, mut to_repeat, mut failed) = (Vec::new(), Vec::new(), Vec::new());
        for (batch, outcome) in wave.into_iter().zip(outcomes) {
            match outcome {
                Ok((response, revision)) if response.succeeded => committed.push((revision, batch)),
                Ok(_) => to_repeat.push(batch),
                Err(Error::Unknown(_)) => to_repeat.push(Batch { may_have_written: true, ..batch }),
                // The check may remove the keys for which it was refused, and another batch may have freed part of a quota.
                Err(Error::Refused { .. }) if !is_checked || has_progress => to_repeat.push(batch),
                Err(error) => failed.push((batch, error)),
            }
        }

        // The report must have all writes, even if one of the others ends the command.
        committed.sort_unstable_by_key(|(revision, _)| *revision);
        committed.iter().for_each(|(revision, batch)| report.committed(&batch.steps, *revision));
        self.committed_batches += committed.len();
        for (revision, batch) in &committed {
            self.take_back_late_creations(batch, *revision, report).await?;
        }
        failed.into_iter().try_for_each(|(batch, error)| self.split_if_too_large(batch, error, report))?;
        Ok(to_repeat)
    }

    /// If the values could end with the process, a revert that has filled the store waits for space. Its writes may have
    /// had the history compacted.
    async fn send_write(&self, batch: &Batch) -> Result<(TxnResponse, i64), Error> {
        let must_wait = !self.plan_outlasts_process && self.committed_batches > 0;
        let mut backoff = Backoff::default();
        loop {
            match send(&self.client, batch.write_request()).await {
                Err(error) if must_wait && error.is_quota_error() => warn(format_args!("{error}; waiting for space")),
                outcome => return outcome,
            }
            backoff.wait().await;
        }
    }

    /// Returns the steps of a batch that was too large to the pending ones. Fails with any other `error`.
    fn split_if_too_large(&mut self, batch: Batch, error: Error, report: &mut Report) -> Result<(), Failure> {
        let failure = Failure::from(Fault::from(error));
        if !failure.is_too_large() {
            return Err(failure);
        }
        if let [step] = batch.steps.as_slice() {
            self.too_large.get_or_insert_with(|| naming(step.change.key(), failure));
            return report.leave(step.change.key(), Reason::TooLarge);
        }

        self.limit.bytes = self.limit.bytes.min(batch.steps.iter().map(Step::bytes).sum::<usize>() / 2);
        self.pending_size = batch.steps.iter().fold(self.pending_size, Size::with);
        self.pending.extend(batch.steps);
        self.pending.make_contiguous().sort_by(|a, b| a.change.key().cmp(b.change.key()));
        Ok(())
    }

    /// Another client can create and delete a key between the last check and the transaction at `revision`. No condition
    /// can prevent that, so the key is deleted again.
    async fn take_back_late_creations(
        &mut self,
        batch: &Batch,
        revision: i64,
        report: &mut Report,
    ) -> Result<(), Failure> {
        let Some(deletions) = &mut self.deletions else { return Ok(()) };
        if batch.creates() {
            deletions.catch_up(revision - 1).await?;
        }
        for key in batch.created_keys().filter(|key| deletions.contains(key)) {
            let compare = vec![is_modified_at(key, revision)];
            let request = TxnRequest { compare, success: vec![write(key.clone(), None)], failure: Vec::new() };
            let (response, _) = send(&self.client, request).await.map_err(Fault::from)?;
            if response.succeeded {
                report.took_back(key)?;
            }
        }
        deletions.skip_own(revision);
        Ok(())
    }
}
