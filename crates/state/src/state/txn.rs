//! Applies a transaction: checks against the prior state, then its operations in order.
//!
//! All failures are detected before the first write. A partially written transaction could not be rolled back, and
//! members that failed at different points would diverge.
//!
//! All compares are evaluated first. Their results form the *path*: whether each transaction succeeded, in the order in
//! which they are entered, starting with the outermost.

use std::slice::Iter;

use conclave_storage::engine::Read;
use conclave_wire::{
    etcdserverpb::{self as pb, request_op::Request, response_op::Response},
    mvccpb::KeyValue,
};

use super::{
    command,
    compare::{self, branch},
    query::{header, query},
    reply::{Collector, ReplyBudget},
    spans::Spans,
    work::Work,
};
use crate::{
    error::Error,
    mvcc::{self, Effort, Position, Progress, Published, RangeRead, ReadView, Summary},
};

/// Returns whether all operations are ranges, so that a view can serve the transaction without the log. A nested
/// transaction always counts as a write.
#[must_use]
pub fn is_read_only(request: &pb::TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}

/// Returns whether all operations are serializable ranges, so that the leader is not needed.
#[must_use]
pub fn is_serializable(request: &pb::TxnRequest) -> bool {
    request
        .success
        .iter()
        .chain(&request.failure)
        .all(|op| matches!(&op.request, Some(Request::RequestRange(request)) if request.serializable))
}

/// Executes a transaction that [`is_read_only`]. The branch not taken causes no errors, even if it reads compacted
/// revisions.
///
/// # Errors
/// Returns a range's error, or `TxnReplyTooLarge` if the key-values exceed `max_bytes`.
pub fn read_txn(
    published: &Published,
    view: &ReadView,
    request: &pb::TxnRequest,
    max_bytes: usize,
) -> Result<pb::TxnResponse, Error> {
    let mut effort = Effort::UNLIMITED;
    let response = TxnRead::start(view, request, max_bytes)?.step(published, view, request, &mut effort)?;
    Ok(response.expect("the effort is unlimited"))
}

/// [`read_txn`] in steps of bounded effort. All calls must be given the same view and request.
pub struct TxnRead {
    succeeded: bool,
    budget: ReplyBudget,
    responses: Vec<pb::ResponseOp>,
    /// The range that has paused, and its key-values so far.
    paused: Option<(RangeRead, Vec<KeyValue>)>,
}

impl TxnRead {
    /// Evaluates the compares, and checks the ranges of the branch that they select.
    pub fn start(view: &ReadView, request: &pb::TxnRequest, max_bytes: usize) -> Result<Self, Error> {
        let path = compare::path(&view.view, view.position, request);
        check(&view.view, view.position, request, &path)?;
        Ok(Self { succeeded: path[0], budget: ReplyBudget::new(max_bytes), responses: Vec::new(), paused: None })
    }

    /// The memory that the response so far and an unfinished sort hold.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.budget.used() + self.paused.as_ref().map_or(0, |(read, _)| read.held_bytes())
    }

    /// Continues until `effort` is spent. Returns the response once it is complete.
    pub fn step(
        &mut self,
        published: &Published,
        view: &ReadView,
        request: &pb::TxnRequest,
        effort: &mut Effort,
    ) -> Result<Option<pb::TxnResponse>, Error> {
        let header = header(view.position.revision);
        // Each finished range has a response, so their number is the index of the next operation.
        while let Some(op) = branch(request, self.succeeded).get(self.responses.len()) {
            let (mut read, mut kvs) = match (self.paused.take(), &op.request) {
                (Some(paused), _) => paused,
                (None, Some(Request::RequestRange(range))) => (RangeRead::new(query(range)?), Vec::new()),
                (None, _) => unreachable!("the caller checked that the transaction is read-only"),
            };

            let mut sink = Collector { budget: &mut self.budget, kvs: &mut kvs };
            let progress = mvcc::read_unless_compacted(published, view, read.query().revision, |view| {
                read.step(&view.view, view.position, &mut sink, effort)
            })?;
            match progress {
                Progress::Paused => {
                    self.paused = Some((read, kvs));
                    return Ok(None);
                }
                // The sink refused a key-value that did not fit the budget.
                Progress::Declined => return Err(Error::TxnReplyTooLarge),
                Progress::Done(Summary { count, more }) => {
                    let response = Response::ResponseRange(pb::RangeResponse { header, kvs, more, count });
                    self.responses.push(pb::ResponseOp { response: Some(response) });
                }
            }
        }
        Ok(Some(pb::TxnResponse { header, succeeded: self.succeeded, responses: std::mem::take(&mut self.responses) }))
    }
}

/// Whether prefix quotas can reject a transaction. Its writes count towards them either way.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Quotas {
    Enforced,
    Ignored,
}

