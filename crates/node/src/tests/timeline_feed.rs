//! Tests the contents and bounds of the timeline's feed.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_disk::RocksDb;
use conclave_state::state::{Applied, Effects, EndedKey, Endings, Reply};
use conclave_storage::{
    engine::EngineOptions,
    types::{LeaseId, LogIndex, Revision},
};
use conclave_wire::{
    conclave::{
        admin::v1::{ClientIdentity, ending::Cause},
        raft::v1::{LeaseGrant, Note, command::Kind},
    },
    etcdserverpb::PutRequest,
};

use crate::{
    handle::notes::{MAX_TEXT_BYTES, ending},
    startup::{Node, NodeConfig},
    timeline_feed::{Facts, Gap, GapCause, Item, MAX_BYTES, SHORT_QUEUE, TimelineFeed},
};

fn feed() -> TimelineFeed {
    TimelineFeed::new(Arc::from([]))
}

/// Adds an entry whose index is its revision, and which ends a key of `key_bytes` unless that is 0.
fn add(feed: &TimelineFeed, revision: i64, unix_ms: i64, key_bytes: usize) {
    let ended = (key_bytes > 0).then(|| EndedKey {
        key: vec![0; key_bytes].into(),
        value: Bytes::new(),
        lease: LeaseId(1),
        created: Revision(1),
        modified: Revision(1),
        is_replaced: false,
        is_endpoint: false,
    });
    let endings = Endings { keys: Vec::from_iter(ended), is_incomplete: false };
    let applied = Applied {
        index: LogIndex(revision.unsigned_abs()),
        request: None,
        proposed_unix_ms: unix_ms,
        note: None,
        reply: Ok(Reply::Done),
        revision: Revision(revision),
        effects: Effects { endings, ..Effects::default() },
        digest: None,
    };
    feed.add_entries(Revision(revision - 1), &mut [applied], unix_ms);
}

fn revisions(items: &[Item]) -> Vec<i64> {
    let revision = |item: &Item| if let Item::Entry(entry) = item { Some(entry.revision.0) } else { None };
    items.iter().filter_map(revision).collect()
}

#[test]
fn a_long_queue_keeps_the_last_put_of_each_second() {
    let feed = feed();
    for revision in 1..=3_500 {
        add(&feed, revision, /* unix_ms */ revision, 0);
    }
    let revisions = revisions(&feed.take());
    assert_eq!(revisions[SHORT_QUEUE - 2..], [SHORT_QUEUE as i64 - 1, 1_999, 2_999, 3_500]);
}

#[test]
fn what_does_not_fit_becomes_one_gap() {
    let feed = feed();
    for revision in 1..=5 {
        add(&feed, revision, 7, MAX_BYTES / 3);
    }
    // This would fit, but must not come before the gap.
    add(&feed, 6, 8, 0);
    // The journal is woken before its time.
    feed.gather(Duration::from_secs(3_600));

    let items = feed.take();
    assert_eq!(revisions(&items), [1, 2]);
    let (after, through) = (Revision(2), Revision(6));
    let gap = Gap { cause: GapCause::Overflow, after, through, index: LogIndex(6), applied_unix_ms: 8 };
    assert_eq!(items[2..], [Item::Gap(gap)]);

    add(&feed, 7, 9, 1);
    feed.close();
    assert!(feed.wait());
    assert_eq!(revisions(&feed.take()), [7]);
    assert!(!feed.wait());
}

#[test]
fn a_grant_names_its_owner_and_an_expiry_its_cause() {
    let dir = tempfile::tempdir().unwrap();
    let feed = Arc::new(feed());
    let url = "http://127.0.0.1:2380";
    let config = NodeConfig::sole(dir.path().join("data"), "one", url, url, EngineOptions::default());
    let node = Node::start(NodeConfig { timeline: Some(Arc::clone(&feed)), ..config }, &RocksDb).unwrap();

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let handle = node.handle();
        let client = ClientIdentity { host: "h".repeat(1_000), ..Default::default() };
        let note = handle.note(|| Note { client: Some(client), ..Note::default() });
        let grant = Kind::LeaseGrant(LeaseGrant { id: 5, ttl_ms: 600_000 });
        handle.propose_noted(None, note, grant, Bytes::new()).await.unwrap();
        let put = Kind::Put(PutRequest { key: "lock/5".into(), lease: 5, ..Default::default() });
        handle.propose(put, Bytes::new()).await.unwrap();

        handle.session_renew(LeaseId(5), 1, conclave_state::lease::Pace::Urgent).await.unwrap();
        handle.session_broke(LeaseId(5), 1, 0, /* silent */ false).await.unwrap();
    });

    let mut facts = Vec::<Box<Facts>>::new();
    for _ in 0..3_000 {
        facts.extend(
            feed.take().into_iter().filter_map(|item| if let Item::Entry(entry) = item { entry.facts } else { None }),
        );
        if facts.len() >= 2 {
            break;
        }
        feed.gather(Duration::from_millis(10));
    }
    let [granted, expired] = &facts[..] else { panic!("{facts:?}") };
    assert_eq!(granted.granted, [LeaseId(5)]);
    assert_eq!(granted.note.as_ref().unwrap().client.as_ref().unwrap().host.len(), MAX_TEXT_BYTES);
    assert_eq!((&expired.revoked[..], &expired.endings[0].key[..]), (&[LeaseId(5)][..], &b"lock/5"[..]));
    assert_eq!(expired.note.as_ref().unwrap().expired[&5], ending(Cause::ConnectionClosed, ""));
}
