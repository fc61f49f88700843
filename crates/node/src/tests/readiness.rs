//! Tests what keeps a member from serving clients.

use conclave_replica::raft::driver::Replay;

use crate::runtime::readiness::{Integrity, Readiness};

#[test]
fn a_stale_or_diverged_member_needs_more_than_a_leader() {
    let waiting = Readiness { replay: Replay::NeedsLeader, ..Readiness::default() };
    assert!(waiting.waits_only_for_leader());

    assert!(Readiness { integrity: Integrity::Unverified, ..waiting }.waits_only_for_leader());
    assert!(!Readiness { is_stale: true, ..waiting }.waits_only_for_leader());
    assert!(!Readiness { is_removed: true, ..waiting }.waits_only_for_leader());
    assert!(!Readiness { integrity: Integrity::Diverged, ..waiting }.waits_only_for_leader());
    assert!(!Readiness { replay: Replay::Running, ..waiting }.waits_only_for_leader());
}
