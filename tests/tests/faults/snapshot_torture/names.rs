//! Tests a crash between renaming a staged snapshot and syncing its directory, followed by a power loss.

use conclave_replica::{raft::core::first_conf_state, snapshot::staging::Staging};
use conclave_sim::disk::{Fault, SimDisk};
use conclave_state::{
    snapshot::{SnapshotMeta, SnapshotWriter, ToSender},
    state::{Committed, Point, State},
};
use conclave_storage::{
    engine::Engine,
    types::{LogIndex, MemberId, Term},
};

use super::world::CLUSTER;

fn snapshot() -> SnapshotWriter {
    let engine = Engine::memory();
    let mut state = State::open(engine.clone());
    state.bootstrap(&[], first_conf_state(&[MemberId(1), MemberId(2), MemberId(3)]));
    state
        .apply(
            (1..=9)
                .map(|index| Committed { index: LogIndex(index), term: Term(2), entry: None, membership: false })
                .collect(),
        )
        .unwrap();
    let view = engine.view();
    let Point { index, term, revision, compacted, conf_state } = Point::of_view(&view).unwrap();
    SnapshotWriter::new(view, SnapshotMeta { cluster: CLUSTER, index, term, revision, conf_state }, compacted)
}

/// Receives the snapshot until the disk fails.
fn receive(disk: &SimDisk) -> Option<ToSender> {
    let mut staging = Staging::open(disk.dir("archive"), CLUSTER, Engine::memory()).ok()?;
    let mut writer = snapshot();
    let (session, _) = staging.begin(writer.meta(), Term(3), LogIndex(0)).ok()?;
    staging.chunk(&session, &writer.chunk(0).unwrap()).ok()
}

/// A staged snapshot that startup acknowledges must survive the next power loss. In simulator seed 20833, the log was
/// reset to a snapshot whose directory entry was then lost.
#[test]
fn a_staged_snapshot_found_at_startup_is_durable() {
    let (mut died, mut believed) = (0, 0);
    for call in 1.. {
        let disk = SimDisk::new();
        drop(disk.dir("archive"));
        disk.plan(call, Fault::Crash);
        if receive(&disk).is_some() {
            break;
        }
        died += 1;
        disk.kill();
        let found = Staging::open(disk.dir("archive"), CLUSTER, Engine::memory()).unwrap().staged().cloned();
        disk.power_off(&mut |_| 0);
        let later = Staging::open(disk.dir("archive"), CLUSTER, Engine::memory()).unwrap().staged().cloned();
        assert_eq!(later, found, "crash in call {call}");
        believed += usize::from(found.is_some());
    }
    assert!(died >= 5 && believed >= 1, "{died} crashes, {believed} unsynced renames");
}
