//! Tests who may use the peer port of a guarded cluster, on real sockets.

use std::{
    net::{SocketAddr, TcpStream},
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_node::{
    peers::{
        guard::SETTLING_TIME,
        handshake::{LocalIdentity, Purpose, hello, reply},
        membership::MemberList,
    },
    startup::join::{JoinGrant, JoinRequest, JoinResponse},
};
use conclave_replica::raft::message::MessageKind;
use conclave_storage::types::{ClusterId, LogIndex, MemberId};
use conclave_wire::conclave::peer::v1::{self as pb, frame};

use super::sockets::{
    ScriptedPeer, TIMEOUT, TestPeer, accept_scripted, identity, known, listener, member_list, message, reserved_address,
};
use crate::{
    listener::ListenSocket,
    peer::{Timing, request_join, request_join_with_proof},
};

const HOUR: Duration = Duration::from_secs(3_600);
/// No connection times out during a test, so only the guard can close one.
const PATIENT: Timing = Timing { election: HOUR, read: HOUR, write: HOUR };

fn guarded(index: u64, members: &[(u64, SocketAddr)]) -> MemberList {
    MemberList { is_guarded: true, index: LogIndex(index), ..member_list(members) }
}

fn start(member: u64, listener: (std::net::TcpListener, SocketAddr), table: MemberList) -> TestPeer {
    TestPeer::start_in(tempfile::tempdir().unwrap(), member, listener, table, PATIENT)
}

/// A hello from `from` to `to`, without a pass.
fn hello_of(from: u64, to: u64, purpose: Purpose, address: SocketAddr) -> pb::Hello {
    hello(&identity(from), MemberId(to), purpose, LogIndex(3), vec![format!("http://{address}")])
}

fn call(peer: &TestPeer, hello: &pb::Hello) -> (ScriptedPeer, pb::HelloReply) {
    let mut caller = ScriptedPeer::new(TcpStream::connect(peer.address).unwrap());
    caller.begin(hello);
    caller.read_magic();
    let reply = caller.receive().unwrap();
    (caller, reply)
}

fn exchange_messages(a: &mut TestPeer, b: &mut TestPeer, index: u64) {
    let (a_id, b_id) = (a.peers.member().0, b.peers.member().0);
    a.send_until(
        &message(MessageKind::Heartbeat, a_id, b_id, index, &[]),
        b,
        &format!("Heartbeat {index} from {a_id}"),
    );
    b.send_until(
        &message(MessageKind::Heartbeat, b_id, a_id, index, &[]),
        a,
        &format!("Heartbeat {index} from {b_id}"),
    );
}

fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < TIMEOUT, "{description}");
        std::thread::park_timeout(Duration::from_millis(10));
    }
}

#[test]
fn a_caller_without_proof_is_refused_and_changes_nothing() {
    let (own, absent, outsider) = (listener(), reserved_address(), reserved_address());
    let table = guarded(5, &[(1, own.1), (2, absent)]);
    let peer = start(1, own, MemberList { removed: [MemberId(8)].into(), ..table });

    for purpose in [Purpose::Control, Purpose::Append, Purpose::Snapshot] {
        for (member, expected) in [(2, pb::Refusal::Unproven), (7, pb::Refusal::Unproven), (8, pb::Refusal::Removed)] {
            for pass in [Bytes::new(), Bytes::from_static(&[7; 32])] {
                let (mut caller, reply) = call(&peer, &pb::Hello { pass, ..hello_of(member, 1, purpose, outsider) });
                assert_eq!((reply.refusal(), reply.last_index, reply.bootstrap), (expected, 1, None));
                assert!(caller.receive::<pb::Frame>().is_none());
            }
        }
    }
    let other_cluster = pb::Hello { cluster: 0xd, ..hello_of(2, 1, Purpose::Control, outsider) };
    assert_eq!(call(&peer, &other_cluster).1.refusal(), pb::Refusal::Cluster);

    assert_eq!(known(peer.dir.path()).incarnations().count(), 0);
    assert_eq!(peer.peers.gate().objection(), None);
    assert_eq!(peer.peers.gate().addresses(), member_list(&[(1, peer.address), (2, absent)]).members);
    assert!(peer.transport.drain_events().iter().all(|event| event == "2 is missed"));
    peer.peers.stop();
}

#[test]
fn a_pass_is_valid_only_at_the_member_that_it_was_sent_to() {
    let (a, b, (scripted, at_c)) = (listener(), listener(), listener());
    let table = guarded(5, &[(1, a.1), (2, b.1), (3, at_c)]);
    let (mut a, mut b) = (start(1, a, table.clone()), start(2, b, table));
    exchange_messages(&mut a, &mut b, 1);

    let from_a = (0..100).map(|_| accept_scripted(&scripted).1).find(|hello| hello.member == 1).unwrap();
    assert_eq!(call(&b, &pb::Hello { to: 2, ..from_a.clone() }).1.refusal(), pb::Refusal::Unproven);

    let challenge =
        |sender| pb::Hello { purpose: pb::Purpose::Challenge.into(), member: sender, to: 1, ..from_a.clone() };
    assert_eq!([2, 3].map(|sender| call(&a, &challenge(sender)).1.confirmed), [false, true]);
    a.peers.stop();
    b.peers.stop();
}

