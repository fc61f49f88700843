//! Reloads, limited waits, a schedule's last run, and services with a program.

use std::{
    fs,
    io::Write,
    net::TcpListener,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_client::Keys;
use conclave_tests::{
    client::wait_for_keys,
    cluster::eventually,
    delay::delay,
    process::{Process, conclavectl, free_ports},
};
use rustix::process::Signal;

use super::{Running, start};

/// Runs until the test calls `finish`, and then exits with 3.
const SERVER: &str = r#"trap "echo reloaded >&2" USR1; trap "echo interrupted >&2" INT; echo started >&2
    until test -e finish; do sleep 0.1; done; rm finish; exit 3"#;
/// Longer than the `--kill-after` of these tests.
const PAST_KILL_AFTER: Duration = Duration::from_millis(600);

impl Running {
    pub(super) fn signal(&self, signal: Signal) -> Result<()> {
        self.process.signal(signal)
    }

    pub(super) fn finish(&self) -> Result<()> {
        Ok(fs::write(self.dir.path().join("finish"), "")?)
    }
}

#[tokio::test]
async fn a_launchers_work_keeps_the_lock_and_gets_reloads() -> Result<()> {
    let (server, client, _) = start().await?;
    // `$0` is the launcher's process ID.
    let work = format!("sh -c 'while test -e /proc/$0; do sleep 0.1; done; {SERVER}' $$ & exit 4");
    for (args, script) in [
        (&["lock", "l"][..], work.clone()),
        (&["lock", "l", "--leave-daemons"], work.clone()),
        (&["lock", "l", "--wait-for-daemons"], format!("setsid {work}")),
    ] {
        let mut holder = Running::start(&server, args, &script)?;
        holder.wait_for_log("started").await?;
        holder.signal(Signal::USR1)?;
        holder.wait_for_log("reloaded").await?;
        delay(PAST_KILL_AFTER, "a reload must not start the timer").await;
        ensure!(client.leader("l").await?.is_some(), "{args:?}");
        holder.finish()?;
        assert_eq!(holder.exit_code()?, Some(4));
    }
    Ok(())
}

#[tokio::test]
async fn a_shell_that_waits_for_a_command_has_time_for_its_trap() -> Result<()> {
    let (server, ..) = start().await?;
    let script = "trap 'sleep 1.1; exit 7' TERM; sh -c 'echo started >&2; exec sleep 120'; exit 1";
    let mut holder = Running::spawn(&server, &["lock", "l", "--kill-after=12s", "--", "sh", "-c", script], "")?;
    holder.wait_for_log("started").await?;
    holder.signal(Signal::TERM)?;
    assert_eq!(holder.exit_code()?, Some(7));
    Ok(())
}

#[tokio::test]
async fn a_nested_lock_is_shown_as_a_holder() -> Result<()> {
    let (server, _, ctl) = start().await?;
    let holder = Running::start(&server, &["lock", "jobs/a"], SERVER)?;
    holder.wait_for_log("started").await?;
    let shown = ctl.run(&["locks", "jobs"], "")?.out;
    ensure!(shown.contains("holds") && !shown.contains("not a lock key"), "{shown}");
    Ok(())
}

#[tokio::test]
async fn an_interactive_program_gets_ctrl_c_once_and_continues() -> Result<()> {
    let (server, ..) = start().await?;
    let dir = tempfile::tempdir()?;
    let line =
        r#"exec env --default-signal "$CTL" --endpoints "$URL" lock l --kill-after=200ms -- sh -c "$SCRIPT" 2>log"#;
    let mut terminal = Command::new("script");
    terminal.args(["--quiet", "--return", "--command", line, "/dev/null"]).current_dir(&dir);
    terminal.env("SHELL", "/bin/sh").env("CTL", conclavectl()?).env("URL", server.url());
    terminal.env("SCRIPT", format!("read word </dev/tty; echo $word >&2; {SERVER}"));
    let mut holder = Running { process: Process::spawn(terminal.stdin(Stdio::piped()).stdout(Stdio::null()))?, dir };
    let mut keyboard = holder.process.stdin.take().context("piped")?;

    keyboard.write_all(b"typed\n")?;
    holder.wait_for_log("started").await?;
    keyboard.write_all(b"\x03")?;
    holder.wait_for_log("interrupted").await?;
    delay(PAST_KILL_AFTER, "Ctrl-C must not start the timer").await;
    holder.finish()?;
    assert_eq!(holder.exit_code()?, Some(3));
    holder.wait_for_log("typed\nstarted\ninterrupted\nError: exit status 3").await
}

#[tokio::test]
async fn a_limited_wait_has_its_own_exit_code() -> Result<()> {
    let (server, client, ctl) = start().await?;
    let holder = Running::start(&server, &["lock", "l", "--wait=1ns"], SERVER)?;
    holder.wait_for_log("started").await?;
    for limit in ["--no-wait", "--wait=0", "--wait=0.3"] {
        let skipped = ctl.run(&["lock", "l", limit, "echo", "ran"], "")?;
        assert_eq!((skipped.code, skipped.out.as_str()), (Some(73), ""), "{limit}");
        assert_eq!(client.participants("l", 0).await?.len(), 1, "{limit}");
    }

    let mut patient = Running::start(&server, &["lock", "l", "--wait=10m"], "exit 4")?;
    patient.wait_for_log("Waiting for").await?;
    holder.finish()?;
    assert_eq!(patient.exit_code()?, Some(4));
    Ok(())
}

#[tokio::test]
async fn cron_survives_a_reload_and_shows_its_last_run() -> Result<()> {
    let (server, client, ctl) = start().await?;
    let shows = async |name: &str, text: &str| {
        eventually(text, async || {
            let shown = ctl.run(&["cron", name], "")?.out;
            ensure!(shown.contains(text), "{shown}");
            Ok(())
        })
        .await
    };
    ensure!(!ctl.run(&["cron", "unknown"], "")?.success);
    let _rare = Running::start(&server, &["cron", "rare", "7 7 29 2 *"], "true")?;
    wait_for_keys(&client, "rare/last", 1).await?;
    shows("rare", "state=new").await?;

    let second_fails = format!("test -e ran && exit 5; touch ran; {SERVER}");
    let mut worker = Running::start(&server, &["cron", "c", "* * * * * *", "--count=2"], &second_fails)?;
    worker.wait_for_log("started").await?;
    shows("c", "Z state=running").await?;
    worker.signal(Signal::USR1)?;
    worker.wait_for_log("reloaded").await?;
    worker.finish()?;
    assert_eq!(worker.exit_code()?, Some(0));
    shows("c", "state=done result=\"exit status 5\" host=").await?;
    ensure!(ctl.run(&["locks", "c"], "")?.out.contains("cannot be used as a lock"));

    let worker = Running::start(&server, &["cron", "c", "* * * * * *", "--count=1"], SERVER)?;
    worker.wait_for_log("started").await?;
    client.revoke_lease(client.participants("c/office/worker", 1).await?[0].lease).await?;
    shows("c", "state=interrupted").await
}

#[tokio::test]
async fn a_run_that_blocks_the_next_is_reported() -> Result<()> {
    let (server, _, ctl) = start().await?;
    let mut worker = Running::start(&server, &["cron", "c", "* * * * * *", "--count=1", "--time-limit=1h"], SERVER)?;
    worker.wait_for_log("has not ended, and blocks the run of").await?;
    ensure!(ctl.succeed(["cron", "c"], "")?.contains("state=running blocks=2"));

    worker.finish()?;
    assert_eq!(worker.exit_code()?, Some(0));
    ensure!(ctl.succeed(["cron", "c"], "")?.contains("state=done result=\"exit status 3\""));
    Ok(())
}

#[tokio::test]
async fn a_schedule_continues_after_a_run_reaches_its_time_limit() -> Result<()> {
    let (server, _, ctl) = start().await?;
    let args = ["cron", "c", "* * * * * *", "--count=2", "--time-limit=300ms"];
    let mut worker = Running::start(&server, &args, "trap 'exit 0' TERM; sleep 600 & wait")?;
    assert_eq!(worker.exit_code()?, Some(0));
    ensure!(ctl.succeed(["cron", "c"], "")?.contains("state=done result=\"stopped at its time limit of 300ms\""));
    Ok(())
}

#[tokio::test]
async fn a_program_is_registered_from_listening_until_its_exit() -> Result<()> {
    let (server, client, ctl) = start().await?;
    let address = free_ports()?.0.to_string();
    let mut service = Running::start(&server, &["service", "register", "web", &address], SERVER)?;
    service.wait_for_log("Waiting for the program to listen").await?;
    wait_for_keys(&client, "web/", 0).await?;
    let _listener = TcpListener::bind(&address)?;
    wait_for_keys(&client, "web/", 1).await?;
    for command in ["maintenance", "heartbeat", "deregister"] {
        let errors = ctl.run(&["service", command, "web", &address], "")?.errors.concat();
        ensure!(errors.contains("is a plain record"), "{command}: {errors}");
    }

    // A lost session does not stop the program.
    client.revoke_lease(client.list(&Keys::prefix("web/")).await?.kvs[0].lease).await?;
    wait_for_keys(&client, "web/", 1).await?;
    service.finish()?;
    assert_eq!(service.exit_code()?, Some(3));
    ensure!(client.list(&Keys::prefix("web/")).await?.kvs.is_empty());
    Ok(())
}

#[tokio::test]
async fn a_helper_does_not_keep_a_failed_server_registered() -> Result<()> {
    let (server, client, _) = start().await?;
    let args = ["service", "register", "web", "127.0.0.1:1", "--no-wait"];
    let mut service = Running::start(&server, &args, &format!("sleep 600 & {SERVER}"))?;
    wait_for_keys(&client, "web/", 1).await?;
    service.finish()?;
    assert_eq!(service.exit_code()?, Some(3));
    ensure!(client.list(&Keys::prefix("web/")).await?.kvs.is_empty());
    Ok(())
}

#[tokio::test]
async fn two_dashes_may_precede_a_services_name_or_address() -> Result<()> {
    let (server, client, ctl) = start().await?;
    for (words, prefix) in [(["--", "-a"], "-a/"), (["b", "--"], "b/")] {
        let _service = Running::spawn(&server, &["service", "register", words[0], words[1], "127.0.0.1:1"], "")?;
        wait_for_keys(&client, prefix, 1).await?;
    }
    ensure!(!ctl.run(&["service", "register", "c", "--", "127.0.0.1:1", "true"], "")?.success);
    Ok(())
}

#[tokio::test]
async fn a_refused_registration_names_its_cause() -> Result<()> {
    let (server, client, _) = start().await?;
    let refuses = |line: &str, cause: &str| {
        let line = format!("service register web {line}");
        let mut command = Running::spawn(&server, &line.split(' ').collect::<Vec<_>>(), "")?;
        ensure!(command.exit_code()? != Some(0), "{line}");
        let errors = fs::read_to_string(command.dir.path().join("log"))?;
        ensure!(errors.contains(cause), "{line}: {errors}");
        Ok(())
    };
    let own = server.client;
    let check = format!("--check=tcp://{own}");
    for mode in ["--weight=1", "--detach", "--ttl=30", &check, "--no-wait -- true"] {
        refuses(&format!("0.0.0.0:{} {mode}", own.port()), "clients cannot connect to 0.0.0.0")?;
    }
    refuses(&format!("{own} {check}"), "checks are disabled; set --health-checks-targets")?;
    refuses(&format!("{own} --detach -- true"), "cannot be combined")?;

    let admin = client.admin();
    admin.add_user("root", Some("secret")).await?;
    admin.grant_role("root", "root").await?;
    admin.add_user("guest", Some("secret")).await?;
    admin.enable_auth().await?;
    refuses(&format!("{own} --user=guest:secret --no-wait -- sleep 600"), "permission denied")
}
