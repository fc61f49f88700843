//! The holders of locks, and the causes of their ends.

use conclave_node::{
    datadir::{Origin, OriginKind},
    handle::notes::SINCE_ELECTION,
};
use conclave_registry::consul_records::{self, Table};
use conclave_storage::types::Term;

use super::*;
use crate::{Permission, names};

#[test]
fn a_waiter_holds_from_the_end_of_the_key_before_it() {
    let mut member = Member::new();
    let [first, impatient, second, third] = [1, 2, 3, 4].map(|lease| member.enqueue("job", lease));
    member.end(&impatient, Cause::Released);
    member.now_ms += MINUTE_MS;
    member.end(&first, Cause::FailedCheck);
    member.now_ms += MINUTE_MS;
    member.end(&second, Cause::FellSilent);
    let waiter = member.enqueue("job", 5);
    let other = member.enqueue("jobs", 6);
    member.end(&other, Cause::Released);

    let told = member.tell("job", &[&third, &waiter]);
    assert_eq!(
        lines(&told),
        ["Holder app-1 2-7 failed its check", "Holder app-3 7-8 fell silent", "Holder app-4 8-now"]
    );
    assert_eq!(told.spans[1].start.unwrap().time_ms, START_MS + MINUTE_MS);
    assert_eq!((told.complete_since.unwrap().revision, gaps(&told)), (1, vec![]));

    let at = TimelineRequest { at_ms: START_MS + MINUTE_MS + 1, ..request("job") };
    assert_eq!(lines(&member.ask(&at, &[&third, &waiter])), ["Holder app-3 7-8 fell silent"]);
    let since = TimelineRequest { since_ms: START_MS + MINUTE_MS + 1, ..request("job") };
    assert_eq!(member.ask(&since, &[&third]).spans.len(), 2);

    let cut = member.ask(&TimelineRequest { limit: 2, ..request("job") }, &[&third]);
    assert_eq!((cut.spans.len(), cut.truncated, cut.complete_since.unwrap().revision), (2, true, 7));
}

#[test]
fn readers_share_and_a_nested_lock_blocks() {
    let mut member = Member::new();
    let nested = member.enqueue("a/b", 1);
    let readers = [2, 3].map(|lease| member.create(format!("a/{lease}/1/shared"), lease));
    let writer = member.enqueue("a", 4);
    for key in [&nested, &readers[1], &readers[0]] {
        member.end(key, Cause::Released);
    }
    let expected = ["SharedHolder app-2 6-8 released", "SharedHolder app-3 6-7 released", "Holder app-4 8-now"];
    assert_eq!(lines(&member.tell("a", &[&writer])), expected);
}

#[test]
fn a_semaphores_later_key_held_or_waited() {
    let mut member = Member::new();
    let keys = [1, 2].map(|lease| {
        member.grant(lease, client(lease));
        let token = member.apply(1, Some(facts(Some(Note { semaphore_lease: lease, ..Note::default() }))));
        Key { name: format!("s/{lease}/1"), lease, token }
    });
    member.end(&keys[1], Cause::Released);
    assert_eq!(lines(&member.tell("s", &[&keys[0]])), ["Holder app-1 2-now", "HolderOrWaiter app-2 3-4 released"]);
}

#[test]
fn a_deletion_is_a_release_only_if_the_owner_sent_it() {
    let etcd_client = |user: &str, address: &str| ClientIdentity {
        user: user.to_owned(),
        address: address.to_owned(),
        ..ClientIdentity::default()
    };
    let owner = etcd_client("app", "10.0.0.1:1");
    for (owner, sender, for_root, for_others) in [
        (&client(1), Some(client(1)), "deleted or revoked by app from 10.0.0.1:1", Some("deleted or revoked")),
        (&owner, Some(etcd_client("app", "10.0.0.1:2")), "released: deleted from the holder's address", None),
        (
            &owner,
            Some(etcd_client("app", "10.0.0.2:1")),
            "deleted or revoked by app from 10.0.0.2:1",
            Some("deleted or revoked"),
        ),
        (
            &owner,
            Some(etcd_client("eve", "10.0.0.1:1")),
            "deleted or revoked by eve from 10.0.0.1:1",
            Some("deleted or revoked"),
        ),
        (
            &client(1),
            Some(etcd_client("app", "10.0.0.1:2")),
            "deleted or revoked by app from 10.0.0.1:2",
            Some("deleted or revoked"),
        ),
        (&owner, None, "unknown", None),
    ] {
        let mut member = Member::new();
        member.grant(1, owner.clone());
        let key = Key { name: "l/1".to_owned(), lease: 1, token: member.put() };
        member.delete(ended(&key), sender.map(|sender| Note { client: Some(sender), ..Note::default() }));

        assert_eq!(member.tell("l", &[]).spans[0].ending.as_ref().unwrap().text, for_root);
        let told = member.story(&request("l"), &[]).tell(&request("l"), false, true, START_MS);
        assert_eq!(told.spans[0].ending.as_ref().unwrap().text, for_others.unwrap_or(for_root));
        assert!(!format!("{told:?}").contains("10.0.0") && !format!("{told:?}").contains("eve"), "{told:?}");
    }
}

#[test]
fn a_cause_that_another_client_states_names_that_client() {
    let other = ClientIdentity { user: "eve".to_owned(), ..client(9) };
    for (sender, expected) in [(client(1), "program exited"), (other, "program exited (sent by eve from 10.0.0.1:9)")] {
        let mut member = Member::new();
        let key = member.enqueue("l", 1);
        member.delete(ended(&key), because(Cause::ProgramExited).map(|note| Note { client: Some(sender), ..note }));
        assert_eq!(lines(&member.tell("l", &[])), [format!("Holder app-1 2-3 {expected}")]);
    }
}

