//! Estimates how long a command will take to apply.
//!
//! All writes share one apply thread, so a client that sends many expensive commands could delay every other client.
//! Expensive commands therefore wait in a queue in which clients take *turns* (`raft::turns`). `Handle` calls
//! [`demand`] for each proposal, to tell that queue the client and the cost.
//!
//! A request does not show how many keys its ranges or its lease hold, so they are counted in the store. Counting gives
//! up once it has used [`COUNTING_BUDGET_US`]. All times here are computed from the constants below, not measured.
//!
//! The apply stage calls [`weight`], a cruder estimate that reads nothing, to divide a batch's time among its entries.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    ops::ControlFlow,
};

use conclave_replica::raft::turns::{Cost, Demand};
use conclave_state::{
    lease,
    mvcc::{self, Published},
    state::Committed,
};
use conclave_storage::{
    engine::{Family, Read, View},
    types::LeaseId,
};
use conclave_wire::{
    conclave::raft::v1::{ZkCommand, command::Kind, zk_command::Action},
    etcdserverpb::{self as pb, request_op::Request},
};

/// Writing or deleting one key.
const WRITE_US: u64 = 10;
/// Finding one key, or the start of a range.
const LOOKUP_US: u64 = 4;
/// Reading the next key of a range.
const STEP_US: u64 = 1;
const BYTES_PER_US: usize = 1_024;
/// The time that counting may take for one command. It runs on the thread that serves the client.
const COUNTING_BUDGET_US: u64 = 256;
/// The [`weight`] of an unknown number of keys.
const SCAN_WEIGHT: u32 = 256;

/// Returns the demand of a command whose entry has `bytes`, or `None` if it never has to wait.
///
/// A *demand* names the client whose turn the command waits for, and gives the cost. That is a time if all keys could
/// be counted.
pub(super) fn demand(command: &Kind, bytes: usize, published: &Published) -> Option<Demand> {
    let mut estimator = Estimator { published, counting_budget_us: Some(COUNTING_BUDGET_US) };
    // Only a ZooKeeper command has an `order`: its session, and its position among that session's writes.
    let (work_us, order) = match command {
        Kind::DeleteRange(delete) => (estimator.delete(delete), None),
        Kind::Txn(txn) | Kind::EssentialTxn(txn) => (estimator.txn(txn), None),
        Kind::LeaseRevoke(revoke) => (estimator.revoke(LeaseId(revoke.id)), None),
        Kind::Zookeeper(ZkCommand { action: Some(Action::Write(write)), .. }) => {
            (write.ops.len() as u64 * WRITE_US, write.order)
        }
        Kind::Zookeeper(ZkCommand { action: Some(Action::Close(order)), .. }) => (WRITE_US, Some(*order)),
        _ => (WRITE_US, None),
    };
    let cost = match estimator.counting_budget_us {
        Some(_) => Cost::Micros(work_us + (bytes / BYTES_PER_US) as u64),
        None => Cost::Scan,
    };

    // Even a cheap ZooKeeper write has a demand, because it must not pass a waiting write of its session.
    match order {
        Some(order) => Some(Demand { client: order.session.cast_unsigned(), cost, is_ordered: true }),
        None => (!cost.is_trivial()).then(|| Demand { client: connection_id(), cost, is_ordered: false }),
    }
}

/// Returns an entry's weight when the time of its batch is divided up. Timing each entry would slow apply down.
pub(crate) fn weight(committed: &Committed) -> u32 {
    match committed.entry.as_ref().and_then(|entry| entry.command.as_ref()?.kind.as_ref()) {
        Some(Kind::DeleteRange(delete)) => range_weight(&delete.range_end),
        Some(Kind::Txn(txn) | Kind::EssentialTxn(txn)) => txn_weight(txn),
        Some(Kind::LeaseRevoke(_) | Kind::LeaseExpire(_)) => SCAN_WEIGHT,
        Some(Kind::Zookeeper(ZkCommand { action: Some(Action::Write(write)), .. })) => write.ops.len() as u32,
        _ => 1,
    }
}

