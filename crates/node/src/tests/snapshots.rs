//! Tests staging and the driver with late, duplicate, competing and invalid snapshots. `snapshot_torture` in the test
//! crate covers crashes.

use bytes::Bytes;
use conclave_replica::{
    raft::{
        catch_up::SnapshotDecision,
        core::{self, RaftStatus},
        driver::Input,
        message::MessageKind,
        request::RequestToken,
    },
    snapshot::{install::Install, staging::Staging},
    tests::group::{Group, MemoryIo},
};
use conclave_state::{
    snapshot::{CHUNK_BYTES, Chunk, Rejection, SnapshotMeta, SnapshotWriter, ToSender},
    state::{Committed, Point, State},
};
use conclave_storage::{
    engine::{Batch, Engine, Key, MemoryEngine},
    fs::LogIo,
    types::{ClusterId, LogIndex, MemberId, Revision, Term},
};
use conclave_wire::conclave::raft::v1::{MemberAdd, MemberRemove, command::Kind};

use crate::snapshot::sessions::{OpenSnapshots, TransferProgress, snapshot_message};

const CLUSTER: ClusterId = ClusterId(0xc);

/// Returns the state of a three-member cluster after `entries` empty entries.
fn applied(engine: Engine, entries: u64) -> State {
    let mut state = State::open(engine);
    state.bootstrap(&[], core::first_conf_state(&[MemberId(1), MemberId(2), MemberId(3)]));
    let entry = |index| Committed { index: LogIndex(index), term: Term(2), entry: None, membership: false };
    state.apply((1..=entries).map(entry).collect()).unwrap();
    state
}

/// Builds a snapshot of a few chunks at applied index `entries`.
fn snapshot(entries: u64) -> SnapshotWriter {
    let engine = Engine::memory();
    applied(engine.clone(), entries);
    let mut batch = Batch::new(engine.view());
    for number in 0..4_u8 {
        batch.put(&Key::Cur(&[number]), vec![number; 200_000].into());
    }
    engine.write(batch);
    let view = engine.view();
    let Point { index, term, revision, compacted, conf_state } = Point::of_view(&view).unwrap();
    SnapshotWriter::new(view, SnapshotMeta { cluster: CLUSTER, index, term, revision, conf_state }, compacted)
}

fn chunks(writer: &mut SnapshotWriter) -> Vec<Chunk> {
    (0..).map_while(|number| writer.chunk(number)).collect()
}

fn names(io: &MemoryIo) -> Vec<String> {
    io.list().unwrap()
}

#[test]
fn a_staged_snapshot_persists_until_discarded() {
    let io = MemoryIo::default();
    let mut staging = Staging::open(io.clone(), CLUSTER, Engine::memory()).unwrap();
    let mut writer = snapshot(10);
    let meta = writer.meta().clone();
    let (session, response) = staging.begin(&meta, Term(3), LogIndex(4)).unwrap();
    assert_eq!(response, ToSender::Have(0));
    let chunks = chunks(&mut writer);
    assert!(chunks.len() > 3);
    for chunk in &chunks {
        let response = staging.chunk(&session, chunk).unwrap();
        let expected = if chunk.last { ToSender::Staged } else { ToSender::Have(chunk.number + 1) };
        assert_eq!(response, expected);
        assert_eq!(staging.staged().is_some(), chunk.last);
    }
    assert_eq!(names(&io), ["staged"]);
    // Raft has claimed it, so it cannot be replaced.
    let (_, busy) = staging.begin(super::snapshots::snapshot(11).meta(), Term(9), LogIndex(4)).unwrap();
    assert_eq!(busy, ToSender::Rejected(Rejection::Busy));
    staging.discard(super::snapshots::snapshot(11).meta()).unwrap();
    assert_eq!(staging.staged(), Some(&meta), "the end of another snapshot is ignored");
    // After a restart it is still staged, and may be offered again or replaced.
    let mut again = Staging::open(io.clone(), CLUSTER, Engine::memory()).unwrap();
    again.discard_applied(LogIndex(9)).unwrap();
    assert_eq!(again.staged(), Some(&meta));
    assert_eq!(again.begin(&meta, Term(3), LogIndex(4)).unwrap().1, ToSender::Staged);
    let mut again = Staging::open(io.clone(), CLUSTER, Engine::memory()).unwrap();
    assert_eq!(again.begin(super::snapshots::snapshot(12).meta(), Term(3), LogIndex(4)).unwrap().1, ToSender::Have(0));
    assert_eq!(names(&io), ["partial"]);
    staging = Staging::open(io.clone(), ClusterId(7), Engine::memory()).unwrap();
    assert_eq!(staging.staged(), None);
}

