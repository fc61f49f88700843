//! Tests each rule on an otherwise healthy cluster.

use bytes::Bytes;

use super::*;
use crate::client::Validity;

pub(in crate::commands) fn status(member: u64, leader: u64, applied: u64) -> Result<pb::StatusResponse, String> {
    Ok(pb::StatusResponse {
        header: Some(pb::ResponseHeader { member_id: member, revision: 7, ..Default::default() }),
        version: "3.7.1".to_owned(),
        leader,
        raft_index: applied,
        raft_applied_index: applied,
        raft_term: 2,
        db_size: 10,
        db_size_quota: 1_000_000,
        ..Default::default()
    })
}

pub(in crate::commands) fn seen(id: u64, status: Result<pb::StatusResponse, String>) -> Seen {
    let member = pb::Member {
        id,
        name: format!("m{id}"),
        client_ur_ls: vec![format!("http://m{id}:2379")],
        ..Default::default()
    };
    Seen::new(member, status)
}

pub(in crate::commands) fn picture(members: Vec<Seen>) -> Picture {
    Picture { cluster: 0xc1, members, agreed: true, ..Default::default() }
}

fn well() -> Picture {
    picture((1..=3).map(|id| seen(id, status(id, 2, 100_000))).collect())
}

/// Returns the findings after applying `harm` to three healthy members.
fn after(harm: impl FnOnce(&mut Picture)) -> Vec<(&'static str, Weight)> {
    let mut picture = well();
    harm(&mut picture);
    let found = findings(&picture);
    for finding in &found {
        assert!(!finding.what.is_empty() && !finding.consequence.is_empty() && !finding.todo.is_empty(), "{finding:?}");
    }
    found.iter().map(|finding| (finding.rule, finding.weight)).collect()
}

fn answer(picture: &mut Picture, member: usize) -> &mut pb::StatusResponse {
    picture.members[member].status.as_mut().unwrap()
}

#[test]
fn a_healthy_cluster_has_no_findings() {
    assert_eq!(after(|_| {}), []);
}

#[test]
fn findings_include_a_remedy() {
    let mut picture = well();
    picture.members[0].status = Err("connection refused".to_owned());
    picture.members[2].status = status(3, 2, 10);
    picture.alarms.push(pb::AlarmMember { member_id: 2, alarm: pb::AlarmType::Nospace as i32 });
    let found = findings(&picture);
    let texts: Vec<_> = found.iter().map(|finding| finding.what.as_str()).collect();
    assert_eq!(
        texts,
        [
            "m1 does not respond at http://m1:2379: connection refused",
            "m3 is 99990 entries behind",
            "alarm NOSPACE of m2: writes are rejected",
        ]
    );
    assert!(found[2].todo.contains("compaction 7") && found[2].todo.contains("alarm disarm"), "{found:?}");
}

#[test]
fn a_missing_leader_is_reported_first() {
    let mut all: Vec<_> = (1..=3).map(|id| seen(id, Err("connection refused".to_owned()))).collect();
    all[0].status = status(1, 0, 5);
    let mut picture = picture(all);
    picture.agreed = false;
    let found = findings(&picture);
    assert_eq!((found[0].rule, found[0].weight), ("no-leader", Weight::Wrong));
    assert!(found[0].what.contains("1 of 3 voters respond, 2 are needed"), "{found:?}");
}

