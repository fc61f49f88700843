//! The catalog, compared with a map.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::Arc,
    task::{Context, Waker},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{instance, request, ttl};
use crate::{
    Catalog, Instance, InstanceKey,
    catalog::{Totals, Updates},
};

#[test]
fn the_catalog_matches_a_model_and_wakes_only_for_changes() {
    let (catalog, mut model, mut rng) = (Catalog::from_instances(1, []), BTreeMap::new(), StdRng::seed_from_u64(1));
    let of_web = |model: &BTreeMap<InstanceKey, Arc<Instance>>| -> Vec<_> {
        model.values().filter(|instance| *instance.service == *"Web").cloned().collect()
    };
    let mut cx = Context::from_waker(Waker::noop());
    for revision in 2..2_000 {
        let (before, index, mut updates) = (of_web(&model), catalog.lookup("Web", &|_| true).0, Updates::default());
        let mut waiter = pin!(catalog.service_changed("Web", index));
        assert!(waiter.as_mut().poll(&mut cx).is_pending());
        for _ in 0..3 {
            let given =
                request(["Web", "db"][rng.random_range(0..2)], ["a", "b", "c"][rng.random_range(0..3)], [ttl()]);
            let instance = Arc::new(Instance { port: rng.random_range(1..3), ..given.try_into().unwrap() });
            let key = instance.key();
            if rng.random() {
                model.insert(key.clone(), instance)
            } else {
                model.remove(&key)
            };
            updates.insert(key.clone(), revision, model.get(&key).cloned());
        }
        catalog.apply(revision, updates);

        let (after, mut totals) = (of_web(&model), Totals::default());
        let service = catalog.lookup("wEB", &|_| true).1;
        assert_eq!(service.map(|service| service.instances().to_vec()), (!after.is_empty()).then(|| after.clone()));
        assert!(catalog.lookup("Web", &|_| true).0 >= index);
        if !before.is_empty() || !after.is_empty() {
            assert_eq!(waiter.poll(&mut cx).is_ready(), before != after);
        }
        model.values().for_each(|instance| totals.add(instance));
        assert_eq!(catalog.totals(), totals);
        assert!(catalog.find_by_check("", "ttl").iter().eq(model.values()));
        assert!(catalog.find_instances("", "a").iter().eq(model.values().filter(|instance| *instance.id == *"a")));
    }
}

#[test]
fn the_reply_cache_is_typed_and_bounded() {
    let service = Catalog::from_instances(1, [instance([])]).service("web").unwrap();
    assert_eq!([1, 2].map(|value| *service.cached(b"key", |_| value)), [1, 1]);
    assert_eq!(*service.cached(b"key", |_| "text"), "text");
    for key in 0..8 {
        service.cached(&[key], |_| ());
    }
    assert_eq!(*service.cached(b"key", |_| 3), 3);
}

#[test]
fn a_lookup_joins_the_readable_spellings_of_a_name() {
    let instances = ["Web", "web"].map(|name| Instance::try_from(request(name, "a", [])).unwrap());
    let catalog = Catalog::from_instances(1, instances.clone());
    let count =
        |may_read: &dyn Fn(&str) -> bool| catalog.lookup("WEB", may_read).1.map(|found| found.instances().len());
    assert_eq!([count(&|_| true), count(&|name| name == "Web"), count(&|_| false)], [Some(2), Some(1), None]);

    let mut updates = Updates::default();
    updates.insert(instances[1].key(), 2, None);
    catalog.apply(2, updates);
    assert_eq!((catalog.lookup("Web", &|_| true).0, count(&|_| true)), (2, Some(1)));
}
