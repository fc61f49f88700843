//! Compares the server's CPU time per put and per get on its two HTTP/2 stacks.

use std::fmt::Write;

use anyhow::{Result, ensure};
use conclave_tests::process::{Kind, Options, Server};

use super::{
    LARGE_QUOTA, Plan, middle,
    one::{GET, PUT},
    page::interleaved,
    sample::{Target, measure},
};

/// Returns a table of each stack's median, lowest and highest sample.
///
/// # Errors
/// Fails if a server or the load generator fails, or if any call does.
pub(super) fn run(plan: &Plan) -> Result<String> {
    let start = |flag: &str| {
        Server::start(Kind::Conclave, &Options { flags: vec![LARGE_QUOTA.into(), flag.into()], ..Options::default() })
    };
    let mut table = "| Server CPU per call, µs | own | tonic on hyper | own saves |\n|---|--:|--:|--:|\n".to_owned();
    for load in [PUT, GET].into_iter().filter(|load| plan.has(load.load)) {
        // New servers, so that compactions after the puts are not charged to the gets.
        let servers = [start("--http2=own")?, start("--http2=hyper")?];
        let mut samples = interleaved(plan.rounds, |side| {
            let sample = measure(&Target::of(&servers[side]), load, None, plan.seconds)?;
            ensure!(sample.errors == 0.0, "{} calls failed", sample.errors);
            Ok(sample.server_cpu_us)
        })?;
        let medians = samples.each_mut().map(|samples| middle(samples));
        write!(table, "| {}, {} clients ", load.load, load.clients)?;
        for (median, sorted) in medians.iter().zip(&samples) {
            write!(table, "| {median:.1} ({:.1} to {:.1}) ", sorted[0], sorted[sorted.len() - 1])?;
        }
        writeln!(table, "| {:.0}% |", 100.0 * (1.0 - medians[0] / medians[1]))?;
    }
    Ok(table)
}
