//! Runs the engine-dependent checks of `conclave-state` on RocksDB.

use conclave_state::{mvcc, snapshot, state};
use conclave_storage::engine::EngineOptions;

use super::small;

#[test]
fn the_key_space_equals_the_model() {
    let dir = tempfile::tempdir().unwrap();
    mvcc::tests::check_against_the_model(crate::open(dir.path(), &EngineOptions::default()).unwrap());
}

#[test]
fn compacted_history_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    mvcc::tests::check_compacted_history_is_dropped(crate::open(dir.path(), &EngineOptions::default()).unwrap());
}

#[test]
fn both_engines_write_the_same_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    snapshot::tests::check_both_engines_write_the_same(crate::open(dir.path(), &small()).unwrap());
}

#[test]
fn an_install_survives_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let open = |number: usize| crate::open(&dir.path().join(number.to_string()), &small()).unwrap();
    state::tests::install::check_install_survives_reopening(&open);
}

#[test]
fn reads_of_a_large_store_are_exact() {
    let dir = tempfile::tempdir().unwrap();
    mvcc::tests::large_store::check_reads_of_a_large_store(crate::open(dir.path(), &small()).unwrap());
}
