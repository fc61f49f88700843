//! Tests every handshake mismatch at both ends.

use std::collections::{BTreeMap, BTreeSet};

use conclave_node::{
    datadir::KnownPeers,
    peers::{
        admission::{AdmissionError, Gate, HandshakeStatus, Handshakes},
        bootstrap::Bootstrap,
        handshake::{
            LocalIdentity, Membership, PeerIdentity, Purpose, Rejection, hello, read_hello, read_reply, reply, validate,
        },
        membership::MemberList,
    },
    startup::bootstrap::StartRole,
};
use conclave_replica::raft::message::PEER_PROTOCOL as PROTOCOL;
use conclave_state::state::LEVEL;
use conclave_storage::{
    fs::RealIo,
    types::{ClusterId, LogIndex, MemberId},
};
use conclave_wire::conclave::peer::v1 as pb;

const LOCAL: LocalIdentity =
    LocalIdentity { cluster: ClusterId(0xc), member: MemberId(1), incarnation: 0x11, level: LEVEL };
const NO_COHORT: Bootstrap = Bootstrap { undecided: false, cohort: BTreeMap::new() };
const OTHER: PeerIdentity = PeerIdentity {
    protocol: PROTOCOL,
    cluster: ClusterId(0xc),
    member: MemberId(2),
    incarnation: 0x22,
    to: MemberId(1),
    level: LEVEL,
    last: LogIndex(5),
};

#[test]
fn each_handshake_mismatch_has_its_own_rejection() {
    const IS: Membership = Membership::Current;
    const NOT: Membership = Membership::Unknown;
    let rejection = |other: PeerIdentity, belongs, known| validate(&LOCAL, &other, belongs, known).err();
    assert_eq!(rejection(OTHER, IS, None), None);
    assert_eq!(rejection(OTHER, IS, Some(0x22)), None);
    assert_eq!(
        rejection(PeerIdentity { level: 9, last: LogIndex(0), ..OTHER }, IS, None),
        None,
        "levels are agreed upon later"
    );
    assert_eq!(rejection(PeerIdentity { level: 6, ..OTHER }, IS, None), None, "the previous release");
    let table = [
        (PeerIdentity { level: 1, ..OTHER }, IS, None, Rejection::Protocol),
        (PeerIdentity { level: 5, ..OTHER }, IS, None, Rejection::Protocol),
        (PeerIdentity { protocol: 0, ..OTHER }, IS, None, Rejection::Protocol),
        (PeerIdentity { protocol: 2, ..OTHER }, IS, None, Rejection::Protocol),
        (PeerIdentity { cluster: ClusterId(0xd), ..OTHER }, IS, None, Rejection::Cluster),
        (PeerIdentity { to: MemberId(3), ..OTHER }, IS, None, Rejection::Addressee),
        (PeerIdentity { to: MemberId(0), ..OTHER }, IS, None, Rejection::Addressee),
        (PeerIdentity { member: MemberId(1), ..OTHER }, IS, None, Rejection::SameId),
        (OTHER, NOT, None, Rejection::UnknownMember),
        (OTHER, NOT, Some(0x22), Rejection::UnknownMember),
        (OTHER, Membership::Removed, None, Rejection::Removed),
        (OTHER, Membership::Removed, Some(0x23), Rejection::Removed),
        (OTHER, IS, Some(0x23), Rejection::Incarnation),
        (PeerIdentity { incarnation: 0, ..OTHER }, IS, None, Rejection::Malformed),
        (PeerIdentity { incarnation: 0, ..OTHER }, IS, Some(0x22), Rejection::Malformed),
        (PeerIdentity { level: 0, ..OTHER }, IS, None, Rejection::Malformed),
        // The most informative mismatch takes precedence.
        (
            PeerIdentity { protocol: 9, cluster: ClusterId(1), to: MemberId(9), ..OTHER },
            NOT,
            Some(1),
            Rejection::Protocol,
        ),
        (PeerIdentity { cluster: ClusterId(1), to: MemberId(9), ..OTHER }, NOT, Some(1), Rejection::Cluster),
        (PeerIdentity { to: MemberId(9), ..OTHER }, NOT, Some(1), Rejection::Addressee),
    ];
    for (other, belongs, known, expected) in table {
        assert_eq!(rejection(other, belongs, known), Some(expected), "{other:?} {belongs:?} {known:?}");
    }
    // The gate compares histories, and the guard asks for proof; see `bootstrap` and `guard`.
    let named: BTreeSet<_> = table.iter().map(|row| row.3).chain([Rejection::History, Rejection::Unproven]).collect();
    assert_eq!(named.len(), Rejection::ALL.len(), "the table has every refusal");
    let texts: BTreeSet<_> = Rejection::ALL.into_iter().map(|(rejection, _)| rejection.text()).collect();
    assert_eq!(texts.len(), Rejection::ALL.len());
}

