//! Tests the peer transport on real sockets, against itself and against a scripted peer.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    path::Path,
    time::{Duration, Instant},
};

use bytes::{Buf, Bytes, BytesMut};
use conclave_node::{
    datadir::KnownPeers,
    peers::{
        admission::HandshakeStatus,
        handshake::{LocalIdentity, Purpose, Rejection, hello, reply},
        membership::MemberList,
        transport::Transport,
    },
    startup::{bootstrap::StartRole, join::JoinRequest},
};
use conclave_replica::{
    log::{EntryKind, LogEntry},
    raft::message::{Message, MessageKind},
};
use conclave_state::{
    snapshot::{Chunk, SnapshotMeta, ToReceiver, ToSender},
    state::LEVEL,
};
use conclave_storage::{
    fs::RealIo,
    types::{ClusterId, LogIndex, MemberId, Revision, Term},
};
use conclave_wire::conclave::peer::v1::{self as pb, frame};
use tokio::net::TcpSocket;

use crate::peer::{
    Peers, PeersConfig, Timing,
    accept::STALLED_AFTER,
    wire::{self, MAGIC},
};

/// A timeout that is generous even on a busy machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn identity(member: u64) -> LocalIdentity {
    LocalIdentity { cluster: ClusterId(0xc), member: MemberId(member), incarnation: 0x10 + member, level: LEVEL }
}

/// A member's peer transport and its directory.
pub(super) struct TestPeer {
    pub(super) transport: Transport,
    pub(super) peers: Peers,
    pub(super) address: SocketAddr,
    seen: Vec<String>,
    pub(super) dir: tempfile::TempDir,
}

/// Returns an address that refuses connections while no listener is bound to it.
///
/// The port stays reserved until the process exits. Members keep dialing a stopped peer, and these tests share member
/// IDs, so the OS must not assign the port to another test.
pub(super) fn reserved_address() -> SocketAddr {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    std::mem::forget(socket);
    address
}

pub(super) fn listener() -> (TcpListener, SocketAddr) {
    let address = reserved_address();
    (TcpListener::bind(address).unwrap(), address)
}

pub(super) fn known(dir: &Path) -> KnownPeers<RealIo> {
    KnownPeers::open(RealIo::new(dir)).unwrap()
}

pub(super) fn member_list(members: &[(u64, SocketAddr)]) -> MemberList {
    let members = members.iter().map(|(id, address)| (MemberId(*id), vec![format!("http://{address}")])).collect();
    MemberList { members, ..MemberList::default() }
}

impl TestPeer {
    fn start(member: u64, listener: (TcpListener, SocketAddr), others: &[(u64, SocketAddr)]) -> Self {
        let long_timeout = Duration::from_secs(5);
        let timing = Timing { election: Duration::from_millis(100), read: long_timeout, write: long_timeout };
        Self::start_in(tempfile::tempdir().unwrap(), member, listener, member_list(others), timing)
    }

    pub(super) fn start_in(
        dir: tempfile::TempDir,
        member: u64,
        (listener, address): (TcpListener, SocketAddr),
        table: MemberList,
        timing: Timing,
    ) -> Self {
        let transport = Transport::in_test(LogIndex(100 + member));
        transport.set_member_list(table.clone());
        listener.set_nonblocking(true).unwrap();
        let config = PeersConfig {
            identity: identity(member),
            role: StartRole::Established,
            members: table.members,
            members_at_join: BTreeMap::new(),
            timing,
            tls: Default::default(),
            requires_certificates: false,
        };
        let peers = Peers::start(
            config,
            vec![(crate::listener::ListenSocket::Tcp(listener), None)],
            transport.clone(),
            known(dir.path()),
        )
        .unwrap();
        Self { transport, peers, address, seen: Vec::new(), dir }
    }

    /// Waits until Raft receives the given event.
    pub(super) fn until(&mut self, description: &str) {
        let started = Instant::now();
        while !self.seen.iter().any(|seen| seen == description) {
            assert!(started.elapsed() < TIMEOUT, "{description} did not come, but {:?}", self.seen);
            self.seen.extend(self.transport.drain_events());
        }
    }