#[test]
fn an_interrupted_transfer_installs_the_same_state() {
    for (reconnect_at, is_closed) in [(None, false), (Some(0), true), (Some(2), false), (Some(2), true)] {
        let (engine, mut writer) = (Engine::memory(), snapshot(10));
        let (mut state, meta, sent) = (State::open(engine.clone()), writer.meta().clone(), chunks(&mut writer));
        let mut staging = Staging::open(MemoryIo::default(), CLUSTER, engine.clone()).unwrap();
        let (mut session, _) = staging.begin(&meta, Term(3), LogIndex(0)).unwrap();
        for chunk in &sent {
            if reconnect_at == Some(chunk.number) {
                let _hung = (!is_closed).then_some(session);
                (session, _) = staging.begin(&meta, Term(3), LogIndex(0)).unwrap();
            }
            staging.chunk(&session, chunk).unwrap();
            // A duplicate must not be added again.
            staging.chunk(&session, chunk).unwrap();
        }
        assert_eq!(Point::of_view(&engine.view()), None, "Raft has not accepted the snapshot yet");
        Install::new(&mut staging, &meta).finish(&mut staging, &mut state).unwrap();
        assert!(chunks(&mut SnapshotWriter::new(engine.view(), meta, Revision::NEVER)) == sent);
    }
}

#[test]
fn a_snapshot_whose_store_does_not_fit_is_rejected_wherever_it_resumes() {
    let mut writer = snapshot(10);
    let sent = chunks(&mut writer);
    let reconnects = (0..sent.len()).map(|received| (received, false));
    for (received, restarts) in reconnects.chain((0..=sent.len()).map(|received| (received, true))) {
        let io = MemoryIo::default();
        let engine = MemoryEngine::new(1);
        let mut staging = Staging::open(io.clone(), CLUSTER, engine.clone().into()).unwrap();
        let (session, _) = staging.begin(writer.meta(), Term(3), LogIndex(0)).unwrap();
        for chunk in &sent[..received] {
            staging.chunk(&session, chunk).unwrap();
        }
        drop(session);
        if restarts {
            staging = Staging::open(io.clone(), CLUSTER, engine.clone().into()).unwrap();
        }

        engine.reject_replacements();
        let (session, mut response) = staging.begin(writer.meta(), Term(3), LogIndex(0)).unwrap();
        while let ToSender::Have(next) = response {
            response = staging.chunk(&session, &sent[next as usize]).unwrap();
        }
        assert_eq!(response, ToSender::Rejected(Rejection::NoSpace), "after {received} chunks");
        assert!(names(&io).is_empty());
    }
}

#[test]
fn startup_removes_an_installed_snapshot() {
    let (io, mut writer) = (MemoryIo::default(), snapshot(10));
    let mut staging = Staging::open(io.clone(), CLUSTER, Engine::memory()).unwrap();
    let (session, _) = staging.begin(writer.meta(), Term(3), LogIndex(4)).unwrap();
    for chunk in chunks(&mut writer) {
        staging.chunk(&session, &chunk).unwrap();
    }
    Staging::open(io.clone(), CLUSTER, Engine::memory()).unwrap().discard_applied(LogIndex(10)).unwrap();
    assert!(names(&io).is_empty());
}

