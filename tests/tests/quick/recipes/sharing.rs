//! Tests shards, rings, STM, rate limits and flags, the recipe commands, and the key layouts.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use conclave_client::{
    CacheOptions, Error, Isolation, Keys, Rate, RateLimiter, Stm,
    commit::{Saga, Sqlite, TwoPhase},
    placement::{Assigner, PartitionedCache, Ring},
    queue::{Job, Queue},
    topic::{Record, Topic, TopicOptions},
};
use futures::{FutureExt, future::join_all};
use serde_json::json;

use super::{Store, committing::Letter, drive, steps::Steps, with_timeout};

pub(crate) async fn shards_move_after_their_owner_releases_them(store: Store) {
    let assigner = Assigner::declare(&store.client, "a", 100).await.unwrap();
    let (session, other) = (store.long_session().await, store.long_session().await);
    let mut anna = assigner.join(&session, "anna", 1).await.unwrap();
    assert_eq!(anna.next().await.unwrap().gained.len(), 100);
    let mut bert = assigner.join(&other, "bert", 3).await.unwrap();
    let revoked = drive(&mut [bert.next().map(drop).boxed_local()], anna.next()).await.unwrap().revoked;
    assert!(revoked.len() == 75 && revoked[0].is_protected() && revoked[0].put("saved", "").await.is_ok());
    let takes = async {
        while bert.shards().count() < 75 {
            bert.next().await.unwrap();
        }
    };
    drive(&mut [anna.next().map(drop).boxed_local()], takes).await;
    assert!(matches!(
        (revoked[0].run(async {}).await, revoked[0].put("late", "").await),
        (Err(Error::Fenced), Err(Error::Fenced))
    ));
    assert_eq!(store.ctl("shards a").await.unwrap().matches("owner=bert").count(), 75);
    // Its session stays alive.
    drop(anna);
    assert_eq!(with_timeout("the rest", bert.next()).await.unwrap().gained.len(), 25);
    store.end(&other).await;
    assert!(matches!(bert.next().await, Err(Error::SessionLost)));
}

fn nodes(names: &str) -> BTreeMap<String, u32> {
    names.chars().map(|name| (name.to_string(), 1)).collect()
}

pub(crate) async fn a_ring_moves_by_plan_and_caches_follow(store: Store) {
    let ring = Ring::declare(&store.client, "r", 12).await.unwrap();
    assert!(ring.plan(&nodes("a")).await.unwrap().is_empty());
    let (void, moves) = (ring.plan(&nodes("ac")).await.unwrap(), ring.plan(&nodes("ab")).await.unwrap());
    assert!(matches!(ring.moved(&void).await, Err(Error::Conflict)));
    assert_eq!((moves.len(), ring.placement().await.unwrap().node(moves[0].slot)), (6, Some("a")));
    let [a, b] = [(); 2].map(|()| PartitionedCache::new(&store.client, &ring, "data"));
    for key in 0..50 {
        a.set(&[key], Some(vec![key].into())).await.unwrap();
    }
    let mut serving =
        [(&a, "a"), (&b, "b")].map(|(cache, node)| cache.serve(node, CacheOptions::default()).map(drop).boxed_local());
    let settles = async {
        while !ring.placement().await.unwrap().moves().is_empty()
            || (0..50).any(|key| a.is_local(&[key]) == b.is_local(&[key]))
        {}
        ring.placement().await.unwrap()
    };
    let placement = drive(&mut serving, settles).await;
    let owner = |key| if placement.owner(&[key]) == Some("a") { &a } else { &b };
    owner(0).set(&[0], None).await.unwrap();
    assert_eq!((a.get(&[0]).await.unwrap(), b.get(&[0]).await.unwrap()), (None, None));
    store.link.disconnect();
    for key in 1..50 {
        assert_eq!(owner(key).get(&[key]).await.unwrap().unwrap(), vec![key]);
    }
}

