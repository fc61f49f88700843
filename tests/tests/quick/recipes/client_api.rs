//! Namespaces, watch options, administration and the names of undeclared recipes.

use conclave_client::{
    Delete, Error, EventType, Field, Flags, Get, Keys, Options, Put, Watcher,
    admin::{Access, AlarmType},
    queue::Queue,
};
use conclave_wire::etcdserverpb::{AlarmRequest, alarm_request::AlarmAction, maintenance_client::MaintenanceClient};
use ring::digest::{SHA256, digest};

use super::{Store, with_timeout};

pub(crate) async fn a_namespace_hides_other_keys(store: Store) {
    let (root, inner) = (&store.client, store.client.namespace("a").namespace("/"));
    let lease = root.grant_lease(10 * super::HANG_TIMEOUT).await.unwrap();
    let before =
        root.transaction().then(Put::new("a", "").lease(lease)).then(Put::new("a0", "")).commit().await.unwrap();
    inner.transaction().then(Put::new("k", "1").lease(lease)).commit().await.unwrap();
    assert_eq!(root.get("a/k").await.unwrap().unwrap().value, "1");
    let update =
        inner.transaction().when(Field::value("k").equals("1")).then(Put::new("k", "2").keep_lease().return_previous());
    assert_eq!(update.commit().await.unwrap().kvs[0][0].key, "k");
    assert_eq!(inner.lease_keys(lease).await.unwrap(), ["k"]);
    assert!(inner.put("", "").await.is_err());
    let changes = with_timeout("an event", inner.watch(Keys::prefix(""), before.revision).next()).await.unwrap();
    assert_eq!(changes.events[0].kv.as_ref().unwrap().key, "k");
    let deleted = inner.transaction().then(Delete::range(Keys::prefix("")).return_previous()).commit().await.unwrap();
    assert!(matches!(&deleted.kvs[0][..], [only] if only.key == "k"));
    let rest = root.range(Get::range(Keys::prefix("")).count_only().serializable().into()).await.unwrap();
    assert_eq!((rest.count, rest.kvs.len()), (2, 0));
}

async fn until_progress(watcher: &mut Watcher, revision: i64) {
    loop {
        // A server ignores the request while the watcher lags.
        watcher.request_progress();
        if let Ok(changes) = tokio::time::timeout(std::time::Duration::from_millis(100), watcher.next()).await {
            let changes = changes.unwrap();
            assert!(changes.events.is_empty(), "{changes:?}");
            if changes.revision >= revision {
                return;
            }
        }
    }
}

pub(crate) async fn watch_options_survive_a_reconnect(store: Store) {
    let direct = Options::new([&store.endpoint]).connect().await.unwrap();
    let first = direct.put("k", "1").await.unwrap();
    let mut watcher = store.client.watch(Keys::one("k"), first).only(EventType::Delete).with_previous().with_progress();
    for (previous, next) in [("1", "2"), ("2", "3")] {
        direct.delete(&Keys::one("k")).await.unwrap();
        let events = with_timeout("the deletion", async {
            loop {
                let events = watcher.next().await.unwrap().events;
                if !events.is_empty() {
                    return events;
                }
            }
        })
        .await;
        assert!(matches!(&events[..], [only] if only.prev_kv.as_ref().unwrap().value == previous), "{events:?}");
        // The filtered put must not look like another cluster's history after the reconnect.
        with_timeout("progress", until_progress(&mut watcher, direct.put("k", next).await.unwrap())).await;
        store.link.disconnect();
        store.link.reconnect();
    }
}