#[test]
fn the_sender_with_the_newer_term_wins() {
    let mut staging = Staging::open(MemoryIo::default(), CLUSTER, Engine::memory()).unwrap();
    let (mut first, mut second) = (snapshot(10), snapshot(9));
    let (older, _) = staging.begin(first.meta(), Term(5), LogIndex(4)).unwrap();
    assert_eq!(staging.chunk(&older, &first.chunk(0).unwrap()).unwrap(), ToSender::Have(1));
    let (_, rejected) = staging.begin(second.meta(), Term(4), LogIndex(4)).unwrap();
    assert_eq!(rejected, ToSender::Rejected(Rejection::Busy), "a leader of an older term");
    let (newer, response) = staging.begin(second.meta(), Term(6), LogIndex(4)).unwrap();
    assert_eq!(response, ToSender::Have(0));
    assert_eq!(staging.chunk(&older, &first.chunk(1).unwrap()).unwrap(), ToSender::Rejected(Rejection::Busy));
    assert_eq!(staging.chunk(&newer, &second.chunk(0).unwrap()).unwrap(), ToSender::Have(1));
    // The same leader resumes on a new connection.
    let (third, response) = staging.begin(second.meta(), Term(6), LogIndex(4)).unwrap();
    assert_eq!(response, ToSender::Have(1));
    assert_eq!(
        staging.chunk(&third, &second.chunk(0).unwrap()).unwrap(),
        ToSender::Have(1),
        "it already has this state"
    );
}

#[test]
fn a_stale_begin_does_not_interrupt_a_transfer() {
    let (mut staging, mut current) =
        (Staging::open(MemoryIo::default(), CLUSTER, Engine::memory()).unwrap(), snapshot(10));
    let (session, _) = staging.begin(current.meta(), Term(5), LogIndex(4)).unwrap();
    let stale = [(11, 4, Rejection::Busy), (9, 5, Rejection::Busy), (4, 6, Rejection::Unwanted)];
    for chunk in chunks(&mut current) {
        for (index, term, reason) in stale {
            let meta = SnapshotMeta { index: LogIndex(index), ..current.meta().clone() };
            let (rejected, response) = staging.begin(&meta, Term(term), LogIndex(4)).unwrap();
            assert_eq!(response, ToSender::Rejected(reason));
            assert_eq!(staging.chunk(&rejected, &chunk).unwrap(), ToSender::Rejected(Rejection::Busy));
        }
        staging.chunk(&session, &chunk).unwrap();
    }
    assert_eq!(staging.staged(), Some(current.meta()));
}

#[test]
fn unneeded_or_invalid_snapshots_are_rejected() {
    let io = MemoryIo::default();
    let mut staging = Staging::open(io.clone(), CLUSTER, Engine::memory()).unwrap();
    let mut intact = snapshot(10);
    let meta = intact.meta().clone();
    let rejection = |staging: &mut Staging<MemoryIo>, meta: &SnapshotMeta, applied| {
        staging.begin(meta, Term(3), LogIndex(applied)).unwrap().1
    };
    assert_eq!(
        rejection(&mut staging, &meta, 10),
        ToSender::Rejected(Rejection::Unwanted),
        "a snapshot that is no newer than the state is rejected"
    );
    let other = SnapshotMeta { cluster: ClusterId(1), ..meta.clone() };
    assert_eq!(rejection(&mut staging, &other, 4), ToSender::Rejected(Rejection::Unwanted));
    assert!(names(&io).is_empty());
    // The header does not match the contents.
    let lies = SnapshotMeta { revision: Revision(77), ..meta.clone() };
    let mut lying = SnapshotWriter::new(Engine::memory().view(), lies.clone(), Revision::NEVER);
    let (session, _) = staging.begin(&lies, Term(3), LogIndex(4)).unwrap();
    assert_eq!(staging.chunk(&session, &lying.chunk(0).unwrap()).unwrap(), ToSender::Rejected(Rejection::Broken));
    assert!(names(&io).is_empty(), "nothing of it is kept");
    // A bit flipped in transit restarts the transfer.
    let (session, _) = staging.begin(&meta, Term(3), LogIndex(4)).unwrap();
    let mut chunk = intact.chunk(0).unwrap();
    let mut bytes = chunk.bytes.to_vec();
    bytes[CHUNK_BYTES / 2] ^= 1;
    chunk.bytes = bytes.into();
    let mut response = staging.chunk(&session, &chunk).unwrap();
    if response == ToSender::Have(1) {
        response = staging.chunk(&session, &intact.chunk(1).unwrap()).unwrap();
    }
    assert_eq!(response, ToSender::Rejected(Rejection::Broken), "seen when its block is complete");
    assert_eq!(staging.begin(&meta, Term(3), LogIndex(4)).unwrap().1, ToSender::Have(0));
}