pub(crate) async fn stm_retries_according_to_its_isolation_level(store: Store) {
    use Isolation::{Serializable, Snapshot};
    for (isolation, between, expected) in [
        (Serializable, "read", 2),
        (Snapshot, "read", 1),
        (Snapshot, "both", 2),
        (Snapshot, "written", 2),
        (Serializable, "", 2),
    ] {
        store.client.delete(&Keys::prefix("")).await.unwrap();
        let mut attempts = 0;
        let body = async |stm: &mut Stm| {
            attempts += 1;
            stm.get("both").await?;
            match (attempts, between) {
                (1, "") => store.compact().await,
                (1, key) => drop(store.put_directly(key, "new").await),
                _ => {}
            }
            assert!(stm.get("read").await?.is_none() || attempts > 1, "reads must come from one revision");
            stm.delete("both");
            stm.put("written", "own");
            stm.get("written").await
        };
        assert_eq!(Stm::run(&store.client, isolation, body).await.unwrap().unwrap(), "own");
        assert_eq!(attempts, expected, "{isolation:?} {between}");
    }
}

pub(crate) async fn clients_share_one_rate_limit(store: Store) {
    let limiter =
        RateLimiter::declare(&store.client, "l", Rate { permits: 1, per_ms: 3_600_000, burst: 7 }).await.unwrap();
    let all = join_all((0..20).map(|_| limiter.try_acquire(1))).await;
    assert_eq!(all.iter().filter(|one| matches!(one, Err(Error::Limited { .. }))).count(), 13);
    assert!(matches!(limiter.acquire(8).await, Err(Error::BadArgument(_))));
}

