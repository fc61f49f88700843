//! Imports that replace or extend a tree.

use conclave_wire::conclave::admin::v1::{ZnodeImportAbort, ZnodeImportBeginSubtree};

use super::*;

const BEGIN: Step = Step::Begin(ZnodeImportBegin { replace: true });
const ABORT: Step = Step::Abort(ZnodeImportAbort {});

fn staged(id: u64, step: Step) -> Action {
    Action::StagedImport(ImportZnodesRequest { id, step: Some(step) })
}

fn batch(offset: u64, paths: &[&str]) -> Step {
    let record = |path: &&str| Record { path: (*path).into(), data: Some(vec![1; 600].into()), ..Record::default() };
    Step::Batch(ZnodeImportBatch { offset, nodes: paths.iter().map(record).collect() })
}

fn finish(total: u64) -> Step {
    Step::Finish(ZnodeImportFinish { total, zxid: 7 << 32 })
}

/// Returns a tree after the first `count` of an import's four steps.
fn after_steps(count: usize, action: fn(u64, Step) -> Action) -> Fixture {
    let mut fixture = Fixture::new();
    fixture.write([create("/old", "", 0), create("/lock", "", EPHEMERAL)]).unwrap();
    for step in [BEGIN, batch(0, &["/", "/a"]), batch(2, &["/a/b", "/c"]), finish(4)].into_iter().take(count) {
        fixture.apply(action(1, step)).unwrap();
    }
    fixture
}

fn tree_records(fixture: &Fixture) -> impl PartialEq + use<> {
    Vec::from_iter(dump(&fixture.world.engine.view()).into_iter().filter(|(family, ..)| *family == Family::Zk))
}

#[test]
fn an_interrupted_import_keeps_the_tree_and_its_sessions() {
    for count in 1..4 {
        let mut fixture = after_steps(count, staged);
        fixture.write([set("/old", "changed"), set("/lock", "held")]).unwrap();
        assert!(fixture.attach(None, "").is_some() && !fixture.has("/a"));
        fixture.check_consistency();

        let mut aborted = after_steps(count, staged);
        aborted.world.apply(Kind::Alarm(Alarm { r#type: 1, member: 1, raised: true }));
        assert_eq!(aborted.apply(staged(2, BEGIN)), Err(Error::NoSpace));
        aborted.apply(staged(2, ABORT)).unwrap();
        assert_eq!(aborted.apply(staged(1, finish(4))), Err(Error::ZnodeImportSuperseded));
        assert!(tree_records(&aborted) == tree_records(&after_steps(0, staged)));
    }
}

#[test]
fn a_finished_import_equals_one_that_was_built_in_place() {
    assert!(tree_records(&after_steps(4, staged)) == tree_records(&after_steps(4, import)));
}

#[test]
fn staged_steps_are_validated_and_safe_to_repeat() {
    let mut fixture = after_steps(3, staged);
    let invalid = Err(Error::ZnodeImportInvalid);
    for (action, expected) in [
        (staged(2, Step::Begin(ZnodeImportBegin { replace: false })), Err(Error::ZnodesExist)),
        (staged(2, BEGIN), Ok(())),
        (staged(1, finish(4)), Err(Error::ZnodeImportSuperseded)),
        (staged(2, batch(0, &["/", "/new"])), Ok(())),
        (staged(2, BEGIN), Ok(())),
        (staged(2, batch(2, &[])), Ok(())),
        (staged(2, batch(3, &["/gap"])), invalid),
        (staged(2, batch(2, &["/b", "/old/child"])), invalid),
        (staged(2, batch(2, &["/a/child"])), invalid),
        (staged(2, batch(2, &["/new"])), invalid),
        (staged(2, batch(2, &["/b", "/b"])), invalid),
        (staged(2, finish(3)), invalid),
        (staged(2, Step::Finish(ZnodeImportFinish { total: 2, zxid: i64::MAX })), invalid),
        (staged(2, finish(2)), Ok(())),
    ] {
        assert!(fixture.has("/lock"));
        assert_eq!([(); 2].map(|()| fixture.apply(action.clone()).map(drop)), [expected; 2], "{action:?}");
    }

    fixture.apply(staged(2, BEGIN)).unwrap();
    fixture.check_consistency();
    assert_eq!(["/new", "/old", "/a"].map(|path| fixture.has(path)), [true, false, false]);
    assert!(!fixture.tree().has_staged_import());
}

#[test]
fn a_crash_within_a_step_does_not_change_the_result() {
    for (action, min_crashes) in [(staged(1, finish(4)), 4), (staged(2, BEGIN), 1), (staged(2, ABORT), 1)] {
        assert!(crash_at_each_write(|| after_steps(3, staged), &action) >= min_crashes, "{action:?}");
    }
}

const FINISH_SUBTREE: Step = Step::FinishSubtree(ZnodeImportFinish { total: 8, zxid: 7 << 32 });

fn begin_subtree(chroot: &str) -> Step {
    Step::BeginSubtree(ZnodeImportBeginSubtree { chroot: chroot.into() })
}

/// Returns a tree to which an import with a quota is about to be added.
fn with_staged_subtree() -> Fixture {
    let mut fixture = after_steps(0, staged);
    for step in [
        begin_subtree("/old/apps/new"),
        batch(0, &["/", "/a", "/zookeeper", "/zookeeper/quota"]),
        batch(4, &["/a/b", "/zookeeper/quota/a"]),
        batch(6, &["/zookeeper/quota/a/zookeeper_limits", "/zookeeper/quota/a/zookeeper_stats"]),
    ] {
        fixture.apply(staged(1, step)).unwrap();
    }
    fixture
}

#[test]
fn a_subtree_is_added_once_with_its_quotas_and_keeps_all_sessions() {
    let mut fixture = with_staged_subtree();
    assert_eq!(fixture.apply(staged(1, finish(8))), Err(Error::ZnodeImportInvalid));
    assert!(!fixture.has("/old/apps"));
    for _ in 0..2 {
        fixture.apply(staged(1, FINISH_SUBTREE)).unwrap();
    }

    fixture.write([set("/lock", "held"), set("/old/apps/new/a/b", "x")]).unwrap();
    fixture.check_consistency();
    let tree = fixture.tree();
    let stats = "/zookeeper/quota/old/apps/new/a/zookeeper_stats";
    assert_eq!(tree.data(stats, &tree.node(stats).unwrap()).unwrap(), "count=2,bytes=601");
    assert!(tree.zxid() > 8 << 32 && !tree.has_staged_import() && !fixture.has("/old/apps/new/zookeeper"));
    assert!(crash_at_each_write(with_staged_subtree, &staged(1, FINISH_SUBTREE)) >= 4);
}

#[test]
fn a_subtree_overwrites_nothing() {
    let mut fixture = with_staged_subtree();
    for chroot in ["/", "a", "/a/", "/zookeeper", "/zookeeper/a"] {
        assert_eq!(fixture.apply(staged(2, begin_subtree(chroot))), Err(Error::ZnodePathInvalid));
    }
    for chroot in ["/old", "/lock/a/b"] {
        assert_eq!(fixture.apply(staged(2, begin_subtree(chroot))), Err(Error::ZnodesExist));
    }
    fixture.write([create("/old/apps", "", 0), create("/old/apps/new", "", 0)]).unwrap();
    assert_eq!(fixture.apply(staged(1, FINISH_SUBTREE)), Err(Error::ZnodesExist));
}