/// Starts three members with some entries. The first is the leader.
fn group() -> Group {
    let mut group = Group::new(3, 5);
    (1..=3).for_each(|id| drop(group.start(id)));
    group.tick(1, 250);
    group.settle();
    assert!(group.running(1).driver.raft_status().leading, "the first member leads");
    group
}

fn meta(index: u64, term: Term) -> SnapshotMeta {
    let conf_state = Bytes::from(core::first_conf_state(&[MemberId(1), MemberId(2), MemberId(3)]));
    SnapshotMeta { cluster: CLUSTER, index: LogIndex(index), term, revision: Revision(9), conf_state }
}

#[test]
fn a_snapshot_is_accepted_once_and_installed_after_the_log_reset() {
    let mut group = group();
    let now_ms = group.now_ms;
    let term = group.running(3).driver.raft_status().term;
    let commit = group.running(3).driver.raft_status().commit;
    let staged = |index| Input::SnapshotStaged(snapshot_message(MemberId(1), MemberId(3), term, &meta(index, term)));

    let effects = group.running(3).driver.drive(now_ms, [staged(commit.0)]);
    assert_eq!(effects.snapshot, Some(SnapshotDecision::Ignored(meta(commit.0, term))), "the log knows the entry");
    assert!(effects.persist.is_none_or(|persist| persist.batch.reset.is_none()));

    // The plain message, before anything is staged.
    let message = snapshot_message(MemberId(1), MemberId(3), term, &meta(50, term));
    let effects = group.running(3).driver.drive(now_ms, [Input::Message(message)]);
    assert!(effects.snapshot.is_none() && effects.persist.is_none(), "raft does not hear of it");

    let mut effects = group.running(3).driver.drive(now_ms, [staged(50)]);
    assert_eq!(effects.snapshot, Some(SnapshotDecision::Accepted(meta(50, term))));
    assert!(effects.install.is_none() && effects.send.is_empty());
    let mut persist = effects.persist.take().expect("the log restarts");
    assert_eq!(persist.batch.reset, Some((LogIndex(50), term)));
    assert!(!persist.held.is_empty(), "the acknowledgement waits for it");

    // Raft is paused meanwhile, so it cannot read discarded entries.
    let mut inputs: Vec<Input> = (0..400).map(|_| Input::Tick).collect();
    inputs.push(staged(60));
    let effects = group.running(3).driver.drive(now_ms, inputs);
    assert_eq!(effects.snapshot, Some(SnapshotDecision::Ignored(meta(60, term))), "one at a time");
    assert!(effects.send.is_empty() && effects.install.is_none() && effects.committed.is_empty());
    if let Some(later) = effects.persist {
        persist.batch.merge(later.batch);
        persist.held.merge(later.held);
    }

    let running = group.running(3);
    let persisted = running.store.persist(&persist.batch).unwrap();
    assert_eq!((running.store.reader().first_index(), persisted.last_index()), (LogIndex(51), LogIndex(50)));
    let acknowledged = persist.held.release(&persisted);
    assert!(acknowledged.iter().any(|message| message.kind == MessageKind::AppendResponse && message.index.0 == 50));
    let effects = running.driver.drive(now_ms, [Input::Persisted(persisted)]);
    assert_eq!(effects.install, Some(meta(50, term)));
    // The member may campaign during the install, and an older applied index is ignored.
    let mut inputs = vec![Input::Applied(commit)];
    inputs.extend((0..400).map(|_| Input::Tick));
    let effects = group.running(3).driver.drive(now_ms + 4_000, inputs);
    assert!(!effects.send.is_empty(), "it asks for votes");
    let effects = group.running(3).driver.drive(now_ms + 4_000, [staged(70)]);
    assert_eq!(effects.snapshot, Some(SnapshotDecision::Ignored(meta(70, term))), "not before the first one is in");
    let effects = group.running(3).driver.drive(now_ms + 4_000, [Input::Applied(LogIndex(50))]);
    assert!(effects.install.is_none());
}

