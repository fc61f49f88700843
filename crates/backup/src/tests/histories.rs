//! Selection and retention, on manifests and increment names alone. Indexes equal revisions, and times are in hours.

use conclave_offline::{census::Counts, restore::Until};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::at;
use crate::{catalog::Entry, manifest::sample, *};

const HOUR: i64 = 3_600;

#[derive(Default)]
struct Location {
    backups: Vec<Manifest>,
    damaged: Vec<Name>,
    increments: Vec<Increment>,
    now: i64,
}

impl Location {
    /// Each character of `lineage` is a fingerprint.
    fn backup(&mut self, lineage: &str, revision: i64, chain: Option<u64>) -> &mut Manifest {
        self.now += HOUR;
        let mut backup = sample().1;
        (backup.name, backup.created) = (Name::new(at(self.now), revision, 0).to_string(), at(self.now));
        (backup.revision, backup.index) = (revision, revision as u64);
        backup.lineage = lineage.chars().map(String::from).collect();
        backup.chain = chain.map(|chain| format!("{chain:016x}"));
        self.backups.push(backup);
        self.backups.last_mut().unwrap()
    }

    fn increment(&mut self, chain: u64, revision: i64) {
        self.now += HOUR;
        let name =
            format!("{chain:016x}-{revision:020}-{}-{revision}-{:016x}.increment", at(self.now).timestamp_millis(), 0);
        self.increments.push(Increment::parse(&name).unwrap());
    }

    fn inventory(&self) -> Inventory {
        let good = self.backups.iter().map(|backup| Entry {
            name: backup.parsed_name(),
            state: Ok(backup.clone()),
            index: None,
        });
        let damaged = self.damaged.iter().map(|name| Entry {
            name: name.clone(),
            state: Err(Defect::MissingSnapshot),
            index: None,
        });
        let catalog = Catalog { backups: good.chain(damaged).collect(), unfinished: Vec::new() };
        Inventory::new(catalog, Chains::new(self.increments.clone()))
    }

    fn damage(&mut self, position: usize) {
        self.damaged.push(self.backups.remove(position).parsed_name());
        self.damaged.sort();
    }

    /// Returns the revisions of the remaining backups.
    fn prune(&mut self, last: usize, scope: Scope<'_>) -> Vec<i64> {
        let plan = plan(&self.inventory(), Rules { last, days: 0 }, scope, at(self.now));
        self.backups.retain(|backup| !plan.delete.contains(&backup.parsed_name()));
        self.increments.retain(|increment| !plan.increments.contains(increment));
        self.backups.iter().map(|backup| backup.revision).collect()
    }

    /// The revision of the selected backup, the revision that it reaches, and whether the restore needs no flag.
    fn select(&self, until: Until) -> (i64, i64, bool) {
        let inventory = self.inventory();
        let selection = inventory.select(until).unwrap();
        assert!(selection.confirm(true).is_ok());
        (selection.base.backup.revision, selection.base.end().revision, selection.confirm(false).is_ok())
    }
}

fn revision(number: i64) -> Until {
    Until::Revision(conclave_storage::types::Revision(number))
}

#[test]
fn restore_uses_increments_past_a_manual_backup() {
    let mut location = Location::default();
    location.backup("a", 10, Some(1));
    location.backup("a", 20, None);
    location.increment(1, 30);
    for until in [Until::End, revision(25), Until::Time(at(location.now - 1).timestamp_millis())] {
        assert_eq!(location.select(until), (10, 30, true), "{until:?}");
    }
    assert_eq!(location.select(revision(20)), (20, 20, true));
    assert!(location.inventory().select(revision(31)).err().unwrap().text().contains("ends at revision 30"));
}

#[test]
fn prune_keeps_the_base_of_a_live_chain() {
    let mut location = Location::default();
    location.increment(1, 10);
    location.backup("a", 10, Some(1));
    location.backup("a", 10, None);
    assert_eq!(location.prune(1, Scope::All), [10, 10], "an idle chain may continue");
    location.backup("a", 20, None);
    location.increment(1, 30);
    assert_eq!(location.prune(1, Scope::All), [10, 20]);
    location.now += 48 * HOUR;
    location.backup("a", 40, None);
    assert_eq!((location.prune(1, Scope::All), location.increments.len()), (vec![40], 0), "the chain has ended");
}

