//! Programs that put themselves in the background, and the helpers that a program's tools leave running.

use std::fs;

use anyhow::{Context, Result, ensure};
use conclave_tests::client::wait_for_keys;
use rustix::process::{Pid, Signal, kill_process};

use super::{IGNORES_SIGNALS, Running, exists, start};

/// Works until the test calls `finish`.
const DAEMON: &str = "setsid -f sh -c 'until test -e finish; do sleep 0.1; done'";
/// A daemon with the name of GnuPG's agent. `compat::programs` runs the real one.
const AGENT: &str =
    "ln -s /bin/sh gpg-agent; setsid ./gpg-agent -c 'while test -e log; do sleep 0.1; done' & echo $! >agent";

/// Fails if the agent has ended already.
fn stop_agent(command: &Running) -> Result<()> {
    let pid = fs::read_to_string(command.dir.path().join("agent"))?.trim().parse()?;
    Ok(kill_process(Pid::from_raw(pid).context("no process ID")?, Signal::TERM)?)
}

#[tokio::test]
async fn every_command_waits_for_a_daemon_but_not_for_a_key_agent() -> Result<()> {
    let (server, client, ctl) = start().await?;
    ctl.succeed(["queue", "create", "jobs"], "")?;
    ctl.succeed(["queue", "put", "jobs", "job"], "")?;

    for (args, held_prefix) in [
        (&["lock", "l"][..], Some("l/")),
        (&["queue", "work", "jobs", "--count=1"], None),
        (&["cron", "c", "* * * * * *", "--count=1"], Some("c/office/worker/")),
        (&["service", "register", "web", "127.0.0.1:1", "--no-wait"], Some("web/")),
    ] {
        let mut command = Running::start(&server, args, &format!("{AGENT}; {DAEMON}"))?;
        command.wait_for_log("waiting for its background processes, such as \"sh\" (pid").await?;
        if let Some(prefix) = held_prefix {
            wait_for_keys(&client, prefix, 1).await?;
        }
        ensure!(command.process.try_wait()?.is_none(), "{args:?} did not wait");

        command.finish()?;
        assert_eq!(command.exit_code()?, Some(0), "{args:?}");
        stop_agent(&command)?;
    }
    Ok(())
}

#[tokio::test]
async fn a_daemon_outlives_the_lock_only_on_request_and_after_a_success() -> Result<()> {
    let (server, ..) = start().await?;
    for (args, ending, code, survives) in [
        (&["lock", "l", "--leave-daemons"][..], "exit 0", 0, true),
        (&["lock", "l", "--leave-daemons"], "exit 1", 1, false),
        (&["lock", "l"], "exit 1", 1, false),
        (&["lock", "l"], "kill -KILL $$", 137, false),
    ] {
        let script =
            IGNORES_SIGNALS.replace("; sleep 120", &format!("; until test -e pids; do sleep 0.1; done; {ending}"));
        let mut holder = Running::start(&server, args, &script)?;
        assert_eq!(holder.exit_code()?, Some(code));
        let (watchdog, daemon) = holder.watchdog_and_orphan().await?;
        assert_eq!((exists(watchdog), exists(daemon)), (false, survives));
        if survives {
            kill_process(daemon, Signal::KILL)?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn the_proxy_command_of_a_tunnel_is_not_work() -> Result<()> {
    // As with `ssh -fN`, the tunnel becomes a daemon, and its proxy stays in the program's session.
    const TUNNEL: &str = "mkfifo up down in out; ln -s /bin/sh ssh; echo 'read line <&4' >host
        (cat | cat) <up >down & setsid ./ssh host -N 3>up 4<down 5>in 6<out & echo $! >agent";
    let (server, ..) = start().await?;
    // The work has pipes to the tunnel too, as `ssh` has to a shared connection to its jump host.
    let work = "sh -c 'until test -e finish; do sleep 0.1; done' 4<in 5>out &";
    let mut command = Running::start(&server, &["lock", "l"], &format!("{TUNNEL}; {work} true"))?;
    command.wait_for_log("waiting for its background processes").await?;

    command.finish()?;
    assert_eq!(command.exit_code()?, Some(0));
    stop_agent(&command)
}
