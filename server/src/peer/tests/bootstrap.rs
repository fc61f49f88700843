//! First starts with absent members and emptied directories, on real gates and files.

use std::time::Duration;

use conclave_node::{
    datadir::KnownPeers,
    peers::{
        admission::{Admitted, Gate, HandshakeFailure},
        bootstrap::{GRACE_PERIOD, LATE_GRACE_PERIOD},
        handshake::{LocalIdentity, Purpose, Rejection},
        membership::MemberList,
    },
    startup::bootstrap::StartRole,
};
use conclave_state::state::LEVEL;
use conclave_storage::{
    fs::RealIo,
    types::{ClusterId, LogIndex, MemberId},
};
use conclave_wire::conclave::peer::v1 as pb;

struct Member {
    gate: Gate<RealIo>,
    dir: tempfile::TempDir,
}

impl Member {
    fn open(dir: tempfile::TempDir, local: LocalIdentity, size: usize, role: StartRole) -> Self {
        let members = (1..=size as u64).map(|id| (MemberId(id), Vec::new())).collect();
        let known = KnownPeers::open(RealIo::new(dir.path())).unwrap();
        Self {
            gate: Gate::new(local, role, MemberList { members, ..MemberList::default() }, Default::default(), known),
            dir,
        }
    }

    fn restart(self, role: StartRole) -> Self {
        Self::open(self.dir, *self.gate.identity(), self.gate.addresses().len(), role)
    }

    fn emptied(&self) -> Self {
        let local = LocalIdentity { incarnation: self.gate.identity().incarnation + 100, ..*self.gate.identity() };
        Self::open(tempfile::tempdir().unwrap(), local, self.gate.addresses().len(), StartRole::Initial)
    }

    fn dial(&self, other: &Self) -> Result<Admitted, HandshakeFailure> {
        self.dial_as(other.gate.identity().member, other, LogIndex(0))
    }

    /// Dials the address of `to`, and reaches `other`, whose log ends at `last`.
    fn dial_as(&self, to: MemberId, other: &Self, last: LogIndex) -> Result<Admitted, HandshakeFailure> {
        let decision = other.gate.validate_hello(&self.gate.hello(to, Purpose::Control, LogIndex(0)), last).unwrap();
        self.gate.validate_reply(to, &decision.reply).map(|(admitted, _)| admitted)
    }

    /// Connects to `reachable`, and returns whether the member starts after the grace period.
    fn starts_with(&self, reachable: &[&Self]) -> bool {
        for other in reachable {
            self.dial(other).unwrap();
        }
        self.gate.try_start(GRACE_PERIOD).unwrap()
    }
}

fn cluster<const SIZE: usize>() -> [Member; SIZE] {
    std::array::from_fn(|n| {
        let local_id = LocalIdentity {
            cluster: ClusterId(0xc),
            member: MemberId(n as u64 + 1),
            incarnation: n as u64 + 1,
            level: LEVEL,
        };
        Member::open(tempfile::tempdir().unwrap(), local_id, SIZE, StartRole::Initial)
    })
}

#[test]
fn only_a_complete_cluster_skips_the_grace_period() {
    let [a, b, c] = cluster();
    assert!(!a.starts_with(&[]));
    a.dial(&b).unwrap();
    assert!(!a.gate.try_start(GRACE_PERIOD / 2).unwrap());
    a.dial(&c).unwrap();
    assert!(a.gate.try_start(Duration::ZERO).unwrap());
}

#[test]
fn strict_and_joining_members_never_form_a_majority() {
    for role in [StartRole::StrictInitial, StartRole::Joining] {
        let [a, b, c] = cluster();
        let a = a.restart(role);
        assert!(!a.starts_with(&[&b]) && !b.starts_with(&[&a]));
        assert!(a.starts_with(&[&c]));
    }
}

#[test]
fn a_member_of_the_cohort_finishes_an_interrupted_first_start() {
    let [a, b, _] = cluster();
    assert!(a.starts_with(&[&b]));
    assert!(b.restart(StartRole::Initial).starts_with(&[&a]));
}

#[test]
fn a_member_of_the_cohort_is_recorded_by_a_majority_before_it_votes() {
    let [a, b, c, d, e] = cluster();
    assert!(a.starts_with(&[&b, &c]) && b.starts_with(&[&d, &e]));
    // Only `a` knows `c`, so the other three would accept a second directory.
    assert!(!c.starts_with(&[&a]));
    assert!(c.starts_with(&[&b]));
    assert!(matches!(c.emptied().dial(&b), Err(HandshakeFailure::Emptied { known: 3 })));
}

