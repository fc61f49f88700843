//! Hot locks, and the journal's size.

use conclave_wire::conclave::admin::v1::span::Kind;

use super::*;

const DEFAULT_BYTES: u64 = 128 << 20;
const WEEK_MINUTES: i64 = 7 * 24 * 60;

fn hand_over(member: &mut Member, lock: &str, lease: i64, hold_ms: i64) {
    let key = member.enqueue(lock, lease);
    member.now_ms += hold_ms;
    member.end(&key, Cause::Released);
}

#[test]
fn a_hot_lock_is_counted_and_keeps_its_abnormal_and_slow_holders() {
    let mut member = Member::new();
    for lease in 1..=3_000 {
        match lease {
            1_000 => {
                let key = member.enqueue("hot", lease);
                member.end(&key, Cause::ProgramKilled);
            }
            2_000 => hand_over(&mut member, "hot", lease, 20_000),
            _ => hand_over(&mut member, "hot", lease, 50),
        }
    }
    // The last summary is still open.
    member.drain();
    member.restart(member.revision);

    let told = member.tell("hot", &[]);
    assert!(told.spans.len() < 300 && told.gaps.is_empty());
    assert_eq!(told.spans.iter().map(|span| span.changes.max(1)).sum::<u64>(), 3_000);
    let lines = lines(&told);
    assert!(lines.iter().any(|line| line.contains("app-1000 ") && line.ends_with("program killed")), "{lines:?}");
    assert!(lines.contains(&"Holder app-2000 4000-4001 released".to_owned()), "{lines:?}");

    let at = TimelineRequest { at_ms: START_MS + 30_010, ..request("hot") };
    assert_eq!(member.ask(&at, &[]).spans.iter().map(|span| span.kind()).collect::<Vec<_>>(), [Kind::Summary]);
}

#[test]
fn failed_attempts_beside_a_steady_holder_are_not_shown() {
    let mut member = Member::new();
    let holder = member.enqueue("l", 1);
    (2..1_000).for_each(|lease| hand_over(&mut member, "l", lease, 10));
    assert_eq!(lines(&member.tell("l", &[&holder])), ["Holder app-1 2-now"]);
}

/// Runs a lock that changes each second and locks that change each minute, with a share of the default size for the
/// same share of a week.
fn beside_a_hot_lock(share: i64) {
    let mut member = Member::with_bytes(DEFAULT_BYTES / share as u64);
    let mut lease = 1;
    for minute in 0..WEEK_MINUTES / share {
        let slow: Vec<_> = (0..20).map(|n| member.enqueue(&format!("slow-{n}"), lease + n)).collect();
        lease += 20;
        for _ in 0..61 {
            hand_over(&mut member, "hot", lease, 1_000);
            lease += 1;
        }
        slow.iter().for_each(|key| member.end(key, Cause::Released));
        member.drain();
        assert!(minute % 10 > 0 || member.bytes_on_disk() <= member.bytes);
    }

    let told = member.ask(&TimelineRequest { at_ms: START_MS + 1, ..request("slow-0") }, &[]);
    assert_eq!(lines(&told), ["Holder app-1 2-144 released"]);
    assert_eq!(member.tell("unused", &[]).complete_since.unwrap().revision, 1);
}

#[test]
fn hours_beside_a_hot_lock_fit_into_their_share() {
    beside_a_hot_lock(32);
}

#[test]
#[ignore = "long: simulates a week"]
fn a_week_beside_a_hot_lock_fits() {
    beside_a_hot_lock(1);
}

/// Ends keys of many names, so that every ring overflows.
fn overflow(member: &mut Member) {
    for lease in 1..=(member.bytes / 60) as i64 {
        let key = member.enqueue(&format!("lock-{}", lease % 5_000), lease);
        member.now_ms += 1_000;
        member.end(&key, if lease % 2 == 0 { Cause::Released } else { Cause::FellSilent });
        // This lease is never revoked.
        member.grant(-lease, client(lease));
        if lease % 1_000 == 0 {
            member.drain();
            assert!(member.bytes_on_disk() <= member.bytes);
        }
    }
}

#[test]
fn a_full_journal_forgets_its_oldest_records_and_says_so() {
    let mut member = Member::new();
    overflow(&mut member);
    let told = member.tell("lock-2", &[]);
    assert!(told.spans.iter().all(|span| span.token > 4) && told.gaps.is_empty());
    assert!((5..member.revision).contains(&told.complete_since.unwrap().revision));
}

#[test]
#[ignore = "long: fills 128 MiB"]
fn a_full_journal_answers_for_one_name() {
    let mut member = Member::with_bytes(DEFAULT_BYTES);
    overflow(&mut member);
    member.drain();

    let started = Instant::now();
    let told = member.tell("lock-1", &[]);
    println!("{} spans from {} MiB in {:?}", told.spans.len(), member.bytes_on_disk() >> 20, started.elapsed());
    assert!(!told.spans.is_empty() && member.bytes_on_disk() > DEFAULT_BYTES * 3 / 4);
}
