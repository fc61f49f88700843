//! Evaluates the compares of a transaction, which decide the branches that it takes.
//!
//! A transaction may hold thousands of compares over overlapping ranges. They are evaluated together in one pass over the
//! keys, so the cost is the number of compares plus the number of keys, not their product.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    ptr,
};

use bytes::Bytes;
use conclave_storage::{
    engine::Read,
    types::{LeaseId, Revision},
};
use conclave_wire::etcdserverpb::{
    self as pb, Compare,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
};

use crate::mvcc::{self, KeyRange, Position, Query, VersionRef};

/// The most single-key compares that are looked up one by one. For ordinary transactions, that is cheaper than a sweep.
const MAX_LOOKUPS: usize = 128;

/// Stands for a key that was never written.
const ABSENT: VersionRef<'static> =
    VersionRef { key: &[], create: Revision(0), modified: Revision(0), version: 0, lease: LeaseId(0), value: &[] };

/// Returns whether the compares hold, for `txn` and then, depth first, for each transaction nested in a branch that is
/// taken. All compares see the state before `txn`.
///
/// The first [`MAX_LOOKUPS`] compares of single keys are looked up one by one. A compare of a range, or one lookup too
/// many, switches to [`failing_compares`], whose result then answers all remaining compares.
pub(super) fn path(read: &impl Read, at: Position, txn: &pb::TxnRequest) -> Vec<bool> {
    let mut path = Vec::with_capacity(1);
    let mut lookups = 0;
    let mut failed = None;
    follow_branches(txn, &mut path, &mut |compare| {
        if compare.range_end.is_empty() && failed.is_none() && lookups < MAX_LOOKUPS {
            lookups += 1;
            return holds_for_key(read, at, compare);
        }
        // The first compare that gets here evaluates all of them.
        let failed = failed.get_or_insert_with(|| failing_compares(read, at, txn));
        !failed.contains(&ptr::from_ref(compare))
    });
    path
}

fn follow_branches(txn: &pb::TxnRequest, path: &mut Vec<bool>, holds: &mut impl FnMut(&Compare) -> bool) {
    let held = txn.compare.iter().all(&mut *holds);
    path.push(held);
    for op in branch(txn, held) {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            follow_branches(nested, path, holds);
        }
    }
}

pub(super) fn branch(txn: &pb::TxnRequest, held: bool) -> &[pb::RequestOp] {
    if held { &txn.success } else { &txn.failure }
}

fn holds_for_key(read: &impl Read, at: Position, compare: &Compare) -> bool {
    let mut held = holds_for_empty_range(compare);
    let keys_only = needs_only_keys(compare);
    scan(read, at, &Query { keys_only, ..Query::all(KeyRange::One(compare.key.clone())) }, |version| {
        held = satisfies(compare, version);
        true
    });
    held
}

/// Returns whether a `keys_only` query can answer the compare. Such a query omits both values and leases.
fn needs_only_keys(compare: &Compare) -> bool {
    !matches!(target(compare), Some(CompareTarget::Value | CompareTarget::Lease))
}

/// An empty range is like one key that was never written, except that every compare of its value fails.
fn holds_for_empty_range(compare: &Compare) -> bool {
    compare.target != CompareTarget::Value as i32 && satisfies(compare, &ABSENT)
}

/// Visits the keys of a range until `visit` returns false.
fn scan(read: &impl Read, at: Position, query: &Query, mut visit: impl FnMut(&VersionRef<'_>) -> bool) {
    let scanned = mvcc::read_chunk_while(read, at, query, &mut |version| {
        if visit(&version) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    scanned.expect("the current revision is always readable");
}

/// Appends the compares of `txn` and of all transactions nested in either branch.
fn collect_compares<'a>(txn: &'a pb::TxnRequest, compares: &mut Vec<&'a Compare>) {
    compares.extend(&txn.compare);
    for op in txn.success.iter().chain(&txn.failure) {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            collect_compares(nested, compares);
        }
    }
}

/// The compares that fail, in any branch. Their addresses serve only to identify them.
///
/// A compare holds if every key in its range satisfies it. The starts and ends of all ranges cut the key space into
/// segments, and each segment is scanned at most once. For example, with compare A on `a..d` and B on `c..f`, the keys
/// of `a..c` are tested against A, those of `c..d` against both, and those of `d..f` against B.
fn failing_compares(read: &impl Read, at: Position, txn: &pb::TxnRequest) -> BTreeSet<*const Compare> {
    let mut compares = Vec::new();
    collect_compares(txn, &mut compares);

    let mut edges = Vec::with_capacity(2 * compares.len());
    for (id, compare) in compares.iter().enumerate() {
        let end = match KeyRange::parse(&compare.key, &compare.range_end) {
            // Appending a zero byte gives the next possible key.
            KeyRange::One(key) => Some(Bytes::from([&key[..], &[0]].concat())),
            KeyRange::Between { from, to } if from >= to => continue,
            KeyRange::Between { to, .. } => Some(to),
            KeyRange::From(_) => None,
        };
        edges.push(Edge { key: compare.key.clone(), is_start: true, id });
        edges.extend(end.map(|key| Edge { key, is_start: false, id }));
    }
    edges.sort_unstable();

    let keys_only = compares.iter().all(|compare| needs_only_keys(compare));
    let held = compares.iter().map(|compare| holds_for_empty_range(compare)).collect();
    let mut sweep = Sweep { compares: &compares, held, awaiting_first_key: BTreeSet::new(), active: BTreeMap::new() };
    for (position, Edge { key: from, is_start, id }) in edges.iter().enumerate() {
        if *is_start {
            sweep.start(*id);
        } else {
            sweep.end(*id);
        }

        // The same compares cover all keys up to the next edge.
        let range = match edges.get(position + 1) {
            // `to` is the next possible key, so a lookup can replace the scan.
            Some(Edge { key: to, .. }) if to.strip_suffix(&[0]) == Some(&from[..]) => KeyRange::One(from.clone()),
            Some(Edge { key: to, .. }) => KeyRange::Between { from: from.clone(), to: to.clone() },
            None => KeyRange::From(from.clone()),
        };
        if sweep.needs_keys() {
            scan(read, at, &Query { keys_only, ..Query::all(range) }, |version| sweep.visit(version));
        }
    }
    compares.iter().zip(sweep.held).filter(|(_, held)| !held).map(|(compare, _)| ptr::from_ref(*compare)).collect()
}

/// A key at which the range of a compare starts or ends. At the same key, ends sort first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Edge {
    key: Bytes,
    is_start: bool,
    /// The index of the compare in [`Sweep::compares`].
    id: usize,
}