#[test]
fn membership_problems_are_reported() {
    let register = |learner| {
        after(|picture| {
            picture.members.push(seen(4, Err("it has not published its client URLs".to_owned())));
            (picture.members[3].member.name, picture.members[3].member.is_learner) = (String::new(), learner);
        })
    };
    assert_eq!(register(true), [("never-started", Weight::Note)]);
    assert_eq!(register(false), [("never-started", Weight::Wrong), ("voters", Weight::Note)]);
    let learner = |applied| {
        after(|picture| {
            picture.members.push(seen(4, status(4, 2, applied)));
            picture.members[3].member.is_learner = true;
        })
    };
    assert_eq!((learner(100_000), learner(5)), (vec![("learner", Weight::Note)], vec![("lag", Weight::Note)]));
    assert_eq!(after(|picture| answer(picture, 1).version = "3.6.0".to_owned()), [("versions", Weight::Note)]);
    assert_eq!(after(|picture| answer(picture, 1).errors = vec!["x".to_owned()]), [("complaint", Weight::Wrong)]);
    let told = ["etcdserver: no leader", "alarm:NOSPACE "].map(str::to_owned).to_vec();
    assert_eq!(after(|picture| answer(picture, 1).errors = told), [], "other rules tell of these");
    assert_eq!(after(|picture| picture.members.truncate(2)), [("voters", Weight::Note)]);
    let corrupt = pb::AlarmMember { member_id: 2, alarm: pb::AlarmType::Corrupt as i32 };
    assert_eq!(after(|picture| picture.alarms.push(corrupt)), [("alarm-corrupt", Weight::Wrong)]);
}

#[test]
fn a_nearly_full_quota_is_reported() {
    let used = |size, in_use| {
        let mut picture = well();
        (answer(&mut picture, 0).db_size, answer(&mut picture, 0).db_size_in_use) = (size, in_use);
        findings(&picture).pop()
    };
    assert_eq!(used(799_999, 0), None);
    let (unused, full) = (used(800_000, 10_000).unwrap(), used(900_000, 900_000).unwrap());
    assert_eq!((unused.rule, unused.weight), ("quota", Weight::Soon));
    assert!(unused.todo.starts_with("`conclavectl defrag"), "{unused:?}");
    assert!(full.todo.contains("compaction 7"), "{full:?}");
}

#[test]
fn clock_skew_is_reported() {
    let apart = |ahead| {
        after(|picture| {
            picture.members[0].ahead = Some((-0.9, 0.1));
            picture.members[1].ahead = Some(ahead);
        })
    };
    assert_eq!(apart((0.9, 2.0)), [], "it may be less than a second");
    assert_eq!(apart((5.0, 6.0)), [("clocks", Weight::Soon)]);
}

#[test]
fn slow_or_full_disks_are_reported() {
    let page = |text: &str| {
        let page = Page::parse(text);
        after(|picture| picture.members[0].page = Some(page))
    };
    let syncs = |fast: u32, bound: &str, all: u32| {
        let name = "etcd_disk_wal_fsync_duration_seconds_bucket";
        page(&format!("{name}{{le=\"0.001\"}} {fast}\n{name}{{le=\"{bound}\"}} {all}\n{name}{{le=\"+Inf\"}} {all}\n"))
    };
    assert_eq!(syncs(990, "0.5", 1000), []);
    assert_eq!(syncs(900, "0.032", 1000), [("slow-disk", Weight::Note)]);
    assert_eq!(syncs(900, "0.512", 1000), [("slow-disk", Weight::Soon)]);
    assert_eq!(syncs(9, "0.512", 10), [], "ten writes say nothing");
    let room = |free: u32, scarce: u32| {
        page(&format!(
            "conclave_disk_free_bytes {free}\nconclave_disk_total_bytes 1000\nconclave_disk_scarce {scarce}\n"
        ))
    };
    assert_eq!((room(500, 0), room(50, 0)), (vec![], vec![("disk-full", Weight::Soon)]));
    assert_eq!(room(50, 1), [("disk-full", Weight::Wrong)]);
}

#[test]
fn expiring_certificates_are_reported() {
    const DAY: i64 = 86_400;
    let life = |begun: i64, left: i64| {
        after(|picture| {
            picture.closer.now = 1_000 * DAY;
            let (not_before, not_after) = ((1_000 - begun) * DAY, (1_000 + left) * DAY);
            picture.members[0].certificate = Some(Validity { not_before, not_after });
        })
    };
    assert_eq!(life(335, 31), []);
    assert_eq!(life(340, 25), [("certificate", Weight::Soon)]);
    assert_eq!(life(2, 1), [], "a short one is renewed late");
    assert_eq!(life(30, -1), [("certificate", Weight::Wrong)]);
    let peer = |left: i64| {
        let ends = (1_000 + left) * DAY;
        let page = Page::parse(&format!("conclave_tls_certificate_not_after_seconds{{door=\"peer\"}} {ends}\n"));
        after(|picture| {
            picture.closer.now = 1_000 * DAY;
            picture.members[0].page = Some(page);
        })
    };
    assert_eq!((peer(8), peer(6)), (vec![], vec![("certificate", Weight::Soon)]));
}

