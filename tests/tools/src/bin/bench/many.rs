//! Benchmarks single members with one to ten million keys.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use conclave_tests::{
    client::Client,
    process::{Kind, Options, Server, free_ports},
};
use conclave_wire::etcdserverpb as pb;

use super::{
    LARGE_QUOTA, Plan,
    background::TIMEOUT,
    page::{Goal, Page, interleaved},
    sample::{Target, load, measure},
};

const SIZES: [(&str, u32); 3] = [("1 M", 1_000_000), ("3 M", 3_000_000), ("10 M", 10_000_000)];
const CATCH_UP: &str = "1,000 watchers catch up from 1 M revisions back";
const VALUE: u32 = 256;

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let (mut page, dir) = (Page::against_etcd()?, tempfile::tempdir()?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let start = |kind: Kind| {
        let (data_dir, addresses) = (Some(dir.path().join(kind.name())), Some(free_ports()?));
        let options = Options { data_dir, addresses, flags: vec![LARGE_QUOTA.to_owned()], ..Options::default() };
        anyhow::Ok((Server::start(kind, &options)?, options))
    };
    let mut sides = [start(Kind::Conclave)?, start(Kind::Etcd)?];
    for (size, keys) in SIZES.into_iter().filter(|(size, _)| plan.has(size)) {
        let keys = keys / plan.shrink;
        let sample = |side: usize, load| measure(&Target::of(&sides[side].0), load, None, plan.seconds);
        let once = |load| anyhow::Ok([vec![sample(0, load)?], vec![sample(1, load)?]]);
        page.row(&format!("growing to {size} keys"), &[], once(load("grow", 1_000, keys, VALUE))?)?;
        let gets = interleaved(plan.rounds, |side| sample(side, load("get", 64, keys, VALUE)))?;
        page.row(&format!("random get from {size} keys, 64 clients"), &[Goal::CpuAtMost(0.5)], gets)?;
        let each = |figure: fn(&Server) -> Result<u64>| {
            anyhow::Ok([vec![figure(&sides[0].0)? as f64], vec![figure(&sides[1].0)? as f64]])
        };
        page.measurement(&format!("{size} keys: peak memory, MB"), each(|server| Target::of(server).memory())?);
        page.measurement(&format!("{size} keys: on disk, MB"), each(|server| Ok(on_disk(&server.data_dir)? >> 20))?);
        if size == SIZES[0].0 && plan.has(CATCH_UP) {
            page.row(CATCH_UP, &[], once(load("catch-up", 1_000, keys, VALUE))?)?;
        }
        let [ours, theirs] = sides.each_mut().map(|(server, options)| runtime.block_on(restart(server, options)));
        page.measurement(&format!("{size} keys: restart after SIGKILL, s"), [vec![ours?], vec![theirs?]]);
    }
    Ok(page)
}

/// Kills and restarts the server. Returns the seconds until it serves a read.
async fn restart(server: &mut Server, options: &Options) -> Result<f64> {
    server.kill()?;
    let started = Instant::now();
    *server = Server::spawn(server.kind, options)?;
    let responded = async {
        let mut ticker = tokio::time::interval(Duration::from_millis(5));
        loop {
            ticker.tick().await;
            let Ok(mut client) = Client::connect(&server.url()).await else { continue };
            let first = pb::RangeRequest { key: "bench/00000000".into(), ..Default::default() };
            if client.kv.range(first).await.is_ok_and(|found| found.get_ref().count == 1) {
                return started.elapsed().as_secs_f64();
            }
        }
    };
    tokio::time::timeout(TIMEOUT, responded).await.with_context(|| server.log())
}

/// Returns a directory's disk usage in bytes, ignoring files deleted during the scan.
pub(super) fn on_disk(dir: &Path) -> Result<u64> {
    let of = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => on_disk(&entry.path()),
        found => Ok(found.map_or(0, |found| found.blocks() * 512)),
    };
    fs::read_dir(dir)?.flatten().map(of).sum()
}
