//! Decides which backups and increments to delete.
//!
//! An *increment* holds a run of Raft log entries, and consecutive increments form a *chain*. A chain can be
//! restored only on top of a full backup, its *base*, whose manifest *names* the chain. A *schedule* is the process
//! that keeps storing increments and full backups. A chain is *live* if a schedule may still be extending it.
//!
//! The rules apply to each *history* (the backups of one Raft log) separately. `History::bases` lists all its undamaged
//! backups, with or without a chain. The newest backup that names a live chain always stays
//! ([`KeepReason::ChainBase`]).
//!
//! A damaged backup may become readable again. Only its time and revision are known, from its name, so it may belong to
//! any history and name any chain. It protects the increments that the rules would keep for it in any of those cases.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, TimeDelta, Utc};

use super::{
    Increment, Inventory, Manifest,
    inventory::{Base, History},
    name::Name,
};

/// An unfinished upload, or a chain that no kept backup names, is abandoned once it has not changed for this long.
pub(super) const ABANDONED_AFTER: TimeDelta = TimeDelta::days(1);
/// A chain that was extended this recently may still catch up with a newer full backup.
const CHAIN_ACTIVE: TimeDelta = TimeDelta::hours(1);
/// A generous limit on the time between the start of a snapshot and the time in its name.
const NAMING_DELAY: TimeDelta = TimeDelta::hours(1);

/// For each chain, identified by its last increment, the lowest Raft index that must stay.
type FirstNeeded = BTreeMap<Increment, u64>;
/// In [`FirstNeeded`], keeps the whole chain.
const KEEP_ALL: u64 = 0;
/// In [`FirstNeeded`], lets the whole chain be deleted.
const KEEP_NONE: u64 = u64::MAX;

/// A backup is kept if either rule keeps it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// The number of backups to keep of each history.
    pub last: usize,
    /// Backups younger than this are kept.
    pub days: u32,
}

/// The histories that the rules apply to.
#[derive(Clone, Copy, Debug)]
pub enum Scope<'s> {
    All,
    /// The only history that is still being written, if there is one.
    Current,
    Cluster(&'s str),
    /// The history that contains the backup with this name.
    HistoryOf(&'s str),
}

impl Scope<'_> {
    pub(super) fn includes(self, inventory: &Inventory, history: &History) -> bool {
        match self {
            Self::All => true,
            Self::Current => inventory.current().is_some_and(|current| std::ptr::eq(current, history)),
            Self::Cluster(id) => history.newest().cluster == id,
            Self::HistoryOf(name) => history.bases.iter().any(|base| base.backup.name == name),
        }
    }
}

/// Why a backup is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeepReason {
    Newest,
    ChainBase,
    Last,
    Recent,
    /// The first backup after the cluster went back to an earlier state. Without it, the later backups could seem to
    /// continue the earlier history.
    Boundary,
    /// A later, damaged backup has a lower revision, so it may be such a boundary.
    BeforeDamagedBoundary,
    OutOfScope,
    Damaged,
}

impl KeepReason {
    pub fn text(self) -> &'static str {
        match self {
            Self::Newest => "the newest good one of its history",
            Self::ChainBase => "the latest increments need it",
            Self::Last => "within --keep-last",
            Self::Recent => "within --keep-days",
            Self::Boundary => "it marks where the cluster went back to an earlier state",
            Self::BeforeDamagedBoundary => "a later, damaged backup may mark where the cluster went back",
            Self::OutOfScope => "its cluster is not selected",
            Self::Damaged => "damaged; inspect it and delete it manually",
        }
    }
}

/// The outcome for each object, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    pub keep: Vec<(Name, KeepReason)>,
    pub delete: Vec<Name>,
    /// Abandoned uploads.
    pub unfinished: Vec<Name>,
    /// Increments that no kept backup needs.
    pub increments: Vec<Increment>,
    /// The chain and Raft index from which each backup in `delete` needs increments, in case its deletion is refused.
    pub(super) chain_positions: BTreeMap<Name, (String, u64)>,
}

