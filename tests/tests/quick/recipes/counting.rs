//! Counters and sequences.

use std::collections::BTreeSet;

use conclave_client::{Counter, Keys, Options};
use conclave_tests::process::metric;
use tokio::{sync::watch, task::JoinSet};

use super::{Store, with_timeout};

const CALLERS: i64 = 8;
const CALLS: i64 = 25;

/// Adds 1 from concurrent callers and returns the totals that they saw.
async fn count(counter: &Counter) -> Vec<i64> {
    count_with_progress(counter, watch::Sender::new(0)).await
}

/// Like `count`, but also publishes the number of completed additions.
async fn count_with_progress(counter: &Counter, responded: watch::Sender<i64>) -> Vec<i64> {
    let mut callers = JoinSet::new();
    for _ in 0..CALLERS {
        let (counter, responded) = (counter.clone(), responded.clone());
        callers.spawn(async move {
            let mut totals = Vec::new();
            for _ in 0..CALLS {
                totals.push(counter.add(1).await.unwrap());
                responded.send_modify(|responded| *responded += 1);
            }
            assert!(totals.is_sorted(), "{totals:?}");
            totals
        });
    }
    with_timeout("counting", callers.join_all()).await.into_iter().flatten().collect()
}

pub(crate) async fn concurrent_additions_are_all_counted(store: Store) {
    let counter = store.client.counter(&*store.name);
    let totals = count(&counter).await.into_iter().collect::<BTreeSet<_>>();
    assert_eq!(totals, (1..=CALLERS * CALLS).collect(), "each total is returned once");
    assert_eq!(counter.add(-1_000).await.unwrap(), CALLERS * CALLS - 1_000);
    assert_eq!(store.client().await.counter(&*store.name).get().await.unwrap(), CALLERS * CALLS - 1_000);
}

pub(crate) async fn an_addition_with_a_lost_response_applies_once(store: Store) {
    let counter = store.client.counter(&*store.name);
    counter.get().await.unwrap();
    for n in 1..=20 {
        store.link.lose_response();
        assert_eq!(with_timeout("an addition", counter.add(3)).await.unwrap(), n * 3);
        assert!(!store.link.will_lose_response());
    }
    // Other clients add concurrently, so their cached state becomes stale.
    let (others, other) = (store.client().await, store.name.clone());
    let others = tokio::spawn(async move { count(&others.counter(other)).await });
    for _ in 0..20 {
        store.link.lose_response();
        with_timeout("an addition", counter.add(3)).await.unwrap();
    }
    let totals = others.await.unwrap();
    assert_eq!(totals.iter().collect::<BTreeSet<_>>().len(), totals.len());
    assert_eq!(counter.get().await.unwrap(), 120 + CALLERS * CALLS);
}

pub(crate) async fn counting_resumes_after_a_disconnect(store: Store) {
    let counter = store.client.counter(&*store.name);
    let watching = Options::new([store.endpoint.clone()]).connect().await.unwrap().counter(&*store.name);
    let (is_relevant, mut response_rx) = watch::channel(0);
    let counting = tokio::spawn(async move { count_with_progress(&counter, is_relevant).await });
    for cut in 1..=8 {
        // Do not poll the server: the callers could finish during one slow read.
        with_timeout("some additions", response_rx.wait_for(|response_rx| *response_rx >= cut * 20)).await.unwrap();
        store.link.disconnect();
        assert!(watching.get().await.unwrap() < CALLERS * CALLS);
        store.link.reconnect();
    }
    let totals = counting.await.unwrap().into_iter().collect::<BTreeSet<_>>();
    assert_eq!(totals, (1..=CALLERS * CALLS).collect());
}

/// The delayed request arrives after its sender has retried.
pub(crate) async fn a_delayed_duplicate_addition_is_ignored(store: Store) {
    let counter = store.client.counter(&*store.name);
    assert_eq!(counter.add(1).await.unwrap(), 1);
    store.link.delay_request();
    assert_eq!(with_timeout("an addition", counter.add(3)).await.unwrap(), 4);
    with_timeout("the first attempt", store.link.deliver_request()).await;
    assert_eq!(counter.get().await.unwrap(), 4);
}

pub(crate) async fn a_deleted_counter_restarts(store: Store) {
    let counter = store.client.counter(&*store.name);
    assert_eq!(counter.add(5).await.unwrap(), 5);
    store.link.lose_response();
    assert_eq!(counter.add(5).await.unwrap(), 10);
    store.client.delete(&Keys::prefix(format!("{}/", store.name))).await.unwrap();
    assert_eq!(counter.add(2).await.unwrap(), 2);
}

pub(crate) async fn a_counter_needs_only_its_own_keys(store: Store) {
    let total = store.client.counter("views");
    total.add(1).await.unwrap();
    store.client.counter("views/page").add(7).await.unwrap();
    let large = 1 << 20;
    store.put_directly("views/large/plus/00", &"x".repeat(large)).await;

    let address = store.endpoint.trim_start_matches("http://").parse().unwrap();
    let sent = || metric(address, "etcd_network_client_grpc_sent_bytes_total").unwrap();
    let before = sent();
    assert_eq!((total.add(-3).await.unwrap(), total.get().await.unwrap()), (-2, -2));
    assert!(sent() - before < large as f64, "a nested counter was read");
}

pub(crate) async fn sequence_numbers_are_unique(store: Store) {
    let sequence = store.client.sequence(&*store.name);
    let mut callers = JoinSet::new();
    for _ in 0..CALLERS {
        let sequence = sequence.clone();
        callers.spawn(async move {
            let (mut rising, mut gapless) = (Vec::new(), Vec::new());
            for _ in 0..CALLS {
                rising.push(sequence.next().await.unwrap());
                gapless.push(sequence.next_gapless().await.unwrap());
            }
            assert!(rising.is_sorted() && gapless.is_sorted());
            (rising, gapless)
        });
    }
    store.link.lose_response();
    let (rising, gapless): (Vec<_>, Vec<_>) = with_timeout("numbers", callers.join_all()).await.into_iter().unzip();
    assert_eq!(rising.iter().flatten().collect::<BTreeSet<_>>().len() as i64, CALLERS * CALLS);
    assert_eq!(gapless.into_iter().flatten().collect::<BTreeSet<_>>(), (1..=CALLERS * CALLS).collect());
}