#[test]
fn hello_and_reply_round_trip() {
    for purpose in [Purpose::Control, Purpose::Append, Purpose::Snapshot] {
        let (peer, read) = read_hello(&hello(&LOCAL, MemberId(2), purpose, LogIndex(7), Vec::new()));
        assert_eq!(read, Some(purpose));
        let expected =
            PeerIdentity { member: LOCAL.member, incarnation: 0x11, to: MemberId(2), last: LogIndex(7), ..OTHER };
        assert_eq!(peer, expected);
    }
    for rejected in Rejection::ALL.into_iter().map(|(rejection, _)| Some(rejection)).chain([None]) {
        let response = reply(&LOCAL, LogIndex(7), rejected.map_or(Ok(()), Err), Some(0x99));
        assert_eq!(response.known_incarnation, 0x99);
        let (peer, read) = read_reply(&response, MemberId(2));
        assert_eq!(read, rejected);
        assert_eq!((peer.member, peer.to, peer.last), (LOCAL.member, MemberId(2), LogIndex(7)));
    }
}

/// Unknown values from a later version never count as acceptance.
#[test]
fn unknown_enum_values_count_as_rejections() {
    let response = pb::HelloReply { refusal: 99, ..reply(&LOCAL, LogIndex(0), Ok(()), None) };
    assert_eq!(read_reply(&response, MemberId(2)).1, Some(Rejection::Malformed));
    let odd = pb::Hello { purpose: 99, ..hello(&LOCAL, MemberId(2), Purpose::Control, LogIndex(0), Vec::new()) };
    assert_eq!(read_hello(&odd).1, None);
}

fn gate(dir: &std::path::Path) -> Gate<RealIo> {
    let known = KnownPeers::open(RealIo::new(dir)).unwrap();
    let members = [2, 3].map(|id| (MemberId(id), Vec::new())).into();
    let member_list = MemberList { members, removed: [MemberId(8)].into(), ..MemberList::default() };
    Gate::new(LOCAL, StartRole::Established, member_list, Default::default(), known)
}

#[test]
fn an_incarnation_is_persisted_before_admission() {
    let temp = tempfile::tempdir().unwrap();
    assert_eq!(gate(temp.path()).admit(&OTHER, &NO_COHORT, false).unwrap().member(), MemberId(2));
    // Simulate a restart after a crash.
    let again = gate(temp.path());
    assert!(again.admit(&OTHER, &NO_COHORT, false).is_ok());
    match again.admit(&PeerIdentity { incarnation: 0x23, ..OTHER }, &NO_COHORT, false) {
        Err(AdmissionError::Rejected { rejection: Rejection::Incarnation, known: Some(0x22) }) => {}
        other => panic!("{other:?}"),
    }
    // A rejected peer is not recorded.
    assert!(
        again.admit(&PeerIdentity { member: MemberId(3), cluster: ClusterId(1), ..OTHER }, &NO_COHORT, false).is_err()
    );
    assert!(again.admit(&PeerIdentity { member: MemberId(3), incarnation: 0x33, ..OTHER }, &NO_COHORT, false).is_ok());
}

#[test]
fn a_removed_member_is_rejected_after_a_restart() {
    let temp = tempfile::tempdir().unwrap();
    let removed = PeerIdentity { member: MemberId(8), incarnation: 0x88, ..OTHER };
    let response = gate(temp.path()).admit(&removed, &NO_COHORT, true);
    assert!(matches!(response, Err(AdmissionError::Rejected { rejection: Rejection::Removed, .. })));
}

