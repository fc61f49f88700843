//! Tests a sweep that is kept across writes and compactions.

use conclave_storage::engine::{Sweep, sweep::RENEWED_BYTES};

use super::*;

const VALUE: usize = 64 << 10;

fn write(engine: &Engine, keys: &[Vec<u8>], byte: u8) {
    let mut batch = Batch::new(engine.view());
    keys.iter().for_each(|key| batch.put(&Key::Cur(key), Bytes::from(vec![byte; VALUE])));
    engine.write(batch);
    engine.flush();
}

#[test]
fn a_sweep_ignores_concurrent_writes() {
    let dir = tempfile::tempdir().unwrap();
    // Each key is the immediate successor of the previous one.
    let keys: Vec<_> = (1..5 * RENEWED_BYTES / VALUE / 2).map(|length| vec![0; length]).collect();
    for engine in [Engine::memory(), crate::open(dir.path(), &small()).unwrap()] {
        write(&engine, &keys, 1);
        let mut sweep = Sweep::new(engine.view(), Family::Cur, &keys[1]);
        write(&engine, &keys, 2);
        engine.compaction_ranges().iter().for_each(|chunk| engine.compact(chunk));
        for key in &keys[1..] {
            assert!(sweep.entry() == Some((key, &[1; VALUE])), "at the key of {} bytes", key.len());
            sweep.advance();
        }
        sweep.advance();
        assert!(sweep.entry().is_none());
    }
}
