//! Compares the CPU time of secured puts and gets with etcd's own `benchmark` tool.
//!
//! With TLS, etcd passes gRPC through Go's HTTP server unless HTTP has a separate port, so both forms are measured.

use std::process::Command;

use anyhow::{Result, ensure};
use conclave_client::{Keys, admin::Access};
use conclave_tests::{
    cluster::{APP, Cluster},
    process::{Kind, free_ports},
};

use super::{
    Plan,
    background::value,
    deployed::{certificate_flags, configure_with_tls},
    goals::output,
    page::{Page, interleaved},
    sample::Target,
    tool,
};

const PUT: &str = "put --clients=64 --key-size=16 --val-size=256 --sequential-keys --key-space-size=50000";
const GET: &str = "range greeting --clients=64";
const REQUESTS: u32 = 25_000;
/// The request, its command, the number of connections, and the goal. Requests that share a connection share system
/// calls. The puts are last, because they leave background work.
const LOADS: [(&str, &str, u32, Option<f64>); 4] =
    [("get", GET, 1, None), ("get", GET, 8, Some(0.2)), ("get", GET, 64, None), ("put", PUT, 8, None)];

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let mut page = Page::against_etcd()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for (form, has_http_port) in [("one port", false), ("separate HTTP port", true)] {
        let start = |kind| runtime.block_on(start(kind, has_http_port));
        let clusters = [start(Kind::Conclave)?, start(Kind::Etcd)?];
        for (request, command, connections, goal) in LOADS {
            let name = format!("{form}, `--conns={connections}`: CPU per {request}, µs");
            if !plan.has(&name) {
                continue;
            }

            let (args, requests) = (format!("{command} --conns={connections}"), REQUESTS / plan.shrink);
            // This is a warm-up.
            interleaved(1, |side| cpu_us(&clusters[side], &args, requests / 10))?;
            let costs = interleaved(plan.rounds, |side| cpu_us_per_request(&clusters[side], &args, requests))?;
            page.measurement_with_goal(&name, goal, costs);
        }
    }
    Ok(page)
}

async fn start(kind: Kind, has_http_port: bool) -> Result<Cluster> {
    let mut cluster = configure_with_tls(kind)?;
    if has_http_port {
        for member in &mut cluster.members {
            member.flags.push(format!("--listen-client-http-urls=https://{}", free_ports()?.0));
        }
    }
    cluster.start_members(&[0, 1, 2])?;
    cluster.enable_authentication().await?;

    let root = cluster.root(0).await?;
    // The tool's keys are binary numbers without a prefix.
    root.admin().grant_permission(APP, Access::Readwrite, Keys::prefix("")).await?;
    root.put("greeting", value(0, 256)).await?;
    Ok(cluster)
}

/// Subtracts a short run, because the TLS handshakes of many connections cost as much as thousands of gets.
fn cpu_us_per_request(cluster: &Cluster, args: &str, requests: u32) -> Result<f64> {
    let few = requests / 25;
    let short_us = cpu_us(cluster, args, few)?;
    Ok((cpu_us(cluster, args, requests)? - short_us) / f64::from(requests - few))
}

/// Returns the members' CPU time during one run of the tool.
fn cpu_us(cluster: &Cluster, args: &str, requests: u32) -> Result<f64> {
    let members = Target::all(cluster);
    let before_us = members.cpu_us()?;
    report(&members.endpoints, &certificate_flags(cluster), &format!("{args} --total={requests}"))?;
    Ok(members.cpu_us()? - before_us)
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