#[test]
fn a_new_bootstrap_displaces_nothing() {
    let mut location = Location::default();
    // Members are replaced one by one, then all disks are lost, and the new cluster overtakes the old one.
    for (lineage, revision) in [("abc", 10), ("bcd", 20), ("def", 30), ("xyz", 40), ("xyz", 50)] {
        location.backup(lineage, revision, None);
    }
    assert_eq!(location.prune(1, Scope::All), [30, 50]);
}

#[test]
fn a_bootstrap_within_a_second_of_the_last_backup_displaces_nothing() {
    // A restored or recovered cluster has another ID than a new bootstrap with the original flags.
    for new_cluster in [sample().1.cluster, "other".to_owned()] {
        for first_backup_s in [0, 1] {
            let mut location = Location::default();
            location.backup("a", 10, None).created = at(first_backup_s);
            location.backup("a", 20, None).created = at(1);
            let bootstrap = location.backup("b", 1, None);
            bootstrap.created = at(1);
            bootstrap.cluster.clone_from(&new_cluster);

            assert_eq!(location.prune(1, Scope::Current), [10, 20, 1], "{new_cluster}, from second {first_backup_s}");
        }
    }
}

#[test]
fn an_empty_cluster_does_not_displace_one_that_held_only_znodes() {
    let mut location = Location::default();
    location.backup("a", 1, None).counts = Some(Counts { znodes: 10_000, ..Counts::default() });
    location.backup("b", 1, None).index = 40;
    assert_eq!(location.select(Until::End), (1, 1, false), "sessions alone advance the index");
    location.backup("b", 50, None);
    assert_eq!(location.select(Until::End), (50, 50, false), "keys do not make up for a tree");
}

#[test]
fn an_earlier_history_needs_a_flag_only_if_it_holds_data() {
    for (znodes, users, is_allowed) in [(0, 0, true), (4, 0, true), (5, 0, false), (0, 1, false)] {
        let mut location = Location::default();
        let earlier = location.backup("a", 1, None);
        earlier.index = 5_000;
        earlier.counts = Some(Counts { znodes, users, ..Counts::default() });
        location.backup("b", 1, None);
        assert_eq!(location.select(Until::End), (1, 1, is_allowed), "{znodes} znodes, {users} users");
    }
}

#[test]
fn reverted_disks_lack_increments_that_created_no_revision() {
    let mut location = Location::default();
    location.backup("a", 1, Some(1));
    location.increment(1, 5);
    location.increment(1, 100);
    location.increments.iter_mut().for_each(|increment| increment.revision = 1);
    location.backup("a", 1, None).index = 10;
    assert_eq!(location.inventory().histories.len(), 2);

    // The first part of a backlog, which the schedule may have stored after that backup.
    location.increments[1].time = location.increments[0].time;
    assert_eq!(location.inventory().histories.len(), 1);
}

#[test]
fn a_damaged_backup_with_a_higher_index_needs_a_flag() {
    let mut location = Location::default();
    location.backup("a", 1, None).index = 10;
    location.damaged.push(Name::new(at(location.now), 1, 1));
    let mut inventory = location.inventory();
    for index in [9, 11] {
        inventory.catalog.backups[1].index = Some(index);
        assert_eq!(inventory.select(Until::End).unwrap().confirm(false).is_err(), index > 10);
    }
}

#[test]
fn advice_names_the_requested_point_and_every_history() {
    let mut location = Location::default();
    let name = location.backup("a", 5, Some(1)).name.clone();
    location.increment(1, 100);
    location.backup("b", 10, None);
    let inventory = location.inventory();

    let ambiguous = inventory.select(Until::Index(10)).unwrap().confirm(false).unwrap_err();
    assert!(ambiguous.text().contains(&format!("`{name} --to-index=10`")), "{ambiguous:?}");
    let too_late = format!("{:?}", inventory.select(Until::Index(200)).err());
    assert!(too_late.contains(&format!("`{name} --to-index=100`")), "{too_late}");
}

