use std::path::Path;

use super::*;

#[test]
fn pools_share_the_total_and_keep_a_reserve_for_small_charges() {
    let budget = Budget::new(6400, 1600, usize::MAX);
    let _replies = budget.charge(Pool::Replies, 2800).unwrap();
    assert_eq!(budget.charge(Pool::Replies, 101).unwrap_err().flag, "--max-client-memory-bytes");
    assert!(budget.check(Pool::Replies, 100).is_err() && budget.charge(Pool::Replies, 100).is_ok());
    let _requests = budget.charge(Pool::Requests, 1000).unwrap();
    assert_eq!(budget.charge(Pool::Requests, 500).unwrap_err().flag, "--max-incomplete-bytes");
    let mut watches = budget.charge(Pool::Watches, 1800).unwrap();
    assert!(!watches.grow_to(1801).unwrap_err().permanent);
    assert!(watches.grow_to(2801).unwrap_err().permanent);
    assert_eq!((budget.used(), budget.shortages()), (5600, 4));
}

#[test]
fn a_charge_lasts_as_long_as_any_slice_of_its_bytes() {
    let budget = Budget::new(10, 10, 10);
    let slice = attach(Bytes::from(vec![0; 100]), budget.charge(Pool::Replies, 100).unwrap()).slice(5..6);
    assert_eq!(budget.used(), 100);
    drop(slice);
    assert_eq!(budget.used(), 0);
}

#[test]
fn the_lowest_cgroup_limit_counts() {
    let limit = |groups: &str, files: &[(&str, &str)]| {
        system::cgroup_limit(&|path: &Path| match path.strip_prefix("/sys/fs/cgroup") {
            Ok(path) => files.iter().find(|(name, _)| path == Path::new(name)).map(|(_, text)| format!("{text}\n")),
            Err(_) => Some(groups.to_owned()),
        })
    };
    assert_eq!(limit("0::/\n", &[("memory.max", "512")]), Some(512));
    assert_eq!(limit("0::/\n", &[("memory.max", "max")]), None);
    assert_eq!(limit("0::/a/b:c\n", &[("a/b:c/memory.max", "900"), ("a/memory.high", "700")]), Some(700));
    assert_eq!(limit("5:cpu:/x\n4:memory:/docker/1\n0::/\n", &[("memory/memory.limit_in_bytes", "300")]), Some(300));
}