fn txn_weight(txn: &pb::TxnRequest) -> u32 {
    let compares = txn.compare.iter().map(|compare| range_weight(&compare.range_end));
    let operations = txn.success.iter().chain(&txn.failure).map(|op| match &op.request {
        Some(Request::RequestRange(range)) => range_weight(&range.range_end),
        Some(Request::RequestDeleteRange(delete)) => range_weight(&delete.range_end),
        Some(Request::RequestTxn(txn)) => txn_weight(txn),
        Some(Request::RequestPut(_)) | None => 1,
    });
    compares.chain(operations).fold(0, u32::saturating_add)
}

fn range_weight(range_end: &[u8]) -> u32 {
    if range_end.is_empty() { 1 } else { SCAN_WEIGHT }
}

/// Identifies the client's connection by the current task. The server runs all calls of a connection in one task,
/// whatever its protocol.
fn connection_id() -> u64 {
    let mut hasher = DefaultHasher::new();
    tokio::task::try_id().hash(&mut hasher);
    hasher.finish()
}

/// Walks the operations of one command. Each method returns the estimated microseconds to apply its argument.
struct Estimator<'a> {
    published: &'a Published,
    /// The time left for counting, or `None` once that has given up. From then on the methods return too little, and
    /// `demand` ignores their sum.
    counting_budget_us: Option<u64>,
}

impl Estimator<'_> {
    /// Validation bounds the recursion.
    fn txn(&mut self, txn: &pb::TxnRequest) -> u64 {
        let compares: u64 =
            txn.compare.iter().map(|compare| self.range(&compare.key, &compare.range_end, STEP_US)).sum();
        let mut branch = |ops: &[pb::RequestOp]| ops.iter().map(|op| self.operation(op)).sum::<u64>();
        compares + branch(&txn.success).max(branch(&txn.failure))
    }

    fn operation(&mut self, op: &pb::RequestOp) -> u64 {
        match &op.request {
            Some(Request::RequestRange(range)) => self.read(range),
            Some(Request::RequestDeleteRange(delete)) => self.delete(delete),
            Some(Request::RequestTxn(txn)) => self.txn(txn),
            Some(Request::RequestPut(_)) | None => WRITE_US,
        }
    }

    fn read(&mut self, range: &pb::RangeRequest) -> u64 {
        // The current keys say nothing about a past revision.
        if !range.range_end.is_empty() && range.revision > 0 {
            self.counting_budget_us = None;
        }
        self.range(&range.key, &range.range_end, STEP_US)
    }

    fn delete(&mut self, delete: &pb::DeleteRangeRequest) -> u64 {
        self.range(&delete.key, &delete.range_end, WRITE_US)
    }

    fn range(&mut self, from: &[u8], range_end: &[u8], per_key_us: u64) -> u64 {
        let to = match range_end {
            // In etcd's API, this range has no upper end.
            [0] => None,
            // A single key, or an empty range.
            end if end <= from => return per_key_us.max(LOOKUP_US),
            end => Some(end),
        };

        self.count(per_key_us, |view, visit| {
            let mut cursor = view.scan(Family::Cur, from, to);
            while cursor.valid() {
                visit(mvcc::value_len(cursor.value()))?;
                cursor.next();
            }
            ControlFlow::Continue(())
        })
    }

    fn revoke(&mut self, id: LeaseId) -> u64 {
        WRITE_US + self.count(WRITE_US, |view, visit| lease::visit_keys(view, id, &mut |key: &[u8]| visit(key.len())))
    }

    /// Returns the cost of the records that `walk` visits, as far as there is time to count them.
    fn count(&mut self, per_key_us: u64, walk: impl FnOnce(&View, &mut Visitor<'_>) -> ControlFlow<()>) -> u64 {
        let Some(available_us) = self.counting_budget_us else { return 0 };
        let mut spent_us = LOOKUP_US;
        let mut keys = 0;
        let mut visit = |bytes: usize| {
            keys += 1;
            spent_us += STEP_US + (bytes / BYTES_PER_US) as u64;
            if spent_us > available_us { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };

        let walked = self.published.load().view.with_bounded_scans(|view| walk(&view, &mut visit));
        // `walked` is `None` if the scan gave up at a long run of deleted keys.
        self.counting_budget_us = if walked.is_some() { available_us.checked_sub(spent_us) } else { None };
        LOOKUP_US + keys * per_key_us
    }
}

/// Takes the size of each record in bytes.
type Visitor<'a> = dyn FnMut(usize) -> ControlFlow<()> + 'a;
