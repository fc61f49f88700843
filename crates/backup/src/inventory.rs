//! The restorable points of a backup location. `list`, `restore`, `fetch`, `verify`, `prune` and `run` all use this view.
//!
//! - A *history* is the set of backups that come from one Raft log.
//! - A backup's *lineage* lists random fingerprints of the cluster's data directories. A cluster that is bootstrapped
//!   again can have the same ID, but has other fingerprints.
//! - A *chain* is a series of *increments*, objects that hold the log entries written after a full backup. That backup
//!   is a *base* of the chain.
//!
//! A backup that was taken later need not hold later data: clusters can share a location or an ID, a member can lag,
//! and an older backup can reach further through its increments.
//!
//! Backups are therefore grouped into histories, and Raft indexes are compared only within a history. When in doubt a
//! backup starts a new history, which costs storage but never data.
//!
//! A backup continues a history if it has the same cluster ID and lineage, and the cluster has not gone back to an
//! earlier state. For example, successive backups at the indexes 100, 200, 150 and 300 form two histories: 100 and 200,
//! then 150 and 300.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use chrono::{DateTime, TimeDelta, Utc};

use super::{
    BackupError, Catalog, Chains, Defect, Increment, Location, Manifest, Scope, catalog, download::check_access,
    unversioned::Unversioned,
};

/// Allowance for clock skew and request latency between a schedule and a manual backup.
const CLOCK_TOLERANCE: TimeDelta = TimeDelta::minutes(1);

/// After this many snapshots, only those with a history's latest state are checked. Each check takes two requests.
const MAX_ACCESS_CHECKS: usize = 200;

/// Everything that a location holds.
pub struct Inventory {
    pub catalog: Catalog,
    pub chains: Chains,
    /// The most recently written history is last.
    pub histories: Vec<History>,
}

/// Backups of one Raft log: each contains all the writes of those before it.
#[derive(Default)]
pub struct History {
    /// Never empty, and ordered by Raft index.
    pub bases: Vec<Base>,
    /// If this history began because the cluster went back to an earlier state, the name of its first backup (150 in
    /// the module's example). Pruning keeps it, because the later backups could seem to continue the earlier history.
    pub(super) boundary: Option<String>,
    /// Whether its latest point holds znodes or users, whose writes create no revision. Only
    /// [`Inventory::read_for_restore`] looks beyond the manifest.
    pub(super) unversioned: Unversioned,
    /// The fingerprints of data directories in its backups. Backups that share one come from the same bootstrap.
    lineage: BTreeSet<String>,
    /// The position of its latest backup among all backups, ordered by time. It breaks ties between histories.
    position: usize,
}

/// A full backup and the end of its chain.
#[derive(Clone)]
pub struct Base {
    pub backup: Manifest,
    pub chain_end: Option<Increment>,
}

/// A position in a history. Only the index identifies it: writes to znodes, leases and users create no revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Point {
    pub index: u64,
    pub revision: i64,
    pub time: DateTime<Utc>,
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {}, index {} ({:?})", self.revision, self.index, self.time)
    }
}

impl Base {
    /// The latest point that can be restored from this backup.
    pub fn end(&self) -> Point {
        let Manifest { index, revision, created, .. } = self.backup;
        match self.chain_end.filter(|end| end.last > index) {
            Some(end) => Point { index: end.last, revision: end.revision.max(revision), time: end.time.max(created) },
            None => Point { index, revision, time: created },
        }
    }
}

impl History {
    /// The full backup with the most data.
    pub fn newest(&self) -> &Manifest {
        &self.bases.last().expect("a history is never empty").backup
    }

    /// The backup that reaches the latest point, with the fewest increments.
    pub fn furthest(&self) -> &Base {
        // Of equal maxima, `max_by_key` returns the last, which needs the fewest increments.
        self.bases.iter().max_by_key(|base| base.end().index).expect("a history is never empty")
    }