/// One ascending pass over the keys. Compares are identified by their index in `compares`.
struct Sweep<'a> {
    compares: &'a [&'a Compare],
    /// Whether each compare holds so far. It starts as the result for an empty range.
    held: Vec<bool>,
    /// Compares whose range has started and has had no key yet.
    awaiting_first_key: BTreeSet<usize>,
    /// The compares that cover the current key and have not failed, grouped so that a key need not be tested against each.
    ///
    /// A group is a field, and an ordering of that field against the operand that means failure. For example,
    /// "version = 5" is listed with operand 5 under both `(Version, Less)` and `(Version, Greater)`.
    active: BTreeMap<(Option<CompareTarget>, Ordering), ByOperand<'a>>,
}

/// Pairs of an operand and the index of its compare.
type ByOperand<'a> = BTreeSet<(Field<'a>, usize)>;

impl Sweep<'_> {
    fn start(&mut self, id: usize) {
        let compare = self.compares[id];
        self.awaiting_first_key.insert(id);
        for order in failing_orders(compare) {
            self.active.entry((target(compare), *order)).or_default().insert((operand(compare), id));
        }
    }

    fn end(&mut self, id: usize) {
        let compare = self.compares[id];
        self.awaiting_first_key.remove(&id);
        for order in failing_orders(compare) {
            self.active.entry((target(compare), *order)).or_default().remove(&(operand(compare), id));
        }
    }

    fn needs_keys(&self) -> bool {
        !self.awaiting_first_key.is_empty() || self.active.values().any(|compares| !compares.is_empty())
    }

    /// Ends the compares that this key fails. Returns whether further keys matter.
    fn visit(&mut self, version: &VersionRef<'_>) -> bool {
        // These ranges are not empty after all, so their compares hold until a key fails them.
        while let Some(id) = self.awaiting_first_key.pop_first() {
            self.held[id] = true;
        }
        while let Some(id) = self.failed_by(version) {
            self.held[id] = false;
            self.end(id);
        }
        self.needs_keys()
    }

    /// Returns any one active compare that this key fails.
    fn failed_by(&self, version: &VersionRef<'_>) -> Option<usize> {
        self.active.iter().find_map(|((target, order), compares)| {
            let field = field(*target, version);
            // One candidate per group suffices. If the field is less than any operand, it is less than the largest. If
            // it is greater than any, it is greater than the smallest.
            let (operand, id) = match order {
                Ordering::Less => compares.last(),
                Ordering::Equal => compares.range((field, 0)..).next(),
                Ordering::Greater => compares.first(),
            }?;
            (field.cmp(operand) == *order).then_some(*id)
        })
    }
}

/// One side of a compare.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Field<'a> {
    Number(i64),
    Bytes(&'a [u8]),
}

/// As in etcd, a missing operand is zero or empty, an unknown target equals everything, and an unknown result always holds.
fn satisfies(compare: &Compare, version: &VersionRef<'_>) -> bool {
    let order = field(target(compare), version).cmp(&operand(compare));
    !failing_orders(compare).contains(&order)
}

fn target(compare: &Compare) -> Option<CompareTarget> {
    CompareTarget::try_from(compare.target).ok()
}

fn field<'a>(target: Option<CompareTarget>, version: &VersionRef<'a>) -> Field<'a> {
    match target {
        Some(CompareTarget::Version) => Field::Number(version.version),
        Some(CompareTarget::Create) => Field::Number(version.create.0),
        Some(CompareTarget::Mod) => Field::Number(version.modified.0),
        Some(CompareTarget::Lease) => Field::Number(version.lease.0),
        Some(CompareTarget::Value) => Field::Bytes(version.value),
        None => Field::Number(0),
    }
}

fn operand(compare: &Compare) -> Field<'_> {
    match (target(compare), &compare.target_union) {
        (Some(CompareTarget::Version), Some(TargetUnion::Version(number)))
        | (Some(CompareTarget::Create), Some(TargetUnion::CreateRevision(number)))
        | (Some(CompareTarget::Mod), Some(TargetUnion::ModRevision(number)))
        | (Some(CompareTarget::Lease), Some(TargetUnion::Lease(number))) => Field::Number(*number),
        (Some(CompareTarget::Value), Some(TargetUnion::Value(value))) => Field::Bytes(value),
        (target, _) => field(target, &ABSENT),
    }
}

/// The orderings of a key's field against the operand for which the compare fails.
fn failing_orders(compare: &Compare) -> &'static [Ordering] {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => &[Ordering::Less, Ordering::Greater],
        Ok(CompareResult::NotEqual) => &[Ordering::Equal],
        Ok(CompareResult::Greater) => &[Ordering::Less, Ordering::Equal],
        Ok(CompareResult::Less) => &[Ordering::Equal, Ordering::Greater],
        Err(_) => &[],
    }
}
