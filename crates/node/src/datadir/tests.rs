//! Tests opening data directories and the errors reported.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;

use conclave_storage::types::{ClusterId, MemberId};

use super::*;

fn identity() -> Identity {
    Identity::new(ClusterId(0xc1), MemberId(0xa2), 0x1234_5678_9abc_def0)
}

fn found(path: &Path) -> DataDir {
    match DataDir::open(path).unwrap() {
        Opened::Fresh(fresh) => fresh.initialize(identity()).unwrap(),
        Opened::Existing(dir) => panic!("already initialized: {dir:?}"),
    }
}

fn existing(path: &Path) -> DataDir {
    match DataDir::open(path).unwrap() {
        Opened::Existing(dir) => dir,
        Opened::Fresh(_) => panic!("the member is gone"),
    }
}

fn rejection(path: &Path) -> String {
    let before = names(path);
    let text = DataDir::open(path).unwrap_err().to_string();
    assert_eq!(names(path), before, "a rejected directory was modified");
    text
}

fn names(path: &Path) -> Vec<String> {
    let Ok(entries) = fs::read_dir(path) else { return Vec::new() };
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

#[test]
fn identity_survives_reopening() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("deep/down/data");
    let mut dir = found(&path);
    assert_eq!(names(&path), ["archive", "identity", "identity.copy", "kv", "log"]);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
    assert_eq!((dir.loose_permissions(), dir.log_options().must_exist), (None, false));
    drop(dir);
    fs::remove_dir(path.join("kv")).unwrap();
    dir = existing(&path);
    assert!(!dir.identity().initialised && dir.kv_dir().is_dir(), "a founding that was cut short is finished");
    dir.mark_initialised().unwrap();
    drop(dir);
    let dir = existing(&path);
    assert_eq!(*dir.identity(), Identity { initialised: true, ..identity() });
    assert_eq!((dir.log_options().must_exist, dir.log_options().log_id), (true, identity().incarnation));
    drop(dir);
    fs::remove_dir(path.join("log")).unwrap();
    assert!(rejection(&path).contains("`log` is missing although this member has already run"));
    assert!(rejection(&path).contains("set --wal-dir"));
}

#[test]
fn a_second_process_is_refused() {
    let temp = tempfile::tempdir().unwrap();
    let dir = found(temp.path());
    assert!(rejection(temp.path()).ends_with("is already in use by another process"));
    drop(dir);
    drop(existing(temp.path()));
}

#[test]
fn a_foreign_directory_is_left_untouched() {
    let temp = tempfile::tempdir().unwrap();
    fs::create_dir(temp.path().join("lost+found")).unwrap();
    fs::write(temp.path().join("identity.new"), "half").unwrap();
    assert!(matches!(DataDir::open(temp.path()).unwrap(), Opened::Fresh(_)), "an unfinished founding counts as empty");
    fs::write(temp.path().join("thesis.tex"), "years of work").unwrap();
    assert!(matches!(DataDir::open(temp.path()).unwrap(), Opened::Fresh(_)), "unrelated files are ignored");
    fs::create_dir(temp.path().join("kv")).unwrap();
    assert!(rejection(temp.path()).contains("it holds `kv`"));
    fs::create_dir_all(temp.path().join("member/wal")).unwrap();
    assert!(rejection(temp.path()).contains("belongs to an etcd member"));
    assert!(rejection(&temp.path().join("thesis.tex")).ends_with("is not a directory"));
}

#[test]
fn loose_directory_permissions_are_reported() {
    let temp = tempfile::tempdir().unwrap();
    fs::set_permissions(temp.path(), fs::Permissions::from_mode(0o750)).unwrap();
    assert_eq!(found(temp.path()).loose_permissions(), Some(0o750));
}

