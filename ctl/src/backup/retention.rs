//! Which backups may go, and their going.

use std::collections::BTreeMap;

use chrono::{DateTime, TimeDelta, Utc};

use super::{
    catalog::{Catalog, Entry},
    manifest::Manifest,
    name::{Name, Part},
    place::Place,
};
use crate::failure::Failure;

/// An upload that has no manifest for so long will never get one: a part that does not go through is given up after
/// minutes.
pub(super) const UNFINISHED: TimeDelta = TimeDelta::days(1);

/// A backup stays if either says so.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rules {
    /// So many good ones of each cluster.
    pub(crate) last: usize,
    /// Those that are not older.
    pub(crate) days: u32,
}

/// Why one stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kept {
    /// The newest good one of its cluster; this holds whatever the rules say.
    Newest,
    Last,
    Young,
    /// What is wrong with it is for a person to see.
    Damaged,
}

impl Kept {
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Newest => "the newest good one of its cluster",
            Self::Last => "among the last",
            Self::Young => "young",
            Self::Damaged => "damaged: look at it, and delete it by hand",
        }
    }
}

/// What becomes of each, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) keep: Vec<(Name, Kept)>,
    pub(crate) delete: Vec<Name>,
    /// Archives that no manifest came after.
    pub(crate) unfinished: Vec<Name>,
}

/// Decides by the manifests alone. A backup counts for its cluster only if it can be used as far as a look shows; one with
/// a time that is yet to come is young.
pub(crate) fn plan(catalog: &Catalog, rules: Rules, now: DateTime<Utc>) -> Plan {
    let mut plan = Plan::default();
    // How many newer good ones of the same cluster there are.
    let mut newer: BTreeMap<&str, usize> = BTreeMap::new();
    for Entry { name, state } in catalog.backups.iter().rev() {
        let Ok(Manifest { cluster, created, .. }) = state else {
            plan.keep.push((name.clone(), Kept::Damaged));
            continue;
        };
        let newer = newer.entry(cluster).or_default();
        let why = match *newer {
            0 => Some(Kept::Newest),
            count if count < rules.last => Some(Kept::Last),
            _ if now - created < TimeDelta::days(rules.days.into()) => Some(Kept::Young),
            _ => None,
        };
        *newer += 1;
        match why {
            Some(why) => plan.keep.push((name.clone(), why)),
            None => plan.delete.push(name.clone()),
        }
    }
    plan.keep.reverse();
    plan.delete.reverse();
    let over = catalog.unfinished.iter().filter(|(_, changed)| now - changed >= UNFINISHED);
    plan.unfinished = over.map(|(name, _)| name.clone()).collect();
    plan
}

/// Deletes what the plan lets go, oldest first, and tells of each. The manifest goes first: a backup that is half gone is
/// none, and what is left of it goes as an upload that never ended.
///
/// # Errors
/// At the first that the store does not let go. Those that were told of are gone.
pub(crate) async fn sweep(
    place: &Place,
    plan: &Plan,
    mut gone: impl FnMut(&Name) -> Result<(), Failure>,
) -> Result<(), Failure> {
    for name in &plan.delete {
        place.delete(&name.object(Part::Manifest)).await?;
        place.delete(&name.object(Part::Archive)).await?;
        gone(name)?;
    }
    for name in &plan.unfinished {
        // It may have got its manifest since the look.
        if place.look(&name.object(Part::Manifest)).await?.is_none()
            && place.delete(&name.object(Part::Archive)).await?
        {
            gone(name)?;
        }
    }
    place.clear_staged().await;
    Ok(())
}