    /// Resends a message, as Raft does, until `remote` receives it.
    pub(super) fn send_until(&self, message: &Message, remote: &mut Self, description: &str) {
        let started = Instant::now();
        while !remote.seen.iter().any(|seen| seen == description) {
            assert!(started.elapsed() < TIMEOUT, "{description} did not come, but {:?}", remote.seen);
            self.transport.put(vec![message.clone()]);
            remote.seen.extend(remote.transport.drain_events());
        }
    }

    fn wait_for_handshake(&self, expected: &HandshakeStatus) {
        wait_for_handshake(&self.peers, expected);
    }
}

fn wait_for_handshake(peers: &Peers, expected: &HandshakeStatus) {
    let mut handshake = peers.handshake_status();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let outcome = runtime
        .block_on(async { tokio::time::timeout(TIMEOUT, handshake.wait_for(|now| now == expected)).await.is_ok() });
    assert!(outcome, "{:?}", peers.handshake_status().borrow());
}

pub(super) fn message(kind: MessageKind, from: u64, to: u64, index: u64, entries: &[usize]) -> Message {
    let entries = entries.iter().zip(index + 1..).map(|(len, index)| LogEntry {
        index: LogIndex(index),
        term: Term(1),
        kind: EntryKind::Normal,
        data: Bytes::from(vec![7; *len]),
    });
    Message {
        log_term: Term(1),
        index: LogIndex(index),
        entries: entries.collect(),
        ..Message::new(kind, MemberId(from), MemberId(to), Term(1))
    }
}

#[test]
fn two_members_connect_and_exchange_messages() {
    let (a, b) = (listener(), listener());
    let (at_a, at_b) = (a.1, b.1);
    let mut a = TestPeer::start(1, a, &[(2, at_b)]);
    let mut b = TestPeer::start(2, b, &[(1, at_a)]);
    a.wait_for_handshake(&HandshakeStatus::All);
    b.wait_for_handshake(&HandshakeStatus::All);
    a.until("2 offers 102");
    b.until("1 offers 101");
    a.send_until(&message(MessageKind::Heartbeat, 1, 2, 7, &[]), &mut b, "Heartbeat 7 from 1");
    b.send_until(&message(MessageKind::AppendResponse, 2, 1, 8, &[]), &mut a, "AppendResponse 8 from 2");
    // Three megabytes of entries are sent as several contiguous appends.
    a.send_until(&message(MessageKind::Append, 1, 2, 20, &[1 << 20, 1 << 20, 1 << 20, 5]), &mut b, "Append 22 from 1");
    b.until("Append 20 from 1");
    let traffic = |peer: &TestPeer, other| peer.transport.outbox(MemberId(other));
    let ordering = std::sync::atomic::Ordering::Relaxed;
    assert_eq!(traffic(&a, 2).traffic.connected.load(ordering), 2);
    // Poll, because bytes are counted after the write and pings are sent four times a second.
    let counted = || {
        let traffic = &traffic(&a, 2).traffic;
        traffic.sent_bytes.load(ordering) > 3 << 20 && traffic.round_trips().0.iter().sum::<u64>() > 0
    };
    let started = Instant::now();
    while !counted() {
        assert!(started.elapsed() < TIMEOUT, "neither bytes nor pings are counted");
        std::thread::park_timeout(Duration::from_millis(10));
    }

    // Stop one member. The other notices, and reconnects after the restart.
    let TestPeer { peers, address, dir, .. } = b;
    peers.stop();
    a.until("2 is unreachable");
    let listener = TcpListener::bind(address).unwrap();
    let mut b = TestPeer::start(2, (listener, address), &[(1, at_a)]);
    a.seen.clear();
    a.send_until(&message(MessageKind::Heartbeat, 1, 2, 9, &[]), &mut b, "Heartbeat 9 from 1");
    drop(dir);
    // A member with a different data directory is rejected and learns why.
    b.peers.stop();
    let dir = tempfile::tempdir().unwrap();
    let config = PeersConfig {
        role: StartRole::Established,
        identity: LocalIdentity { incarnation: 0x99, ..identity(2) },
        members_at_join: BTreeMap::new(),
        members: [(MemberId(1), vec![format!("http://{at_a}")])].into(),
        timing: Timing { election: Duration::from_millis(100), read: TIMEOUT, write: TIMEOUT },
        tls: Default::default(),
        requires_certificates: false,
    };
    let untrusted = Peers::start(config, Vec::new(), Transport::in_test(LogIndex(0)), known(dir.path())).unwrap();
    wait_for_handshake(&untrusted, &HandshakeStatus::Emptied { by: MemberId(1), known: 0x12 });
    untrusted.stop();
    a.peers.stop();
}

