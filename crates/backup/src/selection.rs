//! Chooses the backup for a restore, and reports the stored data that this choice leaves out.
//!
//! A location can hold several histories, each with the backups of one Raft log. A restore uses one of them. An
//! *omission* is other data that the user may have meant, and fails the restore unless it is allowed. A *warning* is
//! only shown.
//!
//! A restore starts from a full backup, its [`Base`]. It then applies *increments* from that backup's *chain*, which
//! hold the later entries of the Raft log, up to the requested point ([`Until`]).

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use conclave_offline::restore::Until;
use conclave_storage::types::Revision;

use super::{
    BackupError, Inventory,
    catalog::Entry,
    inventory::{Base, History},
};

pub const LIST_HINT: &str = "`conclavectl backup list --from=LOCATION` shows the stored backups and restorable ranges.";

/// An archive tier can hold thousands of damaged backups, so a message names only the newest ones.
const MAX_NAMED_DAMAGED: usize = 5;

/// The backup to start from.
pub struct Selection<'i> {
    pub history: &'i History,
    pub base: &'i Base,
    /// Stored data that the user may expect, but would not get.
    pub omissions: Vec<String>,
    /// Other histories and damaged backups in the location, which the user should know about.
    pub warnings: Vec<String>,
}

impl Selection<'_> {
    /// Returns the warnings to show. Fails if there are omissions that the user has not allowed.
    pub fn confirm(&self, allow_incomplete: bool) -> Result<Vec<String>, BackupError> {
        if !self.omissions.is_empty() && !allow_incomplete {
            let omissions = self.omissions.join("; ");
            let text = format!(
                "{} reaches {}, but a restore from it leaves out {omissions}",
                self.base.backup.name,
                self.base.end()
            );
            return Err(BackupError::new(text).hint(
                "Name the backup that you want, or accept this with `backup restore --allow-incomplete` or \
                 `backup fetch --allow-incomplete`.",
            ));
        }
        Ok(self.omissions.iter().chain(&self.warnings).map(|data| format!("leaving out {data}")).collect())
    }
}

