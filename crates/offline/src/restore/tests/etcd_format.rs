//! Restores from a snapshot in etcd's format.

use conclave_state::{etcd_file::Measurement, state::Point};

use super::*;

fn bench() -> (Bench, Vec<u8>) {
    let bench = Bench::new();
    let view = old_state().read_view().view.clone();
    let point = Point::of_view(&view).unwrap();
    let mut file = Vec::new();
    Measurement::new(view, point, bench.dir.path()).finish().write(&mut file).unwrap();
    fs::write(bench.path("backup"), &file).unwrap();
    (bench, file)
}

#[test]
fn the_history_is_written_only_if_it_stays_readable() {
    let (bench, _) = bench();
    run(&bench.restore("bumped")).unwrap();
    run(&Restore { bump: Bump::By(0), ..bench.restore("whole") }).unwrap();

    let [bumped, whole] = ["bumped", "whole"].map(|name| state_in(&bench.path(name)));
    assert_eq!(keys(&bumped), keys(&old_state()));
    assert!(!bumped.read_view().view.scan(Family::Log, &[], None).valid());
    assert_eq!((keys(&whole), hash(&whole)), (keys(&old_state()), hash(&old_state())));
}

#[test]
fn damage_before_or_after_the_check_is_refused() {
    let (bench, file) = bench();
    let restore = bench.restore("data");
    // Every page is hit: those of the header and of each bucket, and the spare ones.
    for at in (40..file.len()).step_by(4_096) {
        fs::write(&restore.file, &file).unwrap();
        let checked = Source::check(&restore.file, false, &mut |_, _| {}).unwrap();
        let mut damaged = file.clone();
        damaged[at] ^= 1;
        fs::write(&restore.file, damaged).unwrap();

        assert!(matches!(run(&restore), Err(RestoreFailed::File(_))), "byte {at}");
        assert!(matches!(restore.make(checked, &mut |_, _, _| {}), Err(RestoreFailed::File(_))), "byte {at}");
        assert!(!restore.data_dir.exists(), "byte {at}");
    }
}
