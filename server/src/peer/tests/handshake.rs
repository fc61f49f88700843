//! Tests every handshake mismatch at both ends.

use std::collections::{BTreeMap, BTreeSet};

use conclave_node::{
    datadir::KnownPeers,
    peers::{
        admission::{Closed, Gate, Greeted, Greetings},
        bootstrap::Bootstrap,
        handshake::{Belongs, Greeting, Me, Purpose, Refusal, hello, judge, read_hello, read_reply, reply},
        membership::Roster,
    },
    startup::bootstrap::StartRole,
};
use conclave_proto::conclave::peer::v1 as pb;
use conclave_replica::raft::message::PEER_PROTOCOL as PROTOCOL;
use conclave_storage::{
    fs::RealIo,
    types::{ClusterId, LogIndex, MemberId},
};

const ME: Me = Me { cluster: ClusterId(0xc), member: MemberId(1), incarnation: 0x11, level: 1 };
const NO_COHORT: Bootstrap = Bootstrap { undecided: false, cohort: BTreeMap::new() };
const OTHER: Greeting = Greeting {
    protocol: PROTOCOL,
    cluster: ClusterId(0xc),
    member: MemberId(2),
    incarnation: 0x22,
    to: MemberId(1),
    level: 1,
    last: LogIndex(5),
};

#[test]
fn each_handshake_mismatch_has_its_own_rejection() {
    const IS: Belongs = Belongs::Now;
    const NOT: Belongs = Belongs::Unknown;
    let refusal = |other: Greeting, belongs, known| judge(&ME, &other, belongs, known).err();
    assert_eq!(refusal(OTHER, IS, None), None);
    assert_eq!(refusal(OTHER, IS, Some(0x22)), None);
    assert_eq!(
        refusal(Greeting { level: 9, last: LogIndex(0), ..OTHER }, IS, None),
        None,
        "levels are agreed upon later"
    );
    let table = [
        (Greeting { protocol: 0, ..OTHER }, IS, None, Refusal::Protocol),
        (Greeting { protocol: 2, ..OTHER }, IS, None, Refusal::Protocol),
        (Greeting { cluster: ClusterId(0xd), ..OTHER }, IS, None, Refusal::Cluster),
        (Greeting { to: MemberId(3), ..OTHER }, IS, None, Refusal::Addressee),
        (Greeting { to: MemberId(0), ..OTHER }, IS, None, Refusal::Addressee),
        (Greeting { member: MemberId(1), ..OTHER }, IS, None, Refusal::Itself),
        (OTHER, NOT, None, Refusal::Stranger),
        (OTHER, NOT, Some(0x22), Refusal::Stranger),
        (OTHER, Belongs::Once, None, Refusal::Removed),
        (OTHER, Belongs::Once, Some(0x23), Refusal::Removed),
        (OTHER, IS, Some(0x23), Refusal::Incarnation),
        (Greeting { incarnation: 0, ..OTHER }, IS, None, Refusal::Malformed),
        (Greeting { incarnation: 0, ..OTHER }, IS, Some(0x22), Refusal::Malformed),
        (Greeting { level: 0, ..OTHER }, IS, None, Refusal::Malformed),
        // The most informative mismatch takes precedence.
        (Greeting { protocol: 9, cluster: ClusterId(1), to: MemberId(9), ..OTHER }, NOT, Some(1), Refusal::Protocol),
        (Greeting { cluster: ClusterId(1), to: MemberId(9), ..OTHER }, NOT, Some(1), Refusal::Cluster),
        (Greeting { to: MemberId(9), ..OTHER }, NOT, Some(1), Refusal::Addressee),
    ];
    for (other, belongs, known, expected) in table {
        assert_eq!(refusal(other, belongs, known), Some(expected), "{other:?} {belongs:?} {known:?}");
    }
    // The gate compares histories; see `bootstrap`.
    let named: BTreeSet<_> = table.iter().map(|row| row.3).chain([Refusal::History]).collect();
    assert_eq!(named.len(), Refusal::ALL.len(), "the table has every refusal");
    let texts: BTreeSet<_> = Refusal::ALL.into_iter().map(|(refusal, _)| refusal.text()).collect();
    assert_eq!(texts.len(), Refusal::ALL.len());
}

#[test]
fn hello_and_reply_round_trip() {
    for purpose in [Purpose::Control, Purpose::Append, Purpose::Archive] {
        let (greeting, read) = read_hello(&hello(&ME, MemberId(2), purpose, LogIndex(7), Vec::new()));
        assert_eq!(read, Some(purpose));
        let expected = Greeting { member: ME.member, incarnation: 0x11, to: MemberId(2), last: LogIndex(7), ..OTHER };
        assert_eq!(greeting, expected);
    }
    for refused in Refusal::ALL.into_iter().map(|(refusal, _)| Some(refusal)).chain([None]) {
        let answer = reply(&ME, LogIndex(7), refused.map_or(Ok(()), Err), Some(0x99));
        assert_eq!(answer.known_incarnation, 0x99);
        let (greeting, read) = read_reply(&answer, MemberId(2));
        assert_eq!(read, refused);
        assert_eq!((greeting.member, greeting.to, greeting.last), (ME.member, MemberId(2), LogIndex(7)));
    }
}

/// Unknown values from a later version never count as acceptance.
#[test]
fn unknown_enum_values_count_as_rejections() {
    let answer = pb::HelloReply { refusal: 99, ..reply(&ME, LogIndex(0), Ok(()), None) };
    assert_eq!(read_reply(&answer, MemberId(2)).1, Some(Refusal::Malformed));
    let odd = pb::Hello { purpose: 99, ..hello(&ME, MemberId(2), Purpose::Control, LogIndex(0), Vec::new()) };
    assert_eq!(read_hello(&odd).1, None);
}

