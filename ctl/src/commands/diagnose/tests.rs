//! Tests each rule on an otherwise healthy cluster.

use bytes::Bytes;
use conclave_wire::etcdserverpb as pb;

use super::*;

pub(in crate::commands) fn status(member: u64, leader: u64, applied: u64) -> Result<pb::StatusResponse, ProbeError> {
    Ok(pb::StatusResponse {
        header: Some(pb::ResponseHeader { member_id: member, revision: 7, ..Default::default() }),
        version: "3.7.5".to_owned(),
        leader,
        raft_index: applied,
        raft_applied_index: applied,
        raft_term: 2,
        db_size: 10,
        db_size_quota: 1_000_000,
        ..Default::default()
    })
}

pub(in crate::commands) fn member_report(id: u64, status: Result<pb::StatusResponse, ProbeError>) -> MemberReport {
    let member = pb::Member {
        id,
        name: format!("m{id}"),
        client_ur_ls: vec![format!("http://m{id}:2379")],
        ..Default::default()
    };
    MemberReport::new(member, status)
}

pub(in crate::commands) fn report_of(members: Vec<MemberReport>) -> ClusterReport {
    ClusterReport { cluster: 0xc1, members, is_linearizable: true, ..Default::default() }
}

fn healthy_report() -> ClusterReport {
    report_of((1..=3).map(|id| member_report(id, status(id, 2, 100_000))).collect())
}

/// Returns the findings after applying `damage` to three healthy members.
fn after(damage: impl FnOnce(&mut ClusterReport)) -> Vec<(&'static str, Severity)> {
    let mut report = healthy_report();
    damage(&mut report);
    let found = findings(&report);
    for finding in &found {
        assert!(
            !finding.description.is_empty() && !finding.consequence.is_empty() && !finding.remedy.is_empty(),
            "{finding:?}"
        );
    }
    found.iter().map(|finding| (finding.rule, finding.severity)).collect()
}

fn status_mut(report: &mut ClusterReport, member: usize) -> &mut pb::StatusResponse {
    report.members[member].status.as_mut().unwrap()
}

#[test]
fn a_healthy_cluster_has_no_findings() {
    assert_eq!(after(|_| {}), []);
}

#[test]
fn lag_is_judged_by_the_entries_that_are_due() {
    let lag = |applied, due_index| {
        after(|report| {
            report.members[1].due_index = due_index;
            status_mut(report, 0).raft_applied_index = applied;
        })
    };
    assert_eq!(lag(99_999, 100_000), [("lag", Severity::Error)]);
    assert_eq!(lag(50_000, 50_000), []);
}

#[test]
fn findings_include_a_remedy() {
    let mut report = healthy_report();
    report.members[0].status = Err(ProbeError::new("connection refused"));
    report.members[2].status = status(3, 2, 10);
    report.alarms.push(pb::AlarmMember { member_id: 2, alarm: pb::AlarmType::Nospace as i32 });
    let found = findings(&report);
    let texts: Vec<_> = found.iter().map(|finding| finding.description.as_str()).collect();
    assert_eq!(
        texts,
        [
            "m1 does not respond at http://m1:2379: connection refused",
            "m3 is 99990 entries behind",
            "alarm NOSPACE of m2: writes are rejected",
        ]
    );
    assert!(found[2].remedy.contains("compaction 7") && found[2].remedy.contains("alarm disarm"), "{found:?}");
}

#[test]
fn the_lost_fault_tolerance_counts_every_silent_voter() {
    let probe = |id| if id <= 5 { status(id, 2, 100_000) } else { Err(ProbeError::new("connection refused")) };
    let mut report = healthy_report();
    report.members = (1..=7).map(|id| member_report(id, probe(id))).collect();
    let found = findings(&report);
    assert!(found[0].consequence.ends_with("is 1 instead of 3"), "{found:?}");
}
#[test]
fn a_missing_leader_is_reported_first() {
    let mut all: Vec<_> = (1..=3).map(|id| member_report(id, Err(ProbeError::new("connection refused")))).collect();
    all[0].status = status(1, 0, 5);
    let mut report = report_of(all);
    report.is_linearizable = false;
    let found = findings(&report);
    assert_eq!((found[0].rule, found[0].severity), ("no-leader", Severity::Error));
    assert!(found[0].description.contains("1 of 3 voters respond, 2 are needed"), "{found:?}");
}

