//! The timeline of locks and services, and the times of revisions, as `conclavectl` shows them.

mod access;
mod clocks;
mod endings;
mod older_servers;
mod times;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use chrono::{DateTime, SecondsFormat, Utc};
use conclave_client::{Session, SessionOptions};
use conclave_state::state::LEVEL;
use conclave_tests::{
    cluster::Cluster,
    delay::delay,
    lock_costs::entries_per_handover,
    process::{CommandOutput, Kind, run_async},
};
use serde_json::Value;

/// A session that survives a busy machine.
const PATIENT: SessionOptions =
    SessionOptions { ttl: Duration::from_secs(120), grace: Duration::from_secs(60), delay: Duration::ZERO };

/// Runs `conclavectl` through member `n`, in UTC.
async fn attempt(cluster: &Cluster, n: usize, line: &str) -> Result<CommandOutput> {
    let mut command = cluster.conclavectl(n, line)?;
    command.env("TZ", "UTC");
    run_async(command).await
}

async fn run(cluster: &Cluster, n: usize, line: &str) -> Result<CommandOutput> {
    let output = attempt(cluster, n, line).await?;
    ensure!(output.status.success(), "{line}: {output:?}");
    Ok(output)
}

/// Checks that a command fails for `reason` and prints no result. Returns its message.
async fn refuse(cluster: &Cluster, n: usize, line: &str, reason: &str) -> Result<String> {
    let output = attempt(cluster, n, line).await?;
    ensure!(
        !output.status.success() && output.stderr.contains(reason) && output.stdout.is_empty(),
        "{line}: {output:?}"
    );
    Ok(output.stderr)
}

async fn spans(cluster: &Cluster, n: usize, arguments: &str) -> Result<Vec<Value>> {
    let answer: Value = serde_json::from_str(&run(cluster, n, &format!("timeline -w json {arguments}")).await?.stdout)?;
    answer["spans"].as_array().cloned().with_context(|| answer.to_string())
}

async fn only_span(cluster: &Cluster, n: usize, arguments: &str) -> Result<Value> {
    let mut spans = spans(cluster, n, arguments).await?;
    ensure!(spans.len() == 1, "{arguments} through member {n}: {spans:#?}");
    Ok(spans.remove(0))
}

fn time_of(json: &Value) -> Result<DateTime<Utc>> {
    Ok(json.as_str().context("no time")?.parse()?)
}

/// Returns the present as a flag's value. No write that has ended or is yet to begin has that time.
async fn present() -> String {
    const REASON: &str = "times are in milliseconds";
    delay(Duration::from_millis(3), REASON).await;
    let time = Utc::now().to_rfc3339_opts(SecondsFormat::Millis, true);
    delay(Duration::from_millis(3), REASON).await;
    time
}

/// Takes and releases a lock through member `n`, and returns the token.
async fn hold_once(cluster: &Cluster, n: usize, name: &str) -> Result<i64> {
    let session = Session::begin(&cluster.root(n).await?, PATIENT).await?;
    let guard = session.mutex(name).lock().await?;
    let token = guard.token();
    guard.release().await?;
    session.close().await;
    Ok(token)
}

#[tokio::test]
async fn recording_a_change_of_holder_adds_no_log_entry() -> Result<()> {
    let cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    cluster.server(0)?.wait_for_versions()?;
    cluster.wait_for_feature_level(LEVEL).await?;

    // One entry queues each holder, and one releases it.
    assert_eq!(entries_per_handover(cluster.server(0)?, 9).await?, 2.0);

    let holders = spans(&cluster, 0, "queue").await?;
    assert_eq!(holders.len(), 10);
    for pair in holders.windows(2) {
        assert_eq!(pair[0]["end"], pair[1]["start"]);
    }
    let latest = run(&cluster, 0, "timeline queue/ --limit=3").await?.stdout;
    ensure!(latest.matches("  released\n").count() == 3 && latest.contains("raise --limit"), "{latest}");
    Ok(())
}