impl Inventory {
    /// Selects the backup that reaches `until` in the most recently written history that contains that point.
    pub fn select(&self, until: Until) -> Result<Selection<'_>, BackupError> {
        self.select_in(None, until)
    }

    /// Like [`Self::select`], but only among the histories of `cluster`, if it is given.
    pub fn select_in(&self, cluster: Option<&str>, until: Until) -> Result<Selection<'_>, BackupError> {
        let mut candidates =
            self.histories_of(cluster).filter_map(|history| Some((history, self.base_for(history, until)?)));
        let Some((history, base)) = candidates.next() else { return Err(self.explain_unreachable(cluster, until)) };

        let mut omissions =
            if until == Until::End { self.unusable_after(history) } else { self.damaged_predecessors(history) };

        // Every other history is reported. It is an omission if it has the same cluster ID and the user may have meant
        // it: it also contains the requested point or, in a restore to the end, it may hold more data.
        let mut warnings = Vec::new();
        for other in self.histories.iter().filter(|other| !std::ptr::eq(*other, history)) {
            let rival = self.base_for(other, until).filter(|rival| {
                let is_same_cluster = rival.backup.cluster == base.backup.cluster;
                let is_specific_point = until != Until::End;
                is_same_cluster && (is_specific_point || may_hold_more(other, history))
            });
            match rival {
                Some(rival) => omissions.push(describe(other, rival, until)),
                None => warnings.push(describe(other, other.furthest(), Until::End)),
            }
        }
        if omissions.is_empty() {
            warnings.extend(self.catalog.describe_damage());
        }
        Ok(Selection { history, base, omissions, warnings })
    }

    /// Returns the backup in `history` that reaches `until` with the fewest increments, if any does.
    fn base_for<'h>(&self, history: &'h History, until: Until) -> Option<&'h Base> {
        if until == Until::End {
            return Some(history.furthest());
        }
        history
            .bases
            .iter()
            .rfind(|base| base.backup.is_before(until) && self.chains.increments_to_reach(&base.backup, until).is_ok())
    }

    /// Explains why no backup reaches `until`.
    fn explain_unreachable(&self, cluster: Option<&str>, until: Until) -> BackupError {
        // In each history, the backup that starts before `until` and comes closest to it.
        let mut closest = self.histories_of(cluster).filter_map(|history| {
            let early_enough = history.bases.iter().filter(|base| base.backup.is_before(until));
            Some((history, early_enough.max_by_key(|base| base.end().index)?))
        });
        // Each of these ends before `until`, so `Chains::increments_to_reach` fails with an error that says how far it
        // reaches. Report that error for the most recent history.
        let failure = closest.next().and_then(|(_, base)| self.chains.increments_to_reach(&base.backup, until).err());
        let Some(mut failure) = failure else {
            let which =
                if self.histories.is_empty() { "can be used" } else { "is early enough for the requested point" };
            let damage =
                self.catalog.describe_damage().map(|damage| format!("; it holds {damage}")).unwrap_or_default();
            return BackupError::new(format!("the location holds no backup that {which}{damage}")).hint(LIST_HINT);
        };

        // That error advises a restore by name, which does not warn about other histories. So list them here.
        for (history, base) in closest {
            failure = failure.hint(format!("That leaves out {}.", describe(history, base, Until::End)));
        }
        failure
    }

    /// The histories of one or all clusters, the most recently written first.
    fn histories_of(&self, cluster: Option<&str>) -> impl Iterator<Item = &History> {
        self.histories.iter().rev().filter(move |history| cluster.is_none_or(|id| history.newest().cluster == id))
    }

    /// Damaged backups that precede `history` but have a higher revision than its start, so they are from another one.
    pub(super) fn damaged_predecessors(&self, history: &History) -> Vec<String> {
        let first = &history.bases[0].backup;
        self.describe_damaged(|entry| {
            let (time, revision) = entry.name.time_and_revision();
            time <= first.created && revision > first.revision
        })
    }

    fn describe_damaged(&self, is_relevant: impl Fn(&Entry) -> bool) -> Vec<String> {
        let descriptions = self.catalog.backups.iter().rev().filter_map(|entry| {
            let reason = entry.state.as_ref().err()?;
            let (_, revision) = entry.name.time_and_revision();
            is_relevant(entry).then(|| format!("the damaged backup {} at revision {revision} ({reason})", entry.name))
        });
        descriptions.take(MAX_NAMED_DAMAGED).collect()
    }

    /// Damaged backups, and chains without a backup, that may hold later data than `history`.
    fn unusable_after(&self, history: &History) -> Vec<String> {
        let start = history.bases[0].backup.created;
        let end = history.furthest().end();
        // Unusable data may belong to any history. It counts if it was written after this history's end, or if it has a
        // higher revision or index. The latter applies from this history's first backup on.
        let is_later = |index: Option<u64>, revision: i64, time: DateTime<Utc>| {
            let is_further = revision > end.revision || index.is_some_and(|index| index > end.index);
            time > end.time || (time >= start && is_further)
        };

        // A full backup with a higher revision counts at any age, because the cluster may have been wiped since.
        let damaged = self.describe_damaged(|entry| {
            let (time, revision) = entry.name.time_and_revision();
            revision > end.revision || is_later(entry.index, revision, time)
        });

        let ends_with_backup: BTreeSet<_> = self.bases().filter_map(|base| base.chain_end).collect();
        let orphans = self.chains.ends().filter(|chain_end| {
            let ends_at_same_point = (chain_end.last, chain_end.revision) == (end.index, end.revision);
            !ends_with_backup.contains(chain_end)
                && !ends_at_same_point
                && is_later(Some(chain_end.last), chain_end.revision, chain_end.time)
        });
        let orphans = orphans.map(|chain_end| {
            format!(
                "the increments up to revision {}, index {} (chain {} has no usable full backup)",
                chain_end.revision,
                chain_end.last,
                chain_end.chain()
            )
        });
        damaged.into_iter().chain(orphans).collect()
    }
}

/// Whether `earlier` may hold more data than `later`.
///
/// Equal revisions count as more, because separate histories can reach one revision with different keys. The exception
/// is `Revision::FIRST`, at which no key has been written.
///
/// Revisions count only writes to keys, so znodes and users are *unversioned*. Two unrelated znode trees cannot be
/// compared, so any znodes in `earlier` count as more. Its users count as more only if `later` has none.
fn may_hold_more(earlier: &History, later: &History) -> bool {
    let revision = earlier.furthest().end().revision;
    let may_have_more_keys = revision > Revision::FIRST.0 && revision >= later.furthest().end().revision;
    may_have_more_keys || earlier.unversioned.znodes || (earlier.unversioned.users && !later.unversioned.users)
}

/// Describes a history, and how to restore it up to `until`.
fn describe(history: &History, base: &Base, until: Until) -> String {
    // Advise an index instead of `--to-end`. Members are restored one by one, and must reach the same point even if
    // the chain grows meanwhile.
    let until = if until == Until::End { Until::Index(base.end().index) } else { until };
    format!(
        "a separate history of cluster {} that {}ends at {}; restore it with {}",
        base.backup.cluster,
        if history.unversioned.znodes { "may hold znodes and " } else { "" },
        base.end(),
        base.backup.restore_arguments(until)
    )
}
