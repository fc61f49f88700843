//! Builds the write that claims jobs, and interprets its response.
//!
//! *Rivals* may take the first jobs between a worker's read and its write. The write therefore names several batches
//! of *candidates*, and claims the remaining jobs of the first batch that has any. Nested transactions find that
//! batch by halving. They compare only single keys, because servers must scan for a compare of a range.

use bytes::Bytes;
use conclave_proto::{
    etcdserverpb::{RequestOp, ResponseOp, TxnResponse, response_op::Response},
    mvccpb::KeyValue,
};

use super::{
    Queue,
    contention::Contention,
    record::{ClaimTerms, JobRecord},
};
use crate::{
    Error, Keys,
    store::{decode, encode},
    txn,
};

/// A ready job, and the record that its claim would have.
struct Candidate<'a> {
    ready: &'a KeyValue,
    record: JobRecord,
}

pub(super) struct Candidates<'a> {
    queue: &'a Queue,
    jobs: Vec<Candidate<'a>>,
    batch_size: usize,
}

/// A job that the write has claimed.
pub(super) struct Won {
    /// Its position among the candidates.
    pub(super) index: usize,
    pub(super) record: JobRecord,
    /// Missing if it was not requested, and in the response to a retry.
    pub(super) body: Option<Bytes>,
}

impl<'a> Candidates<'a> {
    /// Prepares a claim of up to `max` jobs of `ready`.
    pub(super) fn new(
        queue: &'a Queue,
        lease: i64,
        ready: &'a [KeyValue],
        max: usize,
        contention: &Contention,
    ) -> Result<Self, Error> {
        let decoded = ready.iter().map(|ready| Ok(Candidate { ready, record: decode(ready)? }));
        let mut jobs = decoded.collect::<Result<Vec<_>, Error>>()?;
        let batch_size = isolate_last_attempts(&mut jobs, max, queue.options.max_attempts);
        jobs.truncate(contention.candidates(batch_size));

        for Candidate { record, .. } in &mut jobs {
            record.attempts = record.attempts.saturating_add(1);
            record.claim = Some(ClaimTerms { lease, visibility_ms: queue.options.visibility_ms });
        }
        Ok(Self { queue, jobs, batch_size })
    }

    /// Returns the operations of the write. If it claims a job, it also deletes `leaving`.
    pub(super) fn operations(&self, reads_bodies: bool, leaving: Option<&Keys>) -> Vec<RequestOp> {
        self.search(&self.jobs, &|Candidate { ready, record }| {
            let mut operations = Vec::with_capacity(4);
            operations.extend(reads_bodies.then(|| txn::read(self.queue.body_key(&record.id))));
            operations.push(txn::put(record.claimed_key(&self.queue.prefix), encode(record)));
            operations.extend(leaving.cloned().map(txn::delete));
            txn::replace_if_unchanged(ready, operations)
        })
    }

    /// Returns the operations that apply `claim` to the first batch of `jobs` that is not all gone.
    fn search(&self, jobs: &[Candidate<'_>], claim: &impl Fn(&Candidate<'_>) -> RequestOp) -> Vec<RequestOp> {
        let Some(middle) = self.middle(jobs.len()) else { return jobs.iter().map(claim).collect() };
        let (earlier, later) = jobs.split_at(middle);
        let are_gone = earlier.iter().map(|job| txn::has_changed(job.ready)).collect();
        vec![txn::either(are_gone, self.search(later, claim), self.search(earlier, claim))]
    }

    /// Returns where the search divides this many jobs, or `None` if they form one batch.
    fn middle(&self, jobs: usize) -> Option<usize> {
        let batches = jobs.div_ceil(self.batch_size);
        (batches > 1).then_some(batches / 2 * self.batch_size)
    }

    /// Takes the responses to [`Self::operations`], which others may follow.
    pub(super) fn into_won(self, mut responses: Vec<ResponseOp>) -> Vec<Won> {
        let mut batch = 0..self.jobs.len();
        while let Some(middle) = self.middle(batch.len()) {
            let half = responses.into_iter().next().map(nested).unwrap_or_default();
            let middle = batch.start + middle;
            batch = if half.succeeded { middle..batch.end } else { batch.start..middle };
            responses = half.responses;
        }

        let jobs = self.jobs.into_iter().enumerate().take(batch.end).skip(batch.start);
        jobs.zip(responses.into_iter().map(nested))
            .filter(|(_, response)| response.succeeded)
            .map(|((index, job), response)| Won {
                index,
                record: job.record,
                body: txn::found(response).pop().map(|kv| kv.value),
            })
            .collect()
    }
}

fn nested(response: ResponseOp) -> TxnResponse {
    match response.response {
        Some(Response::ResponseTxn(nested)) => nested,
        _ => TxnResponse::default(),
    }
}

/// Drops the `jobs` that a batch must not reach, and returns the size of the batch.
///
/// A job that crashes its worker costs every job in the batch an attempt. So that no job loses its last attempt through
/// another's fault, a last attempt runs alone. First attempts are exempt, or a queue with `max_attempts` of 1 could
/// never batch.
fn isolate_last_attempts(jobs: &mut Vec<Candidate<'_>>, max: usize, max_attempts: u32) -> usize {
    let must_run_alone = |attempts: u32| attempts > 0 && attempts.saturating_add(1) >= max_attempts;
    match jobs.iter().position(|job| must_run_alone(job.record.attempts)) {
        Some(0) => 1,
        Some(jobs_before) if max > 1 => {
            jobs.truncate(jobs_before);
            max
        }
        _ => max,
    }
}