pub(crate) async fn all_recipes_work_from_the_command_line(store: Store) {
    for (line, expected) in [
        ("queue put q a", Err("there is no queue")),
        ("queue create q --max-attempts=1 --max-jobs=101", Ok("")),
        ("queue create q --remember=90s 2>&1", Ok("--max-jobs=101 --max-attempts=1 --visibility=30s --remember=90s\n")),
        (r"queue put q < <(echo; seq 99; printf ' \r\n100\n\n\n') | wc -l", Ok("100\n")),
        ("queue put q urgent --priority=1", Ok("id=")),
        ("queue put q more", Err("items is reached")),
        ("queue work q --count=3 -- cat", Ok("urgent12")),
        ("queue work q --count=1 -- false", Ok("")),
        ("queue dead q", Ok("why=\"exit status 1\" body=3\n")),
        ("queue work q -- /nowhere", Err("cannot run")),
        ("queue status q", Ok("ready=97 delayed=0 claimed=0 dead=1\n")),
        ("topic create t --partitions=1", Ok("")),
        ("topic append t k <<<$(seq 3)", Ok("offset=2\n")),
        ("topic consume t g --count=2", Ok("partition=0 offset=1 key=k value=2\n")),
        ("topic status t g", Ok("partition=0 first=0 end=3 lag=1\n")),
        ("topic seek t g 0 4", Err("the partition has 0..3")),
        ("ring create r --slots=1", Ok("")),
        ("ring plan r a", Ok("")),
        ("ring plan r a=0 b", Ok("slot=0 from=a to=b\n")),
        ("ring moved r 0 b", Ok("")),
        ("ring owner r anna -w json", Ok(r#""owner":"b""#)),
        ("cron c '0 0 31 2 *' -- true", Err("invalid schedule")),
        ("cron c '* * * * * *' --count=2 -- printenv CONCLAVE_CRON_TIME | uniq | wc -l", Ok("2\n")),
        ("throttle l 1 1h", Ok("")),
        ("throttle l 1 1h --now", Err("try again in")),
        ("flag set f new 101", Err("not between 0 and 100")),
        ("flag set f new 0 --never=anna", Ok("")),
        ("flag set f new 100", Ok("")),
        ("flag test f new anna", Ok("on=false")),
        ("flag test f new bert", Ok("on=true")),
    ] {
        match (store.ctl(line).await, expected) {
            (Ok(output), Ok(part)) | (Err(output), Err(part)) if output.contains(part) => {}
            (output, _) => panic!("{line}: {output:?}"),
        }
    }
}

pub(crate) async fn changing_a_limit_of_a_topic_deletes_no_other_records(store: Store) {
    store.ctl("topic create t --partitions=1 --keep-records=4 --keep-bytes=200000000").await.unwrap();
    let earlier_producer = Topic::open(&store.client, "t").await.unwrap();

    let (records, time) = tokio::join!(
        Topic::configure(&store.client, "t", |options| options.keep_records = 1_000),
        Topic::configure(&store.client, "t", |options| options.keep_ms = 7_200_000),
    );
    records.and(time).unwrap();
    let printed = store.ctl("topic create t 2>&1").await.unwrap();
    assert!(printed.contains("--partitions=1 --keep-records=1000 --keep-bytes=200000000 --keep-for=2h"), "{printed}");

    for _ in 0..10 {
        earlier_producer.append(0, &[Record::new("k", "v")]).await.unwrap();
    }
    assert_eq!(earlier_producer.read(0, 0, 20).await.unwrap().len(), 10);
}

/// The documentation page is the golden file.
pub(crate) async fn key_layouts_match_the_documentation(store: Store) {
    let (steps, session) = (Steps::default(), store.long_session().await);
    let still = &steps.wrap(store.client.clone());
    let queue = Queue::declare(still, "q", Default::default()).await.unwrap();
    queue
        .put(&[Job::new("a"), Job::new("b"), Job::new("c").key("k"), Job::new("d").delay(Duration::from_secs(1))])
        .await
        .unwrap();
    queue.worker(&session).claim(2).await.unwrap().remove(0).reject("no").await.unwrap();
    let topic = Topic::declare(still, "t", TopicOptions { partitions: 1, ..Default::default() }).await.unwrap();
    topic.append(0, &[Record::new("k", "v")]).await.unwrap();
    topic.consumer(&session, "g", "anna").await.unwrap().poll(1).await.unwrap().commit().await.unwrap();
    Assigner::declare(still, "a", 8).await.unwrap();
    let ring = Ring::declare(still, "r", 4).await.unwrap();
    ring.plan(&nodes("a")).await.and(ring.plan(&nodes("ab")).await).unwrap();
    let banks = TwoPhase::declare(still, "c", Default::default())
        .await
        .unwrap()
        .with("db", Arc::new(Sqlite::open(":memory:").unwrap()));
    banks.run(&session, "17", &[("db", json!([]))]).await.unwrap();
    let saga = Saga::declare(still, "s", Default::default())
        .await
        .unwrap()
        .then("a", Arc::new(steps.wrap(Letter('a', Arc::default()))));
    saga.run(&session, "17", json!("")).await.unwrap();
    RateLimiter::declare(still, "l", Rate { permits: 1, per_ms: 1_000, burst: 1 })
        .await
        .unwrap()
        .acquire(1)
        .await
        .unwrap();
    let mut cron = conclave_client::Scheduler::join(still, &session, "n", "* * * * *".parse().unwrap()).await.unwrap();
    drive(&mut [cron.next().map(drop).boxed_local()], async {
        while store.client.get("n/last").await.unwrap().is_none() {}
    })
    .await;

    let kvs = store.client.list(&Keys::prefix("")).await.unwrap().kvs;
    let lines = kvs.iter().map(|kv| {
        let value = serde_json::from_slice::<serde_json::Value>(&kv.value).map_or_else(
            |_| kv.value.escape_ascii().to_string(),
            |mut value| {
                value.sort_all_objects();
                value.to_string()
            },
        );
        format!("{} {} {value}", if kv.lease == 0 { ' ' } else { '*' }, kv.key.escape_ascii()).trim_end().to_owned()
            + "\n"
    });
    let found = lines
        .collect::<String>()
        .replace(&format!("{:x}", session.id()), "LEASE")
        .replace(&session.id().to_string(), "LEASE");
    let page = std::fs::read_to_string(conclave_tests::process::root().join("docs/internals/recipe-keys.md")).unwrap();
    assert!(
        page.contains(&format!("```text\n{found}```")),
        "a layout has changed, and needs another version:\n{found}"
    );
}