#[test]
fn a_damaged_identity_is_rejected() {
    let temp = tempfile::tempdir().unwrap();
    drop(found(temp.path()));
    fs::remove_file(temp.path().join("identity.copy")).unwrap();
    let file = temp.path().join("identity");
    let good = fs::read(&file).unwrap();
    for index in 0..good.len() {
        let mut bad = good.clone();
        bad[index] ^= 1 << (index % 8);
        fs::write(&file, &bad).unwrap();
        let text = rejection(temp.path());
        assert!(text.contains("identity file is damaged") || text.contains("has format"), "{index}: {text}");
    }
    for len in [0, 1, 20, good.len() - 1] {
        fs::write(&file, &good[..len]).unwrap();
        assert!(rejection(temp.path()).contains("identity file is damaged"));
    }
    fs::write(&file, "conclave-data 3 00000000\nsomething else").unwrap();
    assert!(rejection(temp.path()).contains("has format 3; this version reads up to 2"));
}

/// Files of the first format must always stay readable.
#[test]
fn identity_format_is_stable() {
    let temp = tempfile::tempdir().unwrap();
    let io = RealIo::new(temp.path());
    let written = Identity { created_by: "0.1.0".to_owned(), ..identity() };
    write_identity(&io, &written).unwrap();
    let golden = include_str!("golden/identity");
    assert_eq!(fs::read_to_string(temp.path().join("identity")).unwrap(), golden);
    assert_eq!(read_identity(&io).unwrap(), Some(written));
}

#[test]
fn peers_are_remembered() {
    let temp = tempfile::tempdir().unwrap();
    let dir = found(temp.path());
    let mut known = dir.known_peers().unwrap();
    assert_eq!(known.get(MemberId(7)), None);
    known.remember(MemberId(7), 0xabc).unwrap();
    known.remember(MemberId(0xffff_ffff_ffff_fff0), u64::MAX).unwrap();
    known.remember(MemberId(7), 0xabc).unwrap();
    fs::write(temp.path().join("known-peers.new"), "half").unwrap();
    let mut again = dir.known_peers().unwrap();
    assert_eq!((again.get(MemberId(7)), again.get(MemberId(8))), (Some(0xabc), None));
    again.remember(MemberId(8), 1).unwrap();
    drop(dir);
    assert_eq!(existing(temp.path()).known_peers().unwrap().get(MemberId(8)), Some(1));
    let golden = include_str!("golden/known-peers");
    assert_eq!(fs::read_to_string(temp.path().join("known-peers")).unwrap(), golden);
}

#[test]
#[should_panic(expected = "an incarnation is never replaced")]
fn an_incarnation_is_never_replaced() {
    let temp = tempfile::tempdir().unwrap();
    let mut known = found(temp.path()).known_peers().unwrap();
    known.remember(MemberId(7), 1).unwrap();
    let _ = known.remember(MemberId(7), 2);
}

#[test]
fn a_damaged_known_peers_file_is_rejected() {
    let temp = tempfile::tempdir().unwrap();
    let dir = found(temp.path());
    dir.known_peers().unwrap().remember(MemberId(7), 0xabc).unwrap();
    fs::remove_file(temp.path().join("known-peers.copy")).unwrap();
    let file = temp.path().join("known-peers");
    let good = fs::read(&file).unwrap();
    for index in 0..good.len() {
        let mut bad = good.clone();
        bad[index] ^= 1 << (index % 8);
        fs::write(&file, &bad).unwrap();
        let text = dir.known_peers().unwrap_err().to_string();
        assert!(text.contains("`known-peers` is damaged") || text.contains("has format"), "{index}: {text}");
    }
}

/// The marker either reads back intact or is reported as damaged.
#[test]
fn the_unfinished_marker_round_trips_or_is_rejected() {
    use conclave_state::bump::Bump;
    use conclave_storage::fs::LogIo;
    let temp = tempfile::tempdir().unwrap();
    let io = RealIo::new(temp.path());
    let successor = Successor {
        cluster: ClusterId(0xc2),
        member: MemberId(0xa3),
        incarnation: 0x1234_5678_9abc_def0,
        bump: Bump::By(1_000),
        unix_seconds: 1_790_000_000,
    };
    assert_eq!(Unfinished::read(&io).ok().unwrap(), None);
    let to_clock = Unfinished::Recover(Successor { bump: Bump::ToClock, ..successor });
    for unfinished in [Unfinished::Restore, to_clock, Unfinished::Recover(successor)] {
        unfinished.write(&io).unwrap();
        assert_eq!(Unfinished::read(&io).ok().unwrap(), Some(unfinished));
    }
    let file = temp.path().join("unfinished");
    let good = fs::read(&file).unwrap();
    assert_eq!(good, fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("src/datadir/golden/unfinished")).unwrap());
    for index in 0..good.len() {
        let mut bad = good.clone();
        bad[index] ^= 1 << (index % 8);
        fs::write(&file, &bad).unwrap();
        let text = rejection(temp.path());
        assert!(text.contains("interrupted operation, is damaged") || text.contains("has format"), "{index}: {text}");
    }
    fs::write(&file, good).unwrap();
    assert!(rejection(temp.path()).contains("conclavectl recover --new-cluster"));
    assert!(!io.list().unwrap().iter().any(|name| name == "identity"));
}

