//! Configuration that changes while its readers run.

use std::fmt::Debug;

use conclave_client::{Config, ConfigOptions, Error, Keys};
use serde::{Deserialize, Serialize};

use super::{Store, with_timeout};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Limits {
    calls: u32,
}

fn limits(calls: u32) -> Limits {
    Limits { calls }
}

async fn open(store: &Store, instance: &str) -> Config<Limits> {
    let options = ConfigOptions::new(limits(1)).instance(instance).versions(3);
    let options =
        options.check(|limits| if limits.calls > 0 { Ok(()) } else { Err("calls must be positive".to_owned()) });
    Config::open(&store.client, &*store.name, options).await.unwrap()
}

/// Waits until an instance has a value.
async fn wait_for_value(config: &mut Config<Limits>, calls: u32) {
    while config.current().value.calls != calls {
        with_timeout("another value", config.changed()).await.unwrap();
    }
}

/// Waits until an instance sees the staged percentage, which `changed` does not report.
async fn wait_for_percentage(config: &Config<Limits>, staged: Option<u8>) {
    let received = async {
        while config.staged() != staged {
            tokio::task::yield_now().await;
        }
    };
    with_timeout("the staged percentage", received).await;
}

#[track_caller]
fn conflicts<T: Debug>(result: Result<T, Error>) {
    assert!(matches!(result, Err(Error::Conflict)), "{result:?}");
}

pub(crate) async fn all_instances_see_a_written_value(store: Store) {
    let (mut one, other) = (open(&store, "a").await, open(&store, "b").await);
    let first = one.current();
    assert_eq!((first.value.calls, first.revision), (1, 0));
    let written = other.write(&limits(5), &other.current()).await.unwrap();
    assert_eq!((other.current().value.calls, other.current().revision), (5, written), "it sees its own write");
    wait_for_value(&mut one, 5).await;
    conflicts(one.write(&limits(6), &first).await);
    assert!(matches!(one.write(&limits(0), &one.current()).await, Err(Error::Invalid(_))));
    store.link.lose_response();
    let seen = one.current();
    let written = with_timeout("a write", one.write(&limits(6), &seen)).await.unwrap();
    assert!(!store.link.will_lose_response());
    assert_eq!((one.current().value.calls, one.current().revision), (6, written));
    conflicts(one.write(&limits(7), &seen).await);
}

pub(crate) async fn invalid_external_writes_are_rejected(store: Store) {
    let mut config = open(&store, "a").await;
    config.write(&limits(5), &config.current()).await.unwrap();
    let value = format!("{}/value", store.name);
    for (bad, good) in [("{\"calls\": -1}", 6), ("", 7), ("{\"calls\": 0}", 8), ("\u{0}", 9)] {
        let revision = store.client.put(value.clone(), bad).await.unwrap();
        with_timeout("a rejection", async {
            while !matches!(config.rejection(), Some(Error::Rejected { revision: of, .. }) if of == revision) {
                tokio::task::yield_now().await;
            }
        })
        .await;
        assert_eq!(config.current().value.calls, good - 1, "the last good one stays");
        assert_eq!(open(&store, "late").await.current().value.calls, 5, "a new reader gets the last valid value");
        store.client.put(value.clone(), format!("{{\"calls\": {good}}}")).await.unwrap();
        wait_for_value(&mut config, good).await;
        assert!(config.rejection().is_none());
    }
    store.client.delete(&Keys::prefix(store.name.clone())).await.unwrap();
    with_timeout("a rejection", async {
        while config.rejection().is_none() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert_eq!(config.current().value.calls, 9);
    config.write(&limits(10), &config.current()).await.unwrap();
    assert_eq!(open(&store, "late").await.current().value.calls, 10);
}

pub(crate) async fn earlier_versions_can_be_restored(store: Store) {
    let config = open(&store, "a").await;
    let mut revisions = Vec::new();
    for calls in 2..=7 {
        revisions.push(config.write(&limits(calls), &config.current()).await.unwrap());
    }
    let kept = || async {
        let history = config.history().await.unwrap();
        history.into_iter().map(|version| version.unwrap()).map(|version| (version.value.calls, version.revision))
    };
    let expected = [(6, revisions[4]), (5, revisions[3]), (4, revisions[2])];
    assert!(kept().await.eq(expected));
    assert!(matches!(config.rollback(revisions[0], &config.current()).await, Err(Error::NoVersion)));
    // A value overwritten by another tool is also in the history.
    store.client.put(format!("{}/value", store.name), "?").await.unwrap();
    assert!(kept().await.eq([(7, revisions[5])].into_iter().chain(expected)));
    with_timeout("a rejection", async {
        while config.rejection().is_none() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    config.rollback(revisions[5], &config.current()).await.unwrap();
    assert_eq!(config.current().value.calls, 7);
    assert!(config.rejection().is_none());
    let history = config.history().await.unwrap();
    assert!(matches!(history[0], Err(Error::Rejected { .. })), "{history:?}");
    assert_eq!(history.len(), 3);
}

pub(crate) async fn a_staged_value_reaches_some_instances_first(store: Store) {
    let mut instances = Vec::new();
    for n in 0..40 {
        instances.push(open(&store, &format!("instance-{n}")).await);
    }
    let admin = open(&store, "admin").await;
    admin.write(&limits(5), &admin.current()).await.unwrap();
    let before = admin.current();
    admin.stage(&limits(6), 50, &before).await.unwrap();
    conflicts(admin.stage(&limits(7), 50, &before).await);
    let revision = store.client.get(format!("{}/next", store.name)).await.unwrap().unwrap().mod_revision;
    let mut have = 0;
    for instance in &mut instances {
        wait_for_percentage(instance, Some(50)).await;
        let current = instance.current();
        assert!(current.value.calls == 5 || current.revision == revision);
        have += u32::from(current.value.calls == 6);
    }
    assert!((8..=32).contains(&have), "{have} of 40 have it");
    let staged = admin.current();
    admin.abandon(&staged).await.unwrap();
    conflicts(admin.stage(&limits(6), 100, &staged).await);
    admin.abandon(&admin.current()).await.unwrap();
    for instance in &mut instances {
        wait_for_value(instance, 5).await;
    }
    assert!(matches!(admin.finish(&admin.current()).await, Err(Error::NoVersion)));
    admin.stage(&limits(6), 10, &admin.current()).await.unwrap();
    store.link.lose_response();
    with_timeout("the end", admin.finish(&admin.current())).await.unwrap();
    for instance in &mut instances {
        // One in ten instances already has the value before it sees the promotion.
        wait_for_value(instance, 6).await;
        wait_for_percentage(instance, None).await;
        assert_eq!(instance.current().value.calls, 6);
    }
}

pub(crate) async fn a_reconnected_reader_gets_the_current_value(store: Store) {
    let mut config = open(&store, "a").await;
    config.write(&limits(5), &config.current()).await.unwrap();
    store.link.disconnect();
    store.put_directly(&format!("{}/value", store.name), "{\"calls\": 6}").await;
    store.compact().await;
    assert_eq!(config.current().value.calls, 5);
    store.link.reconnect();
    wait_for_value(&mut config, 6).await;
}
