//! Tests that a scan in `View::with_bounded_scans` matches a normal scan or reports that it gave up.

use bytes::Bytes;
use conclave_storage::engine::{Batch, EngineOptions, Family, Key, Read, View};

fn keys(view: &View, from: u32) -> usize {
    let (mut cursor, mut found) = (view.scan(Family::Cur, &from.to_be_bytes(), None), 0);
    while cursor.valid() {
        found += 1;
        cursor.next();
    }
    found
}

#[test]
fn a_bounded_scan_aborts_only_on_a_long_tombstone_run() {
    let temp = tempfile::tempdir().unwrap();
    let engine = crate::open(&temp.path().join("kv"), &EngineOptions::default()).unwrap();
    let mut batch = Batch::new(engine.view());
    (0..5_000_u32).for_each(|n| batch.put(&Key::Cur(&n.to_be_bytes()), Bytes::from_static(b"v")));
    engine.write(batch);
    let mut batch = Batch::new(engine.view());
    (10..3_000_u32).chain(4_000..4_100).for_each(|n| batch.delete(&Key::Cur(&n.to_be_bytes())));
    engine.write(batch);
    let view = engine.view();
    // It gives up while stepping and on the first seek, but not on a short run of tombstones.
    let bounded = [0, 10, 3_000].map(|from| view.with_bounded_scans(|view| keys(&view, from)));
    assert_eq!(bounded, [None, None, Some(1_900)]);
    assert_eq!([0, 10, 3_000].map(|from| keys(&view, from)), [1_910, 1_900, 1_900]);
}