#[test]
fn a_late_member_first_waits_for_a_majority_besides_itself() {
    let [a, b, c, d, e] = cluster();
    assert!(a.starts_with(&[&b, &c]));
    assert!(!d.starts_with(&[&a, &b]));
    assert!(d.starts_with(&[&c]));
    let d = d.emptied();
    assert!(!e.starts_with(&[&a]) && !d.starts_with(&[&e]));
    assert!(matches!(d.dial(&c), Err(HandshakeFailure::Emptied { known: 4 })));
}

#[test]
fn a_directory_that_has_seen_the_cluster_never_creates_another() {
    let [a, b, c] = cluster();
    assert!(a.starts_with(&[&b]));
    let b = b.emptied();
    assert!(matches!(b.dial(&a), Err(HandshakeFailure::Emptied { known: 2 })));
    let b = b.restart(StartRole::Initial);
    assert!(!b.starts_with(&[&c]) && !c.starts_with(&[&b]));
}

#[test]
fn a_late_member_drops_an_emptied_peer_that_it_met_first() {
    let [a, b, c] = cluster();
    assert!(a.starts_with(&[&b]) && b.starts_with(&[&a]));
    let emptied = b.emptied();
    let connection = c.dial(&emptied).unwrap();
    assert!(c.gate.is_current(connection));
    assert!(!c.starts_with(&[&a]));
    assert!(!c.gate.is_current(connection));
    assert!(matches!(emptied.dial(&c), Err(HandshakeFailure::Emptied { known: 2 })));
    assert!(c.starts_with(&[&b]));
}

#[test]
fn two_histories_refuse_each_other() {
    let [a, b, c] = cluster();
    assert!(a.starts_with(&[&b]));
    assert!(c.starts_with(&[&b.emptied()]));
    let (a, c) = (a.restart(StartRole::Established), c.restart(StartRole::Established));
    assert!(matches!(a.dial(&c), Err(HandshakeFailure::RejectedByPeer(Rejection::History))));
    assert!(matches!(c.dial(&a), Err(HandshakeFailure::RejectedByPeer(Rejection::History))));
}

#[test]
fn a_member_without_a_cohort_refuses_a_second_history() {
    let [a, b, c] = cluster();
    let a = a.restart(StartRole::Established);
    a.dial(&b).unwrap();
    assert!(c.starts_with(&[&b.emptied()]));
    assert!(matches!(c.dial(&a), Err(HandshakeFailure::RejectedByPeer(Rejection::History))));
}

#[test]
fn a_late_member_joins_after_an_initial_member_was_replaced() {
    let [a, _, c, added] = cluster();
    let list = |ids: [u64; 3]| ids.map(|id| (MemberId(id), Vec::new())).into();
    let initial = MemberList { members: list([1, 2, 3]), ..MemberList::default() };
    let known = KnownPeers::open(RealIo::new(c.dir.path())).unwrap();
    let c = Member { gate: Gate::new(*c.gate.identity(), StartRole::Joining, initial, list([1, 3, 4]), known), ..c };
    assert!(!c.starts_with(&[&a]));
    assert!(c.starts_with(&[&added]));
}

/// A member whose IDs do not follow from the flags of [`cluster`].
fn with_other_ids(cluster: u64, role: StartRole) -> Member {
    let identity = LocalIdentity { cluster: ClusterId(cluster), member: MemberId(9), incarnation: 9, level: LEVEL };
    Member::open(tempfile::tempdir().unwrap(), identity, 3, role)
}

#[test]
fn any_refusal_by_a_member_with_data_stops_a_first_start() {
    for (cluster_id, rejection) in [(0xd, Rejection::Cluster), (0xc, Rejection::Addressee)] {
        for is_dialled in [true, false] {
            let [a, b, _] = cluster();
            let survivor = with_other_ids(cluster_id, StartRole::Established);
            if is_dialled {
                a.dial_as(MemberId(3), &survivor, LogIndex(5)).unwrap_err();
            } else {
                let hello = survivor.gate.hello(MemberId(8), Purpose::Control, LogIndex(5));
                a.gate.validate_hello(&hello, LogIndex(0)).unwrap().admitted.unwrap_err();
            }

            assert!(!a.starts_with(&[&b]));
            let objection = a.gate.objection().unwrap();
            assert_eq!((objection.peer.member, objection.rejection), (MemberId(9), rejection));
            assert!(!a.restart(StartRole::Initial).starts_with(&[&b]), "the survivor may be down at the next start");
        }
    }
}