#[test]
fn the_log_can_use_a_separate_directory() {
    let temp = tempfile::tempdir().unwrap();
    let (data, log) = (temp.path().join("data"), temp.path().join("fast/log"));
    let open = |data: &Path| DataDir::open_with_log(data, Some(&log)).unwrap();
    let Opened::Fresh(fresh) = open(&data) else { panic!("it is empty") };
    let mut dir = fresh.initialize(identity()).unwrap();
    assert_eq!(dir.log_dir().canonicalize().unwrap(), log.canonicalize().unwrap());
    dir.mark_initialised().unwrap();
    fs::write(dir.log_dir().join("hard-state"), "x").unwrap();
    drop(dir);
    // The log is found without the flag, and another member cannot claim its directory.
    assert!(existing(&data).log_dir().join("hard-state").is_file());
    let other = temp.path().join("other");
    let Opened::Fresh(fresh) = open(&other) else { panic!("it is empty") };
    let text = fresh.initialize(identity()).unwrap_err().to_string();
    assert!(text.contains("Set --wal-dir to an empty directory"), "{text}");
    assert!(names(&other).is_empty(), "nothing was made");
    // A missing log disk is data loss, not a first start.
    fs::rename(&log, temp.path().join("gone")).unwrap();
    assert!(rejection(&data).contains("`log` is missing"), "{}", rejection(&data));
}

#[test]
fn one_copy_repairs_the_other() {
    let temp = tempfile::tempdir().unwrap();
    found(temp.path()).known_peers().unwrap().remember(MemberId(7), 0xabc).unwrap();
    for name in ["identity", "identity.copy", "known-peers", "known-peers.copy"] {
        let file = temp.path().join(name);
        let good = fs::read(&file).unwrap();
        for is_gone in [false, true] {
            if is_gone { fs::remove_file(&file) } else { fs::write(&file, &good[..40]) }.unwrap();
            assert_eq!(existing(temp.path()).known_peers().unwrap().get(MemberId(7)), Some(0xabc));
            assert_eq!(fs::read(&file).unwrap(), good, "{name}");
        }
    }
}

#[test]
fn members_file_format_is_stable() {
    let temp = tempfile::tempdir().unwrap();
    let members = [10, 11].map(|id| (MemberId(id), vec![format!("http://m{id}:2380")])).into();
    let member_list =
        crate::peers::membership::MemberList { members, learners: [MemberId(11)].into(), ..Default::default() };
    save_members(&RealIo::new(temp.path()), ClusterId(0xc1), &member_list).unwrap();
    assert_eq!(fs::read_to_string(temp.path().join("members")).unwrap(), include_str!("golden/members"));
    let recorded = saved_members(&RealIo::new(temp.path()), ClusterId(0xc1)).unwrap();
    assert_eq!(recorded.iter().map(|one| (one.id.0, one.learner)).collect::<Vec<_>>(), [(10, false), (11, true)]);
    assert_eq!(saved_members(&RealIo::new(temp.path()), ClusterId(0xc2)), None);
}

#[test]
fn an_inherited_descriptor_does_not_keep_the_lock() {
    let temp = tempfile::tempdir().unwrap();
    let dir = found(temp.path());
    let _inherited = dir.dir.lock.try_clone().unwrap();
    drop(dir);
    assert!(matches!(DataDir::open(temp.path()), Ok(Opened::Existing(_))));
}

fn create_log(path: &Path, identity: &Identity) {
    let options = LogOptions { must_exist: false, ..identity.log_options(128 << 10) };
    conclave_replica::log::LogStore::open(RealIo::new(path), options).unwrap();
}

