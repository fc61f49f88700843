//! A Deployment under `lock` writes through a restore in place, and through the undo that the plugin prints.
//!
//! Its Pods log each step with their fencing token. The observer reads only those logs, and all nodes have one clock.
//! The operator runs as a process, so that it can be killed at once.

use std::{
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_operator::{
    observe,
    plan::{RestorePhase, Restoring, Stage},
};
use conclave_tests::process::Process;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use super::{Release, release::EXAMPLE_IMAGE};
use crate::{define, operator::Operator, test_cluster::BOUND};

/// Longer than the default, so that a restore that does not wait would start its first member in time.
const TTL_S: u64 = 20;
/// The time without service should exceed the wait for the locks by no more than this.
const GOAL_MARGIN_S: u64 = 30;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const PHASES: [RestorePhase; 5] = [
    RestorePhase::Preparing,
    RestorePhase::Prepared,
    RestorePhase::Stopping,
    RestorePhase::Waiting,
    RestorePhase::Starting,
];

/// Logs a step ten times a second, and each write that the cluster acknowledges.
const PROGRAM: &str = "
import os, subprocess, threading, time
token = os.environ['CONCLAVE_LOCK_TOKEN']
def log(kind):
    os.write(1, f'{kind} {time.time()} {token}\\n'.encode())
def write():
    while True:
        put = ['conclavectl', 'put', 'scheduler/token', token, '--command-timeout=1s']
        if subprocess.run(put, capture_output=True).returncode == 0:
            log('wrote')
        threading.Event().wait(0.3)
threading.Thread(target=write, daemon=True).start()
while True:
    log('step')
    threading.Event().wait(0.1)
";

/// Takes the lock again after each loss. A restart of the container would discard its log.
const SUPERVISOR: &str = "
import subprocess, sys, threading
while True:
    subprocess.run(sys.argv[1:])
    threading.Event().wait(0.2)
";

pub(super) async fn restore_and_undo(release: &Release, state: &Path) -> Result<()> {
    define()?;
    let mut operator = Some(Operator::start(state, /* kills */ None)?);
    release.shared_claim("backups", &state.join("volumes/in-place"))?;
    let backup = json!({ "continuous": { "fullEverySeconds": 3600, "incrementEverySeconds": 1 }, "place": { "claim": "backups" } });
    let users = json!({ "scheduler": [{ "access": "ReadWrite", "prefix": "scheduler" }] });
    release
        .install(&json!({ "auth": "Enabled", "users": users, "backup": backup, "repair": { "silentSeconds": 120 } }))
        .await?;
    release.apply_manifest(&deployment(release).to_string())?;
    await_write_after(release, Timestamp::now()).await?;

    conclavectl(release, "put plan good").await?;
    let before_damage = Timestamp::now();
    conclavectl(release, "put plan bad").await?;
    let is_stored = |end: &str| end.parse().is_ok_and(|end: Timestamp| end > before_damage);
    release
        .await_output("get conclavebackupschedule orders --output=jsonpath={.status.restorable.toTime}", is_stored)
        .await?;
    let address = release.address_of("orders")?;

    let command =
        format!("kubectl conclave restore orders --namespace={} --to-time={before_damage}", release.namespace);
    let output = restore(release, state, &command, Some(&mut operator)).await.context("the restore")?;
    ensure!(conclavectl(release, "get plan --print-value-only").await? == "good", "the data was not restored");

    let undo = output.lines().map(str::trim).find(|line| line.starts_with("kubectl conclave restore"));
    restore(release, state, undo.context("no undo was printed")?, None).await.context("the undo")?;
    ensure!(conclavectl(release, "get plan --print-value-only").await? == "bad", "the restore was not undone");

    ensure!(release.address_of("orders")? == address, "the Service was replaced");
    let kept = release.kubectl("get pvc --selector=conclave.dev/kept --output=name")?;
    ensure!(kept.lines().count() == 6, "the kept claims are {kept}");
    release.kubectl("wait conclavebackupschedule/orders --for=condition=Scheduled --timeout=2m")?;
    check_leaders(&logged(release, "step")?)
}

/// Runs a restore, and prints its time without service. Returns the command's output. If there is an `operator`, it is
/// killed and restarted in each phase.
async fn restore(
    release: &Release,
    state: &Path,
    command: &str,
    mut operator: Option<&mut Option<Operator>>,
) -> Result<String> {
    let began = Timestamp::now();
    let log = state.join("logs/plugin.log");
    let plugin = Process::spawn_logged(Command::new("sh").arg("-c").arg(format!("echo orders | {command}")), &log)?;

    let mut seen = Vec::new();
    let mut wait_s = 0;
    let started = Instant::now();
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    let status = loop {
        ticker.tick().await;
        if let Some(status) = plugin.try_wait()? {
            break status;
        }
        ensure!(started.elapsed() < 2 * BOUND, "the command has not ended:\n{}", plugin.output()?);
        let Stage::Restoring(Restoring { phase, wait_s: recorded_s, .. }) =
            observe::status(&release.cluster.get().await?)?.stage
        else {
            continue;
        };

        wait_s = recorded_s;
        if !seen.contains(&phase) {
            seen.push(phase);
            if let Some(operator) = &mut operator {
                drop(operator.take());
                **operator = Some(Operator::start(state, /* kills */ None)?);
            }
        }
    };
    let output = plugin.output()?;
    fs::remove_file(log)?;
    println!("{output}");
    ensure!(status.success(), "the command failed");
    ensure!(operator.is_none() || seen == PHASES, "the operator was killed only in {seen:?}");
    ensure!(wait_s == TTL_S, "the restore waited for {wait_s} s");

    await_write_after(release, Timestamp::now()).await?;
    let writes = logged(release, "wrote")?;
    let gaps = writes.array_windows::<2>().filter(|[_, later]| later.time > began.as_duration().as_secs_f64());
    let outage_s = gaps.map(|[earlier, later]| later.time - earlier.time).fold(0.0, f64::max);
    println!("        {outage_s:.1} s without service; the goal is {wait_s} s of waiting plus {GOAL_MARGIN_S} s");
    Ok(output)
}

/// A line in a Pod's log.
#[derive(Debug)]
struct Entry {
    time: f64,
    token: i64,
}

/// Returns the lines of all Pods that begin with `kind`, in the order of their times.
fn logged(release: &Release, kind: &str) -> Result<Vec<Entry>> {
    let logs = release.kubectl("logs --selector=app=scheduler --tail=-1")?;
    let parse = |line: &str| {
        let (time, token) = line.strip_prefix(kind)?.trim().split_once(' ')?;
        Some(Entry { time: time.parse().ok()?, token: token.parse().ok()? })
    };
    let mut entries: Vec<_> = logs.lines().filter_map(parse).collect();
    entries.sort_by(|a, b| a.time.total_cmp(&b.time));
    Ok(entries)
}

async fn await_write_after(release: &Release, time: Timestamp) -> Result<()> {
    let is_later = |line: &str| {
        let written = line.strip_prefix("wrote ").and_then(|rest| rest.split(' ').next()?.parse::<f64>().ok());
        written.is_some_and(|written| written > time.as_duration().as_secs_f64())
    };
    release.await_output("logs --selector=app=scheduler --tail=50", |log| log.lines().any(is_later)).await.map(drop)
}

/// Each leader has its own token. So if two work at once, or a token falls, a step has a lower token than the one before.
fn check_leaders(steps: &[Entry]) -> Result<()> {
    let fall = steps.array_windows::<2>().find(|[earlier, later]| later.token < earlier.token);
    ensure!(fall.is_none(), "two leaders worked at once, or the token fell: {fall:?}");

    let mut tokens: Vec<_> = steps.iter().map(|step| step.token).collect();
    tokens.dedup();
    println!("        {} steps by one leader at a time, with the tokens {tokens:?}", steps.len());
    ensure!(tokens.len() >= 3, "a leader kept its token through a restore");
    Ok(())
}

async fn conclavectl(release: &Release, arguments: &str) -> Result<String> {
    release
        .await_output(&format!("exec service/orders --container=conclave -- conclavectl {arguments}"), |_| true)
        .await
}

fn deployment(release: &Release) -> Value {
    let endpoint = format!("https://orders.{}.svc:2379", release.namespace);
    let variables = [
        ("ENDPOINTS", endpoint.as_str()),
        ("CACERT", "/tls/ca.crt"),
        ("CERT", "/tls/tls.crt"),
        ("KEY", "/tls/tls.key"),
    ];
    let env = variables.map(|(name, value)| json!({ "name": format!("CONCLAVECTL_{name}"), "value": value }));
    let container = json!({
        "name": "scheduler", "image": EXAMPLE_IMAGE, "command": ["python3", "-c", SUPERVISOR], "env": env,
        "args": ["conclavectl", "lock", format!("--ttl={TTL_S}"), "scheduler-leader", "--", "python3", "-c", PROGRAM],
        "resources": { "requests": { "cpu": "100m" } },
        "securityContext": { "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } },
        "volumeMounts": [{ "name": "tls", "mountPath": "/tls" }],
    });
    let labels = json!({ "app": "scheduler" });
    let pod = json!({
        "containers": [container], "terminationGracePeriodSeconds": 1,
        "volumes": [{ "name": "tls", "secret": { "secretName": "orders-user-scheduler" } }],
        "securityContext": { "runAsNonRoot": true, "seccompProfile": { "type": "RuntimeDefault" } },
    });
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "scheduler" },
        "spec": {
            "replicas": 2, "selector": { "matchLabels": labels },
            "template": { "metadata": { "labels": labels }, "spec": pod },
        },
    })
}
