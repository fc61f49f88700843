//! Tests that every wait in `node` has a size limit and a deadline, and that waiters are notified of both.

use std::{sync::Arc, thread, time::Duration};

use bytes::Bytes;
use conclave_replica::{
    lease::lessor::Lessor,
    log::{EntryKind, LogEntry},
    raft::{
        catch_up::{DeferredAppends, Followers},
        conf_changes::Changes,
        core::RaftStatus,
        driver::{ConfirmedReads, Proposal},
        message::{Message, MessageKind},
        reads::Reads,
        request::RequestToken,
    },
};
use conclave_state::{
    auth::{Issued, Tokens},
    error::Error,
    state::State,
    watch::Inbox,
};
use conclave_storage::{
    engine::Engine,
    types::{ClusterId, LogIndex, MemberId, Term},
};

use crate::{
    peers::{membership::MemberList, transport::Transport},
    runtime::{
        identity::Identity,
        queue::{Queue, TakeResult},
        shared::{OutcomesByRuntime, Shared, SharedOptions},
    },
};

/// Returns the state of a member that started with five log entries and has applied none.
fn shared() -> Shared {
    Shared::new(
        Identity { cluster: ClusterId(1), member: MemberId(1), boot: 1 },
        State::open(Engine::memory()).published(),
        Arc::new(Inbox::new(1, 1)),
        Lessor::new(1_000),
        &Transport::new(LogIndex(5), MemberList::default()),
        SharedOptions { quota_bytes: None, max_writes: 1, tokens: Tokens::new(u64::MAX), tokens_above: LogIndex(5) },
    )
}

#[test]
fn a_read_waits_until_its_index_is_applied() {
    let shared = shared();
    for index in [3, 5] {
        let reads = ConfirmedReads { index: LogIndex(index), tokens: vec![RequestToken(index)] };
        shared.confirm_reads(reads, &mut OutcomesByRuntime::default());
    }
    let released = [2, 3, 4, 9, 10].map(|index| {
        let mut ready = Vec::new();
        shared.set_applied(LogIndex(index), &mut ready);
        ready.into_iter().map(|(token, _)| token.0).collect::<Vec<_>>()
    });
    assert_eq!(released, [vec![], vec![3], vec![], vec![5], vec![]]);
}

#[test]
fn apply_lag_and_the_retention_index_are_published() {
    let shared = shared();
    shared.publish_raft_status(RaftStatus { commit: LogIndex(4), ..RaftStatus::default() }, None);
    assert_eq!(shared.apply_trails_by(), 4);
    for needed in [Some(LogIndex(2)), None] {
        shared.set_needed_from(needed);
        assert_eq!(shared.needed_from(), needed);
    }
}

#[test]
fn replay_does_not_revive_tokens_from_an_earlier_boot() {
    let shared = shared();
    let known = [5, 6].map(|number| {
        let (hash, index) = ([number; _], LogIndex(number.into()));
        shared.add_token(Issued { hash, user: "anna".to_owned(), revision: 1, index });
        shared.use_token(&hash, index).is_some()
    });
    assert_eq!(known, [false, true]);
}

#[test]
fn an_unconfirmed_read_times_out() {
    let (mut reads, mut expired) = (Reads::new(MemberId(1), 1, 7_000, 500), Vec::new());
    reads.add(0, vec![RequestToken(1)]);
    reads.add(1, vec![RequestToken(2)]);
    assert!(reads.begin(1, false, &mut expired).is_some() && expired.is_empty());
    let context = reads.begin(7_000, false, &mut expired).unwrap().into();
    assert_eq!((expired, reads.pending()), (vec![RequestToken(1)], 1));
    assert_eq!(reads.confirmed(7_000, &context, LogIndex(3)), Some((LogIndex(3), vec![RequestToken(2)])));
}

#[test]
fn an_expired_membership_change_is_not_proposed() {
    let (mut changes, mut rejected) = (Changes::new(7_000), Vec::new());
    for number in 0..65 {
        changes.add(number, Proposal::new(RequestToken(number), Bytes::new()), &mut rejected);
    }
    assert_eq!(changes.next(7_000, &mut rejected).unwrap().token, RequestToken(1));
    assert_eq!(
        rejected,
        [(RequestToken(64), Error::RequestTooManyRequests), (RequestToken(0), Error::ContextDeadlineExceeded)]
    );
}

