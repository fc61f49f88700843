//! Session IDs and versions that must not repeat.

use conclave_storage::{engine::Batch, types::MemberId};

use super::*;
use crate::{members, version, znode::mark_restored};

const NOW_MS: i64 = 1_800_000_000_000;

impl Fixture {
    /// Restores the state into a cluster of one member, and returns the first session's ID.
    fn restore(&mut self, level: u32, member: u64, time_ms: i64) -> i64 {
        let mut batch = Batch::new(self.world.engine.view());
        version::require_level(&mut batch, level);
        members::put_initial_members(&mut batch, &[(MemberId(member), vec!["http://a:1".to_owned()])]);
        mark_restored(&mut batch, 0);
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
fn a_restore_at_level_3_gives_the_zxid_that_older_releases_give() {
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
        let mut fixture = Fixture::new();
        let nodes = vec![Record { path: "/".into(), version: -2, ..Record::default() }];
        fixture.apply(import(1, Step::Begin(ZnodeImportBegin { replace: true }))).unwrap();
        fixture.apply(import(1, Step::Batch(ZnodeImportBatch { offset: 0, nodes }))).unwrap();
        fixture.apply(import(1, Step::Finish(ZnodeImportFinish { total: 1, zxid: 0 }))).unwrap();
        fixture.restore(level, 1, NOW_MS);

        fixture.write([set("/", "")]).unwrap();
        assert_eq!(fixture.tree().node("/").unwrap().stat().version, expected);
    }
}
