use conclave_storage::{
    engine::{Batch, Engine},
    types::MemberId,
};

use super::{AgreedVersions, Capabilities, Decision, ETCD, Version, decide, may_downgrade, table};

fn v(major: u32, minor: u32, patch: u32) -> Version {
    Version { major, minor, patch }
}

fn capabilities(level: u32, serves: Version) -> Option<Capabilities> {
    Some(Capabilities { level, serves })
}

#[test]
fn versions_parse_as_in_go() {
    for (text, version) in
        [("3.6.0", v(3, 6, 0)), ("3.6", v(3, 6, 0)), ("3.6.9-rc.1+a", v(3, 6, 9)), ("3.06.0-", v(3, 6, 0))]
    {
        assert_eq!(Version::parse(text), Some(version), "{text}");
    }
    for text in ["", "3", "v3.6", "3.6.0.0", "3.6.", "3.6.x", "3.-1.0", "3.6-rc", "3.6.0-.", "3. 6.0"] {
        assert_eq!(Version::parse(text), None, "{text}");
    }
    assert_eq!((ETCD.to_string(), ETCD.minor()), ("3.7.5".to_owned(), v(3, 7, 0)));
}

#[test]
fn version_encoding_is_stable() {
    let agreed = AgreedVersions { level: 300, cluster: Some(v(3, 7, 0)), downgrade: Some(v(3, 6, 0)) };
    let bytes = table::encode_agreed(&agreed);
    assert_eq!(&bytes[..], b"\x01\xac\x02\x01\x03\x07\x01\x03\x06");
    assert_eq!(table::decode_agreed(&bytes), Some(agreed));
    assert_eq!(table::decode_agreed(b"\x01\x01\0\0"), Some(AgreedVersions::FIRST));
    let one = Capabilities { level: 2, serves: v(3, 7, 300) };
    assert_eq!(&table::encode_capabilities(one)[..], b"\x01\x02\x03\x07\xac\x02");
    assert_eq!(table::decode_capabilities(&table::encode_capabilities(one)), Some(one));
    for cut in 0..bytes.len() {
        assert_eq!(table::decode_agreed(&bytes[..cut]), None, "cut at {cut}");
    }
    for broken in [&b"\x02\x01\0\0"[..], b"\x01\x01\x02\0", b"\x01\x01\0\0\0", b"\x01\xff\xff\xff\xff\xff\0\0"] {
        assert_eq!(table::decode_agreed(broken), None, "{broken:?}");
    }
    for broken in [&b"\x02\x01\x03\x07\x01"[..], b"\x01\x01\x03\x07", b"\x01\x01\x03\x07\x01\0"] {
        assert_eq!(table::decode_capabilities(broken), None, "{broken:?}");
    }
}

#[test]
fn published_versions_are_read_back() {
    let engine = Engine::memory();
    let mut batch = Batch::new(engine.view());
    assert_eq!((table::cluster(&batch), table::members(&batch)), (AgreedVersions::FIRST, Vec::new()));
    let (a, b) = (Capabilities { level: 1, serves: ETCD }, Capabilities { level: 9, serves: v(3, 8, 0) });
    table::put_member(&mut batch, MemberId(u64::MAX), a);
    table::put_member(&mut batch, MemberId(2), b);
    let agreed = AgreedVersions { level: 1, cluster: Some(v(3, 7, 0)), downgrade: None };
    table::put_cluster(&mut batch, &agreed);
    engine.write(batch);
    let view = engine.view();
    assert_eq!(table::members(&view), [(MemberId(2), b), (MemberId(u64::MAX), a)]);
    assert_eq!((table::cluster(&view), table::member(&view, MemberId(2))), (agreed, Some(b)));
    assert_eq!(table::member(&view, MemberId(3)), None);
}