pub(super) fn apply(work: &mut Work<'_>, request: &pb::TxnRequest, quotas: Quotas) -> Result<pb::TxnResponse, Error> {
    // A transaction comes here again if a crash left it partly written, or to rebuild the response for a client's
    // retry. The state that its compares saw is gone by then, so `work` supplies the path stored by the first attempt.
    if work.is_first_attempt() {
        work.outcome.path = compare::path(work.read(), work.position(), request);
        let puts = check(work.read(), work.position(), request, &work.outcome.path)?;
        if quotas == Quotas::Enforced {
            command::check_prefix_quotas(work, puts)?;
        }
    }

    let path = work.outcome.path.clone();
    let mut reply = run(work, request, &mut path.iter());
    reply.header = header(work.position().revision);
    Ok(reply)
}

/// Executes the chosen branches. As in etcd, a nested response has an empty header.
fn run(work: &mut Work<'_>, txn: &pb::TxnRequest, path: &mut Iter<'_, bool>) -> pb::TxnResponse {
    let succeeded = *path.next().expect("each nested transaction has a response");
    let responses = branch(txn, succeeded)
        .iter()
        .map(|op| {
            let response = match &op.request {
                Some(Request::RequestRange(request)) => Some(Response::ResponseRange(range(work, request))),
                Some(Request::RequestPut(request)) => Some(Response::ResponsePut(command::put(work, request))),
                Some(Request::RequestDeleteRange(request)) => {
                    Some(Response::ResponseDeleteRange(command::delete_range(work, request)))
                }
                Some(Request::RequestTxn(request)) => Some(Response::ResponseTxn(run(work, request, path))),
                None => None,
            };
            pb::ResponseOp { response }
        })
        .collect();
    pb::TxnResponse { header: Some(pb::ResponseHeader::default()), succeeded, responses }
}

/// Executes a range within a writing transaction. Returns an empty response if an earlier attempt already passed this
/// operation, if no client waits on this member, or if the response exceeds its budget.
fn range(work: &mut Work<'_>, request: &pb::RangeRequest) -> pb::RangeResponse {
    let reply = if work.begin_op().is_due() { work.range(request) } else { None };
    work.end_op();
    reply.unwrap_or_else(|| pb::RangeResponse { header: header(work.position().revision), ..Default::default() })
}

/// Validates the chosen branches in order against the prior state. Returns their puts.
fn check<'a>(
    read: &'a impl Read,
    at: Position,
    txn: &'a pb::TxnRequest,
    path: &'a [bool],
) -> Result<Vec<&'a pb::PutRequest>, Error> {
    let mut validation = Validation {
        read,
        at,
        path: path.iter(),
        pending_deletes: Vec::new(),
        deleted: Spans::default(),
        puts: Vec::new(),
    };
    validation.check_branch(txn)?;
    Ok(validation.puts)
}

struct Validation<'a, R> {
    read: &'a R,
    at: Position,
    path: Iter<'a, bool>,
    /// Deletes seen but not yet added to `deleted`. That set is built lazily, because only a put with `ignore_value` or
    /// `ignore_lease` needs it.
    pending_deletes: Vec<&'a pb::DeleteRangeRequest>,
    deleted: Spans,
    puts: Vec<&'a pb::PutRequest>,
}

impl<'a, R: Read> Validation<'a, R> {
    fn check_branch(&mut self, txn: &'a pb::TxnRequest) -> Result<(), Error> {
        let succeeded = *self.path.next().expect("each nested transaction has a response");
        for op in branch(txn, succeeded) {
            match &op.request {
                Some(Request::RequestRange(request)) => self.check_range(request)?,
                Some(Request::RequestPut(request)) => self.check_put(request)?,
                Some(Request::RequestDeleteRange(request)) => self.pending_deletes.push(request),
                Some(Request::RequestTxn(request)) => self.check_branch(request)?,
                None => {}
            }
        }
        Ok(())
    }

    /// Only revision 0 skips the checks. A negative revision also reads the current state, but inside a transaction
    /// etcd first compares it with the compacted revision, so it can fail with `Compacted`.
    fn check_range(&self, request: &pb::RangeRequest) -> Result<(), Error> {
        // Only validates the options.
        query(request)?;

        if request.revision == 0 {
            Ok(())
        } else if request.revision > self.at.revision.0 {
            Err(Error::FutureRev)
        } else if request.revision < self.at.compacted.0 {
            Err(Error::Compacted)
        } else {
            Ok(())
        }
    }

    fn check_put(&mut self, request: &'a pb::PutRequest) -> Result<(), Error> {
        command::check_put(self.read, request)?;
        self.puts.push(request);
        if request.ignore_value || request.ignore_lease {
            // An earlier delete in this txn may remove the key. etcd misses this and crashes on every member.
            for delete in self.pending_deletes.drain(..) {
                self.deleted.insert_open_range(&delete.key, &delete.range_end);
            }
            if self.deleted.contains(&request.key) {
                return Err(Error::KeyNotFound);
            }
        }
        Ok(())
    }
}