#[test]
fn turning_the_guard_on_ends_only_the_connections_of_outsiders() {
    let (a, b, (scripted, at_outsider)) = (listener(), listener(), listener());
    let members = [(1, a.1), (2, b.1)];
    let (mut a, mut b) = (start(1, a, member_list(&members)), start(2, b, member_list(&members)));
    exchange_messages(&mut a, &mut b, 1);

    let (mut inbound, answer) = call(&a, &hello_of(7, 1, Purpose::Control, at_outsider));
    assert_eq!(answer.refusal(), pb::Refusal::None);
    let (mut outbound, hello) = accept_scripted(&scripted);
    assert!(hello.pass.is_empty(), "an address from a hello gets no pass");
    outbound.begin(&reply(&identity(7), LogIndex(0), Ok(()), None));
    let roster = pb::Roster { index: 99, members: vec![pb::Address { member: 7, peer_urls: hello.peer_urls }] };
    outbound.send(&pb::Frame { kind: Some(frame::Kind::Roster(roster)) });

    a.transport.set_member_list(guarded(5, &members));
    b.transport.set_member_list(guarded(5, &members));
    while let Some(frame) = inbound.receive::<pb::Frame>() {
        assert!(matches!(frame.kind, Some(frame::Kind::Pong(_))), "{frame:?}");
    }
    wait_until("the outsider is still dialled", || !a.peers.gate().addresses().contains_key(&MemberId(7)));
    while outbound.receive::<pb::Frame>().is_some() {}

    exchange_messages(&mut a, &mut b, 2);
    assert_eq!(a.transport.outbox(MemberId(2)).traffic.disconnects.load(Relaxed), 0);

    // Without authentication, the port is open again.
    a.transport.set_member_list(MemberList { index: LogIndex(6), ..member_list(&members) });
    wait_until("the roster is still stored", || known(a.dir.path()).roster().is_none());
    assert_eq!(call(&a, &hello_of(7, 1, Purpose::Control, at_outsider)).1.refusal(), pb::Refusal::None);
    a.peers.stop();
    b.peers.stop();
}

#[test]
fn a_listed_member_confirms_a_new_member_and_a_new_address() {
    let (a, b, c, d) = (listener(), listener(), listener(), listener());
    let old = guarded(5, &[(1, a.1), (2, b.1), (3, reserved_address())]);
    let new = guarded(9, &[(1, a.1), (2, b.1), (3, c.1), (4, d.1)]);
    let (mut a, mut b) = (start(1, a, old.clone()), start(2, b, old));
    exchange_messages(&mut a, &mut b, 1);

    // Member 1 never applies the change.
    b.transport.set_member_list(new.clone());
    let (mut moved, mut added) = (start(3, c, new.clone()), start(4, d, new));
    exchange_messages(&mut a, &mut moved, 2);
    exchange_messages(&mut a, &mut added, 3);
    [a, b, moved, added].into_iter().for_each(|peer| peer.peers.stop());
}

#[test]
fn a_member_whose_store_is_behind_or_lost_is_guarded_from_its_start() {
    let (a, b, outsider) = (listener(), listener(), reserved_address());
    let members = [(1, a.1), (2, b.1)];
    let outside_hello = hello_of(7, 1, Purpose::Control, outsider);

    // It was down when authentication began. It lets an outsider wait while it listens for its peer.
    let started = Instant::now();
    let a = start(1, a, member_list(&members));
    call(&a, &outside_hello);
    assert!(started.elapsed() >= SETTLING_TIME);

    let b = start(2, b, guarded(5, &members));
    wait_until("the roster is not stored", || known(a.dir.path()).roster().is_some());
    assert_eq!(call(&a, &outside_hello).1.refusal(), pb::Refusal::Unproven);
    b.peers.stop();

    // It has no store and no running peer, and remembers.
    let TestPeer { peers, dir, .. } = a;
    peers.stop();
    let a = TestPeer::start_in(dir, 1, listener(), MemberList::default(), PATIENT);
    assert_eq!(call(&a, &outside_hello).1.refusal(), pb::Refusal::Unproven);
    a.peers.stop();
}

#[tokio::test]
async fn only_the_process_at_a_new_members_address_can_claim_its_id() {
    let (own, (socket, address), (elsewhere, _)) = (listener(), listener(), listener());
    let table = guarded(5, &[(1, own.1), (2, address)]);
    let join_grant = JoinGrant { initial_members: Vec::new(), members: table.members.clone().into_iter().collect() };
    let expected = JoinResponse::Expected { member: MemberId(2), join_grant };
    let peer = start(1, own, table);
    let claims = Arc::new(Mutex::new(Vec::new()));
    let (seen, response) = (Arc::clone(&claims), expected.clone());
    peer.peers.set_join_handler(move |request| {
        seen.lock().unwrap().extend(request.claim);
        std::future::ready(response.clone())
    });

    let (url, tls) = (format!("http://{}", peer.address), Default::default());
    let [socket, elsewhere] = [socket, elsewhere].map(|socket| {
        socket.set_nonblocking(true).unwrap();
        [(ListenSocket::Tcp(socket), None)]
    });
    let request = |claim| JoinRequest { peer_urls: vec![format!("http://{address}")], claim };
    for claim in [None, Some((MemberId(2), 0x99))] {
        let (_, response) = request_join(&tls, &url, &request(claim)).await.unwrap();
        assert!(matches!(response, JoinResponse::Expected { join_grant, .. } if join_grant.members.is_empty()));
    }
    let error = request_join_with_proof(&elsewhere, &tls, &url, &request(Some((MemberId(2), 0x99)))).await.unwrap_err();
    assert!(error.contains("cannot reach this member at"), "{error}");

    let LocalIdentity { member, incarnation, .. } = identity(2);
    for claim in [None, Some((member, incarnation))] {
        let outcome = request_join_with_proof(&socket, &tls, &url, &request(claim)).await;
        assert_eq!(outcome, Ok((ClusterId(0xc), expected.clone())));
    }
    assert_eq!(*claims.lock().unwrap(), [(member, incarnation)]);
    peer.peers.stop();
}