#[test]
fn an_endpoint_that_is_named_after_its_lease_may_be_a_candidate() {
    let mut member = Member::new();
    let key = member.create("web/1f".to_owned(), 31);
    member.delete(EndedKey { is_endpoint: true, ..ended(&key) }, because(Cause::Released));
    assert_eq!(lines(&member.tell("web", &[])), ["HolderOrWaiter app-31 2-3 released"]);
    let as_service = TimelineRequest { service: true, ..request("web") };
    assert_eq!(lines(&member.ask(&as_service, &[])), ["Instance app-31 2-3 released"]);
}

#[test]
fn a_reused_lease_id_has_its_new_owner() {
    let mut member = Member::new();
    let first = member.enqueue("l", 1);
    member.end(&first, Cause::Released);
    // A member of an older release adds no note.
    member.apply(0, Some(Facts { granted: vec![LeaseId(1)], ..facts(None) }));
    let second = Key { token: member.put(), ..first };
    assert_eq!(lines(&member.tell("l", &[&second])), ["Holder app-1 2-3 released", "Holder - 4-now"]);
}

#[test]
fn a_leased_key_passes_from_one_lease_to_the_next() {
    let mut member = Member::new();
    let first = member.create("/db/leader".to_owned(), 1);
    member.grant(2, client(2));
    member.delete(EndedKey { is_replaced: true, ..ended(&first) }, None);
    let expected = ["Holder app-1 2-3 unknown: another write replaced its key", "Holder app-2 3-now"];
    assert_eq!(lines(&member.tell("/db/leader", &[&Key { lease: 2, ..first }])), expected);
}

#[test]
fn an_instance_that_takes_its_main_key_has_not_left() {
    let mut member = Member::new();
    let instance = |key: &Key| EndedKey { is_endpoint: true, ..ended(key) };
    let old = member.create("web/h:80".to_owned(), 1);
    let spare = member.create("web/h:80#2".to_owned(), 2);
    member.delete(instance(&old), because(Cause::ProgramKilled));
    let main = Key { name: old.name, lease: 2, token: member.put() };
    member.delete(instance(&spare), Some(Note { client: Some(client(2)), ..Note::default() }));
    member.delete(instance(&main), because(Cause::FailedCheck));

    let told = member.tell("web", &[]);
    assert_eq!(lines(&told), ["Instance app-1 2-4 program killed", "Instance app-2 3-7 failed its check"]);
    assert_eq!(told.spans[1].id, "h:80");

    let list = names::list(member.drain().readers(), 0, true, |hold| hold.permission() == Permission::Service(b"web/"));
    let [web] = &list.names[..] else { panic!("{list:?}") };
    assert_eq!((&web.name[..], web.service, web.abnormal_endings), (&b"web"[..], true, 2));
    assert!(names::list(member.drain().readers(), 0, false, |_| false).names.is_empty());
    assert!(names::list(member.drain().readers(), START_MS + 1, true, |_| true).names.is_empty());
}

#[test]
fn a_consul_lock_ends_for_the_reason_of_its_session() {
    let mut member = Member::new();
    let note = Note { client: Some(client(1)), consul_session: "id".to_owned(), ..Note::default() };
    let created = member.apply(1, Some(facts(Some(note))));
    let row = |table: Table, name, token| {
        let key = Key { name: String::from_utf8(table.key(name).to_vec()).unwrap(), lease: 0, token };
        EndedKey { value: consul_records::encode(&"id"), ..ended(&key) }
    };
    let locked = member.put();
    member.delete(row(Table::Alive, "id", created), because(Cause::FailedCheck));
    let endings = vec![row(Table::Sessions, "id", created), row(Table::Holders, "job/.lock", locked)];
    member.apply(1, Some(Facts { endings, ..facts(None) }));

    for name in ["job", "job/.lock"] {
        let told = member.tell(name, &[]);
        assert_eq!(lines(&told), ["Holder app-1 3-5 failed its check"]);
        assert_eq!((&told.spans[0].key[..], &told.spans[0].id[..]), (&b"job/.lock"[..], "id"));
    }
    assert_eq!(member.story(&request("job"), &[]).holds[0].permission(), Permission::Key(b"/consul/kv/job/.lock"));
}

#[test]
fn a_restore_starts_a_new_journal_and_explains_the_expiries_after_it() {
    let mut member = Member::new();
    let [gone, soon, late] = [1, 2, 3].map(|lease| member.enqueue(&format!("l{lease}"), lease));
    member.end(&gone, Cause::Released);
    member.drain();

    member.identity.origin = Some(Origin {
        how: OriginKind::Recovered,
        cluster: ClusterId(1),
        index: LogIndex(9),
        term: Term(1),
        revision: Revision(4),
        began: Revision(100),
        compacted: Revision(100),
        bumps_to_clock: false,
        unix_seconds: 1,
        by: String::new(),
    });
    member.restart(100);
    for key in [&soon, &late] {
        let ending =
            Ending { cause: Cause::LeaseNotRenewed.into(), detail: SINCE_ELECTION.to_owned(), ..Ending::default() };
        member.delete(ended(key), Some(Note { expired: [(key.lease, ending)].into(), ..Note::default() }));
        member.now_ms += HOUR_MS;
    }

    let told = member.tell("l1", &[]);
    assert_eq!((told.spans.len(), told.complete_since.unwrap().revision), (0, 100));
    assert_eq!(lines(&member.tell("l2", &[])), ["Holder - 3?-101 lease not renewed after a restore"]);
    assert_eq!(lines(&member.tell("l3", &[])), ["Holder - 4?-102 lease not renewed since a change of leader"]);
}
