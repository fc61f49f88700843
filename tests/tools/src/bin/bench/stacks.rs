//! Compares the server's CPU time per put and per get on its own HTTP/2 stack and on hyper.

use anyhow::{Result, ensure};
use conclave_tests::process::{Kind, Options, Server};

use super::{
    LARGE_QUOTA, Plan,
    one::{GET, PUT},
    page::{Page, interleaved},
    sample::{Target, measure},
};

/// The own stack is worth maintaining only while it saves a quarter.
const CPU_GOAL: f64 = 0.75;

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let start = |flag: &str| {
        Server::start(Kind::Conclave, &Options { flags: vec![LARGE_QUOTA.into(), flag.into()], ..Options::default() })
    };
    let mut page = Page::default();
    for load in [PUT, GET].into_iter().filter(|load| plan.has(load.load)) {
        // New servers, so that compactions after the puts are not charged to the gets.
        let servers = [start("--http2=own")?, start("--http2=hyper")?];
        let samples = interleaved(plan.rounds, |side| {
            let sample = measure(&Target::of(&servers[side]), load, None, plan.seconds)?;
            ensure!(sample.errors == 0.0, "{} calls failed", sample.errors);
            Ok(sample.server_cpu_us)
        })?;
        page.measurement_with_goal(&format!("CPU per {}, µs", load.load), Some(CPU_GOAL), samples);
    }
    Ok(page)
}
