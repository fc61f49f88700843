//! Runs small scripts alone, under tini and under each command, and expects the same from all.

use std::fs;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use rustix::process::{Signal, kill_process_group};

use super::{ALONE, LOCK, Machine, REGISTER, TINI};

const CRON: &str = "conclavectl cron c '* * * * * *' --ttl=60s --count=1 --";
const QUEUE: &str = "conclavectl queue work q --ttl=60s --count=1 --";

/// Reports each signal. Its task would die of most of them, and ends when the file `finish` exists.
const SCHEDULER: &str = r#"
for name in HUP USR1 USR2 WINCH ALRM TERM; do trap "echo seen $name" $name; done
setsid sh -c 'echo started; until test -e finish || ! test -e scheduler; do sleep 0.1; done; echo seen task-done' &
until wait; do :; done
"#;

async fn check_signals(machine: Machine, wrapper: &str) -> Result<()> {
    fs::write(machine.path("scheduler"), SCHEDULER)?;
    ensure!(machine.start("conclavectl queue create q && conclavectl queue put q job")?.code().await? == 0);
    let job = machine.start(&format!("exec {wrapper} sh scheduler"))?;
    job.wait_for("started", 1).await?;

    kill_process_group(job.main_pid, Signal::HUP)?;
    job.wait_for("seen", 1).await?;
    for (count, signal) in (2..).zip([Signal::USR1, Signal::USR2, Signal::WINCH, Signal::ALARM, Signal::TERM]) {
        job.signal(signal)?;
        job.wait_for("seen", count).await?;
    }
    fs::write(machine.path("finish"), "")?;
    assert_eq!(job.code().await?, 0, "{wrapper}");

    let output = job.output();
    let seen: Vec<_> = output.lines().filter_map(|line| line.strip_prefix("seen ")).collect();
    assert_eq!(seen, ["HUP", "USR1", "USR2", "WINCH", "ALRM", "TERM", "task-done"], "{wrapper}");
    Ok(())
}

#[tokio::test]
async fn each_signal_reaches_only_the_program_and_only_once() -> Result<()> {
    // Starting a member blocks this thread, so start all of them before any check waits for something.
    let mut checks = Vec::new();
    for wrapper in [ALONE, TINI, LOCK, REGISTER, CRON, QUEUE] {
        checks.push(check_signals(Machine::new().await?, wrapper));
    }
    try_join_all(checks).await.map(drop)
}

#[tokio::test]
async fn exit_codes_are_the_programs() -> Result<()> {
    let machine = Machine::new().await?;
    fs::write(machine.path("data"), "text\n")?;
    for wrapper in [ALONE, TINI, LOCK, REGISTER] {
        for (program, code) in [
            ("grep -q text <data", 0),
            ("sh -c 'exit 3'", 3),
            ("sh -c 'kill -TERM $$'", 143),
            ("sh -c 'kill -KILL $$'", 137),
            ("./data", 126),
            ("./missing", 127),
        ] {
            let job = machine.start(&format!("exec {wrapper} {program}"))?;
            assert_eq!(job.code().await?, code, "{wrapper} {program}: {}", job.output());
        }
    }
    Ok(())
}

#[tokio::test]
async fn gpg_agent_outlives_a_run_without_delaying_it() -> Result<()> {
    let machine = Machine::new().await?;
    ensure!(machine.start("conclavectl queue create q && conclavectl queue put q job")?.code().await? == 0);
    for wrapper in [ALONE, TINI, LOCK, CRON, QUEUE] {
        // The agent also exits when its directory is deleted.
        let job = machine.start(&format!(
            "export GNUPGHOME=$(mktemp -d -p $PWD)
            {wrapper} gpg-agent --daemon && gpg-agent && gpgconf --kill gpg-agent"
        ))?;
        assert_eq!(job.code().await?, 0, "{wrapper}: {}", job.output());
    }
    Ok(())
}