fn gate(dir: &std::path::Path) -> Gate<RealIo> {
    let known = KnownPeers::open(RealIo::new(dir)).unwrap();
    let members = [2, 3].map(|id| (MemberId(id), Vec::new())).into();
    let roster = Roster { members, removed: [MemberId(8)].into(), ..Roster::default() };
    Gate::new(ME, StartRole::Established, roster, Default::default(), known)
}

#[test]
fn an_incarnation_is_persisted_before_admission() {
    let temp = tempfile::tempdir().unwrap();
    assert_eq!(gate(temp.path()).admit(&OTHER, &NO_COHORT, false).unwrap().member(), MemberId(2));
    // Simulate a restart after a crash.
    let again = gate(temp.path());
    assert!(again.admit(&OTHER, &NO_COHORT, false).is_ok());
    match again.admit(&Greeting { incarnation: 0x23, ..OTHER }, &NO_COHORT, false) {
        Err(Closed::Refused { refusal: Refusal::Incarnation, known: Some(0x22) }) => {}
        other => panic!("{other:?}"),
    }
    // A rejected peer is not recorded.
    assert!(again.admit(&Greeting { member: MemberId(3), cluster: ClusterId(1), ..OTHER }, &NO_COHORT, false).is_err());
    assert!(again.admit(&Greeting { member: MemberId(3), incarnation: 0x33, ..OTHER }, &NO_COHORT, false).is_ok());
}

#[test]
fn a_removed_member_is_rejected_after_a_restart() {
    let temp = tempfile::tempdir().unwrap();
    let removed = Greeting { member: MemberId(8), incarnation: 0x88, ..OTHER };
    let answer = gate(temp.path()).admit(&removed, &NO_COHORT, true);
    assert!(matches!(answer, Err(Closed::Refused { refusal: Refusal::Removed, .. })));
}

/// Voters may learn of a removal later than a learner, and may still need the removed member's vote.
#[test]
fn a_learner_does_not_report_removals() {
    let temp = tempfile::tempdir().unwrap();
    let gate = gate(temp.path());
    let removed = Greeting { member: MemberId(8), incarnation: 0x88, ..OTHER };
    gate.follow(Roster { learners: [ME.member].into(), removed: [removed.member].into(), ..Roster::default() });
    assert!(matches!(gate.admit(&removed, &NO_COHORT, true), Err(Closed::Refused { refusal: Refusal::Stranger, .. })));
}

#[test]
fn no_peer_is_admitted_when_the_disk_fails() {
    let temp = tempfile::tempdir().unwrap();
    let gate = gate(temp.path());
    temp.close().unwrap();
    assert!(matches!(gate.admit(&OTHER, &NO_COHORT, false), Err(Closed::Disk(_))));
}

#[test]
fn a_first_start_waits_for_peer_handshakes() {
    let (a, b) = (MemberId(2), MemberId(3));
    let mut greetings = Greetings::new([a, b].into());
    greetings.accepted(a);
    greetings.accepted(a);
    greetings.accepted(MemberId(9));
    assert_eq!(*greetings.state(), Greeted::Waiting([b].into()));
    let mut emptied = greetings.clone();
    greetings.accepted(b);
    assert_eq!(*greetings.state(), Greeted::All);
    emptied.emptied(b, 7);
    emptied.accepted(b);
    emptied.emptied(a, 8);
    assert_eq!(*emptied.state(), Greeted::Emptied { by: b, known: 7 });
    assert_eq!(*Greetings::new(BTreeSet::new()).state(), Greeted::All);
}

/// A member missing from the table is admitted if it advertises an address, unless it was removed.
#[test]
fn an_unknown_member_needs_an_address_to_be_admitted() {
    let temp = tempfile::tempdir().unwrap();
    let gate = gate(temp.path());
    let new = Greeting { member: MemberId(9), incarnation: 0x99, ..OTHER };
    assert!(matches!(gate.admit(&new, &NO_COHORT, false), Err(Closed::Refused { refusal: Refusal::Stranger, .. })));
    let admitted = gate.admit(&new, &NO_COHORT, true).unwrap();
    let there = vec!["http://there:1".to_owned()];
    assert!(gate.said(admitted, there.clone()) && !gate.said(admitted, there.clone()));
    assert_eq!(gate.addresses()[&MemberId(9)], there);
    assert!(gate.admit(&new, &NO_COHORT, false).is_ok(), "from now on it is known");
    // If the table has a different address, both are tried.
    let members = BTreeMap::from([(MemberId(9), vec!["http://here:1".to_owned()])]);
    gate.follow(Roster { members, removed: [MemberId(2)].into(), ..Roster::default() });
    assert_eq!(gate.addresses()[&MemberId(9)], ["http://here:1", "http://there:1"]);
    assert!(matches!(gate.admit(&OTHER, &NO_COHORT, true), Err(Closed::Refused { refusal: Refusal::Removed, .. })));
    gate.follow(Roster { removed: [MemberId(2), MemberId(9)].into(), ..Roster::default() });
    assert!(gate.addresses().is_empty());
    // A flood of unknown members cannot fill the known-peers file.
    let crowd = (100..300).filter(|id| {
        let one = Greeting { member: MemberId(*id), incarnation: *id, ..OTHER };
        gate.admit(&one, &NO_COHORT, true).is_ok_and(|admitted| gate.said(admitted, there.clone()))
    });
    assert_eq!(crowd.count(), 64);
}
