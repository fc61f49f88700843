//! Repeats the README's comparison of puts and gets with etcd's own `benchmark` tool.

use std::process::Command;

use anyhow::{Result, ensure};
use conclave_client::{Keys, admin::Access};
use conclave_tests::{cluster::APP, process::Kind};

use super::{
    Plan,
    background::value,
    cpu,
    deployed::{certificate_flags, start},
    goals::{KINDS, output},
    page::{Page, interleaved},
    sample::Target,
    tool,
};

const PUT: &str = "put --clients=64 --key-size=16 --val-size=256 --sequential-keys --key-space-size=50000";
const GET: &str = "range greeting --clients=64";
const REQUESTS: u32 = 50_000;
/// The tool's default, and one connection for each client. Requests that share a connection share system calls.
const CONNECTIONS: [&str; 2] = ["--conns=1", "--conns=64"];
const FIGURES: [&str; 3] = ["CPU per put, µs", "peak memory after the puts, MiB", "CPU per get, µs"];

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let mut page = Page::against_etcd()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for connections in CONNECTIONS.into_iter().filter(|connections| plan.has(connections)) {
        let requests = REQUESTS / plan.shrink;
        let samples = interleaved(plan.rounds, |side| runtime.block_on(sample(KINDS[side], connections, requests)))?;
        for (index, figure) in FIGURES.iter().enumerate() {
            let values = samples.each_ref().map(|side| side.iter().map(|sample| sample[index]).collect());
            page.measurement(&format!("`{connections}`: {figure}"), values);
        }
    }
    Ok(page)
}

/// Returns the [`FIGURES`] of a new cluster.
async fn sample(kind: Kind, connections: &str, requests: u32) -> Result<[f64; 3]> {
    let cluster = start(kind, true).await?;
    let root = cluster.root(0).await?;
    // The tool's keys are binary numbers without a prefix.
    root.admin().grant_permission(APP, Access::Readwrite, Keys::prefix("")).await?;
    root.put("greeting", value(0, 256)).await?;

    let members = Target::all(&cluster);
    let cpu_seconds = || members.servers.iter().map(|server| cpu::seconds_of(server.pid())).sum::<Result<f64>>();
    let cpu_us_per_request = |command: &str| {
        let before = cpu_seconds()?;
        report(
            &members.endpoints,
            &certificate_flags(&cluster),
            &format!("{command} --total={requests} {connections}"),
        )?;
        anyhow::Ok((cpu_seconds()? - before) * 1e6 / f64::from(requests))
    };
    Ok([cpu_us_per_request(PUT)?, members.memory()? as f64, cpu_us_per_request(GET)?])
}

/// Runs the tool and returns its report.
///
/// # Errors
/// Fails if the tool does, or any of its requests.
pub(super) fn report(endpoints: &[String], credentials: &[String], args: &str) -> Result<String> {
    let mut command = Command::new(tool("benchmark")?);
    command.args(["--precise", "--endpoints", &endpoints.join(",")]).args(credentials).args(args.split(' '));
    let report = output(&mut command)?;
    ensure!(!report.contains("Error distribution"), "{report}");
    Ok(report)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use conclave_tests::process::root;

    use super::{GET, PUT, REQUESTS};

    #[test]
    fn the_page_has_the_exact_commands() {
        let page = std::fs::read_to_string(root().join("docs/internals/measurements.md")).unwrap();
        for command in [PUT, GET] {
            assert!(page.contains(&format!("benchmark {command} --total={REQUESTS}\n")), "{command}");
        }
    }
}
