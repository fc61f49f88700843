use conclave_storage::{
    engine::{Batch, Engine},
    types::{ClusterId, MemberId},
};

use super::{
    Change, Configuration, Joined, Member, Members, added_id, all, cluster_id, get, initial_members, is_removed,
    is_url_in_use, may_add_voter, may_promote, may_remove_voter, member_id, put, put_initial_members, remove, removed,
    table,
};

fn urls(list: &[&str]) -> Vec<String> {
    list.iter().map(|url| (*url).to_owned()).collect()
}

/// Values printed by `etcdctl member list -w json` of etcd 3.7.1, started with these URLs and tokens.
#[test]
fn ids_match_etcd() {
    let one = member_id(&urls(&["http://127.0.0.1:39280"]), "tok1");
    assert_eq!(one, MemberId(7_520_964_532_626_584_595));
    assert_eq!(cluster_id(&[one]), ClusterId(1_327_232_331_235_423_213));
}

#[test]
fn order_of_urls_and_of_members_does_not_matter() {
    let (a, b) = (urls(&["http://a:1", "http://b:1"]), urls(&["http://b:1", "http://a:1"]));
    assert_eq!(member_id(&a, "t"), member_id(&b, "t"));
    assert_ne!(member_id(&a, "t"), member_id(&a, "u"));
    let (x, y) = (MemberId(1), MemberId(u64::MAX));
    assert_eq!(cluster_id(&[x, y]), cluster_id(&[y, x]));
    assert_ne!(cluster_id(&[x, y]), cluster_id(&[x]));
}

fn example() -> Member {
    Member {
        id: MemberId(0x0102),
        name: "m1".into(),
        peer_urls: urls(&["http://p:1", "http://q:1"]),
        client_urls: urls(&["http://c:1"]),
        learner: true,
        read_replica: false,
        joined: Joined::Initial,
    }
}

#[test]
fn member_encoding_is_stable() {
    let bytes = table::encode(&example());
    assert_eq!(&bytes[..], b"\x01\x01\x02m1\x02\x0ahttp://p:1\x0ahttp://q:1\x01\x0ahttp://c:1");
    assert_eq!(table::decode(example().id, &bytes), Some(table::Stored::Member(example())));
    let joined = Member { learner: false, joined: Joined::As(0x0304), client_urls: Vec::new(), ..example() };
    let bytes = table::encode(&joined);
    assert_eq!(&bytes[..], b"\x01\x08\x02m1\x02\x0ahttp://p:1\x0ahttp://q:1\x00\0\0\0\0\0\0\x03\x04");
    assert_eq!(table::decode(joined.id, &bytes), Some(table::Stored::Member(joined)));
    let awaited = Member { joined: Joined::Unclaimed, name: String::new(), client_urls: Vec::new(), ..example() };
    let bytes = table::encode(&awaited);
    assert_eq!(&bytes[..], b"\x01\x05\x00\x02\x0ahttp://p:1\x0ahttp://q:1\x00");
    assert_eq!(table::decode(awaited.id, &bytes), Some(table::Stored::Member(awaited)));
    assert_eq!(table::decode(example().id, b"\x01\x02"), Some(table::Stored::Removed));
    let first = table::decode_initial_members(b"\x01\x02\0\0\0\0\0\0\x01\x02\x01\x0ahttp://p:1\0\0\0\0\0\0\0\x05\0");
    assert_eq!(first, Some(vec![(MemberId(0x0102), urls(&["http://p:1"])), (MemberId(5), Vec::new())]));
}

/// Decoding arbitrary bytes returns a member or `None`, and never allocates based on a corrupt length.
#[test]
fn corrupt_records_are_rejected() {
    let bytes = table::encode(&example());
    for cut in 0..bytes.len() {
        assert_eq!(table::decode(example().id, &bytes[..cut]), None);
    }
    let mut other_version = bytes.to_vec();
    other_version[0] = 2;
    assert_eq!(table::decode(example().id, &other_version), None);
    let huge = [b"\x01\x00\x00".as_slice(), &[0xff; 9], &[1]].concat();
    assert_eq!(table::decode(example().id, &huge), None);
}

#[test]
fn table_lists_by_id() {
    let engine = Engine::memory();
    let mut batch = Batch::new(engine.view());
    let second = Member { id: MemberId(u64::MAX), name: String::new(), client_urls: Vec::new(), ..example() };
    put(&mut batch, &second);
    put(&mut batch, &example());
    assert_eq!(all(&batch).into_list(), [example(), second.clone()]);
    engine.write(batch);
    assert_eq!(get(&engine.view(), second.id), Some(second));
    assert_eq!(get(&engine.view(), MemberId(7)), None);
}

/// etcd 3.7.1 derives the ID for `etcdctl member add` by the same rule. `etcdctl` in the test crate compares with a
/// running etcd.
#[test]
fn an_added_id_depends_on_the_timestamp() {
    let peer = urls(&["http://127.0.0.1:39280"]);
    assert_eq!(added_id(&peer, 1_790_000_000), member_id(&peer, "1790000000"));
    assert_ne!(added_id(&peer, 1_790_000_000), added_id(&peer, 1_790_000_001));
}

