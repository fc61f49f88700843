//! Tests barriers, latches, double barriers and multi-locks.

use conclave_client::{Error, Keys};
use tokio::task::JoinSet;

use super::{Store, with_timeout};

pub(crate) async fn a_gate_blocks_until_opened(store: Store) {
    let gate = store.client.barrier(&*store.name);
    let waits = || {
        let gate = gate.clone();
        tokio::spawn(async move { gate.wait().await })
    };
    let early = waits();
    // History is compacted while the client is disconnected.
    store.link.disconnect();
    assert!(!early.is_finished());
    store.compact().await;
    store.link.reconnect();
    assert!(!early.is_finished());
    store.link.lose_response();
    with_timeout("opening", gate.open()).await.unwrap();
    with_timeout("the gate", early).await.unwrap().unwrap();
    with_timeout("an open gate", gate.wait()).await.unwrap();
    gate.close().await.unwrap();
    let late = waits();
    gate.close().await.unwrap();
    assert!(!late.is_finished());
    gate.open().await.unwrap();
    with_timeout("the gate", late).await.unwrap().unwrap();
}

pub(crate) async fn a_latch_counts_each_part_once(store: Store) {
    let latch = store.client.latch(&*store.name, 3);
    let waiting = tokio::spawn({
        let latch = latch.clone();
        async move { latch.wait().await }
    });
    assert_eq!(latch.count_down("a").await.unwrap(), 2);
    store.link.lose_response();
    assert_eq!(with_timeout("counting", latch.count_down("b")).await.unwrap(), 1);
    assert_eq!(latch.count_down("a").await.unwrap(), 1, "a repeated count-down has no effect");
    assert!(!waiting.is_finished());
    assert_eq!(latch.count_down("c").await.unwrap(), 0);
    with_timeout("the latch", waiting).await.unwrap().unwrap();
    assert_eq!(latch.count_down("d").await.unwrap(), 0);
}

pub(crate) async fn rounds_begin_and_end_together(store: Store) {
    const MEMBERS: usize = 4;
    const ROUNDS: usize = 5;
    let inside = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let mut members = JoinSet::new();
    for _ in 0..MEMBERS {
        let (session, name, inside) = (store.long_session().await, store.name.clone(), inside.clone());
        members.spawn(async move {
            let barrier = session.double_barrier(name, MEMBERS);
            for round in 0..ROUNDS {
                inside.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
                let entered = barrier.enter().await.unwrap();
                let came = inside.load(std::sync::atomic::Ordering::SeqCst);
                assert!(came >= (round + 1) * MEMBERS, "round {round} started after only {came} arrivals");
                entered.leave().await.unwrap();
            }
        });
    }
    with_timeout("rounds", members.join_all()).await;
}

pub(crate) async fn a_round_does_not_wait_for_a_dead_participant(store: Store) {
    let (one, other) = (store.long_session().await, store.session().await);
    let (one, dies) = (one.double_barrier(&*store.name, 2), other.double_barrier(&*store.name, 2));
    let (entered, dead) = with_timeout("a round", async { tokio::join!(one.enter(), dies.enter()) }).await;
    let (entered, dead) = (entered.unwrap(), dead.unwrap());
    let leaving = tokio::spawn(entered.leave());
    store.end(&other).await;
    with_timeout("the remaining participant", leaving).await.unwrap().unwrap();
    with_timeout("the end of a session", other.ended()).await;
    assert!(matches!(with_timeout("the dead participant", dead.leave()).await, Err(Error::SessionLost)));
    assert!(matches!(with_timeout("the dead participant", dies.enter()).await, Err(Error::SessionLost)));
}

pub(crate) async fn a_waiter_is_notified_of_its_lost_session(store: Store) {
    let session = store.long_session().await;
    let barrier = session.double_barrier(&*store.name, 2);
    let waits = || {
        let barrier = barrier.clone();
        tokio::spawn(async move { barrier.enter().await.map(drop) })
    };
    let keys = Keys::prefix(format!("{}/", store.name));
    let evicted = waits();
    with_timeout("its key", async { while store.client.delete(&keys).await.unwrap() == 0 {} }).await;
    assert!(matches!(with_timeout("the evicted participant", evicted).await.unwrap(), Err(Error::SessionLost)));
    let waiting = waits();
    store.end(&session).await;
    assert!(matches!(with_timeout("the dead participant", waiting).await.unwrap(), Err(Error::SessionLost)));
}

pub(crate) async fn several_locks_in_any_order_do_not_block_each_other(store: Store) {
    let name = |letter: &str| format!("{}/{letter}", store.name);
    let session = store.long_session().await;
    let mut holders = JoinSet::new();
    for names in [["a", "b", "c"], ["c", "b", "a"], ["b", "a", "b"]] {
        let locks = session.mutexes(names.map(name));
        holders.spawn(async move {
            for _ in 0..10 {
                let guards = locks.lock().await.unwrap();
                assert!(guards.is_protected());
                guards.release().await.unwrap();
            }
        });
    }
    with_timeout("locks", holders.join_all()).await;
    let one = session.mutex(name("b")).lock().await.unwrap();
    assert!(matches!(session.mutexes(["a", "b"].map(name)).try_lock().await, Err(Error::Held)));
    // The locks already acquired were released.
    drop(with_timeout("the other lock", session.mutex(name("a")).lock()).await.unwrap());
    one.release().await.unwrap();
    let guards = with_timeout("both", session.mutexes(["a", "b"].map(name)).lock()).await.unwrap();
    assert!(guards.get(&name("a")).unwrap().token() < guards.get(&name("b")).unwrap().token());
    store.end(&session).await;
    assert!(matches!(guards.release().await, Err(Error::SessionLost)));
}
