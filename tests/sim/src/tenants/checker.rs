//! Checks the recipe clients' beliefs and results against the log.
//!
//! - T1: no two clients believe that they own a job or shard at once, and it is never granted twice with one token.
//! - T2: a shard's fenced writes never come from an earlier owner.
//! - T3: every enqueued job completes, its result is written once, and a queue never exceeds its limit.
//! - T4: a partition's records are handled in order without gaps. The offset never decreases or passes the handled
//!   records.
//! - T5: a transaction commits at all participants or none, as reported to its caller. A saga completes its steps in
//!   order, or undoes them in reverse order.
//! - T6: no scheduled time is delivered twice.
//! - T7: every STM attempt sees the same sum.
//! - T8: a worker is told of each shard whose work was cancelled. Once the pauses end, all shards are served and the
//!   schedule runs.
//! - T9: a limiter grants no more than its highest rate and its bursts allow. After a raise, it grants permits again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
};

use bytes::Bytes;
use conclave_client::commit::Stage;
use conclave_state::mvcc::{Change, Kind};

use super::KEYS;
use crate::Counts;

pub(super) const MAX_JOBS: u32 = 6;
pub(super) const SHARDS: u32 = 5;

pub(super) trait Held: Send + Sync {
    fn is_believed_held(&self) -> bool;
}

#[derive(Default)]
pub(super) struct RecipeChecker {
    /// Whether clients still generate work.
    pub(super) is_busy: bool,
    pub(super) counts: Counts,
    pub(super) changes: Vec<(i64, Bytes)>,
    /// The current keys, without the [`KEYS`] prefix.
    store: BTreeMap<String, Bytes>,
    tokens: BTreeSet<(String, i64)>,
    holders: Vec<(String, Weak<dyn Held>)>,
    pub(super) jobs: Vec<u64>,
    /// By partition and offset.
    pub(super) appended: Vec<(usize, usize, Bytes)>,
    handled: [Vec<Bytes>; 4],
    pub(super) stages: BTreeMap<String, [Stage; 2]>,
    pub(super) outcomes: Vec<(String, Stage)>,
    pub(super) times: BTreeSet<i64>,
    /// The shards whose work has run since the pauses ended.
    pub(super) resumed_shards: BTreeSet<u32>,
    pub(super) has_schedule_resumed: bool,
    pub(super) permits_granted: u64,
    /// The sum of the bursts that were declared.
    pub(super) burst_permits: u64,
    pub(super) has_limiter_resumed: bool,
}

pub(super) fn number(value: Option<&Bytes>) -> i64 {
    value.map_or(0, |value| String::from_utf8_lossy(value).parse().expect("a number"))
}

impl RecipeChecker {
    fn count(&self, prefix: &str) -> usize {
        self.store.range(prefix.to_owned()..).take_while(|(key, _)| key.starts_with(prefix)).count()
    }

    pub(super) fn apply(&mut self, Change { kind, kv, .. }: &Change) {
        self.changes.push((kv.mod_revision, kv.key.clone()));
        let key = String::from_utf8_lossy(&kv.key[KEYS.len()..]).into_owned();
        if *kind != Kind::Put {
            return drop(self.store.remove(&key));
        }
        let before = self.store.insert(key.clone(), kv.value.clone());
        let rises = || number(before.as_ref()) <= number(Some(&kv.value));
        match key.rsplit_once('/').unwrap_or_default() {
            ("fenced", shard) => assert!(rises(), "T2 is broken: an earlier owner wrote to shard {shard}"),
            ("result", job) => assert!(before.is_none(), "T3 is broken: job {job} has two results"),
            ("queue/job", _) => assert!(self.count("queue/job/") <= MAX_JOBS as usize, "T3 is broken: too many jobs"),
            ("topic/offset/all", partition) => {
                let handled = self.handled[partition.parse::<usize>().expect("a number")].len() as i64;
                assert!(rises() && number(Some(&kv.value)) <= handled, "T4 is broken: {before:?}, then {kv:?}");
            }
            _ => {}
        }
    }

    pub(super) fn gains(&mut self, description: String, token: i64, held: &Arc<impl Held + 'static>) {
        assert!(
            self.tokens.insert((description.clone(), token)),
            "T1 is broken: {description} was given twice under {token}"
        );
        self.holders.push((description, Arc::downgrade(held) as _));
        self.check_holders();
    }

    pub(super) fn check_holders(&mut self) {
        self.holders.retain(|(_, held)| held.strong_count() > 0);
        let mut believed = BTreeSet::new();
        for (description, _) in
            self.holders.iter().filter(|(_, held)| held.upgrade().is_some_and(|held| held.is_believed_held()))
        {
            assert!(believed.insert(description), "T1 is broken: two have {description}");
        }
    }

    pub(super) fn handles(&mut self, partition: usize, offset: usize, value: &Bytes) {
        let handled = &mut self.handled[partition];
        if offset == handled.len() {
            handled.push(value.clone());
        } else {
            self.counts.records_repeated += 1;
        }
        assert_eq!(handled.get(offset), Some(value), "T4 is broken at {offset} of partition {partition}");
    }

    pub(super) fn is_settled(&self) -> bool {
        self.store.is_empty()
            || self.count("queue/job/") + self.count("commit/open/") + self.count("saga/open/") == 0
                && self.count("topic/record/") == self.handled.iter().map(Vec::len).sum::<usize>()
                && self.resumed_shards.len() == SHARDS as usize
                && self.has_schedule_resumed
                && self.has_limiter_resumed
    }

    pub(super) fn check_end(&self) {
        for job in &self.jobs {
            assert!(self.store.contains_key(&format!("result/{job}")), "T3 is broken: job {job} is lost");
        }
        for (partition, offset, value) in &self.appended {
            assert_eq!(self.handled[*partition].get(*offset), Some(value), "T4 is broken: a record is lost");
        }
        for (id, [first, second]) in &self.stages {
            assert!(first == second && first.is_final(), "T5 is broken: {id} is {first:?} and {second:?}");
        }
        for (id, reported) in &self.outcomes {
            let found = self.stages.iter().find(|(whole, _)| whole.contains(id));
            assert_eq!(found.map(|(_, stages)| stages[0]), Some(*reported), "T5 is broken: {id}");
        }
    }
}
