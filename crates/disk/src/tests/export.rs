//! Exporting history takes few reads.

use std::{fs, ops::ControlFlow};

use bytes::Bytes;
use conclave_state::mvcc::{Changes, Position, export_history};
use conclave_storage::{
    engine::{Batch, EngineOptions},
    types::{LeaseId, Revision, Sub},
};

fn read_calls() -> u64 {
    let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
    counters.lines().find_map(|line| line.strip_prefix("syscr: ")).unwrap().parse().unwrap()
}

#[test]
fn an_export_reads_ahead_and_ends_at_its_revision() {
    let dir = tempfile::tempdir().unwrap();
    let engine = crate::open(dir.path(), &EngineOptions::default()).unwrap();
    let value = Bytes::from(vec![0; 2000]);
    let mut batch = Batch::new(engine.view());
    for revision in 2..1100 {
        Changes::new(&mut batch, Revision(revision), Sub(0)).put(&Bytes::from("key"), &value, LeaseId::NONE);
    }
    engine.write(batch);
    engine.flush();

    let before = read_calls();
    let mut revisions = Vec::new();
    export_history(&engine.view(), Position { revision: Revision(1000), compacted: Revision(10) }, &mut |record| {
        revisions.push(record.revision.0);
        ControlFlow::Continue(())
    });
    let calls = read_calls() - before;

    assert!(revisions.into_iter().eq(11..=1000));
    assert!(calls < 30, "{calls} reads for about 500 blocks");
}