#[test]
fn a_survivor_without_a_published_address_gets_the_advice_for_a_lost_quorum() {
    let mut all: Vec<_> = (1..=3).map(|id| member_report(id, Err(ProbeError::new("connection refused")))).collect();
    all[0].status = status(1, 0, 5);
    all[0].member.client_ur_ls.clear();
    all[0].reach = Reach::Indirect(ProbeError::new("it has not published its client URLs"));
    let mut report = report_of(all);
    report.is_linearizable = false;

    let found = findings(&report);
    assert!(found[0].remedy.contains("conclavectl recover"), "{found:?}");
    assert!(found.iter().any(|note| note.rule == "unreachable" && note.remedy.starts_with("wait")), "{found:?}");
}

#[test]
fn membership_problems_are_reported() {
    let register = |learner| {
        after(|report| {
            report.members.push(member_report(4, Err(ProbeError::new("it has not published its client URLs"))));
            (report.members[3].member.name, report.members[3].member.is_learner) = (String::new(), learner);
        })
    };
    assert_eq!(register(true), [("never-started", Severity::Note)]);
    assert_eq!(register(false), [("never-started", Severity::Error), ("voters", Severity::Note)]);
    let learner = |applied| {
        after(|report| {
            report.members.push(member_report(4, status(4, 2, applied)));
            report.members[3].member.is_learner = true;
        })
    };
    assert_eq!((learner(100_000), learner(5)), (vec![("learner", Severity::Note)], vec![("lag", Severity::Note)]));
    assert_eq!(after(|report| status_mut(report, 1).version = "3.6.0".to_owned()), [("versions", Severity::Note)]);
    assert_eq!(after(|report| status_mut(report, 1).errors = vec!["x".to_owned()]), [("complaint", Severity::Error)]);
    let reported = ["etcdserver: no leader", "alarm:NOSPACE "].map(str::to_owned).to_vec();
    assert_eq!(after(|report| status_mut(report, 1).errors = reported), [], "other rules tell of these");
    assert_eq!(after(|report| report.members.truncate(2)), [("voters", Severity::Note)]);
    let corrupt = pb::AlarmMember { member_id: 2, alarm: pb::AlarmType::Corrupt as i32 };
    assert_eq!(after(|report| report.alarms.push(corrupt)), [("alarm-corrupt", Severity::Error)]);
}

#[test]
fn a_nearly_full_quota_is_reported() {
    let used = |size, in_use| {
        let mut report = healthy_report();
        (status_mut(&mut report, 0).db_size, status_mut(&mut report, 0).db_size_in_use) = (size, in_use);
        findings(&report).pop()
    };
    assert_eq!(used(799_999, 0), None);
    let (unused, full) = (used(800_000, 10_000).unwrap(), used(900_000, 900_000).unwrap());
    assert_eq!((unused.rule, unused.severity), ("quota", Severity::Warning));
    assert!(unused.remedy.starts_with("`conclavectl defrag"), "{unused:?}");
    assert!(full.remedy.contains("compaction 7"), "{full:?}");
}

#[test]
fn clock_skew_is_reported() {
    let apart = |ahead| {
        after(|report| {
            report.members[0].clock_offset = Some((-0.9, 0.1));
            report.members[1].clock_offset = Some(ahead);
        })
    };
    assert_eq!(apart((0.9, 2.0)), [], "it may be less than a second");
    assert_eq!(apart((5.0, 6.0)), [("clocks", Severity::Warning)]);
}