/// Decides from names and manifests alone. A backup dated in the future counts as young.
///
/// It first chooses the backups to keep. Then it shortens each chain of increments from the front:
///
/// - If kept backups name the chain, the increments that end before the oldest of those backups are deleted.
/// - If no kept backup names it, the whole chain is deleted once it has not grown for a day.
/// - A chain of a history outside `scope` stays whole.
/// - While any backup is damaged, so does a chain that no undamaged backup names.
pub fn plan(inventory: &Inventory, rules: Rules, scope: Scope<'_>, now: DateTime<Utc>) -> Plan {
    let mut plan = Plan::default();
    let mut first_needed_by_chain = FirstNeeded::new();
    let damaged: Vec<_> = inventory.catalog.damaged().map(|(name, _)| name.time_and_revision()).collect();
    for history in &inventory.histories {
        let is_in_scope = scope.includes(inventory, history);
        let mut seen_chains = BTreeSet::new();
        for (newer_backups, base @ Base { backup, chain_end }) in history.bases.iter().rev().enumerate() {
            let is_newest_of_chain = seen_chains.insert(&backup.chain);
            let is_chain_base = is_newest_of_chain && chain_end.is_some_and(|end| is_live(end, history, now));
            let candidate = Candidate { backup, newer_backups, is_chain_base };
            let reason =
                if is_in_scope { candidate.keep_reason(history, rules, now) } else { Some(KeepReason::OutOfScope) };
            let reason =
                reason.or_else(|| may_precede_rollback(base, &damaged).then_some(KeepReason::BeforeDamagedBoundary));
            let Some(reason) = reason else {
                plan.delete.push(backup.parsed_name());
                if let Some(chain) = &backup.chain {
                    plan.chain_positions.insert(backup.parsed_name(), (chain.clone(), backup.index));
                }
                continue;
            };

            plan.keep.push((backup.parsed_name(), reason));
            if let Some(end) = chain_end {
                // Each older backup of the chain overwrites this entry, so the oldest kept one decides. The index is
                // capped, because a schedule resumes from the last increment and needs it to stay.
                let first_needed = if is_in_scope { backup.index.min(end.last) } else { KEEP_ALL };
                first_needed_by_chain.insert(*end, first_needed);
            }
        }
    }

    plan.keep.extend(inventory.catalog.damaged().map(|(name, _)| (name.clone(), KeepReason::Damaged)));
    let first_needed_by_damaged = needed_by_damaged(inventory, &damaged, rules, now);
    plan.increments = unneeded_increments(inventory, &first_needed_by_chain, &first_needed_by_damaged, now);

    plan.keep.sort_by(|a, b| a.0.cmp(&b.0));
    plan.delete.sort();
    let abandoned = inventory.catalog.unfinished.iter().filter(|(_, changed)| now - changed >= ABANDONED_AFTER);
    plan.unfinished = abandoned.map(|(name, _)| name.clone()).collect();
    plan
}

/// Whether one of the `damaged` backups was taken after `base` had ended, but has a lower revision.
fn may_precede_rollback(base: &Base, damaged: &[(DateTime<Utc>, i64)]) -> bool {
    let end = base.end();
    damaged.iter().any(|&(time, revision)| time > end.time && revision < end.revision)
}

/// Returns the increments to keep for the `damaged` backups, whose times and revisions are given oldest first.
fn needed_by_damaged(
    inventory: &Inventory,
    damaged: &[(DateTime<Utc>, i64)],
    rules: Rules,
    now: DateTime<Utc>,
) -> FirstNeeded {
    if damaged.is_empty() {
        return FirstNeeded::new();
    }

    // A chain that no history names may hold the latest state of a history whose backups are all damaged.
    let mut needed: FirstNeeded = inventory.chains.ends().map(|end| (end, KEEP_ALL)).collect();
    for history in &inventory.histories {
        let last_counted = history.bases.iter().rev().nth(rules.last.saturating_sub(1));
        let oldest_kept = damaged.iter().map(|&(time, _)| time).find(|&time| {
            let is_among_last = last_counted.is_none_or(|base| time >= base.backup.created);
            is_among_last || now - time < TimeDelta::days(rules.days.into())
        });
        for base in &history.bases {
            let Some(end) = base.chain_end else { continue };
            let chain = inventory.chains.of(&base.backup);
            needed.insert(end, oldest_kept.map_or(KEEP_NONE, |time| index_before(chain, time - NAMING_DELAY)));
        }
    }
    needed
}

/// Returns an index that the cluster had reached before `time`, as far as `chain` shows.
fn index_before(chain: &[Increment], time: DateTime<Utc>) -> u64 {
    let earlier = &chain[..chain.partition_point(|increment| increment.time < time)];
    // The parts of a backlog repeat the time of the increment before them, although their entries are later.
    earlier.chunk_by(|a, b| a.time == b.time).next_back().map_or(KEEP_ALL, |same_time| same_time[0].last)
}