#[test]
fn snapshots_use_a_separate_connection() {
    let (a, b) = (listener(), listener());
    let (at_a, at_b) = (a.1, b.1);
    let a = TestPeer::start(1, a, &[(2, at_b)]);
    let b = TestPeer::start(2, b, &[(1, at_a)]);
    a.wait_for_handshake(&HandshakeStatus::All);
    let mut accepted = b.transport.accepted_pipes().unwrap();
    assert!(b.transport.accepted_pipes().is_none(), "one taker");
    let meta = SnapshotMeta {
        cluster: ClusterId(0xc),
        index: LogIndex(5),
        term: Term(2),
        revision: Revision(9),
        conf_state: Bytes::from_static(b"voters"),
    };
    let chunk = |number| Chunk { number, bytes: Bytes::from(vec![3; 256 << 10]), last: number == 9 };
    let mut sender = a.transport.open_pipe(MemberId(2)).unwrap();
    assert!(sender.send(ToReceiver::Begin { meta: meta.clone(), term: Term(4) }));
    let mut receiver = accepted.blocking_recv().unwrap();
    assert_eq!(receiver.member(), MemberId(1));
    assert_eq!(receiver.receive(TIMEOUT), Some(ToReceiver::Begin { meta, term: Term(4) }));
    for number in 0..10 {
        assert!(receiver.send(ToSender::Have(number)));
        assert_eq!(sender.receive(TIMEOUT), Some(ToSender::Have(number)));
        assert!(sender.send(ToReceiver::Chunk(chunk(number))));
        assert_eq!(receiver.receive(TIMEOUT), Some(ToReceiver::Chunk(chunk(number))));
    }
    assert!(receiver.send(ToSender::Staged));
    drop(receiver);
    assert_eq!(sender.receive(TIMEOUT), Some(ToSender::Staged), "the last message arrives");
    assert_eq!(sender.receive(TIMEOUT), None);
    // Abandoning a transfer closes the other end.
    let mut sender = a.transport.open_pipe(MemberId(2)).unwrap();
    let mut receiver = accepted.blocking_recv().unwrap();
    drop(a.transport.open_pipe(MemberId(2)));
    drop(accepted.blocking_recv().unwrap());
    assert_eq!(receiver.receive(TIMEOUT), None, "a newer transfer of the same member ends the older one");
    assert_eq!(sender.receive(TIMEOUT), None);
    assert!(a.transport.open_pipe(MemberId(77)).unwrap().receive(TIMEOUT).is_none(), "no such member");
    a.peers.stop();
    b.peers.stop();
}

/// A peer scripted by the test.
pub(super) struct ScriptedPeer {
    stream: TcpStream,
    bytes: BytesMut,
}

impl ScriptedPeer {
    pub(super) fn new(stream: TcpStream) -> Self {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self { stream, bytes: BytesMut::new() }
    }

    pub(super) fn send(&mut self, message: &impl prost::Message) {
        let mut out = BytesMut::new();
        wire::put(&mut out, message);
        self.stream.write_all(&out).unwrap();
    }

    /// Sends the magic number and the first message.
    pub(super) fn begin(&mut self, message: &impl prost::Message) {
        self.stream.write_all(&MAGIC).unwrap();
        self.send(message);
    }

    fn need(&mut self, len: usize) -> bool {
        let mut chunk = [0; 4096];
        while self.bytes.len() < len {
            match self.stream.read(&mut chunk) {
                Ok(0) => return false,
                Ok(read) => self.bytes.extend_from_slice(&chunk[..read]),
                Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => return false,
                Err(error) => panic!("{error}"),
            }
        }
        true
    }