#[test]
fn removed_ids_are_remembered() {
    let engine = Engine::memory();
    let mut batch = Batch::new(engine.view());
    put(&mut batch, &example());
    remove(&mut batch, example().id);
    put_initial_members(&mut batch, &[(MemberId(5), urls(&["http://p:1"]))]);
    engine.write(batch);
    let view = engine.view();
    assert!(all(&view).is_empty() && get(&view, example().id).is_none() && is_removed(&view, example().id));
    assert_eq!(removed(&view).into_iter().collect::<Vec<_>>(), [example().id]);
    assert!(!is_removed(&view, MemberId(9)));
    assert_eq!(initial_members(&view), [(MemberId(5), urls(&["http://p:1"]))]);
}

fn voter(id: u64, started: bool) -> Member {
    let name = if started { format!("m{id}") } else { String::new() };
    Member { name, ..Member::initial(MemberId(id), urls(&[&format!("http://m{id}:1")])) }
}

/// Expected results of etcd's `IsReadyTo…` functions.
#[test]
fn strict_reconfiguration_rules_match_etcd() {
    let all =
        |started: &[bool]| -> Vec<Member> { (1..).zip(started).map(|(id, started)| voter(id, *started)).collect() };
    let cases: [(&[bool], bool, bool, bool); 7] = [
        (&[true], true, false, true),
        (&[false], false, false, false),
        (&[true, true], true, true, true),
        // Removing member 1, the one that has started, leaves one that has not.
        (&[true, false], false, false, true),
        (&[true, true, true], true, true, true),
        (&[true, true, false], false, false, true),
        (&[true, true, true, true], true, true, true),
    ];
    for (started, add, remove, promote) in cases {
        let members = Members::from(all(started));
        assert_eq!(may_add_voter(&members), add, "add to {started:?}");
        assert_eq!(may_remove_voter(&members, MemberId(1)), remove, "remove from {started:?}");
        assert_eq!(may_promote(&members), promote, "promote in {started:?}");
    }
    let mut members = all(&[true, true]);
    members[1].learner = true;
    let members = Members::from(members);
    assert!(may_add_voter(&members) && !may_remove_voter(&members, MemberId(1)), "learners do not count");
    assert!(is_url_in_use(members.iter(), MemberId(3), &urls(&["http://x:1", "http://m2:1"])));
    assert!(!is_url_in_use(members.iter(), MemberId(2), &urls(&["http://m2:1"])), "a member may keep its own");
}

#[test]
fn a_configuration_changes_one_step_at_a_time() {
    let [a, b, c] = [1, 2, 300].map(MemberId);
    let one = Configuration::of_voters(&[b, a]);
    assert_eq!(&one.encode()[..], [8, 1, 8, 2]);
    let with = one.after(Change::Learner(c)).expect("a new learner");
    assert_eq!(&with.encode()[..], [8, 1, 8, 2, 16, 0xac, 2]);
    for nonsense in [Change::Learner(a), Change::Voter(a), Change::Remove(MemberId(9)), Change::Leave] {
        assert_eq!(with.after(nonsense), None, "{nonsense:?}");
    }
    assert_eq!(with.after(Change::Replace { old: c, new: a }), None);
    let joint = with.after(Change::Replace { old: a, new: c }).expect("a learner for a voter");
    assert_eq!(&joint.encode()[..], [8, 2, 8, 0xac, 2, 24, 1, 24, 2, 40, 1]);
    assert!(joint.is_joint() && joint.after(Change::Voter(MemberId(9))).is_none());
    assert_eq!(joint.members(), [a, b, c].into());
    let after = joint.after(Change::Leave).expect("out of it");
    assert_eq!(after, Configuration::of_voters(&[b, c]));
    assert_eq!(Configuration::of_voters(&[a]).after(Change::Remove(a)), None, "at least one voter is required");
    for stored in [one, with, joint, after] {
        assert_eq!(Configuration::decode(&stored.encode()), Some(stored));
    }
    assert_eq!(Configuration::decode(&[10, 3, 1, 0xac, 2]), Some(Configuration::of_voters(&[a, c])), "packed");
    for broken in [&[8_u8][..], &[10, 3, 1], &[9, 0], &[8, 0xff]] {
        assert_eq!(Configuration::decode(broken), None, "{broken:?}");
    }
}

#[test]
fn a_read_replica_is_stored_as_a_flagged_learner() {
    let replica = Member { read_replica: true, ..example() };
    let mut bytes = table::encode(&replica).to_vec();
    assert_eq!(bytes[..2], [1, 0x11]);
    assert_eq!(table::decode(replica.id, &bytes), Some(table::Stored::Member(replica.clone())));
    bytes[1] = 0x10;
    assert_eq!(table::decode(replica.id, &bytes), None, "a voter cannot be a read replica");
}

#[test]
fn only_members_with_a_vote_form_a_quorum() {
    let mut list: Vec<_> = (1..=6).map(|id| voter(id, true)).collect();
    list[3].joined = Joined::Unclaimed;
    list[4].learner = true;
    list[5] = Member { learner: true, read_replica: true, ..voter(6, true) };
    let members = Members::from(list);

    let voters = members.voters();
    assert_eq!((voters.size(), members.listed_voters().size()), (3, 4));
    assert!(voters.has_quorum(|id| id.0 <= 2) && !voters.has_quorum(|id| id.0 >= 3));
    assert_eq!(voters.agreed(|id| Some(if id.0 <= 2 { "right" } else { "wrong" })), Some("right"));
    assert_eq!(voters.agreed(|id| (id.0 >= 3).then_some("wrong")), None);
}
