//! Attributes each revision to a request.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    Call, LEASED, Op, Outcome, Time,
    committed::{After, CommittedHistory, must},
};

/// The request that made each revision after `base`, as far as it is known.
#[derive(Debug)]
pub(super) struct Authors {
    base: i64,
    of: Vec<Option<usize>>,
}

pub(super) fn index_of(base: i64, revision: i64) -> Option<usize> {
    usize::try_from(revision - base - 1).ok()
}

impl Authors {
    pub(super) fn new(committed: &CommittedHistory) -> Self {
        Self { base: committed.base, of: vec![None; index_of(committed.base, committed.last() + 1).unwrap_or(0)] }
    }

    /// Request `n` made this revision.
    pub(super) fn claim(&mut self, revision: i64, n: usize) -> Result<(), String> {
        let slot = index_of(self.base, revision).and_then(|index| self.of.get_mut(index));
        let slot = slot.ok_or_else(|| format!("revision {revision} does not exist"))?;
        match slot.replace(n) {
            None => Ok(()),
            Some(other) => Err(format!("revision {revision} was made by request {other} and by request {n}")),
        }
    }

    /// Matches unclaimed revisions to deletes with unknown outcome, which have no unique value to identify them. Each
    /// delete may explain one revision that was not observed before its call. A delete early enough for one revision is
    /// early enough for all later ones, so greedy matching suffices.
    ///
    /// Only lease expiry can delete several keys in an unclaimed revision.
    pub(super) fn attribute_lost_deletes(&mut self, ops: &[Op], committed: &CommittedHistory) -> Result<(), String> {
        let seen = first_seen(ops, self.base, self.of.len());
        let mut lost: BTreeMap<&Bytes, Vec<(Time, usize)>> = BTreeMap::new();
        for (n, op) in ops.iter().enumerate() {
            if let (Call::Delete { key }, Outcome::Unknown) = (&op.call, &op.outcome) {
                lost.entry(key).or_default().push((op.called, n));
            }
        }
        // Sort descending, so that the earliest is popped first.
        lost.values_mut().for_each(|calls| calls.sort_unstable_by(|a, b| b.cmp(a)));
        for (index, revision) in (0..self.of.len()).zip(self.base + 1..) {
            if self.of[index].is_some() {
                continue;
            }
            let changes = committed.changes(revision);
            let deletes = changes.iter().all(|(_, after)| after.is_none());
            must(deletes && (changes.len() == 1 || changes.iter().all(is_leased)), || {
                format!("no request explains revision {revision}: {changes:?}")
            })?;
            for (key, _) in changes {
                let candidate = lost.get_mut(key).and_then(|calls| calls.pop_if(|(called, _)| *called <= seen[index]));
                let Some((_, n)) = candidate else {
                    return Err(format!("no request can have made revision {revision}, a delete of {key:?}"));
                };
                self.of[index] = Some(n);
            }
        }
        Ok(())
    }

    /// Returns the request for each revision, checking that none is missing or repeated.
    pub(super) fn finish(self, committed: &CommittedHistory) -> Result<Vec<usize>, String> {
        let authors: Option<Vec<_>> = self.of.into_iter().collect();
        let authors = authors.ok_or_else(|| format!("a revision up to {} has no author", committed.last()))?;
        let mut sorted = authors.clone();
        sorted.sort_unstable();
        let twice = sorted.windows(2).find(|pair| pair[0] == pair[1]);
        must(twice.is_none(), || format!("request {twice:?} made two revisions"))?;
        Ok(authors)
    }
}

fn is_leased((key, _): &After) -> bool {
    key.starts_with(LEASED.as_bytes())
}

/// Returns, per revision, when the first response at or above it arrived.
fn first_seen(ops: &[Op], base: i64, revisions: usize) -> Vec<Time> {
    let mut seen = vec![Time::MAX; revisions];
    for op in ops {
        if let Outcome::Done { returned, revision, .. } = op.outcome
            && let Some(seen) = index_of(base, revision).and_then(|index| seen.get_mut(index))
        {
            *seen = returned.min(*seen);
        }
    }
    let mut earliest = Time::MAX;
    for seen in seen.iter_mut().rev() {
        earliest = earliest.min(*seen);
        *seen = earliest;
    }
    seen
}