#[test]
fn draining_appends_frees_backlog_capacity() {
    let entry = LogEntry { index: LogIndex(1), term: Term(1), kind: EntryKind::Normal, data: vec![0; 4 << 20].into() };
    let append =
        Message { entries: vec![entry], ..Message::new(MessageKind::Append, MemberId(1), MemberId(2), Term(1)) };
    let mut backlog = DeferredAppends::default();
    for _ in 0..2 {
        (0..6).for_each(|_| backlog.put(append.clone()));
        assert_eq!(std::iter::from_fn(|| backlog.pop()).count(), 4);
    }
}

#[test]
fn tracked_followers_are_bounded() {
    let mut followers = Followers::default();
    let all = || (1..=100).map(|id| (MemberId(id), LogIndex(id)));
    all().for_each(|(member, _)| followers.record_contact(member, 0));
    assert_eq!(followers.alive(all(), 0).count(), 64);
    followers.record_contact(MemberId(7), 100_000);
    assert_eq!(followers.needed_from(all(), 120_000), Some(LogIndex(8)));
}

#[test]
fn offering_a_batch_wakes_the_consumer() {
    let (remote, back) = (Arc::new(Queue::new()), Arc::new(Queue::new()));
    let echo = thread::spawn({
        let (remote, back, mut items) = (Arc::clone(&remote), Arc::clone(&back), Vec::new());
        move || {
            while remote.take(&mut items, None) == TakeResult::Some {
                back.push(std::mem::take(&mut items));
            }
        }
    });
    for _ in 0..1_000 {
        assert_eq!(remote.offer_all([1, 2, 3], 2), 2);
        let mut echoed = Vec::new();
        back.take(&mut echoed, Some(Duration::from_secs(30)));
        assert_eq!(echoed, [[1, 2]]);
    }
    remote.close();
    echo.join().unwrap();
}

/// The response may predate a read that was added later.
#[test]
fn a_late_response_confirms_no_later_round() {
    let (mut reads, mut expired) = (Reads::new(MemberId(1), 1, 7_000, 500), Vec::new());
    reads.add(0, vec![RequestToken(1)]);
    let first = Bytes::from(reads.begin(0, false, &mut expired).unwrap());
    reads.add(400, vec![RequestToken(2)]);
    let second = Bytes::from(reads.begin(500, false, &mut expired).unwrap());
    assert_eq!(reads.confirmed(600, &first, LogIndex(3)), Some((LogIndex(3), vec![RequestToken(1)])));
    assert_eq!(reads.confirmed(600, &second, LogIndex(4)), Some((LogIndex(4), vec![RequestToken(2)])));
}

#[test]
fn reads_complete_on_a_link_slower_than_the_retry_interval() {
    let (mut reads, mut expired) = (Reads::new(MemberId(1), 1, 7_000, 500), Vec::new());
    let (mut link, mut served) = (Vec::new(), 0);
    for now_ms in (0..30_000).step_by(100) {
        if now_ms < 20_000 {
            reads.add(now_ms, vec![RequestToken(now_ms)]);
        }
        link.extend(reads.begin(now_ms, false, &mut expired).map(|context| (now_ms, context)));
        for (sent_ms, context) in link.extract_if(.., |(sent_ms, _)| *sent_ms + 1_700 <= now_ms) {
            let (_, tokens) = reads.confirmed(now_ms, &context.into(), LogIndex(1)).unwrap_or_default();
            assert!(tokens.iter().all(|arrived| arrived.0 <= sent_ms));
            served += tokens.len();
        }
    }
    assert_eq!((served, expired.len(), reads.pending()), (200, 0, 0));
}

#[test]
fn lease_queries_need_a_recent_round_of_the_current_leader() {
    let (mut reads, lease, index) =
        (Reads::new(MemberId(1), 1, 7_000, 500), RequestToken::for_lease_query(1), LogIndex(3));
    reads.add(0, vec![lease, RequestToken(1)]);
    let late = reads.begin(0, false, &mut Vec::new()).unwrap().into();
    assert_eq!(reads.confirmed(500, &late, index), Some((index, vec![RequestToken(1)])));
    let [abandoned, current] = [false, true].map(|again| reads.begin(500, again, &mut Vec::new()).unwrap().into());
    assert_eq!(reads.confirmed(501, &abandoned, index), None);
    assert_eq!(reads.confirmed(501, &current, index), Some((index, vec![lease])));
}