#[test]
fn a_rollback_stays_visible_after_pruning() {
    // Manifests without a lineage, and disks that were reverted to a volume snapshot.
    for lineage in ["", "a"] {
        let mut location = Location::default();
        location.backup(lineage, 5, Some(1));
        location.increment(1, 100);
        location.backup(lineage, 10, None);
        assert_eq!(location.select(Until::End), (10, 10, false));
        assert_eq!(location.select(revision(10)), (10, 10, false), "both histories have this revision");
        for revision in [200, 300] {
            location.backup(lineage, revision, None);
            assert_eq!(location.prune(1, Scope::All), [5, 10, revision]);
        }
    }
}

#[test]
fn a_chain_is_never_applied_to_another_history() {
    let mut location = Location::default();
    location.backup("a", 5, Some(1));
    location.increment(1, 100);
    location.backup("b", 10, Some(1));
    assert_eq!(location.select(Until::End), (10, 10, false));
}

#[test]
fn a_backup_of_a_lagging_member_counts_as_older() {
    let mut location = Location::default();
    location.backup("a", 20, None);
    location.backup("a", 10, None).serializable = true;
    assert_eq!(location.select(Until::End), (20, 20, true));
    assert_eq!(location.prune(1, Scope::All), [20]);
}

#[test]
fn unusable_newer_data_needs_a_flag() {
    let mut location = Location::default();
    location.damaged.push(Name::new(at(0), 5, 0));
    location.increment(7, 5);
    location.backup("a", 10, None);
    assert_eq!(location.select(Until::End), (10, 10, true), "older damage does not matter");
    location.damaged.push(Name::new(at(location.now), 20, 0));
    location.increment(8, 30);
    let rejected = format!("{:?}", location.inventory().select(Until::End).unwrap().confirm(false).unwrap_err());
    for part in ["at revision 20 (its snapshot is missing)", "increments up to revision 30", "--allow-incomplete"] {
        assert!(rejected.contains(part), "{rejected}");
    }
}

#[test]
fn prune_stays_within_its_scope() {
    let mut location = Location::default();
    location.increment(1, 1);
    for revision in [10, 20, 30] {
        location.increment(1, revision);
        location.backup("a", revision, Some(1)).cluster = "other".to_owned();
        location.backup("b", revision + 1, None);
    }
    let own = location.backups.last().unwrap().clone();
    assert_eq!(location.prune(2, Scope::HistoryOf(&own.name)), [10, 20, 21, 30, 31]);
    assert_eq!(location.prune(1, Scope::Cluster(&own.cluster)), [10, 20, 30, 31]);
    assert_eq!(location.increments.len(), 4);
}

#[test]
fn a_plain_prune_spares_replaced_and_concurrent_clusters() {
    let mut location = Location::default();
    for (lineage, revision) in [("a", 10), ("a", 20), ("b", 30), ("b", 40)] {
        location.backup(lineage, revision, None);
    }
    assert_eq!(location.prune(1, Scope::Current), [10, 20, 40], "b replaced a");
    location.backup("a", 50, None);
    location.backup("b", 60, None);
    assert_eq!(location.prune(1, Scope::Current), [10, 20, 40, 50, 60], "both are being written");
    assert_eq!(location.prune(1, Scope::All), [50, 60]);
}

#[test]
fn pruning_never_lowers_the_latest_point_of_any_history() {
    for seed in 0..300 {
        let (mut rng, mut location) = (ChaCha8Rng::seed_from_u64(seed), Location::default());
        // For each bootstrap, the latest stored revision.
        let mut expected = std::collections::BTreeMap::new();
        let (mut bootstrap, mut head, mut chain) = (b'0', 1, None);
        for _ in 0..40 {
            let lineage = char::from(bootstrap).to_string();
            match rng.random_range(0..10) {
                0 => (bootstrap, head, chain) = (bootstrap + 1, 1, None),
                1 => chain = None,
                2..=3 => drop(location.prune(rng.random_range(1..3), Scope::All)),
                kind => {
                    head += rng.random_range(1..20);
                    chain = chain.or_else(|| (kind == 4).then(|| rng.random()));
                    chain.inspect(|chain| location.increment(*chain, head));
                    if kind < 7 || chain.is_none() {
                        location.backup(&lineage, head, chain.filter(|_| kind == 4));
                    }
                    expected.insert(lineage, head);
                }
            }
            let histories = location.inventory().histories;
            let latest =
                histories.iter().map(|history| (history.newest().lineage.concat(), history.furthest().end().revision));
            assert_eq!(latest.collect::<Vec<_>>(), Vec::from_iter(expected.clone()), "seed {seed}");
        }
    }
}