    pub(super) fn read_magic(&mut self) {
        assert!(self.need(8));
        assert_eq!(self.bytes.split_to(8), MAGIC[..]);
    }

    /// Reads a message. Returns `None` if the connection closed.
    pub(super) fn receive<M: prost::Message + Default>(&mut self) -> Option<M> {
        if !self.need(8) {
            return None;
        }
        let len = (&self.bytes[..4]).get_u32_le() as usize;
        if !self.need(8 + len) {
            return None;
        }
        self.bytes.advance(8);
        Some(M::decode(self.bytes.split_to(len).freeze()).unwrap())
    }
}

pub(super) fn accept_scripted(listener: &TcpListener) -> (ScriptedPeer, pb::Hello) {
    let mut scripted = ScriptedPeer::new(listener.accept().unwrap().0);
    scripted.read_magic();
    let hello = scripted.receive().unwrap();
    (scripted, hello)
}

#[test]
fn an_unresponsive_connection_is_closed() {
    let (scripted, at_hand) = listener();
    let mut peer = TestPeer::start(1, listener(), &[(2, at_hand)]);
    // Both lanes get a reply, then nothing more although their connections stay open.
    let mut open = Vec::new();
    for _ in 0..2 {
        let (mut connection, _) = accept_scripted(&scripted);
        connection.begin(&reply(&identity(2), LogIndex(0), Ok(()), None));
        open.push(connection);
    }
    peer.until("2 is unreachable");
    // The member dials again.
    let (_, hello) = accept_scripted(&scripted);
    assert_eq!((hello.member, hello.to, hello.last_index), (1, 2, 101));
    drop(open);
    peer.peers.stop();
}

#[test]
fn a_round_trip_may_outlast_the_next_ping() {
    let (scripted, address) = listener();
    let peer = TestPeer::start(1, listener(), &[(2, address)]);
    let (mut connection, _) = accept_scripted(&scripted);
    connection.begin(&reply(&identity(2), LogIndex(0), Ok(()), None));

    let [number, _] = [(); 2].map(|()| {
        let Some(frame::Kind::Ping(ping)) = connection.receive::<pb::Frame>().unwrap().kind else { panic!("no ping") };
        // This keeps the connection open without answering the ping.
        connection.send(&pb::Frame { kind: Some(frame::Kind::Pong(pb::Pong { number: 0 })) });
        ping.number
    });
    connection.send(&pb::Frame { kind: Some(frame::Kind::Pong(pb::Pong { number })) });
    connection.stream.shutdown(Shutdown::Write).unwrap();
    while connection.receive::<pb::Frame>().is_some() {}

    let (counts, sum_us) = peer.transport.outbox(MemberId(2)).traffic.round_trips();
    assert_eq!(counts.iter().sum::<u64>(), 1);
    assert!(sum_us >= 250_000, "{sum_us}");
    peer.peers.stop();
}

#[test]
fn a_pong_before_the_first_ping_is_not_a_round_trip() {
    let (scripted, address) = listener();
    let mut peer = TestPeer::start(1, listener(), &[(2, address)]);
    let (mut connection, _) = accept_scripted(&scripted);
    connection.begin(&reply(&identity(2), LogIndex(0), Ok(()), None));

    connection.send(&pb::Frame { kind: Some(frame::Kind::Pong(pb::Pong { number: 0 })) });
    // The member closes its end once it has read everything.
    connection.stream.shutdown(Shutdown::Write).unwrap();
    while connection.receive::<pb::Frame>().is_some() {}

    // Only an accepted handshake reports the log index.
    peer.until("2 offers 0");
    let (counts, _) = peer.transport.outbox(MemberId(2)).traffic.round_trips();
    assert_eq!(counts.iter().sum::<u64>(), 0);
    peer.peers.stop();
}

