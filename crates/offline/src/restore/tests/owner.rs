//! Tests that procedures run by root keep the owner of a data directory. Only root can run these tests.

use std::{
    io::Write,
    os::unix::fs::{MetadataExt, chown, symlink},
};

use conclave_node::startup::survivors::PeerState;
use rustix::process::geteuid;

use super::*;
use crate::owner::OwnerGuard;

const SERVICE_UID: u32 = 1234;
const SERVICE_GID: u32 = 2345;

/// Returns whether the test must be skipped. A skip is printed past the output capture, and added to the list that
/// `.ci/run` checks.
fn skip_without_root() -> bool {
    if geteuid().is_root() {
        return false;
    }

    let line = b"skipped: no root: the ownership of restored files is not tested\n";
    std::io::stderr().write_all(line).unwrap();
    if let Some(list) = std::env::var_os("CONCLAVE_SKIPS") {
        fs::OpenOptions::new().create(true).append(true).open(list).unwrap().write_all(line).unwrap();
    }
    true
}

/// Returns `path` and everything below it.
fn tree(path: &Path) -> Vec<PathBuf> {
    let mut paths = vec![path.to_owned()];
    if path.is_dir() {
        paths.extend(fs::read_dir(path).unwrap().flat_map(|entry| tree(&entry.unwrap().path())));
    }
    paths
}

fn give_to_service(dir: &Path) {
    for path in tree(dir) {
        chown(path, Some(SERVICE_UID), Some(SERVICE_GID)).unwrap();
    }
}

fn assert_owned_by_service(dir: &Path) {
    for path in tree(dir) {
        let metadata = path.metadata().unwrap();
        assert_eq!((metadata.uid(), metadata.gid()), (SERVICE_UID, SERVICE_GID), "{}", path.display());
    }
}

#[test]
fn a_recovery_by_root_keeps_the_owner() {
    if skip_without_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    stopped(&data);
    give_to_service(&data);

    // Even a recovery that is refused has opened the store, which creates files.
    drop(Recovery::open(&data).unwrap());
    assert_owned_by_service(&data);

    let mut recovery = Recovery::open(&data).unwrap();
    let gone = recovery.members().iter().map(|member| (member.id, PeerState::Unreachable)).collect();
    recovery.check_peers(&gone).unwrap();
    recovery.run(Default::default()).unwrap();
    assert_owned_by_service(&data);
}

#[test]
fn a_restore_by_root_keeps_the_owner() {
    if skip_without_root() {
        return;
    }
    let bench = Bench::new();
    let data = bench.path("data");
    fs::create_dir(&data).unwrap();
    give_to_service(&data);

    run(&bench.restore("data")).unwrap();
    assert_owned_by_service(&data);
}

#[test]
fn linked_and_unrelated_files_keep_their_owner() {
    if skip_without_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    fs::create_dir_all(path("data/kv")).unwrap();
    give_to_service(&path("data"));

    fs::create_dir(path("outside")).unwrap();
    for name in ["outside/soft", "outside/hard", "data/backup", "data/kv/table"] {
        fs::write(path(name), "").unwrap();
    }
    symlink(path("outside"), path("data/log")).unwrap();
    symlink(path("outside/soft"), path("data/kv/soft")).unwrap();
    fs::hard_link(path("outside/hard"), path("data/kv/hard")).unwrap();

    drop(OwnerGuard::if_needed(&path("data")));
    assert_owned_by_service(&path("data/kv/table"));
    for name in ["outside", "outside/soft", "outside/hard", "data/backup"] {
        assert_eq!(path(name).metadata().unwrap().uid(), 0, "{name}");
    }
}