/// Whether a schedule may still be extending the chain whose last increment is `end`.
fn is_live(end: Increment, history: &History, now: DateTime<Utc>) -> bool {
    // An idle cluster produces no increments, so a chain that is up to date may be live however old it is.
    let is_up_to_date = end.last >= history.newest().index;
    is_up_to_date || now - end.time < CHAIN_ACTIVE
}

/// An undamaged backup, and its place in its history.
struct Candidate<'b> {
    backup: &'b Manifest,
    newer_backups: usize,
    /// Whether it is the newest backup that names a live chain.
    is_chain_base: bool,
}

impl Candidate<'_> {
    /// Returns the first reason to keep the backup, or `None` if it can be deleted.
    fn keep_reason(&self, history: &History, rules: Rules, now: DateTime<Utc>) -> Option<KeepReason> {
        if self.newer_backups == 0 {
            Some(KeepReason::Newest)
        } else if self.is_chain_base {
            Some(KeepReason::ChainBase)
        } else if self.newer_backups < rules.last {
            Some(KeepReason::Last)
        } else if now - self.backup.created < TimeDelta::days(rules.days.into()) {
            Some(KeepReason::Recent)
        } else if history.boundary.as_ref() == Some(&self.backup.name) {
            Some(KeepReason::Boundary)
        } else {
            None
        }
    }
}