#[test]
fn an_old_damaged_backup_does_not_keep_all_increments() {
    let mut location = Location::default();
    for revision in [10, 20, 30, 40] {
        location.backup("a", revision, Some(1));
        location.increment(1, revision + 5);
    }
    location.damage(0);

    assert_eq!(location.prune(2, Scope::All), [30, 40]);
    assert_eq!(Vec::from_iter(location.increments.iter().map(|increment| increment.last)), [35, 45]);
}

#[test]
fn a_damaged_backup_does_not_hide_a_rollback() {
    let mut location = Location::default();
    for revision in [100, 200, 150, 300] {
        location.backup("a", revision, None);
    }
    location.damage(2);

    assert_eq!(location.prune(1, Scope::All), [200, 300]);
}

#[test]
fn damage_never_deletes_data_that_a_kept_backup_needs() {
    for seed in 0..1_000 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut location = Location::default();
        let mut chains = [100, 200];
        for revision in 1..40 {
            let cluster = rng.random_range(0..2_usize);
            match rng.random_range(0..8) {
                0 => chains[cluster] += 1,
                1 => location.now += 24 * HOUR,
                2..=4 => {
                    location.backup(["a", "b"][cluster], revision, rng.random_bool(0.8).then_some(chains[cluster]));
                }
                _ => location.increment(chains[cluster], revision),
            }
        }
        let rules = Rules { last: rng.random_range(0..4), days: rng.random_range(0..4) };
        let intact = location.inventory();
        let intended = plan(&intact, rules, Scope::All, at(location.now));

        for position in (0..location.backups.len()).rev().filter(|_| rng.random_bool(0.4)) {
            location.damage(position);
        }
        let actual = plan(&location.inventory(), rules, Scope::All, at(location.now));

        for kept in intact.catalog.good().filter(|backup| !intended.delete.contains(&backup.parsed_name())) {
            let needed = intact.chains.increments_to_reach(kept, Until::End).unwrap();
            assert!(!actual.delete.contains(&kept.parsed_name()), "seed {seed}");
            assert!(needed.iter().all(|increment| !actual.increments.contains(increment)), "seed {seed}");
        }
    }
}

#[test]
fn an_old_damaged_backup_blocks_a_restore_only_if_the_cluster_went_back() {
    for (old_revision, allows_end, allows_point) in
        [(5, true, true), (10, true, true), (15, true, false), (21, false, false)]
    {
        let mut location = Location::default();
        for revision in [old_revision, 10, 20] {
            location.backup("a", revision, None);
        }
        location.damage(0);

        assert_eq!(location.select(Until::End), (20, 20, allows_end), "{old_revision}");
        assert_eq!(location.select(revision(10)), (10, 10, allows_point), "{old_revision}");
        assert_eq!(location.inventory().check_origin(None, true).is_ok(), allows_point, "{old_revision}");
    }
}

#[tokio::test]
async fn a_backup_that_cannot_be_deleted_keeps_its_increments() {
    let mut location = Location::default();
    for revision in [10, 20, 30] {
        location.backup("a", revision, Some(1));
        location.increment(1, revision + 5);
    }
    let plan = plan(&location.inventory(), Rules { last: 1, days: 0 }, Scope::All, at(location.now));

    let dir = tempfile::tempdir().unwrap();
    let store = crate::Location::open(dir.path().to_str().unwrap(), &Access::default()).unwrap();
    let increments = store.subdirectory(chain::INCREMENTS_DIR);
    for increment in &location.increments {
        increments.create(&increment.to_string(), "data".into()).await.unwrap();
    }
    // Even root cannot delete a directory as a file.
    std::fs::create_dir(dir.path().join(format!("{}.json", location.backups[1].name))).unwrap();

    sweep(&store, &plan, |_| Ok::<_, BackupError>(())).await.unwrap_err();
    let chains = Chains::list(&store).await.unwrap();
    assert_eq!(Vec::from_iter(chains.of(&location.backups[1]).iter().map(|increment| increment.last)), [25, 35]);
}