#[test]
fn the_feature_level_rises_to_the_lowest_supported() {
    let agreed = |level| AgreedVersions { level, cluster: Some(v(3, 7, 0)), ..AgreedVersions::FIRST };
    let all = |levels: &[(bool, u32)]| {
        levels.iter().map(|(votes, level)| (*votes, capabilities(*level, ETCD))).collect::<Vec<_>>()
    };
    assert_eq!(decide(&agreed(1), &all(&[(true, 2), (true, 3)])), Some(Decision::Level(2)));
    assert_eq!(decide(&agreed(1), &all(&[(true, 2), (false, 1)])), None, "learners are upgraded too");
    assert_eq!(decide(&agreed(1), &[(true, capabilities(2, ETCD)), (false, None)]), Some(Decision::Level(2)));
    assert_eq!(decide(&agreed(2), &all(&[(true, 2), (true, 3)])), None);
    assert_eq!(decide(&agreed(3), &all(&[(true, 2), (true, 3)])), None, "it never falls");
    assert_eq!(
        decide(&agreed(1), &[(true, capabilities(2, ETCD)), (true, None)]),
        None,
        "a member that has not published its level has level 1"
    );
}

#[test]
fn only_a_new_cluster_passes_level_3_by_itself() {
    let next = |level, cluster| {
        decide(&AgreedVersions { level, cluster, downgrade: None }, &[(true, capabilities(4, ETCD)); 3])
    };
    assert_eq!(next(1, None), Some(Decision::Level(4)));
    assert_eq!(next(1, Some(v(3, 0, 0))), Some(Decision::Level(4)), "an initial member started late");
    assert_eq!(next(1, Some(v(3, 7, 0))), Some(Decision::Level(3)));
    assert_eq!(next(3, Some(v(3, 7, 0))), None);
    for cluster in [None, Some(v(3, 0, 0))] {
        assert_eq!(next(3, cluster), Some(Decision::Cluster(v(3, 7, 0))), "a restore does not finalize");
    }
}

#[test]
fn the_cluster_version_follows_upgrades_and_downgrades() {
    let step = |cluster, downgrade, serves: &[Option<Version>]| {
        let parties: Vec<_> =
            serves.iter().map(|one| (true, one.map(|serves| Capabilities { level: 1, serves }))).collect();
        decide(&AgreedVersions { level: 1, cluster, downgrade }, &parties)
    };
    let (v6, v7) = (v(3, 6, 0), v(3, 7, 0));
    let to = |version| Some(Decision::Cluster(version));
    assert_eq!(step(None, None, &[Some(ETCD), Some(v(3, 8, 2))]), to(v7));
    assert_eq!(step(None, None, &[Some(ETCD), None]), to(v(3, 0, 0)), "as in etcd, until all members have published");
    assert_eq!(step(Some(v(3, 0, 0)), None, &[Some(ETCD), None]), None);
    assert_eq!(step(Some(v(3, 0, 0)), None, &[Some(ETCD), Some(ETCD)]), to(v7));
    assert_eq!(step(Some(v7), None, &[Some(ETCD), Some(ETCD)]), None);
    assert_eq!(step(Some(v7), None, &[Some(ETCD), Some(v(3, 6, 4))]), None, "down only when it is wanted");
    assert_eq!(step(Some(v7), Some(v6), &[Some(ETCD), Some(ETCD)]), to(v6));
    assert_eq!(step(Some(v6), Some(v6), &[Some(ETCD), Some(v(3, 6, 4))]), None, "not all have gone back");
    assert_eq!(step(Some(v6), Some(v6), &[Some(v(3, 6, 1)), Some(v(3, 6, 4))]), Some(Decision::EndDowngrade));
    assert_eq!(step(Some(v6), None, &[Some(ETCD), Some(ETCD)]), to(v7), "canceled");
    assert!(may_downgrade(ETCD, v6) && !may_downgrade(ETCD, v7) && !may_downgrade(v(3, 0, 0), v(2, 9, 0)));
}

#[test]
fn a_learner_or_replica_holds_the_level_back_once_it_has_joined() {
    use crate::members::{Joined, Member};
    let agreed = AgreedVersions { cluster: Some(ETCD.minor()), ..AgreedVersions::FIRST };
    for read_replica in [false, true] {
        let next = |joined, published| {
            let member = Member { learner: true, read_replica, joined, ..Member::initial(MemberId(2), Vec::new()) };
            decide(&agreed, &[(true, capabilities(3, ETCD)), (member.limits_level(), published)])
        };
        assert_eq!(next(Joined::Unclaimed, None), Some(Decision::Level(3)));
        assert_eq!(next(Joined::As(7), None), None);
        assert_eq!(next(Joined::As(7), capabilities(2, ETCD)), Some(Decision::Level(2)));
    }
}
