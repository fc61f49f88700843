//! Short histories that M2 must accept from a voter and reject from any other member.

use conclave_state::members::Member;

use super::*;

const VOTER: MemberId = MemberId(3);
const NON_VOTER: MemberId = MemberId(4);

fn alarm(proposer: MemberId, kind: i32, member: u64) -> Observation {
    proposed(proposer, Kind::Alarm(entry::Alarm { r#type: kind, member, raised: true }))
}

fn proposed(proposer: MemberId, command: Kind) -> Observation {
    let request_id = Some(entry::RequestId { member: proposer.0, ..Default::default() });
    let entry = entry::Entry {
        header: Some(entry::Header { request_id, required_level: 1, ..Default::default() }),
        command: Some(entry::Command { kind: Some(command) }),
    };
    Observation::Decided(Box::new(Decided {
        slot: Slot { index: LogIndex(1), term: Term(1), digest: 0, change: false },
        data: entry.encode_to_vec().into(),
        reply: Ok(Reply::Done),
        revision: Revision(1),
        changes: Vec::new(),
        config: None,
        level: 1,
        clocks: Vec::new(),
    }))
}

/// Returns what `actor` does in each case.
fn cases(actor: MemberId) -> [(&'static str, History); 7] {
    let leads =
        |member| Observation::RaftStatus(member, RaftStatus { leading: true, term: Term(2), ..Default::default() });
    let sends = |kind| Observation::Sent(Message::new(kind, actor, MemberId(1), Term(2)));
    let delays =
        Observation::SnapshotWaits { member: MemberId(1), ahead: vec![MemberId(2), actor], applied: LogIndex(1) };
    [
        ("campaigns", vec![sends(MessageKind::RequestVote)]),
        ("leads", vec![leads(actor)]),
        ("won term", vec![sends(MessageKind::RequestVoteResponse), leads(MemberId(1))]),
        ("raises an alarm", vec![alarm(actor, 1, actor.0)]),
        ("raises an alarm", vec![alarm(actor, 2, 0)]),
        ("compacts", vec![proposed(actor, Kind::Compact(entry::Compact { revision: 1, automatic: true }))]),
        ("waits", vec![alarm(VOTER, 2, 1), delays]),
    ]
}

#[test]
fn only_a_voter_may_decide_or_block() {
    let check = |events: History| {
        let voters = (1..=3).map(|id| Member::initial(MemberId(id), Vec::new())).collect();
        check_history(Checker::of("M2 "), &[vec![Observation::Bootstrapped(voters)], events].concat())
    };
    for (case, events) in cases(VOTER) {
        assert_eq!(check(events), Ok(()), "{case}");
    }
    for (case, events) in cases(NON_VOTER) {
        let violation = check(events).expect_err(case);
        assert!(violation.starts_with("M2") && violation.contains(case), "{violation}");
    }
}
