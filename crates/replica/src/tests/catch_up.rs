//! Tests which entries lagging followers are sent, and how many at a time.

use conclave_storage::types::{LogIndex, Term};

use super::group::Group;
use crate::raft::{
    core::Fetch,
    driver::Input,
    message::{Message, MessageKind},
};

/// Returns three members. The third has missed `entries` entries, which the first, the leader, has only on disk.
fn third_is_behind(entries: usize) -> Group {
    let mut group = Group::new(3, 1);
    (1..=3).for_each(|id| drop(group.start(id)));
    make_leader(&mut group, 1);
    group.stop(3);
    for n in (0..entries).step_by(500) {
        let keys: Vec<_> = (n..entries.min(n + 500)).map(|n| format!("k{n:05}")).collect();
        group.propose(1, &keys.iter().map(String::as_str).collect::<Vec<_>>());
        group.settle();
    }
    for id in [1, 2] {
        let member = group.member(id);
        member.flushed = member.applied.len();
        group.stop(id);
        group.start(id);
    }
    make_leader(&mut group, 1);
    group
}

fn make_leader(group: &mut Group, id: u64) {
    for _ in 0..100 {
        if group.running(id).driver.raft_status().leading && group.running(id).driver.raft_status().term_committed {
            return;
        }
        // Tick only this member.
        group.tick(id, 10);
        group.settle();
    }
    panic!("n{id} was not elected\n{}", group.raft_statuses());
}

fn appends(group: &Group, to: u64) -> Vec<&Message> {
    let of = |message: &&Message| message.to.0 == to && message.kind == MessageKind::Append;
    group.network.iter().filter(of).filter(|message| !message.entries.is_empty()).collect()
}

#[test]
fn catch_up_keeps_sixteen_batches_in_flight() {
    let mut group = third_is_behind(12_000);
    group.start(3);
    let (mut chunks, mut largest, mut max) = (0, 0, 0);
    for _ in 0..1_000 {
        // Send occasional heartbeats, and process the results one step at a time.
        group.now_ms += 10;
        group.tick(1, 1);
        for id in [1, 3] {
            group.persist(id, usize::MAX);
            group.apply(id, usize::MAX);
        }
        while !group.running(1).to_fetch.is_empty() {
            group.feed(1);
            chunks += 1;
        }
        // The newest entries come from memory and follow the last batches.
        max = max.max(appends(&group, 3).iter().filter(|message| message.entries.len() > 1).count());
        largest = largest.max(appends(&group, 3).iter().map(|message| message.entries.len()).max().unwrap_or(0));
        if !group.network.is_empty() {
            group.deliver(0);
        }
        if group.member(3).applied.len() >= 12_000 {
            break;
        }
    }
    group.settle();
    let keys = group.keys();
    let lines: Vec<_> = keys.lines().map(|line| line.split_once(": ").unwrap().1).collect();
    assert_eq!(lines[0].split(' ').count(), 12_000);
    assert_eq!(lines[0], lines[2], "the same in the same order");
    assert!((23..=26).contains(&chunks), "{chunks} batches: none should be read twice");
    assert!(largest == 500 && max == 16, "{max} messages in flight, of {largest} entries");
}

#[test]
fn lost_batches_are_resent() {
    let mut group = third_is_behind(12_000);
    group.start(3);
    let in_progress = |group: &Group| appends(group, 3).iter().filter(|message| message.entries.len() > 1).count();
    for _ in 0..200 {
        group.now_ms += 10;
        group.tick(1, 1);
        while !group.network.is_empty() && in_progress(&group) < 16 {
            group.deliver(0);
            (1..=3).for_each(|id| drop(group.persist(id, usize::MAX)));
            while !group.running(1).to_fetch.is_empty() {
                group.feed(1);
            }
        }
        if in_progress(&group) == 16 {
            break;
        }
    }
    assert_eq!(in_progress(&group), 16, "no further batch may be sent");
    // Lose them silently, as with a closed connection or a full Raft queue.
    group.network.clear();
    group.wait(5_000);
    assert_eq!(group.member(3).applied.len(), group.member(1).applied.len());
}

#[test]
fn entries_fetched_for_an_earlier_term_are_discarded() {
    let mut group = third_is_behind(100);
    group.start(3);
    for _ in 0..50 {
        group.now_ms += 10;
        group.tick(1, 1);
        while !group.network.is_empty() && group.running(1).to_fetch.is_empty() {
            group.deliver(0);
            group.persist(3, usize::MAX);
        }
        if !group.running(1).to_fetch.is_empty() {
            break;
        }
    }
    let fetch = group.running(1).to_fetch.pop_front().expect("the third needs old entries");
    let entries = fetch.read(&group.running(1).store.reader()).unwrap();
    assert!(!entries.is_empty());
    group.network.clear();
    let older = Fetch { term: Term(fetch.term.0 - 1), ..fetch };
    group.drive(1, vec![Input::Fetched { fetch: older, entries: entries.clone() }]);
    assert!(appends(&group, 3).is_empty());
    // The batch is requested again, since it was not sent.
    group.wait(1_000);
    group.settle();
    assert_eq!(group.member(3).applied.len(), group.member(1).applied.len());
    // No follower is waiting for this batch any more.
    let late = Fetch { from: LogIndex(2), ..fetch };
    group.network.clear();
    group.drive(1, vec![Input::Fetched { fetch: late, entries }]);
    assert!(appends(&group, 3).is_empty());
}

#[test]
fn truncation_during_a_fetch_triggers_a_snapshot() {
    let mut group = third_is_behind(3_000);
    group.start(3);
    group.now_ms += 200;
    group.tick(1, 20);
    while group.running(1).to_fetch.is_empty() {
        group.deliver(0);
        group.persist(3, usize::MAX);
        group.persist(1, usize::MAX);
    }
    let last = group.running(1).store.reader().last_index();
    group.running(1).store.truncate_below(last).unwrap();
    assert!(group.running(1).store.reader().first_index() > LogIndex(100), "the cut took segments away");
    let out = group.feed(1);
    assert!(out.contains("n1 needs a snapshot for n3"), "{out}");
}

#[test]
fn appends_wait_while_apply_lags() {
    let mut group = Group::new(3, 2);
    (1..=3).for_each(|id| drop(group.start(id)));
    make_leader(&mut group, 1);
    let mut rejected = 0;
    for n in 0..40 {
        let keys: Vec<_> = (0..500).map(|k| format!("k{n:02}{k:03}")).collect();
        group.propose(1, &keys.iter().map(String::as_str).collect::<Vec<_>>());
        // The second persists and acknowledges, and applies nothing.
        while !group.network.is_empty() {
            group.deliver(0);
            for id in 1..=3 {
                group.persist(id, usize::MAX);
            }
            group.apply(1, usize::MAX);
            group.apply(3, usize::MAX);
            rejected += group.network.iter().filter(|message| message.reject).count();
        }
    }
    let last = |group: &mut Group, id| group.running(id).store.reader().last_index().0;
    let (held, all) = (last(&mut group, 2), last(&mut group, 1));
    assert!((5_000..8_000).contains(&held), "the second took {held} entries of {all}");
    assert_eq!(group.member(1).applied.len() as u64, all, "the others go on");
    group.settle();
    assert_eq!(last(&mut group, 2), all, "nothing had to be sent again");
    assert_eq!((rejected, group.member(2).applied.len()), (0, group.member(1).applied.len()));
}