/// Returns the increments at the front of each chain that no kept backup needs.
fn unneeded_increments(
    inventory: &Inventory,
    first_needed_by_chain: &FirstNeeded,
    first_needed_by_damaged: &FirstNeeded,
    now: DateTime<Utc>,
) -> Vec<Increment> {
    let mut unneeded: Vec<Increment> = Vec::new();
    for (chain, end) in inventory.chains.all().zip(inventory.chains.ends()) {
        // A recent chain without a backup stays, because a chain starts before its first backup is stored.
        let without_backup = if now - end.time >= ABANDONED_AFTER { KEEP_NONE } else { KEEP_ALL };
        let first_needed = first_needed_by_chain.get(&end).copied().unwrap_or(without_backup);
        let first_needed = first_needed.min(first_needed_by_damaged.get(&end).copied().unwrap_or(KEEP_NONE));
        unneeded.extend(chain.iter().take_while(|increment| increment.last < first_needed));
    }
    unneeded
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use std::{fs::File, time::SystemTime};

    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;
    use crate::{
        BackupError, Catalog, Chains, Location, catalog::Entry, chain::INCREMENTS_DIR, manifest::sample, sweep,
    };

    const NOW: i64 = 1_795_304_760;
    const DAY: i64 = 86_400;

    fn plan(catalog: &Catalog, rules: Rules, now: DateTime<Utc>) -> Plan {
        super::plan(&Inventory::new(catalog.clone(), Chains::new(Vec::new())), rules, Scope::All, now)
    }

    fn time(seconds: i64) -> DateTime<Utc> {
        DateTime::from_timestamp(seconds, 0).unwrap()
    }

    /// Builds a catalog from (cluster, age in seconds, is valid), in any order.
    fn make_catalog(backups: &[(u8, i64, bool)]) -> Catalog {
        let mut catalog = Catalog::default();
        for (number, (cluster, age, good)) in backups.iter().enumerate() {
            let created = time(NOW - age);
            let name = Name::new(created, 5, number as u64);
            let mut manifest = sample().1;
            manifest.revision = 5;
            (manifest.name, manifest.cluster, manifest.created) = (name.to_string(), cluster.to_string(), created);
            let state = if *good { Ok(manifest) } else { Err(crate::catalog::Defect::MissingSnapshot) };
            catalog.backups.push(Entry { name, state, index: None });
        }
        catalog.backups.sort_by(|a, b| a.name.cmp(&b.name));
        catalog
    }

    fn clusters_and_ages(names: &[Name], backups: &[(u8, i64, bool)]) -> Vec<(u8, i64)> {
        // `make_catalog` put the backup's position in `backups` at the end of its name, in hexadecimal.
        const POSITION_OFFSET: usize = 46;
        let number = |name: &Name| usize::from_str_radix(&name.to_string()[POSITION_OFFSET..], 16).unwrap();
        names.iter().map(|name| (backups[number(name)].0, backups[number(name)].1)).collect()
    }

    #[test]
    fn a_backup_stays_if_either_rule_keeps_it() {
        let backups: Vec<_> = (0..6).map(|day| (1, day * DAY, true)).collect();
        let plan = |last, days| {
            let plan = plan(&make_catalog(&backups), Rules { last, days }, time(NOW));
            clusters_and_ages(&plan.delete, &backups).into_iter().map(|(_, age)| age / DAY).collect::<Vec<_>>()
        };
        assert_eq!(plan(2, 0), [5, 4, 3, 2]);
        assert_eq!(plan(2, 4), [5, 4]);
        assert_eq!(plan(5, 1), [5]);
        assert_eq!(plan(0, 0), [5, 4, 3, 2, 1], "the newest stays whatever the rules say");
    }

    #[test]
    fn damaged_backups_are_neither_counted_nor_deleted() {
        let backups = [(1, 0, false), (1, DAY, false), (1, 2 * DAY, true), (1, 3 * DAY, true), (1, 4 * DAY, false)];
        let plan = plan(&make_catalog(&backups), Rules { last: 1, days: 0 }, time(NOW));
        assert_eq!(clusters_and_ages(&plan.delete, &backups), [(1, 3 * DAY)]);
        assert_eq!(plan.keep.iter().filter(|(_, reason)| *reason == KeepReason::Damaged).count(), 3);
    }

    #[test]
    fn unfinished_uploads_are_deleted_after_a_day() {
        let names: Vec<_> = (0..3).map(|number| Name::new(time(NOW), 5, number)).collect();
        let changed = [time(NOW), time(NOW - DAY + 1), time(NOW - DAY)];
        let catalog = Catalog { unfinished: names.iter().cloned().zip(changed).collect(), ..Catalog::default() };
        assert_eq!(plan(&catalog, Rules::default(), time(NOW)).unfinished, names[2..]);
    }

    #[tokio::test]
    async fn abandoned_temporary_files_of_increments_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let increments = dir.path().join(INCREMENTS_DIR);
        std::fs::create_dir(&increments).unwrap();
        let create = |name: &str, modified: SystemTime| {
            let path = increments.join(name);
            File::create(&path).unwrap().set_modified(modified).unwrap();
            path
        };
        let name = format!("{:016x}-{:020}-1000-5-{:016x}.increment", 1, 2, 3);
        let complete = create(&name, SystemTime::UNIX_EPOCH);
        let abandoned = create(&format!("{name}#1"), SystemTime::UNIX_EPOCH);
        let in_progress = create(&format!("{name}#2"), SystemTime::now());
        let foreign = create("notes#1", SystemTime::UNIX_EPOCH);

        let location = Location::open(dir.path().to_str().unwrap(), &crate::Access::default()).unwrap();
        sweep(&location, &Plan::default(), |_| Ok::<_, BackupError>(())).await.unwrap();

        assert!(!abandoned.exists());
        assert!(complete.exists() && in_progress.exists() && foreign.exists());
    }

    #[test]
    fn the_last_good_backup_of_a_cluster_is_always_kept() {
        for seed in 0..3_000 {
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let backups: Vec<(u8, i64, bool)> = (0..rng.random_range(0..30))
                .map(|_| (rng.random_range(0..3), rng.random_range(-DAY..20 * DAY), rng.random_bool(0.7)))
                .collect();
            let rules = Rules { last: rng.random_range(0..8), days: rng.random_range(0..15) };
            let catalog = make_catalog(&backups);
            let plan = plan(&catalog, rules, time(NOW));
            assert_eq!(plan.keep.len() + plan.delete.len(), backups.len(), "seed {seed}");
            // Reference model: delete each cluster's valid backups that exceed both limits.
            let mut expected = Vec::new();
            for cluster in 0..3 {
                let mut good: Vec<_> = backups.iter().filter(|(of, _, good)| *of == cluster && *good).collect();
                good.sort_by_key(|(_, age, _)| *age);
                for (_, age, _) in good.into_iter().skip(rules.last.max(1)) {
                    if *age >= i64::from(rules.days) * DAY {
                        expected.push((cluster, *age));
                    }
                }
            }
            let mut deleted = clusters_and_ages(&plan.delete, &backups);
            expected.sort_unstable();
            deleted.sort_unstable();
            assert_eq!(deleted, expected, "seed {seed}");
        }
    }
}