#[test]
fn only_another_clusters_objection_lapses_and_only_once_all_members_accept() {
    for (cluster_id, lapses) in [(0xd, true), (0xc, false)] {
        let [a, b, c] = cluster();
        let object = |cluster_id| {
            let survivor = with_other_ids(cluster_id, StartRole::Established);
            let hello = survivor.gate.hello(MemberId(8), Purpose::Control, LogIndex(5));
            a.gate.validate_hello(&hello, LogIndex(0)).unwrap().admitted.unwrap_err();
        };
        assert!(b.starts_with(&[&a]));
        object(cluster_id);
        assert!(!a.starts_with(&[&b]));
        assert!(!a.gate.try_start(5 * GRACE_PERIOD).unwrap(), "the absent member may be the one with data");

        a.dial(&c).unwrap();
        object(0xd);
        assert!(!a.gate.try_start(6 * GRACE_PERIOD).unwrap(), "the other cluster still runs");
        assert_eq!(a.gate.try_start(7 * GRACE_PERIOD).unwrap(), lapses);
    }
}

#[test]
fn a_member_that_may_have_data_delays_a_first_start_while_it_answers() {
    let [a, b, _] = cluster();
    let recovering = with_other_ids(0xd, StartRole::Established);
    a.dial_as(MemberId(3), &recovering, LogIndex(0)).unwrap_err();
    assert!(!a.starts_with(&[&b]));
    a.gate.set_unidentified(MemberId(3), false);
    assert!(a.starts_with(&[]));
}

#[test]
fn an_empty_member_with_wrong_flags_counts_as_absent() {
    let [a, b, _] = cluster();
    a.dial_as(MemberId(3), &with_other_ids(0xd, StartRole::Initial), LogIndex(0)).unwrap_err();
    assert!(a.starts_with(&[&b]));
}

#[test]
fn restored_members_start_beside_a_member_of_the_old_cluster() {
    let [a, b, _] = cluster().map(|member| member.restart(StartRole::Restored));
    a.dial_as(MemberId(3), &with_other_ids(0xd, StartRole::Established), LogIndex(5)).unwrap_err();
    assert!(a.starts_with(&[&b]));
}

#[test]
fn two_directories_that_each_completed_a_majority_keep_their_histories_apart() {
    let [a, b, c] = cluster();
    assert!(a.starts_with(&[&b]) && b.starts_with(&[&a]));
    for (late, witness) in [(&c, &a), (&c.emptied(), &b)] {
        let connection = late.dial(witness).unwrap();
        assert!(!late.starts_with(&[]));
        assert!(late.gate.try_start(LATE_GRACE_PERIOD).unwrap());
        assert!(!late.gate.is_current(connection), "the witness must record the larger cohort first");
        assert!(late.gate.is_current(late.dial(witness).unwrap()));
    }
    assert!(matches!(a.dial(&b), Err(HandshakeFailure::RejectedByPeer(Rejection::History))));
}

#[test]
fn any_caller_that_names_the_cluster_is_a_former_peer() {
    let [a, b] = cluster();
    let hello = b.gate.hello(MemberId(9), Purpose::Control, LogIndex(0));
    for is_guarded in [false, true] {
        let check = if is_guarded { Gate::refuse_unproven } else { Gate::validate_hello };
        let sole = a.emptied();
        check(&sole.gate, &pb::Hello { cluster: 0xd, ..hello.clone() }, LogIndex(0)).unwrap();
        assert_eq!(sole.gate.former_peer(), None);

        assert!(check(&sole.gate, &hello, LogIndex(0)).unwrap().admitted.is_err());
        assert_eq!(sole.gate.former_peer(), Some(MemberId(2)));
    }
}

#[test]
fn an_unproven_member_of_an_earlier_attempt_keeps_a_restored_majority_from_starting() {
    let [a, b, c] = cluster();
    let restore_again = || [&a, &b].map(|member| member.emptied().restart(StartRole::Restored));
    let call_without_proof = |member: &Member| {
        let hello = c.gate.hello(member.gate.identity().member, Purpose::Control, LogIndex(5));
        member.gate.refuse_unproven(&hello, LogIndex(5)).unwrap();
    };

    // A member of the same attempt may fail its challenge, as when its name does not resolve yet.
    let [first, second] = restore_again();
    call_without_proof(&first);
    assert!(first.starts_with(&[&second]));

    assert!(c.starts_with(&[&a, &b]));
    let [first, second] = restore_again();
    call_without_proof(&first);
    assert!(!first.starts_with(&[&second]) && !second.starts_with(&[&first]));
}
