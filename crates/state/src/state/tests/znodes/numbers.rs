//! Session IDs and versions that must not repeat, and sequence numbers that must not fall.

use conclave_storage::{engine::Batch, types::MemberId};

use super::*;
use crate::{
    bump::Bump,
    members, version,
    znode::{mark_restored, visit_records},
};

const NOW_MS: i64 = 1_800_000_000_000;
const SEQUENTIAL: i32 = 2;

impl Fixture {
    /// Returns a tree that has only the given root, in a cluster at `level`.
    fn with_root(root: Record, level: u32) -> Self {
        let mut fixture = Self::new();
        let nodes = vec![Record { path: "/".into(), ..root }];
        fixture.apply(import(1, Step::Begin(ZnodeImportBegin { replace: true }))).unwrap();
        fixture.apply(import(1, Step::Batch(ZnodeImportBatch { offset: 0, nodes }))).unwrap();
        fixture.apply(import(1, Step::Finish(ZnodeImportFinish { total: 1, zxid: 0 }))).unwrap();
        fixture.restore(level, 1, NOW_MS);
        fixture
    }

    fn create_sequential(&mut self, prefix: &str) -> Result<String, Code> {
        let results = self.write([create(prefix, "", SEQUENTIAL)])?;
        let [OpResult::Created { path, .. }] = &results[..] else { panic!("{results:?}") };
        Ok(path.clone())
    }

    /// Restores the state into a cluster of one member, and returns the first session's ID.
    fn restore(&mut self, level: u32, member: u64, time_ms: i64) -> i64 {
        self.restore_with(Bump::By(0), level, member, time_ms)
    }

    fn restore_with(&mut self, bump: Bump, level: u32, member: u64, time_ms: i64) -> i64 {
        let mut batch = Batch::new(self.world.engine.view());
        version::require_level(&mut batch, level);
        members::put_initial_members(&mut batch, &[(MemberId(member), vec!["http://a:1".to_owned()])]);
        mark_restored(&mut batch, bump);
        self.world.engine.write(batch);
        self.world.state = State::open(self.world.engine.clone());

        self.time_ms = time_ms;
        self.order = self.attach(None, "").unwrap();
        self.order.session
    }
}

#[test]
fn a_later_restore_has_later_sessions_even_if_the_source_was_just_restored() {
    for earlier_restores in 0..4 {
        let first_session = |delay_ms| {
            let mut fixture = Fixture::new();
            for _ in 0..earlier_restores {
                fixture.restore(4, 1, NOW_MS);
            }
            fixture.restore(4, 1, NOW_MS + delay_ms)
        };
        assert_eq!(first_session(2_000) - first_session(1_000), 1_000_000, "{earlier_restores}");
    }
}

#[test]
fn sessions_rise_when_an_older_backup_follows_a_newer_one() {
    let restore = |fixture: &mut Fixture, time_ms| fixture.restore_with(Bump::ToClock, 6, 1, time_ms);
    let mut twice_restored = Fixture::new();
    let first = restore(&mut twice_restored, NOW_MS);
    let second = restore(&mut twice_restored, NOW_MS + 1_000);
    let third = restore(&mut Fixture::new(), NOW_MS + 2_000);
    assert_eq!([second - first, third - second], [1_000_000; 2]);
    assert!(restore(&mut twice_restored, 0) > second + (1 << 32), "a wrong clock must not repeat zxids");
}

#[test]
fn a_restore_at_level_3_only_skips_epochs() {
    for (member, time_ms) in [(1, 0), (2, NOW_MS)] {
        assert_eq!(Fixture::new().restore(3, member, time_ms), 0x2_0000_0001);
    }
}

#[test]
fn restores_ahead_of_the_clock_differ_by_their_members() {
    let first_session = |member| Fixture::new().restore(4, member, 0);
    assert!(first_session(1).abs_diff(first_session(2)) > 1_000_000);
}

#[test]
fn a_version_skips_the_wildcard_from_level_4() {
    for (level, expected) in [(3, -1), (4, 0)] {
        let mut fixture = Fixture::with_root(Record { version: -2, ..Record::default() }, level);
        fixture.write([set("/", "")]).unwrap();
        assert_eq!(fixture.tree().node("/").unwrap().stat().version, expected);
    }
}

#[test]
fn a_sequence_stops_at_its_maximum_from_level_5() {
    for (level, expected) in [(4, Ok("/n-2147483648".to_owned())), (5, Err(Code::NodeExists))] {
        let mut fixture = Fixture::with_root(Record { children_created: i32::MAX, ..Record::default() }, level);
        assert_eq!(fixture.create_sequential("/n").unwrap(), "/n2147483647");
        assert_eq!(fixture.create_sequential("/n"), expected);
    }
}

#[test]
fn a_parent_whose_sequence_has_stopped_still_counts_changes_and_is_exported() {
    let mut fixture = Fixture::with_root(Record { children_created: i32::MAX, ..Record::default() }, 5);
    let cversion = |fixture: &Fixture| fixture.tree().node("/").unwrap().stat().cversion;
    let first = cversion(&fixture);
    for (changes, op) in (1..).zip([create("/a", "", 0), delete("/a"), create("/b", "", SEQUENTIAL)]) {
        fixture.write([op]).unwrap();
        assert_eq!(cversion(&fixture), first.wrapping_add(changes));
    }
    assert!(fixture.has("/b2147483647"));

    let root = visit_records(&fixture.world.engine.view(), Err).unwrap_err();
    assert_eq!((root.path.as_str(), root.children_created), ("/", i32::MAX));
}

#[test]
fn a_sequence_that_has_already_wrapped_continues() {
    let mut fixture = Fixture::with_root(Record { children_created: i32::MAX, ..Record::default() }, 4);
    fixture.create_sequential("/n").unwrap();
    fixture.restore(5, 1, NOW_MS);
    for expected in ["/n-2147483648", "/n-2147483647"] {
        assert_eq!(fixture.create_sequential("/n").unwrap(), expected);
    }
}