#[test]
fn a_snapshot_with_invalid_membership_is_ignored() {
    let mut group = group();
    let now_ms = group.now_ms;
    let term = group.running(3).driver.raft_status().term;
    // Garbage, no voters, a duplicate voter, a learner that also votes, member ID 0, and `auto_leave` outside a joint
    // configuration.
    let bad: [&[u8]; 6] =
        [b"\xff\xff", b"", b"\x08\x03\x08\x01\x08\x03", b"\x08\x03\x10\x03", b"\x08\x03\x08\x00", b"\x08\x03\x28\x01"];
    for conf_state in bad {
        let meta = SnapshotMeta { conf_state: Bytes::copy_from_slice(conf_state), ..meta(50, term) };
        let message = snapshot_message(MemberId(1), MemberId(3), term, &meta);
        let effects = group.running(3).driver.drive(now_ms, [Input::SnapshotStaged(message)]);
        assert_eq!(effects.snapshot, Some(SnapshotDecision::Ignored(meta)), "{conf_state:?}");
    }
}

#[test]
fn a_repeated_request_replaces_only_an_unsent_snapshot() {
    let snapshots = OpenSnapshots::default();
    let open =
        |entries, now_ms| snapshots.open(MemberId(3), CLUSTER, &applied(Engine::memory(), entries).published(), now_ms);
    let send = |meta| snapshots.take_outgoing(&snapshot_message(MemberId(1), MemberId(3), Term(2), meta));
    let old = open(10, 0).unwrap();
    assert_eq!(open(20, 999), None, "Raft may not have seen the first one yet");
    let new = open(20, 1_000).unwrap();
    assert_eq!(snapshots.lowest_pinned_index(), Some(LogIndex(20)));
    assert!(send(&old).is_none());
    let outgoing = send(&new).unwrap();
    assert_eq!(open(30, 9_000), None);
    assert!(snapshots.is_open(&outgoing));
}

#[test]
fn the_log_after_a_snapshot_is_kept_until_the_follower_catches_up() {
    let state = applied(Engine::memory(), 10);
    let is_leader = |commit| RaftStatus { leading: true, commit: LogIndex(commit), ..RaftStatus::default() };
    let delivered = || {
        let snapshots = OpenSnapshots::default();
        let meta = snapshots.open(MemberId(3), CLUSTER, &state.published(), 0).unwrap();
        assert_eq!(
            snapshots.open(MemberId(3), CLUSTER, &state.published(), 0),
            None,
            "a follower has at most one open snapshot"
        );
        let mut outgoing =
            snapshots.take_outgoing(&snapshot_message(MemberId(1), MemberId(3), Term(2), &meta)).unwrap();
        assert!(snapshots.close_stalled(&is_leader(20), &[], 50).is_empty());
        assert_eq!(snapshots.handle_response(&mut outgoing, ToSender::Staged, 100), TransferProgress::Finished(true));
        drop(outgoing);
        assert_eq!(snapshots.lowest_pinned_index(), Some(LogIndex(10)));
        snapshots
    };
    let snapshots = delivered();
    let check = |commit, matched, now_ms| {
        assert!(snapshots.close_stalled(&is_leader(commit), &[(MemberId(3), LogIndex(matched))], now_ms).is_empty());
        snapshots.lowest_pinned_index().map(|index| index.0)
    };
    assert_eq!(check(1_000, 4, 200), Some(10), "a match index from before the snapshot does not move the pin back");
    assert_eq!(check(2_000, 500, 90_000), Some(500));
    assert_eq!(check(3_000, 1_999, 180_000), Some(1_999), "the pin follows the follower's match index");
    assert_eq!(check(3_100, 3_000, 180_100), None, "it has the entries committed at the previous poll");

    let snapshots = delivered();
    assert!(snapshots.close_stalled(&is_leader(1_000), &[], 60_099).is_empty());
    assert_eq!(
        snapshots.lowest_pinned_index(),
        Some(LogIndex(10)),
        "the log stays pinned for a silent follower, which may be installing the snapshot"
    );
    assert!(snapshots.close_stalled(&is_leader(1_000), &[], 60_100).is_empty());
    assert_eq!(snapshots.lowest_pinned_index(), None, "it is gone");

    let snapshots = delivered();
    assert!(snapshots.close_stalled(&RaftStatus::default(), &[(MemberId(3), LogIndex(11))], 200).is_empty());
    assert_eq!(snapshots.lowest_pinned_index(), None, "only a leader sends it entries");
}

