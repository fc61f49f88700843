//! The work that a change of a large service causes.

use std::{cell::Cell, collections::BTreeMap, sync::Arc, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::Instant;

use super::request;
use crate::{
    Catalog, Instance,
    catalog::{Updates, pace::Pace},
};

fn numbered(number: u32) -> Instance {
    request("web", &number.to_string(), []).try_into().unwrap()
}

#[test]
fn a_change_copies_only_a_small_part_of_a_service() {
    let catalog = Catalog::from_instances(1, (0..3_000).map(numbered));
    let mut before = catalog.service("web").unwrap();
    let mut model: BTreeMap<_, _> = before.instances().iter().map(|one| (one.key(), Arc::clone(one))).collect();
    let mut random = StdRng::seed_from_u64(1);

    // A deployment replaces every instance, and changes some of the new ones.
    let removals = (0..3_000).map(|number| (number, false));
    let additions = (0..3_000).map(|_| (random.random_range(90_000..93_000), true));
    for (revision, (number, is_added)) in (2..).zip(removals.zip(additions).flat_map(<[_; 2]>::from)) {
        let key = numbered(number).key();
        let new = is_added.then(|| Arc::new(Instance { mod_revision: revision, ..numbered(number) }));
        let old = model.remove(&key);
        model.extend(new.clone().map(|new| (key.clone(), new)));
        let mut updates = Updates::default();
        updates.insert(key.clone(), revision, new.clone());
        catalog.apply(revision, updates);

        let after = catalog.service("web").unwrap();
        assert_eq!(catalog.instance(&key), new);
        for (snapshot, other, changed) in [(&before, &after, old), (&after, &before, new)] {
            assert!(snapshot.unshared_with(other).count() <= 129);
            assert!(changed.is_none_or(|changed| snapshot.unshared_with(other).any(|one| Arc::ptr_eq(one, &changed))));
        }
        before = after;
    }
    assert!(before.instances().iter().eq(model.values()));
}

#[test]
fn paced_readers_get_the_first_change_at_once_and_then_one_state_per_interval() {
    let start = Instant::now();
    let at = |ms: u64| start + Duration::from_millis(ms);
    let mut pace = Pace::idle(start);
    let mut newest = 0;
    let mut shown = vec![(0, 0)];

    // Each state is named after the time of its change.
    for ms in 1..1_000 {
        if [10, 20, 30, 150, 160, 220, 500, 650].contains(&ms) {
            pace = pace.after_change(newest, Duration::from_millis(100), at(ms));
            newest = ms;
        }
        shown.push((ms, pace.held(at(ms)).map_or(newest, |(held, _)| *held)));
    }
    shown.dedup_by_key(|(_, state)| *state);
    assert_eq!(shown, [(0, 0), (10, 10), (110, 30), (210, 160), (310, 220), (500, 500), (650, 650)]);
}

#[test]
fn no_change_of_a_small_service_is_held() {
    let catalog = Catalog::from_instances(1, []);
    for number in 2..252 {
        let revision = i64::from(number);
        let mut updates = Updates::default();
        updates.insert(numbered(number).key(), revision, Some(Arc::new(numbered(number))));
        catalog.apply(revision, updates);
        assert_eq!(catalog.lookup_paced("web", &|_| true).0, revision);
        assert_eq!(catalog.all_held_until(revision - 1), None);
    }
}

#[test]
fn readers_with_equal_rights_share_their_part_of_a_service() {
    let service = Catalog::from_instances(1, (0..1_000).map(numbered)).service("web").unwrap();
    let visits = Cell::new(0);
    let part = |prefix: &str| {
        let keep = |instance: &Instance| {
            visits.set(visits.get() + 1);
            instance.id.starts_with(prefix)
        };
        Arc::clone(&service).shared_part(|| prefix.into(), keep)
    };

    assert!(Arc::ptr_eq(&part("1").unwrap(), &part("1").unwrap()));
    let sizes = ["1", "", "none", "", "none"].map(|prefix| part(prefix).map(|part| part.instances().len()));
    assert_eq!(sizes, [Some(111), Some(1_000), None, Some(1_000), None]);
    assert_eq!(visits.get(), 3_000);
    assert_eq!(Arc::strong_count(&service), 1);
}