/// Voters may learn of a removal later than a learner, and may still need the removed member's vote.
#[test]
fn a_learner_does_not_report_removals() {
    let temp = tempfile::tempdir().unwrap();
    let gate = gate(temp.path());
    let removed = PeerIdentity { member: MemberId(8), incarnation: 0x88, ..OTHER };
    gate.follow(MemberList {
        learners: [LOCAL.member].into(),
        removed: [removed.member].into(),
        ..MemberList::default()
    });
    assert!(matches!(
        gate.admit(&removed, &NO_COHORT, true),
        Err(AdmissionError::Rejected { rejection: Rejection::UnknownMember, .. })
    ));
}

#[test]
fn no_peer_is_admitted_when_the_disk_fails() {
    let temp = tempfile::tempdir().unwrap();
    let gate = gate(temp.path());
    temp.close().unwrap();
    assert!(matches!(gate.admit(&OTHER, &NO_COHORT, false), Err(AdmissionError::Disk(_))));
}

#[test]
fn a_first_start_waits_for_peer_handshakes() {
    let (a, b) = (MemberId(2), MemberId(3));
    let mut handshakes = Handshakes::new([a, b].into());
    handshakes.accepted(a);
    handshakes.accepted(a);
    handshakes.accepted(MemberId(9));
    assert_eq!(*handshakes.state(), HandshakeStatus::Waiting([b].into()));
    let mut emptied = handshakes.clone();
    handshakes.accepted(b);
    assert_eq!(*handshakes.state(), HandshakeStatus::All);
    emptied.emptied(b, 7);
    emptied.accepted(b);
    emptied.emptied(a, 8);
    assert_eq!(*emptied.state(), HandshakeStatus::Emptied { by: b, known: 7 });
    assert_eq!(*Handshakes::new(BTreeSet::new()).state(), HandshakeStatus::All);
}

/// A member missing from the table is admitted if it advertises an address, unless it was removed.
#[test]
fn an_unknown_member_needs_an_address_to_be_admitted() {
    let temp = tempfile::tempdir().unwrap();
    let gate = gate(temp.path());
    let new = PeerIdentity { member: MemberId(9), incarnation: 0x99, ..OTHER };
    assert!(matches!(
        gate.admit(&new, &NO_COHORT, false),
        Err(AdmissionError::Rejected { rejection: Rejection::UnknownMember, .. })
    ));
    let admitted = gate.admit(&new, &NO_COHORT, true).unwrap();
    let remote = vec!["http://there:1".to_owned()];
    assert!(gate.record_advertised(admitted, remote.clone()) && !gate.record_advertised(admitted, remote.clone()));
    assert_eq!(gate.addresses()[&MemberId(9)], remote);
    assert!(gate.admit(&new, &NO_COHORT, false).is_ok(), "from now on it is known");
    // If the table has a different address, both are tried.
    let members = BTreeMap::from([(MemberId(9), vec!["http://here:1".to_owned()])]);
    gate.follow(MemberList { members, removed: [MemberId(2)].into(), ..MemberList::default() });
    assert_eq!(gate.addresses()[&MemberId(9)], ["http://here:1", "http://there:1"]);
    assert!(matches!(
        gate.admit(&OTHER, &NO_COHORT, true),
        Err(AdmissionError::Rejected { rejection: Rejection::Removed, .. })
    ));
    gate.follow(MemberList { removed: [MemberId(2), MemberId(9)].into(), ..MemberList::default() });
    assert!(gate.addresses().is_empty());
    // A flood of unknown members cannot fill the known-peers file.
    let watcher_count = (100..300).filter(|id| {
        let one = PeerIdentity { member: MemberId(*id), incarnation: *id, ..OTHER };
        gate.admit(&one, &NO_COHORT, true).is_ok_and(|admitted| gate.record_advertised(admitted, remote.clone()))
    });
    assert_eq!(watcher_count.count(), 64);
}
