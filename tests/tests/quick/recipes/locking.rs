//! Locks under lost and delayed requests and forced releases, and the basic client API.

use std::time::Duration;

use conclave_client::{
    Delete, Discovery, Error, Field, Get, Guard, Keys, Put, Record, Registration, Session, SortTarget, queue::Queue,
};
use conclave_wire::etcdserverpb::{
    AlarmRequest, AlarmType, alarm_request::AlarmAction, maintenance_client::MaintenanceClient,
};
use tokio::{sync::mpsc, task::yield_now};

use super::{Store, with_timeout};

async fn acquire(session: &Session, recipe: &str) -> Guard {
    match recipe {
        "mutex" => session.mutex("l").lock().await,
        "try" => session.mutex("l").try_lock().await,
        "read" => session.rw_lock("l").read().await,
        _ => session.semaphore("l", 2).acquire().await,
    }
    .unwrap()
}

pub(crate) async fn a_late_acquire_neither_removes_nor_leaks_a_key(store: Store) {
    for recipe in ["mutex", "try", "read", "semaphore"] {
        for arrives_after_release in [false, true] {
            let session = store.long_session().await;
            store.link.delay_request();
            let guard = acquire(&session, recipe).await;
            if !arrives_after_release {
                store.link.deliver_request().await;
            }
            guard.release().await.unwrap();
            if arrives_after_release {
                store.link.deliver_request().await;
            }
            with_timeout("lock", session.mutex("l").lock()).await.unwrap().release().await.unwrap();
            session.close().await;
        }
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_key_of_a_late_acquire_does_not_fail_try_lock_on_etcd() {
    let store = Store::begin(super::Kind::Etcd).await;
    let session = store.long_session().await;
    let key_of_first_stream = format!("l/{:x}/1000000ff", session.id());
    store.client.transaction().then(Put::new(key_of_first_stream, "").lease(session.id())).commit().await.unwrap();

    let guard = session.mutex("l").try_lock().await.unwrap();
    assert!(matches!(session.mutex("l").try_lock().await, Err(Error::Held)));
    guard.release().await.unwrap();
}

pub(crate) async fn guards_notice_a_forced_release(store: Store) {
    let session = store.long_session().await;
    let (awaited, polled) = (session.mutex("a").lock().await.unwrap(), session.mutex("b").lock().await.unwrap());
    store.client.delete(&Keys::prefix("a/")).await.unwrap();
    with_timeout("the loss", awaited.unprotected()).await;
    assert!(!awaited.is_protected() && polled.is_protected());
    store.client.delete(&Keys::prefix("b/")).await.unwrap();
    with_timeout("the loss", async {
        while polled.is_protected() {
            yield_now().await;
        }
    })
    .await;
    assert_eq!(session.state(), conclave_client::State::Alive);
}

pub(crate) async fn a_latch_leads_again_after_losing_its_session(store: Store) {
    let (latch, (elected, mut terms)) = (store.client.leader_latch("e", "me"), mpsc::unbounded_channel());
    tokio::spawn(async move {
        let work = latch.run(|leader| {
            elected.send(leader.guard().token()).unwrap();
            std::future::pending::<Result<(), Error>>()
        });
        work.await
    });
    let first = with_timeout("an election", terms.recv()).await.unwrap();
    assert_eq!(store.client.observe("e").next().await.unwrap(), "me");
    for kv in store.client.participants("e", 0).await.unwrap() {
        store.client.revoke_lease(kv.lease).await.unwrap();
    }
    assert!(with_timeout("an election", terms.recv()).await.unwrap() > first);
}

pub(crate) async fn a_latch_campaigns_again_after_a_nospace_alarm(store: Store) {
    let session = store.long_session().await;
    let admin = store.client.admin();
    let member_id = admin.status().await.unwrap().leader;
    let raise = AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm: AlarmType::Nospace.into() };
    MaintenanceClient::connect(store.endpoint.clone()).await.unwrap().alarm(raise).await.unwrap();
    let refusal = session.election("e").campaign("me").await.err().unwrap();
    assert_eq!(refusal.to_string(), "etcdserver: mvcc: database space exceeded");

    let latch = store.client.leader_latch("e", "me");
    let mut term = std::pin::pin!(latch.run(|_| async { Ok(()) }));
    let during_alarm = tokio::time::timeout(Duration::from_millis(500), &mut term).await;
    assert!(during_alarm.is_err(), "{during_alarm:?}");

    admin.disarm(admin.alarms().await.unwrap()[0]).await.unwrap();
    with_timeout("an election", term).await.unwrap();
}

#[tokio::test]
async fn a_latch_campaigns_again_after_a_full_prefix_quota() {
    let store = Store::begin(super::Kind::Conclave).await;
    store.ctl("quota set team/ --keys=1").await.unwrap();
    store.put_directly("team/other", "").await;
    let refusal = store.long_session().await.election("team/e").campaign("me").await.err().unwrap();
    assert!(refusal.to_string().contains("quota"), "{refusal}");

    let latch = store.client.leader_latch("team/e", "me");
    let mut term = std::pin::pin!(latch.run(|_| async { Ok(()) }));
    let while_full = tokio::time::timeout(Duration::from_millis(500), &mut term).await;
    assert!(while_full.is_err(), "{while_full:?}");

    store.client.delete(&Keys::one("team/other")).await.unwrap();
    with_timeout("an election", term).await.unwrap();
}

pub(crate) async fn an_observer_sees_a_successor_that_queued_before_a_proclamation(store: Store) {
    let election = store.long_session().await.election("e");
    let (first, mut observer) = (election.campaign("one").await.unwrap(), election.observe());
    let _second = tokio::spawn(async move { election.campaign("two").await });
    with_timeout("a second candidate", async { while store.client.participants("e", 0).await.unwrap().len() < 2 {} })
        .await;
    first.proclaim("still one").await.unwrap();
    assert_eq!(with_timeout("a leader", observer.next()).await.unwrap(), "still one");
    first.resign().await.unwrap();
    assert_eq!(with_timeout("a leader", observer.next()).await.unwrap(), "two");
}

pub(crate) async fn transactions_and_leases(store: Store) {
    let client = &store.client;
    let lease = client.grant_lease(Duration::from_secs(600)).await.unwrap();
    let create = client.transaction().when(Field::version("k/a").equals(0));
    let create = create.then(Put::new("k/a", "1").lease(lease)).then(Put::new("k/b", "2"));
    let create = create.otherwise(Get::range(Keys::prefix("k/")).descending(SortTarget::Key).limit(1));
    assert!(create.clone().commit().await.unwrap().succeeded);
    let again = create.clone().commit().await.unwrap();
    assert!(!again.succeeded && matches!(&again.kvs[0][..], [kv] if kv.value == "2"), "{again:?}");
    store.link.lose_response();
    assert!(matches!(create.commit().await, Err(Error::Unknown(_))));
    let take =
        client.transaction().when(Field::value("k/b").greater_than("1")).then(Delete::key("k/b").return_previous());
    assert_eq!(take.commit().await.unwrap().kvs[0][0].value, "2");

    assert_eq!(client.renew_lease(lease).await.unwrap().as_secs(), 600);
    assert!(client.lease_time_to_live(lease).await.unwrap().is_some());
    client.revoke_lease(lease).await.unwrap();
    assert_eq!((client.get("k/a").await.unwrap(), client.lease_time_to_live(lease).await.unwrap()), (None, None));
    assert!(matches!(client.renew_lease(lease).await, Err(Error::SessionLost)));
}

pub(crate) async fn nested_names_do_not_collide(store: Store) {
    let client = &store.client;
    for (name, is_free) in [("a/b", true), ("a/b/ready", false), ("a", false), ("a/bc", true), ("a/b", true)] {
        assert_eq!(Queue::declare(client, name, Default::default()).await.is_ok(), is_free, "{name}");
    }
    for (service, address) in [("api", "http://a:1"), ("api/admin", "b:2")] {
        client.put(format!("{service}/{address}"), Record::new(address).encode()).await.unwrap();
    }
    let (found, rejected) = Discovery::begin(client, "api").await.unwrap().instances();
    assert!(matches!(&found[..], [only] if only.id == "http://a:1") && rejected.is_empty(), "{found:?}");
}

pub(crate) async fn a_registration_restores_its_key(store: Store) {
    let _registration = Registration::begin(&store.client, "web", Record::new("a:1")).await.unwrap();
    let deleted = store.client.transaction().then(Delete::key("web/a:1")).commit().await.unwrap().revision;
    let restored =
        with_timeout("the record", store.client.watch(Keys::one("web/a:1"), deleted + 1).next()).await.unwrap();
    assert_eq!(restored.events[0].kv.as_ref().unwrap().value, Record::new("a:1").encode());
}