#[test]
fn slow_or_full_disks_are_reported() {
    let page = |text: &str| {
        let page = Page::parse(text);
        after(|report| report.members[0].page = Some(page))
    };
    let syncs = |fast: u32, bound: &str, all: u32| {
        let name = "etcd_disk_wal_fsync_duration_seconds_bucket";
        page(&format!("{name}{{le=\"0.001\"}} {fast}\n{name}{{le=\"{bound}\"}} {all}\n{name}{{le=\"+Inf\"}} {all}\n"))
    };
    assert_eq!(syncs(990, "0.5", 1000), []);
    assert_eq!(syncs(900, "0.032", 1000), [("slow-disk", Severity::Note)]);
    assert_eq!(syncs(900, "0.512", 1000), [("slow-disk", Severity::Warning)]);
    assert_eq!(syncs(9, "0.512", 10), [], "ten writes say nothing");
    let with_space = |free: u32, low: u32| {
        page(&format!("conclave_disk_free_bytes {free}\nconclave_disk_total_bytes 1000\nconclave_disk_scarce {low}\n"))
    };
    assert_eq!((with_space(500, 0), with_space(50, 0)), (vec![], vec![("disk-full", Severity::Warning)]));
    assert_eq!(with_space(50, 1), [("disk-full", Severity::Error)]);
}

#[test]
fn expiring_certificates_are_reported() {
    const DAY: i64 = 86_400;
    let lifetime = |started: i64, remaining: i64| {
        after(|report| {
            report.inspection.now = 1_000 * DAY;
            let (not_before, not_after) = ((1_000 - started) * DAY, (1_000 + remaining) * DAY);
            report.members[0].certificate = Some(Validity { not_before, not_after });
        })
    };
    assert_eq!(lifetime(335, 31), []);
    assert_eq!(lifetime(340, 25), [("certificate", Severity::Warning)]);
    assert_eq!(lifetime(2, 1), [], "a short one is renewed late");
    assert_eq!(lifetime(30, -1), [("certificate", Severity::Error)]);
    let peer = |remaining: i64| {
        let ends = (1_000 + remaining) * DAY;
        let page = Page::parse(&format!("conclave_tls_certificate_not_after_seconds{{door=\"peer\"}} {ends}\n"));
        after(|report| {
            report.inspection.now = 1_000 * DAY;
            report.members[0].page = Some(page);
        })
    };
    assert_eq!((peer(8), peer(6)), (vec![], vec![("certificate", Severity::Warning)]));
}

#[test]
fn a_long_history_is_no_problem_if_the_cluster_may_compact_it() {
    let with_metrics = |text: Option<&str>| {
        after(|report| {
            status_mut(report, 0).header.as_mut().unwrap().revision = 20_000;
            report.inspection.old_revision = Some(1);
            report.level = Some(6);
            report.members[0].page = text.map(Page::parse);
        })
    };
    assert_eq!(with_metrics(None), []);
    assert_eq!(with_metrics(Some("conclave_auto_compaction_enabled 1\n")), []);
    assert_eq!(with_metrics(Some("conclave_auto_compaction_enabled 0\n")), [("compaction", Severity::Warning)]);
}

#[test]
fn history_size_and_user_problems_are_reported() {
    let history = |newest| {
        after(|report| {
            status_mut(report, 0).header.as_mut().unwrap().revision = newest;
            report.inspection.old_revision = Some(1);
        })
    };
    assert_eq!((history(10_000), history(10_001)), (vec![], vec![("compaction", Severity::Warning)]));
    let largest = |size| {
        let largest = vec![(b"/a".to_vec(), size), (b"/b".to_vec(), 10)];
        after(|report| report.inspection.keys = Some(Keys { read: 2, all: 2, largest }))
    };
    assert_eq!((largest(500_000), largest(600_000)), (vec![], vec![("large-value", Severity::Note)]));
    let changes = |count: u64| {
        let mut tally = Tally::default();
        tally.seconds = 2.0;
        (0..count).for_each(|_| tally.add(Bytes::from_static(b"/hot")));
        (0..200).for_each(|n| tally.add(n.to_string().into()));
        after(|report| report.inspection.changes = Some(tally))
    };
    assert_eq!((changes(99), changes(100)), (vec![], vec![("hot-key", Severity::Note)]));
    let users = |enabled, names: &[&str]| {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        after(|report| report.inspection.users = Some(Users { enabled, names }))
    };
    assert_eq!(users(true, &["root"]), [("root-only", Severity::Note)]);
    assert_eq!((users(false, &["root"]), users(true, &["app", "root"])), (vec![], vec![]));
}

