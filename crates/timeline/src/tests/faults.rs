//! Crashes, damaged files, full disks and gaps.

use std::fs;

use conclave_wire::conclave::admin::v1::{gap::Reason, revision_choice::Outcome};
use prost::Message;

use super::*;

/// Has each of the leases hold the lock `l` for an hour.
fn take_turns(member: &mut Member, leases: std::ops::Range<i64>) {
    for lease in leases {
        let key = member.enqueue("l", lease);
        member.now_ms += HOUR_MS;
        member.end(&key, Cause::FellSilent);
    }
}

#[test]
fn a_replay_after_a_crash_adds_only_what_was_lost() {
    let mut member = Member::new();
    take_turns(&mut member, 1..3);
    member.grant(9, client(9));
    let mut log = member.items[1..].to_vec();
    member.drain();
    let holder = Key { name: "l/9/1".to_owned(), lease: 9, token: member.put() };
    member.end(&holder, Cause::ProgramExited);
    log.append(&mut member.items);

    member.restart(1);
    member.items.extend(log);
    let told = member.tell("l", &[]);
    let expected = ["Holder app-1 2-3 fell silent", "Holder app-2 4-5 fell silent", "Holder app-9 6-7 program exited"];
    assert_eq!((lines(&told), gaps(&told)), (expected.map(String::from).to_vec(), vec![]));
}

#[test]
fn a_crash_before_the_marks_records_nothing_twice() {
    let mut member = Member::new();
    let key = member.enqueue("l", 1);
    member.drain();
    let marks = fs::read(member.path("times.0")).unwrap();
    member.end(&key, Cause::FellSilent);
    let log = member.items.clone();
    member.drain();

    fs::write(member.path("times.0"), marks).unwrap();
    member.restart(2);
    member.items.extend(log);
    assert_eq!(lines(&member.tell("l", &[])), ["Holder app-1 2-3 fell silent"]);
}

#[test]
fn whatever_a_damaged_file_loses_is_in_a_gap() {
    let mut original = Member::new();
    take_turns(&mut original, 1..4);
    let whole = original.tell("l", &[]);
    let files = ["times.0", "major.1", "minor.1", "live"].map(|file| (file, fs::read(original.path(file)).unwrap()));

    let mut losses = 0;
    for (damaged_file, bytes) in &files {
        for at in (0..bytes.len()).step_by(5) {
            let mut member = Member::new();
            for (file, bytes) in &files {
                fs::write(member.path(file), bytes).unwrap();
            }
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x10;
            // Every second time, the file is also torn there.
            damaged.truncate(if at % 2 == 0 { at + 1 } else { usize::MAX });
            fs::write(member.path(damaged_file), damaged).unwrap();

            member.now_ms = original.now_ms;
            member.restart(original.revision);
            take_turns(&mut member, 4..5);
            let told = member.tell("l", &[]);
            assert_eq!(told.spans.last().unwrap().client, Some(client(4)), "{damaged_file} {at}");
            for span in &whole.spans {
                let end = span.end.unwrap().revision;
                let is_told = told.spans.iter().any(|told| (&told.client, told.end) == (&span.client, span.end));
                let is_in_gap = gaps(&told).iter().any(|(from, to)| (from + 1..=*to).contains(&end));
                assert!(is_told || is_in_gap || end <= told.complete_since.unwrap().revision, "{damaged_file} {at}");
                losses += usize::from(!is_told);
            }
        }
    }
    assert!(losses > 0);
}

#[test]
fn a_missing_segment_is_a_gap() {
    let mut member = Member::new();
    for lease in 1..1_000 {
        take_turns(&mut member, lease..lease + 1);
        member.drain();
    }
    assert_eq!(member.tell("l", &[]).spans.len(), 999);

    fs::remove_file(member.path("major.2")).unwrap();
    member.restart(member.revision);
    let told = member.tell("l", &[]);
    let listed: Vec<_> = told.spans.iter().map(|span| span.end.unwrap().revision).collect();
    let missing: Vec<_> = (3..=member.revision).step_by(2).filter(|end| !listed.contains(end)).collect();
    let [(from, to)] = gaps(&told)[..] else { panic!("{:?}", told.gaps) };
    assert!(!missing.is_empty() && missing.iter().all(|end| (from + 1..=to).contains(end)));
}