    fn shares_lineage(&self, backup: &Manifest) -> bool {
        backup.lineage.iter().any(|fingerprint| self.lineage.contains(fingerprint))
    }

    /// Whether the cluster ID and the lineage allow `backup` to belong here. A manifest may lack the lineage.
    fn may_include(&self, backup: &Manifest) -> bool {
        let is_lineage_unknown = self.lineage.is_empty() || backup.lineage.is_empty();
        self.newest().cluster == backup.cluster && (is_lineage_unknown || self.shares_lineage(backup))
    }

    /// The time of the first backup, in Unix seconds.
    fn started(&self) -> i64 {
        self.bases.iter().map(|base| base.backup.created.timestamp()).min().expect("a history is never empty")
    }

    /// Whether `backup` shows that the cluster went back to an earlier state. It was taken after all backups of this
    /// history, so it should contain their writes, and those of the increments that were stored before it.
    fn is_rolled_back_in(&self, backup: &Manifest, chains: &Chains) -> bool {
        let newest = self.newest();
        let is_related = self.shares_lineage(backup);
        let shares_chain = backup.chain.is_some() && backup.chain == newest.chain;
        // In two cases, missing writes are no sign of a rollback. A serializable backup may come from a lagging member.
        // And two backups that name the same chain are known to come from one Raft log.
        if is_related && (backup.serializable || shares_chain) {
            return false;
        }

        // Look in the latest chain for a write that is clearly older than the backup, but missing from it.
        // Only a backup with a shared lineage gets the tolerance. For any other, doubt starts a new history.
        let cutoff = backup.created - if is_related { CLOCK_TOLERANCE } else { TimeDelta::zero() };
        let latest_with_chain = self.bases.iter().rfind(|base| base.chain_end.is_some());
        let lacks_increments = latest_with_chain.is_some_and(|base| {
            base.backup.chain != backup.chain
                && time_of_first_missing(chains.of(&base.backup), backup).is_some_and(|time| time < cutoff)
        });

        let is_behind_newest = backup.index < newest.index
            || backup.revision < newest.revision
            || backup.term < newest.term
            || backup.counts.zip(newest.counts).is_some_and(|(now, earlier)| now.zxid < earlier.zxid);
        is_behind_newest || lacks_increments
    }
}

/// Returns the earliest time at which `chain` is known to have held a write that `backup` lacks.
fn time_of_first_missing(chain: &[Increment], backup: &Manifest) -> Option<DateTime<Utc>> {
    let is_included = |increment: &Increment| increment.last <= backup.index && increment.revision <= backup.revision;
    let (included, missing) = chain.split_at(chain.partition_point(is_included));
    // A member may have more new entries than fit in one increment. That increment repeats its predecessor's time,
    // although its writes may be much later. So use the first missing increment that has a new time.
    missing.iter().map(|increment| increment.time).find(|time| included.last().is_none_or(|last| last.time != *time))
}

impl Inventory {
    pub async fn read(location: &Location) -> Result<Self, BackupError> {
        // A chain starts before its first backup, so in this order no listed backup lacks its chain.
        let catalog = catalog(location).await?;
        Ok(Self::new(catalog, Chains::list(location).await?))
    }

    /// Like [`Self::read`], and also checks that the store serves the snapshots with the latest state of each history
    /// in `scope`, and its `keep_last` newest ones. A refused one counts as damaged, so an older backup takes its place.
    ///
    /// Other snapshots are not read. If only they are archived, and not their manifests, they can still be pruned.
    pub async fn read_checked(location: &Location, scope: Scope<'_>, keep_last: usize) -> Result<Self, BackupError> {
        Self::read(location).await?.check(location, scope, keep_last).await
    }