fn endpoint_probe(endpoint: &str, response: Result<(u64, u64), &str>) -> EndpointProbe {
    EndpointProbe {
        endpoint: endpoint.to_owned(),
        response: response.map_err(ProbeError::new),
        other_scheme: None,
        ignores_certificates: false,
    }
}

#[test]
fn client_setting_problems_are_reported() {
    let send = |all: Vec<EndpointProbe>| after(|report| report.inspection.probes = all);
    let two = |cluster| vec![endpoint_probe("m1:2379", Ok((0xc1, 1))), endpoint_probe("m2:2379", Ok((cluster, 2)))];
    assert_eq!((send(two(0xc1)), send(two(0xc2))), (vec![], vec![("clusters", Severity::Error)]));
    assert_eq!(send(vec![endpoint_probe("m1:2379", Ok((0xc1, 1)))]), [("one-endpoint", Severity::Note)]);
    assert_eq!(send(vec![endpoint_probe("a-name-for-all:2379", Ok((0xc1, 1)))]), []);
    let with = |more: EndpointProbe| two(0xc1).into_iter().chain([more]).collect();
    assert_eq!(send(with(endpoint_probe("m9:2379", Err("connection refused")))), [("endpoint", Severity::Warning)]);
    let other = EndpointProbe { other_scheme: Some("https"), ..endpoint_probe("m3:2379", Err("connection closed")) };
    assert_eq!(send(with(other)), [("scheme", Severity::Error)]);
    assert_eq!(
        send(with(EndpointProbe { ignores_certificates: true, ..endpoint_probe("http://m3:2379", Ok((0xc1, 3))) })),
        [("certificates-unused", Severity::Note)]
    );
    assert_eq!(after(|report| report.inspection.skips_tls_verification = true), [("unchecked", Severity::Note)]);
}

/// A member that is down is reported once, even if it is also an endpoint.
#[test]
fn findings_are_not_duplicated() {
    let found = after(|report| {
        report.members[0].status = Err(ProbeError::new("connection refused"));
        let responses = [Err("connection refused"), Ok((0xc1, 2))];
        report.inspection.probes =
            vec![endpoint_probe("m1:2379", responses[0]), endpoint_probe("m2:2379", responses[1])];
    });
    assert_eq!(found, [("silent", Severity::Error)]);
    let mut nobody = ClusterReport::default();
    nobody.inspection.probes = vec![endpoint_probe("m1:2379", Err("connection refused"))];
    let found = findings(&nobody);
    assert_eq!((found.len(), found[0].rule, found[0].severity), (1, "endpoint", Severity::Error), "{found:?}");
}

#[test]
fn anonymous_clients_are_merged_across_members_and_split_by_age() {
    use conclave_wire::conclave::admin::v1::{AnonymousAccess, AnonymousClient, AnonymousClients};

    let client =
        |address: &str, idle_seconds| AnonymousClient { address: address.into(), program: "p".into(), idle_seconds };
    let access = |seen| AnonymousAccess {
        user: "root".into(),
        user_missing: false,
        clients: Some(AnonymousClients { seen, incomplete: false }),
    };
    let mut report = healthy_report();
    report.members[0].anonymous_access = Some(access(vec![client("a", 600), client("b", 180)]));
    report.members[1].anonymous_access = Some(access(vec![client("a", 0)]));

    let descriptions: Vec<_> = findings(&report).into_iter().map(|finding| finding.description).collect();
    assert_eq!(
        descriptions,
        [
            "--anonymous-user=root is set on m1, m2",
            "clients without credentials in the last minute: a (p)",
            "not all clients without credentials are known for m3",
            "earlier clients without credentials: b (p) 3 min ago",
        ]
    );
}