#[test]
fn history_size_and_user_problems_are_reported() {
    let history = |newest| {
        after(|picture| {
            answer(picture, 0).header.as_mut().unwrap().revision = newest;
            picture.closer.old_revision = Some(1);
        })
    };
    assert_eq!((history(10_000), history(10_001)), (vec![], vec![("compaction", Weight::Soon)]));
    let largest = |size| {
        let largest = vec![(b"/a".to_vec(), size), (b"/b".to_vec(), 10)];
        after(|picture| picture.closer.keys = Some(Keys { read: 2, all: 2, largest }))
    };
    assert_eq!((largest(500_000), largest(600_000)), (vec![], vec![("large-value", Weight::Note)]));
    let changes = |count: u64| {
        let mut tally = Tally::default();
        tally.seconds = 2.0;
        (0..count).for_each(|_| tally.add(Bytes::from_static(b"/hot")));
        (0..200).for_each(|n| tally.add(n.to_string().into()));
        after(|picture| picture.closer.changes = Some(tally))
    };
    assert_eq!((changes(99), changes(100)), (vec![], vec![("hot-key", Weight::Note)]));
    let users = |enabled, names: &[&str]| {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        after(|picture| picture.closer.users = Some(Users { enabled, names }))
    };
    assert_eq!(users(true, &["root"]), [("root-only", Weight::Note)]);
    assert_eq!((users(false, &["root"]), users(true, &["app", "root"])), (vec![], vec![]));
}

fn asked(endpoint: &str, answer: Result<(u64, u64), &str>) -> Asked {
    Asked { endpoint: endpoint.to_owned(), answer: answer.map_err(str::to_owned), speaks: None, bare: false }
}

#[test]
fn client_setting_problems_are_reported() {
    let ask = |all: Vec<Asked>| after(|picture| picture.closer.asked = all);
    let two = |cluster| vec![asked("m1:2379", Ok((0xc1, 1))), asked("m2:2379", Ok((cluster, 2)))];
    assert_eq!((ask(two(0xc1)), ask(two(0xc2))), (vec![], vec![("clusters", Weight::Wrong)]));
    assert_eq!(ask(vec![asked("m1:2379", Ok((0xc1, 1)))]), [("one-endpoint", Weight::Note)]);
    assert_eq!(ask(vec![asked("a-name-for-all:2379", Ok((0xc1, 1)))]), []);
    let with = |more: Asked| two(0xc1).into_iter().chain([more]).collect();
    assert_eq!(ask(with(asked("m9:2379", Err("connection refused")))), [("endpoint", Weight::Soon)]);
    let other = Asked { speaks: Some("https"), ..asked("m3:2379", Err("connection closed")) };
    assert_eq!(ask(with(other)), [("scheme", Weight::Wrong)]);
    assert_eq!(
        ask(with(Asked { bare: true, ..asked("http://m3:2379", Ok((0xc1, 3))) })),
        [("certificates-unused", Weight::Note)]
    );
    assert_eq!(after(|picture| picture.closer.unchecked = true), [("unchecked", Weight::Note)]);
}

/// A member that is down is reported once, even if it is also an endpoint.
#[test]
fn findings_are_not_duplicated() {
    let found = after(|picture| {
        picture.members[0].status = Err("connection refused".to_owned());
        let answers = [Err("connection refused"), Ok((0xc1, 2))];
        picture.closer.asked = vec![asked("m1:2379", answers[0]), asked("m2:2379", answers[1])];
    });
    assert_eq!(found, [("silent", Weight::Wrong)]);
    let mut nobody = Picture::default();
    nobody.closer.asked = vec![asked("m1:2379", Err("connection refused"))];
    let found = findings(&nobody);
    assert_eq!((found.len(), found[0].rule, found[0].weight), (1, "endpoint", Weight::Wrong), "{found:?}");
}