impl Place {
    /// A folder keeps what was written of an object under its name with `#` and a number, which the store does not list.
    /// What cannot be cleared away now is tried again the next time.
    async fn clear_staged(&self) {
        let Some(folder) = &self.folder else { return };
        let Ok(entries) = std::fs::read_dir(folder) else { return };
        for entry in entries.flatten() {
            let file = entry.file_name();
            let ours = file.to_str().and_then(|file| {
                let (object, number) = file.split_once('#')?;
                (!number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())).then_some(())?;
                Name::of_object(object)
            });
            let changed = entry.metadata().and_then(|meta| meta.modified());
            if ours.is_some() && changed.is_ok_and(|changed| Utc::now() - DateTime::<Utc>::from(changed) >= UNFINISHED)
            {
                let _ = std::fs::remove_file(entry.path());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;
    use crate::backup::manifest::sample;

    const NOW: i64 = 1_795_304_760;
    const DAY: i64 = 86_400;

    fn time(seconds: i64) -> DateTime<Utc> {
        DateTime::from_timestamp(seconds, 0).unwrap()
    }

    /// (cluster, age in seconds, whether it is good), in any order.
    fn made(backups: &[(u8, i64, bool)]) -> Catalog {
        let mut catalog = Catalog::default();
        for (number, (cluster, age, good)) in backups.iter().enumerate() {
            let created = time(NOW - age);
            let name = Name::new(created, 5, number as u64);
            let mut manifest = sample().1;
            (manifest.cluster, manifest.created) = (cluster.to_string(), created);
            let state = if *good { Ok(manifest) } else { Err("rotten".to_owned()) };
            catalog.backups.push(Entry { name, state });
        }
        catalog.backups.sort_by(|a, b| a.name.cmp(&b.name));
        catalog
    }

    fn ages(names: &[Name], backups: &[(u8, i64, bool)]) -> Vec<(u8, i64)> {
        let number = |name: &Name| usize::from_str_radix(&name.to_string()[46..], 16).unwrap();
        names.iter().map(|name| (backups[number(name)].0, backups[number(name)].1)).collect()
    }

    #[test]
    fn a_backup_stays_if_either_rule_keeps_it() {
        let backups: Vec<_> = (0..6).map(|day| (1, day * DAY, true)).collect();
        let plan = |last, days| {
            let plan = plan(&made(&backups), Rules { last, days }, time(NOW));
            ages(&plan.delete, &backups).into_iter().map(|(_, age)| age / DAY).collect::<Vec<_>>()
        };
        assert_eq!(plan(2, 0), [5, 4, 3, 2]);
        assert_eq!(plan(2, 4), [5, 4]);
        assert_eq!(plan(5, 1), [5]);
        assert_eq!(plan(0, 0), [5, 4, 3, 2, 1], "the newest stays whatever the rules say");
    }

    #[test]
    fn damaged_ones_neither_count_nor_go() {
        let backups = [(1, 0, false), (1, DAY, false), (1, 2 * DAY, true), (1, 3 * DAY, true), (1, 4 * DAY, false)];
        let plan = plan(&made(&backups), Rules { last: 1, days: 0 }, time(NOW));
        assert_eq!(ages(&plan.delete, &backups), [(1, 3 * DAY)]);
        assert_eq!(plan.keep.iter().filter(|(_, why)| *why == Kept::Damaged).count(), 3);
    }

    #[test]
    fn uploads_that_never_ended_go_after_a_day() {
        let names: Vec<_> = (0..3).map(|number| Name::new(time(NOW), 5, number)).collect();
        let changed = [time(NOW), time(NOW - DAY + 1), time(NOW - DAY)];
        let catalog = Catalog { unfinished: names.iter().cloned().zip(changed).collect(), ..Catalog::default() };
        assert_eq!(plan(&catalog, Rules::default(), time(NOW)).unfinished, names[2..]);
    }

    #[test]
    fn no_rules_take_the_last_good_one_of_a_cluster() {
        for seed in 0..3_000 {
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let backups: Vec<(u8, i64, bool)> = (0..rng.random_range(0..30))
                .map(|_| (rng.random_range(0..3), rng.random_range(-DAY..20 * DAY), rng.random_bool(0.7)))
                .collect();
            let rules = Rules { last: rng.random_range(0..8), days: rng.random_range(0..15) };
            let catalog = made(&backups);
            let plan = plan(&catalog, rules, time(NOW));
            assert_eq!(plan.keep.len() + plan.delete.len(), backups.len(), "seed {seed}");
            // The rules, said otherwise: of each cluster's good ones by age, which are above both lines.
            let mut expected = Vec::new();
            for cluster in 0..3 {
                let mut good: Vec<_> = backups.iter().filter(|(of, _, good)| *of == cluster && *good).collect();
                good.sort_by_key(|(_, age, _)| *age);
                let over = good.iter().enumerate().skip(rules.last.max(1)).map(|(_, backup)| backup);
                expected.extend(
                    over.filter(|(_, age, _)| *age >= i64::from(rules.days) * DAY).map(|(of, age, _)| (*of, *age)),
                );
            }
            let mut deleted = ages(&plan.delete, &backups);
            expected.sort_unstable();
            deleted.sort_unstable();
            assert_eq!(deleted, expected, "seed {seed}");
        }
    }
}