#[test]
fn a_new_connection_ends_the_old_one() {
    let peer = TestPeer::start(1, listener(), &[(2, reserved_address())]);
    let dial = || {
        let mut scripted = ScriptedPeer::new(TcpStream::connect(peer.address).unwrap());
        scripted.begin(&hello(&identity(2), MemberId(1), Purpose::Control, LogIndex(3), Vec::new()));
        scripted.read_magic();
        assert_eq!(scripted.receive::<pb::HelloReply>().unwrap().refusal, 0);
        scripted
    };
    let mut first = dial();
    first.send(&pb::Frame { kind: Some(frame::Kind::Ping(pb::Ping { number: 5 })) });
    let pong = loop {
        let frame: pb::Frame = first.receive().unwrap();
        if frame.kind != Some(frame::Kind::Pong(pb::Pong { number: 0 })) {
            break frame;
        }
    };
    assert_eq!(pong.kind, Some(frame::Kind::Pong(pb::Pong { number: 5 })));
    let mut second = dial();
    while first.receive::<pb::Frame>().is_some() {}
    second.send(&pb::Frame { kind: Some(frame::Kind::Ping(pb::Ping { number: 6 })) });
    assert!(second.receive::<pb::Frame>().is_some());
    peer.peers.stop();
}

#[test]
fn a_stall_is_reported_before_the_messages_that_it_delayed() {
    let mut peer = TestPeer::start(1, listener(), &[(2, reserved_address())]);
    let mut scripted = ScriptedPeer::new(TcpStream::connect(peer.address).unwrap());
    scripted.begin(&hello(&identity(2), MemberId(1), Purpose::Control, LogIndex(3), Vec::new()));
    scripted.read_magic();
    scripted.receive::<pb::HelloReply>().unwrap();
    let mut request_vote = |index| {
        let messages = vec![crate::peer::message_to_proto(message(MessageKind::RequestVote, 2, 1, index, &[]))];
        scripted.send(&pb::Frame { kind: Some(frame::Kind::Messages(pb::Messages { messages })) });
    };
    request_vote(1);
    peer.until("RequestVote 1 from 2");
    peer.seen.clear();

    let stalled = Instant::now();
    while stalled.elapsed() <= STALLED_AFTER {
        peer.seen.extend(peer.transport.drain_events());
    }
    request_vote(2);
    peer.until("RequestVote 2 from 2");

    peer.seen.retain(|event| !event.starts_with("2 "));
    assert_eq!(peer.seen, ["ConnectionResumed", "RequestVote 2 from 2"]);
    peer.peers.stop();
}

#[test]
fn unexpected_frames_close_the_connection() {
    let mut peer = TestPeer::start(1, listener(), &[(2, reserved_address())]);
    let heartbeat = |from, to| crate::peer::message_to_proto(message(MessageKind::Heartbeat, from, to, 1, &[]));
    let messages = |messages| frame::Kind::Messages(pb::Messages { messages });
    let cases = [
        None,
        Some(messages(vec![heartbeat(3, 1)])),
        Some(messages(vec![heartbeat(2, 3)])),
        Some(messages(vec![pb::Message { kind: 99, ..heartbeat(2, 1) }])),
        Some(messages(vec![heartbeat(2, 1), pb::Message { kind: 0, ..heartbeat(2, 1) }])),
        Some(frame::Kind::Pong(pb::Pong { number: 1 })),
        Some(frame::Kind::ArchiveAnswer(pb::ArchiveAnswer::default())),
    ];
    for kind in cases {
        for purpose in [Purpose::Control, Purpose::Snapshot] {
            let mut scripted = ScriptedPeer::new(TcpStream::connect(peer.address).unwrap());
            scripted.begin(&hello(&identity(2), MemberId(1), purpose, LogIndex(3), Vec::new()));
            scripted.read_magic();
            scripted.receive::<pb::HelloReply>().unwrap();
            scripted.send(&pb::Frame { kind: kind.clone() });
            while scripted.receive::<pb::Frame>().is_some() {}
        }
    }
    // Raft received only the hellos' log index and the failures to dial member 2.
    peer.until("2 offers 3");
    assert!(peer.seen.iter().all(|seen| seen == "2 offers 3" || seen == "2 is missed"), "{:?}", peer.seen);
    for rejection in [Rejection::UnknownMember, Rejection::Cluster, Rejection::Addressee, Rejection::Incarnation] {
        let mut hello = hello(&identity(2), MemberId(1), Purpose::Append, LogIndex(3), Vec::new());
        match rejection {
            Rejection::UnknownMember => hello.member = 3,
            Rejection::Cluster => hello.cluster = 1,
            Rejection::Addressee => hello.to = 7,
            _ => hello.incarnation = 1,
        }
        let mut scripted = ScriptedPeer::new(TcpStream::connect(peer.address).unwrap());
        scripted.begin(&hello);
        scripted.read_magic();
        let response: pb::HelloReply = scripted.receive().unwrap();
        let expected = Rejection::ALL.into_iter().find(|(own, _)| *own == rejection).unwrap().1;
        assert_eq!(response.refusal(), expected);
        assert_eq!(
            response.known_incarnation,
            if rejection == Rejection::Incarnation { 0x12 } else { response.known_incarnation }
        );
        assert!(scripted.receive::<pb::Frame>().is_none());
    }
    peer.peers.stop();
}

