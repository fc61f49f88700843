//! Chooses the backup for a restore, and reports the stored data that this choice leaves out.

use std::collections::BTreeSet;

use chrono::{DateTime, SecondsFormat, Utc};
use conclave_offline::restore::Until;

use super::{
    Inventory,
    inventory::{Base, History, Point},
};
use crate::failure::{Failure, code};

pub(crate) const LIST_HINT: &str = "`conclavectl backup list` shows the stored backups and restorable ranges.";

/// The backup to start from.
pub(crate) struct Selection<'i> {
    pub(crate) history: &'i History,
    pub(crate) base: &'i Base,
    /// Stored data that the user may expect, but would not get.
    pub(crate) omissions: Vec<String>,
    /// Other histories in the location, which the user should know about.
    pub(crate) warnings: Vec<String>,
}

impl Selection<'_> {
    /// Prints the warnings, and fails if there are omissions that the user has not allowed.
    pub(crate) fn confirm(&self, allow_incomplete: bool) -> Result<(), Failure> {
        if !self.omissions.is_empty() && !allow_incomplete {
            let (name, revision) = (&self.base.backup.name, self.base.end().revision);
            let omissions = self.omissions.join("; ");
            let text = format!("{name} reaches revision {revision}, but a restore from it leaves out {omissions}");
            return Err(Failure::new(code::ERROR, text).hint(
                "Name the backup that you want, or pass --allow-incomplete to `backup restore` or `backup fetch`.",
            ));
        }
        self.omissions.iter().chain(&self.warnings).for_each(|data| eprintln!("Warning: leaving out {data}"));
        Ok(())
    }
}

impl Inventory {
    /// Selects the backup that reaches `until` in the most recently written history that contains that point.
    pub(crate) fn select(&self, until: Until) -> Result<Selection<'_>, Failure> {
        self.select_in(None, until)
    }

    /// Like [`Self::select`], but only among the histories of `cluster`, if it is given.
    pub(crate) fn select_in(&self, cluster: Option<&str>, until: Until) -> Result<Selection<'_>, Failure> {
        let histories = self.histories.iter().filter(|history| cluster.is_none_or(|id| history.newest().cluster == id));
        let mut candidates = histories.rev().filter_map(|history| Some((history, self.base_for(history, until)?)));
        let Some((history, base)) = candidates.next() else { return Err(self.unreachable(until)) };
        let mut omissions = if until == Until::End { self.unusable_after(history) } else { Vec::new() };
        let mut warnings = Vec::new();
        for other in self.histories.iter().filter(|other| !std::ptr::eq(*other, history)) {
            let rival = self.base_for(other, until).filter(|rival| {
                rival.backup.cluster == base.backup.cluster && (until != Until::End || progress(rival) > progress(base))
            });
            match rival {
                Some(rival) => omissions.push(describe(rival)),
                None => warnings.push(describe(other.furthest())),
            }
        }
        Ok(Selection { history, base, omissions, warnings })
    }

    fn base_for<'h>(&self, history: &'h History, until: Until) -> Option<&'h Base> {
        if until == Until::End {
            return Some(history.furthest());
        }
        history
            .bases
            .iter()
            .rfind(|base| base.backup.is_before(until) && self.chains.leading(&base.backup, until).is_ok())
    }

    /// Explains why no backup reaches `until`.
    fn unreachable(&self, until: Until) -> Failure {
        let closest = self.histories.iter().rev().find_map(|history| {
            history.bases.iter().filter(|base| base.backup.is_before(until)).max_by_key(|base| base.end().index)
        });
        closest.and_then(|base| self.chains.leading(&base.backup, until).err()).unwrap_or_else(|| {
            let which =
                if self.histories.is_empty() { "can be used" } else { "is early enough for the requested point" };
            Failure::new(code::ERROR, format!("the location holds no backup that {which}")).hint(LIST_HINT)
        })
    }

    /// Damaged backups, and chains without a backup, that may hold later data than `history`.
    fn unusable_after(&self, history: &History) -> Vec<String> {
        let (start, end) = (history.bases[0].backup.created, history.furthest().end());
        // Their history is unknown, so a revision from before this history's backups says nothing.
        let is_later =
            |revision: i64, time: DateTime<Utc>| time > end.time || (time >= start && revision > end.revision);
        let damaged = self.catalog.backups.iter().filter_map(|entry| {
            let (reason, (time, revision)) = (entry.state.as_ref().err()?, entry.name.time_and_revision());
            is_later(revision, time)
                .then(|| format!("the damaged backup {} at revision {revision} ({reason})", entry.name))
        });
        let based: BTreeSet<_> = self.bases().filter_map(|base| base.chain_end).collect();
        let orphans = self.chains.ends().filter(|last| {
            !based.contains(last)
                && (last.last, last.revision) != (end.index, end.revision)
                && is_later(last.revision, last.time)
        });
        let orphans = orphans.map(|last| {
            format!(
                "the increments up to revision {} (chain {} has no usable full backup)",
                last.revision,
                last.chain()
            )
        });
        damaged.chain(orphans).collect()
    }
}

/// Estimates how much a history holds. The index decides between equal revisions, because znode writes create none.
fn progress(base: &Base) -> (i64, u64) {
    (base.end().revision, base.end().index)
}

fn describe(base: &Base) -> String {
    let Point { revision, time, .. } = base.end();
    format!(
        "a separate history of cluster {}, last written at {} (restore it with `{} --to-revision={revision}`)",
        base.backup.cluster,
        time.to_rfc3339_opts(SecondsFormat::Secs, true),
        base.backup.name
    )
}
