//! The kernel kills a leader's container at its memory limit. The restarted command proves that death, so the standby
//! does not wait for the session to expire.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{Release, node_failures::NODES, release::EXAMPLE_IMAGE};

const MAX_SECONDS_AFTER_RESTART: f64 = 2.0;
/// A busy kubelet can take longer to restart the container than the default session lasts, which would hide the proof.
const LONG_TTL: &str = "--ttl=120";

/// Logs the time of the container's start, of which Kubernetes reports only the second.
const ENTRY_POINT: &str = "
import os, sys, time
print('started', time.time(), flush=True)
os.execvp(sys.argv[1], sys.argv[1:])
";

/// Logs its steps, and leaks memory after SIGUSR1.
///
/// With cgroup v2, the kernel kills the whole container. With v1 it would kill only this program, and the command would
/// release the lock by itself. So the program makes the container's first process the victim.
const PROGRAM: &str = "
import pathlib, signal, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
while not signal.sigtimedwait([signal.SIGUSR1], 0.05):
    print('step', time.time(), flush=True)
pathlib.Path('/proc/1/oom_score_adj').write_text('1000')
leaked = []
while True:
    print('step', time.time(), flush=True)
    leaked.append(b'x' * 4_000_000)
";

pub(super) async fn replace_leader(release: &Release) -> Result<()> {
    release.install(&json!({ "tls": { "mode": "Disabled" } })).await?;
    release.apply("Pod", "leader", pod(release, NODES[0]))?;
    release.await_output("logs leader", |log| log.contains("step")).await?;
    release.apply("Pod", "standby", pod(release, NODES[1]))?;
    release.await_output("logs standby", |log| log.contains("Waiting for")).await?;

    release.kubectl("exec leader -- python3 -c __import__('os').kill(1,__import__('signal').SIGUSR1)")?;
    let reason = "get pod leader --output=jsonpath={..lastState.terminated.reason}";
    let reason = release.await_output(reason, |reason| !reason.is_empty()).await?;
    ensure!(reason == "OOMKilled", "the container ended with {reason}");
    let standby_log = release.await_output("logs standby", |log| log.contains("step")).await?;
    let restarted_log = release.await_output("logs leader", |log| log.contains("Waiting for")).await?;
    let killed_log = release.kubectl("logs leader --previous")?;

    let last_step = times(&killed_log, "step ").last().context("the leader never worked")?;
    let restart = times(&restarted_log, "started ").next().context("the restart was not logged")?;
    let first_step = times(&standby_log, "step ").next().context("the standby never worked")?;
    let (after_restart, after_last_step) = (first_step - restart, first_step - last_step);
    println!(
        "        the standby worked {after_restart:.2} s after the restart, and {after_last_step:.2} s after the leader"
    );
    ensure!(after_last_step > 0.0 && !restarted_log.contains("step"), "two leaders worked at once");
    ensure!(restarted_log.contains("Released the lock"), "the restarted command proved nothing:\n{restarted_log}");
    ensure!(after_restart <= MAX_SECONDS_AFTER_RESTART, "the takeover was too slow");
    Ok(())
}

/// Returns the times in the lines that begin with `label`. All nodes have this machine's clock.
fn times<'a>(log: &'a str, label: &'a str) -> impl Iterator<Item = f64> + 'a {
    log.lines().filter_map(move |line| line.strip_prefix(label)?.parse().ok())
}

fn pod(release: &Release, node: &str) -> Value {
    let endpoint = format!("--endpoints={}.{}.svc:2379", release.cluster.name, release.namespace);
    // With requests below the limits, every process would already have almost the highest OOM score.
    let resources = json!({ "cpu": "500m", "memory": "128Mi" });
    let container = json!({
        "name": "scheduler", "image": EXAMPLE_IMAGE, "command": ["python3", "-c", ENTRY_POINT],
        "args": ["conclavectl", endpoint, "lock", LONG_TTL, "scheduler", "--", "python3", "-c", PROGRAM],
        "resources": { "requests": resources, "limits": resources },
        "securityContext": { "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } },
    });
    json!({
        "spec": {
            "nodeName": node, "containers": [container],
            "securityContext": { "runAsNonRoot": true, "seccompProfile": { "type": "RuntimeDefault" } },
        },
    })
}
