//! The revision of a time, with good and bad clocks.

use std::collections::BTreeMap;

use conclave_wire::conclave::admin::v1::{Moment, revision_choice::Outcome};

use super::*;
use crate::marks;

fn chosen(member: &mut Member, time_ms: i64) -> (Outcome, Vec<i64>) {
    let choice = member.at(time_ms);
    (choice.outcome(), choice.candidates.iter().map(|moment| moment.revision).collect())
}

fn moment(member: &mut Member, revision: i64) -> Moment {
    let mut moments = BTreeMap::from([(revision, Moment::default())]);
    marks::date(member.drain().times(revision..=revision), &mut moments);
    moments[&revision]
}

/// Puts once after each of `count` minutes.
fn put_each_minute(member: &mut Member, count: usize) {
    for _ in 0..count {
        member.now_ms += MINUTE_MS;
        member.put();
    }
}

#[test]
fn a_time_is_found_or_refused_with_the_reason() {
    let mut member = Member::new();
    put_each_minute(&mut member, 2);
    member.now_ms += MINUTE_MS;
    member.gap(GapCause::Snapshot, 10);
    put_each_minute(&mut member, 1);

    assert_eq!(chosen(&mut member, START_MS - 1), (Outcome::TooOld, vec![]));
    assert_eq!(chosen(&mut member, START_MS + MINUTE_MS - 1), (Outcome::Found, vec![1]));
    assert_eq!(chosen(&mut member, START_MS + MINUTE_MS), (Outcome::Found, vec![2]));
    assert_eq!(chosen(&mut member, START_MS + 2 * MINUTE_MS + 1), (Outcome::InGap, vec![]));
    assert_eq!(chosen(&mut member, START_MS + 3 * MINUTE_MS), (Outcome::Found, vec![10]));
    assert_eq!(chosen(&mut member, START_MS + 4 * MINUTE_MS + 1), (Outcome::Future, vec![]));
    assert_eq!(chosen(&mut member, i64::MAX), (Outcome::Future, vec![]));
    assert_eq!(chosen(&mut member, i64::MIN), (Outcome::TooOld, vec![]));
    assert_eq!(
        [3, 4, 10, 12].map(|revision| moment(&mut member, revision).time_ms),
        [START_MS + 2 * MINUTE_MS, 0, 0, 0]
    );
}

#[test]
fn clocks_that_disagree_give_both_candidates() {
    for (skew_ms, candidates) in [(HOUR_MS, [31, 91]), (-HOUR_MS, [91, 151])] {
        let mut member = Member { skew_ms, ..Member::new() };
        put_each_minute(&mut member, 180);
        assert_eq!(chosen(&mut member, START_MS + 90 * MINUTE_MS), (Outcome::Ambiguous, candidates.to_vec()));
        let member_time_ms = START_MS + MINUTE_MS;
        assert_eq!(moment(&mut member, 2), Moment { revision: 2, time_ms: member_time_ms + skew_ms, member_time_ms });
    }
}

#[test]
fn other_members_settle_a_time_at_which_this_one_was_down() {
    let (mut up, mut down) = (Member::new(), Member::new());
    down.now_ms += 3_000_000;
    for second in 1..=3_000 {
        up.now_ms += 1_000;
        up.put();
        down.skew_ms = (second - 3_000) * 1_000;
        down.put();
    }
    assert!((0..2_000).contains(&(moment(&mut down, 2_001).time_ms - START_MS - 2_000_000)));

    let request = TimelineRequest { at_ms: START_MS + 500_000, ..request("l") };
    let (own, good) = (down.story(&request, &[]), up.story(&request, &[]));
    let wrong_clock = Story { now_ms: HOUR_MS, ..good.clone() };
    let behind = Story { latest: Moment { revision: 2, ..Moment::default() }, ..good.clone() };
    assert!(own.is_ambiguous() && own.has_blanks(&request));
    for (second, expected) in [(&good, &good), (&wrong_clock, &own), (&behind, &own), (&own, &own)] {
        let mut story = own.clone();
        story.settle_time(&[good.clone(), second.clone()], 2);
        assert_eq!(story.at, expected.at);
    }
}

#[test]
fn a_small_difference_between_clocks_is_no_dispute() {
    let mut member = Member::new();
    member.now_ms += MINUTE_MS;
    for skew_ms in [500, -500] {
        member.skew_ms = skew_ms;
        member.put();
    }
    assert_eq!(chosen(&mut member, START_MS + MINUTE_MS), (Outcome::Found, vec![1]));
    assert_eq!(moment(&mut member, 2).member_time_ms, 0);
}

#[test]
fn a_time_that_passed_twice_is_ambiguous() {
    let mut member = Member::new();
    put_each_minute(&mut member, 20);
    member.now_ms -= 10 * MINUTE_MS;
    put_each_minute(&mut member, 20);

    assert_eq!(chosen(&mut member, START_MS + 5 * MINUTE_MS), (Outcome::Found, vec![6]));
    assert_eq!(chosen(&mut member, START_MS + 15 * MINUTE_MS), (Outcome::Ambiguous, vec![16, 26]));
    assert_eq!(chosen(&mut member, START_MS + 25 * MINUTE_MS), (Outcome::Found, vec![36]));
}

#[test]
fn a_busy_member_dates_revisions_to_about_a_second() {
    let mut member = Member::new();
    for _ in 0..20_000 {
        member.now_ms += 1;
        member.put();
    }
    // The revision at START_MS + N is N + 1.
    assert_eq!(moment(&mut member, 501).time_ms, START_MS + 500);
    assert!((10_500..12_000).contains(&(moment(&mut member, 10_501).time_ms - START_MS)));
    let (outcome, revisions) = chosen(&mut member, START_MS + 10_500);
    assert!(outcome == Outcome::Found && (9_000..=10_501).contains(&revisions[0]), "{revisions:?}");
    assert!(member.bytes_on_disk() < 30_000);
}