#[test]
fn a_peer_that_is_too_old_is_refused_and_nothing_is_recorded() {
    let (scripted, address) = listener();
    let peer = TestPeer::start(1, listener(), &[(2, address)]);
    peer.peers.set_join_handler(async |request| panic!("{request:?} was handled"));
    let old = LocalIdentity { level: 4, ..identity(2) };

    let join = pb::JoinAsk { peer_urls: vec![format!("http://{address}")], member: 2, incarnation: 0x12 };
    for purpose in [Purpose::Control, Purpose::Append, Purpose::Snapshot, Purpose::Join] {
        let mut caller = ScriptedPeer::new(TcpStream::connect(peer.address).unwrap());
        let hello = hello(&old, MemberId(1), purpose, LogIndex(3), Vec::new());
        caller.begin(&pb::Hello { join: Some(join.clone()), ..hello });
        caller.read_magic();
        assert_eq!(caller.receive::<pb::HelloReply>().unwrap().refusal(), pb::Refusal::Protocol);
        assert!(caller.receive::<pb::Frame>().is_none());
    }

    // The old program accepts this member, which then hangs up without sending a frame.
    let (mut connection, _) = accept_scripted(&scripted);
    connection.begin(&reply(&old, LogIndex(3), Ok(()), None));
    assert!(connection.receive::<pb::Frame>().is_none());

    assert_eq!(std::fs::read_dir(peer.dir.path()).unwrap().count(), 0);
    assert_eq!(peer.transport.drain_events(), [""; 0]);
    peer.peers.stop();
}

#[tokio::test]
async fn a_member_does_not_join_through_a_peer_that_is_too_old() {
    let (scripted, address) = listener();
    let old_member = std::thread::spawn(move || {
        let (mut connection, _) = accept_scripted(&scripted);
        let answer = pb::JoinAnswer { state: pb::join_answer::State::Expected.into(), member: 2, ..Default::default() };
        let reply = reply(&LocalIdentity { level: 4, ..identity(1) }, LogIndex(3), Ok(()), None);
        connection.begin(&pb::HelloReply { join: Some(answer), ..reply });
    });

    let request = JoinRequest { peer_urls: vec!["http://127.0.0.1:1".to_owned()], claim: None };
    let error =
        crate::peer::request_join(&Default::default(), &format!("http://{address}"), &request).await.unwrap_err();
    assert!(error.contains("stop all members"), "{error}");
    old_member.join().unwrap();
}

/// With the `SetMemberLocalAddr` feature gate, peers see the configured source address.
#[test]
fn connections_come_from_the_chosen_address() {
    let (listener, address) = listener();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let local = "127.0.0.2".parse().unwrap();
    let stream = runtime.block_on(conclave_net::dial::connect(Some(local), "127.0.0.1", address.port())).unwrap();
    assert_eq!(listener.accept().unwrap().1, stream.local_addr().unwrap());
    assert_eq!(stream.local_addr().unwrap().ip(), local);
    let other = Some("::1".parse().unwrap());
    let rejected = runtime.block_on(conclave_net::dial::connect(other, "127.0.0.1", address.port())).unwrap_err();
    assert_eq!(rejected.kind(), std::io::ErrorKind::AddrNotAvailable);
}