#[test]
fn a_change_superseded_by_a_snapshot_is_not_passed_to_raft() {
    let mut group = group();
    group.change(1, Kind::MemberRemove(MemberRemove { id: 2, strict: false }));
    while !group.network.is_empty() {
        group.deliver(0);
        (1..=3).for_each(|id| drop(group.persist(id, usize::MAX)));
    }
    assert_eq!(group.running(3).to_apply.len(), 1);
    let term = group.running(3).driver.raft_status().term;
    let conf_state = core::first_conf_state(&[1, 3, 4].map(MemberId)).into();
    let message = snapshot_message(MemberId(1), MemberId(3), term, &SnapshotMeta { conf_state, ..meta(50, term) });
    let effects = group.running(3).driver.drive(0, [Input::SnapshotStaged(message)]);
    assert!(matches!(effects.snapshot, Some(SnapshotDecision::Accepted(_))));
    // The driver asserts that raft and the state agree upon each change that it passes on.
    group.apply(3, 1);
}

/// Returns a group whose learner n4 has received nothing yet.
fn with_learner() -> Group {
    let mut group = Group::with_leader();
    group.add_new_member();
    group.change(1, Kind::MemberAdd(MemberAdd { id: 4, learner: true, ..MemberAdd::default() }));
    group.settle();
    group.start(4);
    group
}

/// Makes n4 accept and acknowledge a snapshot of n1's state. Returns its index.
fn learner_accepts_snapshot(group: &mut Group) -> LogIndex {
    let RaftStatus { term, commit, .. } = group.running(1).driver.raft_status();
    let conf_state = [&core::first_conf_state(&[1, 2, 3].map(MemberId))[..], b"\x10\x04"].concat().into();
    let meta = SnapshotMeta { conf_state, ..meta(commit.0, term) };
    group.drive(4, vec![Input::SnapshotStaged(snapshot_message(MemberId(1), MemberId(4), term, &meta))]);
    group.settle();
    commit
}

#[test]
fn a_learner_is_not_ready_until_its_snapshot_is_installed() {
    let mut group = with_learner();
    let index = learner_accepts_snapshot(&mut group);
    let learner = |group: &mut Group| {
        let member = group.running(1).driver.progress(0).unwrap().members[3];
        assert_ne!(member.installing, member.ready);
        (member.matched, member.ready)
    };
    assert_eq!(learner(&mut group), (index, false), "its acknowledgement reports it");
    group.wait(200);
    assert_eq!(learner(&mut group), (index, false), "so do its heartbeat responses");
    group.drive(4, vec![Input::Applied(index)]);
    group.wait(200);
    assert_eq!(learner(&mut group), (index, true));
}

#[test]
fn learners_do_not_confirm_reads() {
    let mut group = with_learner();
    group.tick(1, 10);
    group.settle();

    // The voter n2 and the leader are a quorum. The learner n4 and the leader are not.
    for (reader, needs_heartbeats) in [(1, true), (2, false), (4, true)] {
        let effects = group.drive(reader, vec![Input::Read(vec![RequestToken(7)])]) + &group.settle();
        assert_eq!(effects.contains("n3 Heartbeat"), needs_heartbeats, "{effects}");
        assert!(!effects.contains("n4 Heartbeat"), "{effects}");
        assert!(group.reads_confirmed().contains("[7]"));
    }
    group.tick(1, 10);
    assert!(group.settle().contains("n4"), "a learner still hears from its leader");
}