    pub(super) async fn check(
        self,
        location: &Location,
        scope: Scope<'_>,
        keep_last: usize,
    ) -> Result<Self, BackupError> {
        let mut inventory = self;
        let mut checked = BTreeSet::new();
        loop {
            let count = if checked.len() < MAX_ACCESS_CHECKS { keep_last.max(1) } else { 1 };
            let unchecked = inventory
                .histories
                .iter()
                .filter(|history| scope.includes(&inventory, history))
                .flat_map(|history| history.bases.iter().rev().take(count).chain([history.furthest()]))
                .map(|base| base.backup.parsed_name())
                .find(|name| !checked.contains(name));
            let Some(name) = unchecked else { return Ok(inventory) };

            if let Err(error) = check_access(location, &name).await {
                let entry = inventory.catalog.backups.iter_mut().find(|entry| entry.name == name);
                entry.expect("histories are built from the catalog").state = Err(Defect::of_failed_read(error)?);
                inventory = Self::new(inventory.catalog, inventory.chains);
            }
            checked.insert(name);
        }
    }

    pub(super) fn new(catalog: Catalog, chains: Chains) -> Self {
        let mut backups: Vec<_> = catalog.good().cloned().collect();
        backups.sort_by_key(|backup| (backup.created, backup.index));

        // Each backup joins the latest history that it can continue, or starts a new one.
        let mut histories = Vec::<History>::new();
        let mut chain_owners = BTreeMap::new();
        for (position, mut backup) in backups.into_iter().enumerate() {
            let candidate = histories.iter().rposition(|history| history.may_include(&backup));
            let owner = match candidate {
                Some(owner) if !histories[owner].is_rolled_back_in(&backup, &chains) => owner,
                _ => {
                    let is_rollback = candidate.is_some();
                    let boundary = is_rollback.then(|| backup.name.clone());
                    histories.push(History { boundary, ..History::default() });
                    histories.len() - 1
                }
            };

            // A schedule can name its old chain in a backup before it notices that the cluster was replaced.
            // A chain belongs to the first history that names it.
            if let Some(chain) = &backup.chain {
                let first_owner = *chain_owners.entry(chain.clone()).or_insert(owner);
                if first_owner != owner {
                    backup.chain = None;
                }
            }

            let history = &mut histories[owner];
            history.position = position;
            history.lineage.extend(backup.lineage.iter().cloned());
            let slot = history.bases.partition_point(|base| base.backup.index <= backup.index);
            history.bases.insert(slot, Base { chain_end: chains.of(&backup).last().copied(), backup });
        }
        for history in &mut histories {
            history.unversioned = history.furthest().backup.counts.map(Unversioned::of_counts).unwrap_or_default();
        }

        // Manifests record whole seconds, so finer times of increments cannot be compared with them.
        let last_written = |history: &History| history.bases.iter().map(|base| base.end().time.timestamp()).max();
        histories.sort_by_cached_key(|history| (last_written(history), history.started(), history.position));
        Self { catalog, chains, histories }
    }

    /// The history that began after all others had ended, as after a restore. `None` if clusters write here side by side.
    pub fn current(&self) -> Option<&History> {
        let (latest, others) = self.histories.split_last()?;
        let started = latest.started();
        let ended_before = |other: &History| {
            // Times have whole seconds, and indexes of different histories cannot be compared. So if two histories
            // started in the same second, it is unknown which came first.
            other.started() < started && other.bases.iter().all(|base| base.end().time.timestamp() <= started)
        };
        others.iter().all(ended_before).then_some(latest)
    }

    /// All usable backups, history by history.
    pub fn bases(&self) -> impl DoubleEndedIterator<Item = &Base> {
        self.histories.iter().flat_map(|history| &history.bases)
    }

    /// The oldest backup of each chain, if the chain reaches beyond it. Every point from there to [`Base::end`] can be
    /// restored.
    pub fn spans(&self) -> Vec<&Base> {
        let mut seen_chains = BTreeSet::new();
        let mut spans = Vec::new();
        for base in self.bases() {
            let is_oldest_of_chain = seen_chains.insert(&base.backup.chain);
            if is_oldest_of_chain && base.end().index > base.backup.index {
                spans.push(base);
            }
        }
        spans
    }
}