pub(crate) async fn users_and_roles_are_managed(store: Store) {
    let log_in =
        |user, password| Options::new([&store.endpoint]).user(user, password).deadline(super::HANG_TIMEOUT).connect();
    let admin = log_in("root", "secret").await.unwrap().admin();
    for (name, password) in [("root", "secret"), ("shop", "old")] {
        admin.add_user(name, Some(password)).await.unwrap();
        admin.add_role(name).await.unwrap();
        admin.grant_role(name, name).await.unwrap();
    }
    admin.enable_auth().await.unwrap();
    assert!(admin.is_auth_enabled().await.unwrap());
    let expired = Options::new([&store.endpoint]).token("expired").connect().await.unwrap();
    let watched = with_timeout("the rejection", expired.watch(Keys::prefix("shop/"), 0).next()).await;
    assert!(matches!(watched, Err(Error::Refused { .. })), "{watched:?}");
    admin.change_password("shop", "new").await.unwrap();
    admin.grant_permission("shop", Access::Write, Keys::prefix("shop/")).await.unwrap();
    assert_eq!(admin.permissions("shop").await.unwrap()[0].range_end, "shop0");
    let shop = log_in("shop", "new").await.unwrap();
    shop.barrier("shop/open").open().await.unwrap();
    assert!(matches!(shop.admin().users().await, Err(Error::Refused { .. })));
    admin.revoke_permission("shop", Keys::prefix("shop/")).await.unwrap();
    assert!(matches!(shop.put("shop/k", "").await, Err(Error::Refused { .. })));
    admin.revoke_role("shop", "shop").await.unwrap();
    assert!(admin.user_roles("shop").await.unwrap().is_empty());
    admin.delete_user("shop").await.and(admin.delete_role("shop").await).unwrap();
    admin.disable_auth().await.unwrap();
    assert_eq!([admin.users().await.unwrap(), admin.roles().await.unwrap()], [["root"]; 2]);
}

pub(crate) async fn storage_and_members_are_managed(store: Store) {
    let (admin, session) = (store.client.admin(), store.long_session().await);
    assert_eq!(admin.leases().await.unwrap(), [session.id()]);
    let revision = store.client.put("k", "v").await.unwrap();
    assert_eq!(admin.hash_kv(revision).await.unwrap().hash_revision, revision);
    admin.compact(revision).await.unwrap();
    assert!(matches!(admin.compact(revision).await, Err(Error::Compacted)));
    admin.defragment().await.unwrap();
    let (mut snapshot, mut file) = (admin.snapshot().await.unwrap(), Vec::new());
    while let Some(chunk) = snapshot.next().await.unwrap() {
        file.extend_from_slice(&chunk);
    }
    let (data, checksum) = file.split_at(file.len() - SHA256.output_len());
    assert_eq!(digest(&SHA256, data).as_ref(), checksum);

    let member_id = admin.status().await.unwrap().leader;
    let raise = AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm: AlarmType::Corrupt.into() };
    MaintenanceClient::connect(store.endpoint.clone()).await.unwrap().alarm(raise).await.unwrap();
    admin.disarm(admin.alarms().await.unwrap()[0]).await.unwrap();
    assert!(admin.alarms().await.unwrap().is_empty());

    let [first, second] =
        <[_; 2]>::from(conclave_tests::process::free_ports().unwrap()).map(|peer| format!("http://{peer}"));
    let learner = admin.add_learner(&[&first]).await.unwrap().id;
    assert!(
        matches!(admin.promote_member(learner).await, Err(Error::Refused { text, .. }) if text.contains("in sync"))
    );
    admin.remove_member(learner).await.unwrap();
    assert_eq!(admin.members().await.unwrap().len(), 1);
    admin.update_member(member_id, &[&second]).await.unwrap();
    assert!(admin.members().await.unwrap().iter().any(|member| member.peer_ur_ls == [&*second]));
}

pub(crate) async fn undeclared_recipes_reject_new_nested_names(store: Store) {
    let (client, session) = (&store.client, store.long_session().await);
    store.client().await.counter("a/q/total").add(1).await.unwrap();
    Queue::declare(client, "a/q", Default::default()).await.unwrap();
    let rejects = |outcome: Result<(), Error>| {
        assert!(matches!(&outcome, Err(Error::BadArgument(text)) if text.contains("\"a/q\"")), "{outcome:?}")
    };
    for name in ["a/q/ready", "a"] {
        rejects(client.counter(name).add(1).await.map(drop));
        rejects(Flags::open(client, name).await.unwrap().set("new", None).await);
        rejects(session.double_barrier(name, 1).enter().await.map(drop));
        rejects(client.latch(name, 0).wait().await);
    }
    rejects(client.barrier("a/q/ready/b").open().await);
    rejects(client.sequence("a/q/ready/s").next().await.map(drop));
    rejects(client.latch("a/q/ready", 1).count_down("part").await.map(drop));
    assert_eq!(client.counter("a/q/total").add(1).await.unwrap(), 2, "existing data stays usable");

    for name in ["n/plus", "n"] {
        assert_eq!(client.counter(name).add(1).await.unwrap(), 1);
    }
    client.latch("l/inner", 1).count_down("a").await.unwrap();
    assert_eq!(client.latch("l", 2).count_down("inner/b").await.unwrap(), 1);
}
