//! Benchmarks single members with one to ten million keys.

use anyhow::Result;
use conclave_tests::process::Kind;

use super::{
    LARGE_QUOTA, Plan,
    page::{Goal, Page, interleaved},
    store::Store,
};

const SIZES: [(&str, u32); 3] = [("1 M", 1_000_000), ("3 M", 3_000_000), ("10 M", 10_000_000)];
const CATCH_UP: &str = "1,000 watchers catch up from 1 M revisions back";
const VALUE: u32 = 256;

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let mut page = Page::against_etcd()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let start = |kind| runtime.block_on(Store::start(kind, &[LARGE_QUOTA], VALUE));
    let stores = &mut [start(Kind::Conclave)?, start(Kind::Etcd)?];

    for (size, keys) in SIZES.into_iter().filter(|(size, _)| plan.has(size)) {
        page.row(&format!("growing to {size} keys"), &[], once(stores, |store| store.grow_to(keys / plan.shrink))?)?;
        let gets = interleaved(plan.rounds, |side| stores[side].sample("get", 64, plan.seconds))?;
        page.row(&format!("random get from {size} keys, 64 clients"), &[Goal::CpuAtMost(0.5)], gets)?;

        let name = |figure| format!("{size} keys: {figure}");
        page.measurement(&name("peak memory, MB"), once(stores, |store| Ok(store.peak_memory_mb()? as f64))?);
        page.measurement(&name("on disk, MB"), once(stores, |store| Ok(store.disk_mb()? as f64))?);
        if size == SIZES[0].0 && plan.has(CATCH_UP) {
            page.row(CATCH_UP, &[], once(stores, |store| store.pass("catch-up"))?)?;
        }
        page.measurement(&name("restart after SIGKILL, s"), once(stores, |store| runtime.block_on(store.restart()))?);
    }
    Ok(page)
}

/// Takes one sample of each store.
fn once<T>([ours, theirs]: &mut [Store; 2], measure: impl Fn(&mut Store) -> Result<T>) -> Result<[Vec<T>; 2]> {
    Ok([vec![measure(ours)?], vec![measure(theirs)?]])
}