fn found_with_log(data: &Path, wal: &Path) {
    let Opened::Fresh(fresh) = DataDir::open_with_log(data, Some(wal)).unwrap() else { panic!("it is empty") };
    let mut dir = fresh.initialize(identity()).unwrap();
    create_log(wal, &identity());
    dir.mark_initialised().unwrap();
}

fn copy_with_links(from: &Path, to: &Path) {
    assert!(std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// Opens `data` with `--wal-dir`, and returns the directory of the log that it then uses.
fn log_in_use(data: &Path, wal: &Path) -> Result<PathBuf, DataDirError> {
    DataDir::open_with_log(data, Some(wal))?;
    Ok(data.join(LOG).canonicalize().unwrap())
}

#[test]
fn a_copy_does_not_use_the_log_of_the_original() {
    let temp = tempfile::tempdir().unwrap();
    let at = |name: &str| temp.path().canonicalize().unwrap().join(name);
    found_with_log(&at("data"), &at("wal"));
    copy_with_links(&at("data"), &at("copy"));
    copy_with_links(&at("wal"), &at("wal-copy"));

    assert!(rejection(&at("copy")).contains("belongs to the data directory"));
    assert!(matches!(log_in_use(&at("copy"), &at("empty")), Err(DataDirError::LogShared { .. })));
    assert!(matches!(DataDir::open_read_only(&at("copy")), Err(DataDirError::LogShared { .. })));
    assert!(matches!(DataDir::open_to_recover(&at("copy")), Err(DataDirError::LogShared { .. })));

    let _running = existing(&at("data"));
    assert!(matches!(log_in_use(&at("copy"), &at("wal")), Err(DataDirError::LogLocked(_))));
    assert_eq!(log_in_use(&at("copy"), &at("wal-copy")).unwrap(), at("wal-copy"));
    drop(existing(&at("copy")));
}

#[test]
fn a_data_directory_and_its_log_can_move() {
    let temp = tempfile::tempdir().unwrap();
    let at = |name: &str| temp.path().canonicalize().unwrap().join(name);
    found_with_log(&at("first"), &at("wal"));
    fs::rename(at("first"), at("second")).unwrap();
    drop(existing(&at("second")));

    // This move leaves the old directory behind.
    copy_with_links(&at("second"), &at("data"));
    assert_eq!(log_in_use(&at("data"), &at("wal")).unwrap(), at("wal"));
    assert!(rejection(&at("second")).contains("belongs to the data directory"));

    fs::rename(at("wal"), at("moved")).unwrap();
    assert_eq!(log_in_use(&at("data"), &at("moved")).unwrap(), at("moved"));

    copy_with_links(&at("moved"), &at("copied"));
    assert!(matches!(log_in_use(&at("data"), &at("copied")), Err(DataDirError::TwoLogs { .. })));
    fs::remove_file(at("data/log")).unwrap();
    assert_eq!(log_in_use(&at("data"), &at("copied")).unwrap(), at("copied"));
}

#[test]
fn a_restored_member_uses_its_wal_dir_once_the_log_is_moved_there() {
    let temp = tempfile::tempdir().unwrap();
    let at = |name: &str| temp.path().canonicalize().unwrap().join(name);
    found_with_log(&at("previous"), &at("wal"));
    fs::write(at("identity"), include_str!("golden/identity-restored")).unwrap();
    let restored = Identity { incarnation: 7, ..read_identity(&RealIo::new(temp.path())).unwrap().unwrap() };
    let building = RestoreDir::begin(&at("data")).unwrap();
    create_log(&building.log_dir(), &restored);
    building.finish(&restored).unwrap();

    assert_eq!(log_in_use(&at("data"), &at("wal")).unwrap(), at("data/log"));

    fs::rename(at("wal"), at("wal-previous")).unwrap();
    fs::rename(at("data/log"), at("wal")).unwrap();
    assert_eq!(log_in_use(&at("data"), &at("wal")).unwrap(), at("wal"));
}

#[test]
fn a_missing_directory_holds_no_conversion() {
    let temp = tempfile::tempdir().unwrap();
    assert!(Conversion::read(&temp.path().join("missing")).unwrap().is_none());
}