#[test]
fn nothing_is_written_while_space_is_low() {
    let mut member = Member::new();
    take_turns(&mut member, 1..2);
    member.drain();
    let bytes = member.bytes_on_disk();

    member.has_space = false;
    take_turns(&mut member, 2..3);
    assert_eq!(gaps(&member.tell("l", &[])), [(3, 5)]);
    assert_eq!(member.at(member.now_ms).outcome(), Outcome::InGap);
    assert_eq!(member.bytes_on_disk(), bytes);

    member.has_space = true;
    take_turns(&mut member, 3..4);
    let told = member.tell("l", &[]);
    assert_eq!((gaps(&told), told.gaps[0].reason()), (vec![(3, 5)], Reason::Disk));
    assert_eq!(lines(&told)[1], "Holder app-3 6-7 fell silent");
}

#[test]
fn a_write_error_is_a_gap_and_recording_resumes() {
    let mut member = Member::new();
    take_turns(&mut member, 1..2);
    member.drain();
    fs::remove_dir_all(member.path("")).unwrap();
    take_turns(&mut member, 2..3);
    assert_eq!(member.tell("l", &[]).complete_since.unwrap().revision, 5);

    take_turns(&mut member, 3..4);
    let later = Instant::now() + std::time::Duration::from_secs(60);
    member.files.write(std::mem::take(&mut member.items), true, later, &|_| None);
    assert_eq!(lines(&member.tell("l", &[])), ["Holder app-3 6-7 fell silent"]);
}

#[test]
fn repeated_damage_does_not_displace_earlier_records() {
    let mut member = Member::new();
    take_turns(&mut member, 1..10);
    for lease in 10..60 {
        member.drain();
        fs::remove_file(member.path("live")).unwrap();
        member.restart(member.revision);
        take_turns(&mut member, lease..lease + 1);
    }
    assert_eq!(member.tell("l", &[]).spans[0].token, 2);
}

#[test]
fn a_gap_casts_doubt_on_earlier_keys_unless_the_store_was_asked() {
    for (was_unblocked, expected) in [
        (None, &["HolderOrWaiter app-1 2?-3 fell silent"][..]),
        (Some(true), &["Holder app-1 2-3 fell silent"]),
        (Some(false), &[]),
    ] {
        let mut member = Member { was_unblocked, ..Member::new() };
        take_turns(&mut member, 1..2);
        // An older key may have held the lock all along, and ended here.
        member.gap(GapCause::Overflow, 10);
        assert_eq!(lines(&member.tell("l", &[])), expected);
    }
}

#[test]
fn an_owner_from_before_a_gap_is_not_named_for_a_later_key() {
    let mut member = Member::new();
    let before = member.enqueue("a", 1);
    member.gap(GapCause::Snapshot, 10);
    let after = Key { name: "b/1/1".to_owned(), lease: 1, token: member.put() };
    assert_eq!(lines(&member.tell("a", &[&before])), ["Holder app-1 2?-now"]);
    assert_eq!(lines(&member.tell("b", &[&after])), ["Holder - 11-now"]);
}

#[test]
fn another_member_fills_a_gap() {
    let (mut whole, mut behind) = (Member::new(), Member::new());
    for member in [&mut whole, &mut behind] {
        take_turns(member, 1..2);
    }
    take_turns(&mut whole, 2..4);
    let holder = whole.enqueue("l", 4);
    behind.now_ms = whole.now_ms;
    behind.gap(GapCause::Snapshot, whole.revision);

    for request in [request("l"), TimelineRequest { at_ms: START_MS + HOUR_MS + 1, ..request("l") }] {
        let mut story = behind.story(&request, &[&holder]);
        assert!(story.has_blanks(&request));
        let other = whole.story(&request, &[&holder]);
        assert!(!other.has_blanks(&request));

        story.complete_from(Story::decode(&other.encode_within(10_000)[..]).unwrap());
        assert_eq!(story.tell(&request, true, true, whole.now_ms), whole.ask(&request, &[&holder]));
    }

    // A story that is cut to its latest holds fills only the end of the gap.
    let mut story = behind.story(&request("l"), &[&holder]);
    story.complete_from(Story::decode(&whole.story(&request("l"), &[&holder]).encode_within(250)[..]).unwrap());
    assert_eq!(gaps(&story.tell(&request("l"), true, true, whole.now_ms)), [(3, 5)]);
}

#[test]
fn a_member_without_a_quorum_says_so() {
    let told = Member::new().story(&request("l"), &[]).tell(&request("l"), true, false, START_MS);
    assert_eq!(told.gaps.iter().map(|gap| gap.reason()).collect::<Vec<_>>(), [Reason::CutOff]);
}
