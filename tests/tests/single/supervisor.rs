//! The commands that hold something: their programs never outlive it, and they rejoin after losing a session.

mod absence;
mod checks;
mod daemons;
mod everyday;
mod nested;
mod passwords;
mod pods;

use std::{
    cell::RefCell,
    fs,
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
    sync::atomic::Ordering::SeqCst,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, Keys, Put, Record};
use conclave_tests::{
    cluster::eventually,
    etcdctl::Bare,
    process::{Kind, Options, Process, Server, conclavectl, wait_for_text},
    proxy::Proxy,
};
use conclave_wire::etcdserverpb::{
    AlarmRequest, AlarmType, alarm_request::AlarmAction, maintenance_client::MaintenanceClient,
};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

/// Leaves an orphan in another session that ignores signals, and records the IDs of the watchdog and the orphan.
const IGNORES_SIGNALS: &str =
    r#"(setsid sh -c 'trap "" TERM HUP INT USR1; echo $0 $$ > new; mv new pids; exec sleep 120' $PPID &); sleep 120"#;

struct Running {
    process: Process,
    dir: tempfile::TempDir,
}

impl Running {
    fn start(server: &Server, args: &[&str], script: &str) -> Result<Self> {
        Self::spawn(server, &[args, &["--kill-after=200ms", "--", "sh", "-c", script]].concat(), script)
    }

    /// Also makes `script` the editor, and the password command of the context `c`.
    fn spawn(server: &Server, args: &[&str], script: &str) -> Result<Self> {
        Self::with_context(server, args, script, &format!("user = 'root'\npassword-command = {script:?}"))
    }

    fn with_context(server: &Server, args: &[&str], script: &str, credentials: &str) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let context = format!("[contexts.c]\nendpoints = [{:?}]\n{credentials}\n", server.url());
        fs::write(dir.path().join("config"), context)?;
        let mut command = Command::new(conclavectl()?);
        if !args[0].starts_with("--endpoints") {
            command.args(["--endpoints", &server.url()]);
        }
        command.args(args);
        command.env("CONCLAVECTL_CONFIG", "config").env("VISUAL", format!("{script}; :")).env("TMPDIR", dir.path());
        command
            .current_dir(&dir)
            .process_group(0)
            .stdin(Stdio::null())
            .stderr(fs::File::create(dir.path().join("log"))?);
        Ok(Self { process: Process::spawn(&mut command)?, dir })
    }

    /// Waits for the next run of [`IGNORES_SIGNALS`].
    async fn watchdog_and_orphan(&self) -> Result<(Pid, Pid)> {
        let file = self.dir.path().join("pids");
        let text = eventually("the program", async || Ok(fs::read_to_string(&file)?)).await?;
        fs::remove_file(file)?;
        let mut pids = text.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?));
        pids.next().zip(pids.next()).context("two process IDs")
    }

    async fn wait_for_log(&self, text: &str) -> Result<()> {
        wait_for_text(&self.dir.path().join("log"), text, 1).await.map(drop)
    }

    fn exit_code(&mut self) -> Result<Option<i32>> {
        Ok(self.process.wait_within(Duration::from_secs(30))?.code())
    }
}

fn exists(pid: Pid) -> bool {
    Path::new(&format!("/proc/{}", pid.as_raw_nonzero())).exists()
}

async fn start() -> Result<(Server, Client, Bare)> {
    let server =
        Server::start(Kind::Conclave, &Options { flags: vec!["--bcrypt-cost=4".to_owned()], ..Options::default() })?;
    let client = conclave_client::Options::new([server.url()]).connect().await?;
    let ctl = Bare::conclavectl(server.client)?;
    Ok((server, client, ctl))
}

#[tokio::test]
async fn after_a_forced_release_the_next_program_waits_for_the_old_one() -> Result<()> {
    let (server, client, _) = start().await?;
    for (name, is_reachable) in [("delete", true), ("revoke", true), ("unreachable", false)] {
        let proxy = Proxy::start(1)?;
        proxy.set_target(server.client);
        let endpoints = format!("--endpoints={}", proxy.address);
        let mut holder = Running::start(&server, &[&endpoints, "lock", name], IGNORES_SIGNALS)?;
        let (_, orphan) = holder.watchdog_and_orphan().await?;
        let key = client.leader(name).await?.context("the lock key")?;
        let mut next =
            Running::start(&server, &["lock", name], &format!("! test -e /proc/{}", orphan.as_raw_nonzero()))?;
        eventually("the waiter", async || {
            (client.list(&Keys::prefix(name)).await?.kvs.len() == 2).then_some(()).context("not queued")
        })
        .await?;
        proxy.faults.delay_ms.store(300, SeqCst);
        proxy.faults.black_hole.store(!is_reachable, SeqCst);
        match name {
            "revoke" => client.revoke_lease(key.lease).await?,
            _ => ensure!(client.delete(&Keys::one(key.key)).await? == 1),
        }
        ensure!(next.exit_code()? == Some(0), "{name}: the programs overlapped");
        ensure!(holder.exit_code()? == Some(75), "{name}");
    }
    Ok(())
}

#[tokio::test]
async fn no_process_outlives_the_lock() -> Result<()> {
    let (server, client, _) = start().await?;
    for cause in ["term", "int", "usr1", "kill", "kill-group", "kill-watchdog", "delete", "revoke"] {
        let mut holder = Running::start(&server, &["lock", cause, "--ttl=600"], IGNORES_SIGNALS)?;
        let ((watchdog, orphan), pid) = (holder.watchdog_and_orphan().await?, holder.process.pid());
        let key = client.leader(cause).await?.context("the lock key")?;
        match cause {
            "term" => kill_process(pid, Signal::TERM)?,
            "int" => kill_process(pid, Signal::INT)?,
            "usr1" => kill_process(pid, Signal::USR1)?,
            "kill" => kill_process(pid, Signal::KILL)?,
            "kill-group" => {
                eventually("the watchdog's own group", async || {
                    (rustix::process::getpgid(Some(watchdog))? == watchdog).then_some(()).context("not yet")
                })
                .await?;
                kill_process_group(pid, Signal::KILL)?;
            }
            "kill-watchdog" => kill_process(watchdog, Signal::KILL)?,
            "delete" => ensure!(client.delete(&Keys::one(key.key)).await? == 1),
            _ => client.revoke_lease(key.lease).await?,
        }
        match cause {
            "kill" | "kill-group" => {
                eventually("the orphan's end", async || (!exists(orphan)).then_some(()).context(cause)).await?
            }
            "delete" | "revoke" => ensure!(holder.exit_code()? == Some(75), "{cause}"),
            _ => {
                eventually("the release", async || client.leader(cause).await?.is_none().then_some(()).context(cause))
                    .await?
            }
        }
        ensure!(!exists(orphan), "{cause}: the orphan outlived the lock");
    }
    Ok(())
}

/// Under a CPU limit that it shares with a busy program, the command would need seconds to read every process. The kernel
/// counts the bytes that it reads, which shows that without a limit or a clock.
#[tokio::test]
async fn stopping_a_program_does_not_read_the_other_processes() -> Result<()> {
    // One reading of these processes takes about 150 kB.
    const SLEEPERS: &str = "for n in $(seq 500); do sleep 120 & done; echo ready; wait";
    const MAX_READ_BYTES: u64 = 100_000;

    let (server, client, _) = start().await?;
    let mut sleepers = Process::spawn_group(Command::new("sh").args(["-c", SLEEPERS]).stdout(Stdio::piped()))?;
    ensure!(sleepers.lines()?.recv_timeout(Duration::from_secs(60))? == "ready");

    // The shell's count includes the command and its watchdog, once they have exited.
    let dir = tempfile::tempdir()?;
    let mut shell = Command::new("sh");
    shell.args(["-c", r#""$@"; echo $? > code; cat /proc/$$/io > io"#, "sh"]).arg(conclavectl()?);
    shell.args(["--endpoints", &server.url(), "lock", "a", "--", "sh", "-c", IGNORES_SIGNALS]).current_dir(&dir);
    let mut holder = Running { process: Process::spawn_group(shell.stdin(Stdio::null()))?, dir };
    let (_, orphan) = holder.watchdog_and_orphan().await?;

    client.revoke_lease(client.leader("a").await?.context("the lock key")?.lease).await?;
    ensure!(holder.exit_code()? == Some(0) && !exists(orphan));
    ensure!(fs::read_to_string(holder.dir.path().join("code"))? == "75\n");
    let counts = fs::read_to_string(holder.dir.path().join("io"))?;
    let read_bytes: u64 = counts.lines().find_map(|line| line.strip_prefix("rchar: ")).context("no count")?.parse()?;
    ensure!(read_bytes < MAX_READ_BYTES, "{counts}");
    Ok(())
}

#[tokio::test]
async fn the_lock_waits_for_background_processes() -> Result<()> {
    let (server, ..) = start().await?;
    let script = "(until grep -q background log; do sleep 0.1; done; echo $CONCLAVE_LOCK_TOKEN > token) & exit 3";
    let mut holder = Running::start(&server, &["lock", "a"], script)?;
    ensure!(holder.exit_code()? == Some(3));
    ensure!(fs::read_to_string(holder.dir.path().join("token"))? == "2\n");
    Ok(())
}

#[tokio::test]
async fn workers_stop_their_program_and_rejoin() -> Result<()> {
    let (server, client, ctl) = start().await?;
    ensure!(ctl.run(&["queue", "create", "q"], "")?.success && ctl.run(&["queue", "put", "q"], "1\n2\n")?.success);
    ensure!(ctl.run(&["topic", "create", "t"], "")?.success && ctl.run(&["topic", "append", "t", "k"], "1\n")?.success);
    for (args, leased, held) in [
        (&["queue", "work", "q"][..], "q/worker", "q/claimed/"),
        (&["topic", "consume", "t", "g"], "t/group/g/worker", "t/group/g/owner/"),
        (&["cron", "c", "* * * * * *"], "c/office/worker", "c/office/owner/"),
    ] {
        let worker = Running::start(&server, args, IGNORES_SIGNALS)?;
        let (_, first) = worker.watchdog_and_orphan().await?;
        client.revoke_lease(client.participants(leased, 1).await?.pop().context("the worker's key")?.lease).await?;
        let (_, second) = worker.watchdog_and_orphan().await?;
        client.delete(&Keys::prefix(held)).await?;
        worker.watchdog_and_orphan().await?;
        ensure!(!exists(first) && !exists(second), "{args:?}: runs overlap");
    }
    Ok(())
}

#[tokio::test]
async fn a_waiter_survives_its_session() -> Result<()> {
    let (server, client, _) = start().await?;
    let lease = client.grant_lease(Duration::from_secs(600)).await?;
    client.transaction().then(Put::new(format!("l/{lease:x}"), "").lease(lease)).commit().await?;
    let mut waiter = Running::start(&server, &["lock", "l"], "exit 4")?;
    let queued = eventually("the waiter", async || {
        client.participants("l", 0).await?.into_iter().nth(1).context("the waiter's key")
    });
    client.revoke_lease(queued.await?.lease).await?;
    client.revoke_lease(lease).await?;
    ensure!(waiter.exit_code()? == Some(4));
    Ok(())
}

#[tokio::test]
async fn foreign_text_is_cleaned_on_input_and_escaped_on_output() -> Result<()> {
    let (_server, client, ctl) = start().await?;
    client.put("web/a:1", Record { zone: "\x1b[2J\nä\u{9b}".into(), ..Record::new("a:1") }.encode()).await?;
    assert_eq!(ctl.run(&["service", "list", "web"], "")?.out, "a:1 weight=1 zone=\\x1b[2J\\nä\\u009b\n");
    ensure!(ctl.run(&["topic", "create", "t", "--partitions=1"], "")?.success);
    ensure!(ctl.run(&["topic", "append", "t", "k"], "\u{feff}a\x7f\r\n")?.success);
    assert_eq!(
        ctl.run(&["topic", "consume", "t", "g", "--count=1"], "")?.out,
        "partition=0 offset=0 key=k value=\"a\\u007f\"\n"
    );
    ensure!(ctl.run(&["txn"], "\u{feff}version(\"x\") = \"0\"\r\n\r\n\r\n\r\n")?.out.starts_with("SUCCESS"));
    Ok(())
}

#[tokio::test]
async fn programs_without_a_lock_end_with_the_command() -> Result<()> {
    let (server, client, _) = start().await?;
    client.put("k", "v").await?;
    let mut orphans = Vec::new();
    for args in [
        &["watch", "k", "--rev=1", "--", "sh", "-c", IGNORES_SIGNALS][..],
        &["edit", "k"],
        &["--context=c", "get", "k"],
    ] {
        for signal in [Signal::TERM, Signal::KILL] {
            let mut command = Running::spawn(&server, args, IGNORES_SIGNALS)?;
            orphans.push((args[0], command.watchdog_and_orphan().await?.1));
            command.process.signal(signal)?;
            command.exit_code()?;
        }
    }
    for (command, orphan) in orphans {
        eventually("the orphan's end", async || (!exists(orphan)).then_some(()).context(command)).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_watch_program_may_start_a_daemon() -> Result<()> {
    let (server, client, _) = start().await?;
    client.put("k", "1").await?;
    client.put("k", "2").await?;
    let script = "test -e pids && exit 3; sleep 120 >/dev/null & echo $PPID $! > pids";
    let mut watch = Running::spawn(&server, &["watch", "k", "--rev=1", "--", "sh", "-c", script], "")?;
    ensure!(watch.exit_code()? == Some(1));
    ensure!(fs::read_to_string(watch.dir.path().join("log"))?.contains("(exit status 3)"));
    let (watchdog, daemon) = watch.watchdog_and_orphan().await?;
    ensure!(!exists(watchdog) && exists(daemon));
    Ok(kill_process(daemon, Signal::KILL)?)
}

#[tokio::test]
async fn a_password_command_supplies_its_first_line() -> Result<()> {
    let (server, client, _) = start().await?;
    let admin = client.admin();
    admin.add_user("root", Some("secret")).await?;
    admin.grant_role("root", "root").await?;
    admin.enable_auth().await?;
    for (script, succeeds) in [("echo secret; echo note", true), ("echo secret; exit 3", false), ("true", false)] {
        let code = Running::spawn(
            &server,
            &["--context=c", "--command-timeout=25s", "--dial-timeout=25s", "get", "k"],
            script,
        )?
        .exit_code()?;
        ensure!((code == Some(0)) == succeeds, "{script}: {code:?}");
    }
    Ok(())
}

#[tokio::test]
async fn mirrors_continue_after_an_outage_of_either_side() -> Result<()> {
    let ((source, writer, _), (destination, reader, _)) = (start().await?, start().await?);
    let mirror = async |command: &str, warning: &str| {
        let proxies = [Proxy::start(1)?, Proxy::start(2)?];
        proxies[0].set_target(source.client);
        proxies[1].set_target(destination.client);
        let line = format!(
            "--endpoints={} --command-timeout=2s {command} {} --prefix={command}",
            proxies[0].address, proxies[1].address
        );
        let is_copied = async |value: &str| {
            ensure!(reader.get(command.to_owned()).await?.is_some_and(|kv| kv.value == value), "{command} lags");
            Ok(())
        };
        writer.put(command.to_owned(), "first").await?;
        let spawn = || Running::spawn(&source, &line.split(' ').collect::<Vec<_>>(), "");
        let running = RefCell::new(spawn()?);
        eventually("the first copy", async || {
            // A mirror does not retry while it starts, and a busy machine can exceed the short timeout.
            if running.borrow().process.try_wait()?.is_some() {
                running.replace(spawn()?);
            }
            is_copied("first").await
        })
        .await?;
        let log = running.borrow().dir.path().join("log");
        for (side, proxy) in ["source", "destination"].into_iter().zip(&proxies) {
            let warnings = || anyhow::Ok(fs::read_to_string(&log)?.matches(warning).count());
            let before = warnings()?;
            proxy.faults.cut_one_in.store(1, SeqCst);
            writer.put(command.to_owned(), side).await?;
            eventually("a warning", async || (warnings()? > before).then_some(()).context(side)).await?;
            proxy.faults.heal();
            eventually("the copy", async || is_copied(side).await).await?;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(mirror("mirror", "Warning"), mirror("make-mirror", "; reconnecting")).map(drop)
}

/// A script that leads its own session, as under cron or systemd, with a stopped process in its group.
#[tokio::test]
async fn the_programs_exit_does_not_hang_up_the_callers_group() -> Result<()> {
    let (server, _, _) = start().await?;
    let script = r#"sleep 120 & kill -STOP $!; "$@"; status=$?; kill -KILL $!; wait $!; test "$status $?" = "0 137""#;
    let until_the_watchdog_leaves = r#"for n in $(seq 600); do
        [ "$(cut -d ' ' -f 5 /proc/$PPID/stat)" = $PPID ] && exit; sleep 0.05; done; exit 1"#;
    let mut caller = Command::new("setsid");
    caller.args(["env", "--default-signal=HUP", "sh", "-c", script, "sh"]).arg(conclavectl()?);
    caller.args(["--endpoints", &server.url(), "lock", "l", "--", "sh", "-c", until_the_watchdog_leaves]);
    let status = Process::spawn(&mut caller)?.wait_within(Duration::from_secs(60))?;
    ensure!(status.success(), "{status}");
    Ok(())
}

#[tokio::test]
#[ignore = "long: waits for a session and a claim to run out"]
async fn the_watchdog_kills_the_program_of_a_paused_command() -> Result<()> {
    let (server, _, ctl) = start().await?;
    ensure!(ctl.run(&["queue", "create", "q", "--visibility=3s"], "")?.success);
    ensure!(ctl.run(&["queue", "put", "q", "job"], "")?.success);
    for args in [&["lock", "l", "--ttl=4"][..], &["queue", "work", "q", "--ttl=600", "--count=1"]] {
        let mut holder = Running::start(&server, args, IGNORES_SIGNALS)?;
        let (_, orphan) = holder.watchdog_and_orphan().await?;
        holder.process.signal(Signal::STOP)?;
        eventually("the orphan's end", async || (!exists(orphan)).then_some(()).context("still running")).await?;
        holder.process.signal(Signal::CONT)?;
        ensure!(holder.exit_code()? == Some(75), "{args:?}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "long: the program must outlast the TTL"]
async fn a_full_stderr_pipe_neither_costs_the_lock_nor_blocks_the_exit() -> Result<()> {
    let (server, client, _) = start().await?;
    let dir = tempfile::tempdir()?;
    // Nothing reads the pipe, so it is full when the command warns of the background processes.
    let script = "yes >&2 & (sleep 8; touch outlasted) &";
    let mut command = Command::new(conclavectl()?);
    command.args(["--endpoints", &server.url(), "lock", "l", "--ttl=5", "--", "sh", "-c", script]);
    let process = Process::spawn(command.current_dir(&dir).stderr(Stdio::piped()))?;
    let mut holder = Running { process, dir };
    eventually("the program", async || Ok(fs::read_to_string(holder.dir.path().join("outlasted"))?)).await?;
    ensure!(client.leader("l").await?.is_some());

    holder.process.signal(Signal::TERM)?;
    holder.exit_code()?;
    ensure!(client.leader("l").await?.is_none());
    Ok(())
}

#[tokio::test]
async fn a_job_whose_background_work_is_interrupted_fails() -> Result<()> {
    let (server, _, ctl) = start().await?;
    let exits_before_a_kill = r#"trap 'exit 0' TERM; (trap '' TERM; echo background >&2; sleep 120) & wait"#;
    for (queue, script) in [("signalled", "sleep 120 &"), ("killed", exits_before_a_kill)] {
        ensure!(ctl.run(&["queue", "create", queue, "--max-attempts=1"], "")?.success);
        ensure!(ctl.run(&["queue", "put", queue, "job"], "")?.success);
        let mut worker = Running::start(&server, &["queue", "work", queue], script)?;
        worker.wait_for_log("background").await?;
        worker.process.signal(Signal::TERM)?;
        worker.exit_code()?;
        ensure!(ctl.run(&["queue", "dead", queue], "")?.out.contains("ended by signal"), "{queue}");
    }
    Ok(())
}

#[tokio::test]
async fn workers_and_consumers_finish_reads_that_outlast_the_command_timeout() -> Result<()> {
    let (server, _, ctl) = start().await?;
    let line = "x".repeat(900_000) + "\n";
    ensure!(ctl.run(&["queue", "create", "q"], "")?.success && ctl.run(&["queue", "put", "q"], &line)?.success);
    ensure!(ctl.run(&["topic", "create", "t", "--partitions=1"], "")?.success);
    ensure!(ctl.run(&["topic", "append", "t", "key"], &line)?.success);
    let proxy = Proxy::start(1)?;
    proxy.set_target(server.client);
    // Each read takes 7 s.
    proxy.faults.bytes_per_second.store(125_000, SeqCst);
    let endpoints = format!("--endpoints={}", proxy.address);

    for words in ["queue work q --count=1 -- cat", "topic consume t group --count=1"] {
        let output = tempfile::tempfile()?;
        let mut command = Command::new(conclavectl()?);
        command.arg(&endpoints).args(words.split(' ')).stdin(Stdio::null()).stdout(output.try_clone()?);
        let status = Process::spawn(&mut command)?.wait_within(Duration::from_secs(120))?;
        ensure!(status.success() && output.metadata()?.len() >= 900_000, "{words}: {status}");
    }
    Ok(())
}

#[tokio::test]
async fn sigint_from_a_process_is_forwarded_in_a_terminal() -> Result<()> {
    let (server, ..) = start().await?;
    // `script` runs the line in a new terminal. Because of `exec`, `$$` is the process ID of `conclavectl`.
    let line = r#"exec "$CTL" --endpoints "$URL" lock l -- sh -c 'trap "exit 7" INT; kill -INT $0
        while :; do sleep 0.1; done' $$"#;
    let mut terminal = Command::new("script");
    terminal.args(["--quiet", "--return", "--command", line, "/dev/null"]);
    terminal.env("SHELL", "/bin/sh").env("CTL", conclavectl()?).env("URL", server.url());
    terminal.stdin(Stdio::piped()).stdout(Stdio::null());
    let status = Process::spawn(&mut terminal)?.wait_within(Duration::from_secs(60))?;
    ensure!(status.code() == Some(7), "{status}");
    Ok(())
}

#[tokio::test]
#[ignore = "long: waits for several scheduled runs"]
async fn workers_continue_after_a_nospace_alarm() -> Result<()> {
    let (server, client, ctl) = start().await?;
    ensure!(ctl.run(&["queue", "create", "q"], "")?.success && ctl.run(&["queue", "put", "q"], "1\n2\n")?.success);
    let mut maintenance = MaintenanceClient::connect(server.url()).await?;
    let admin = client.admin();
    let member_id = admin.status().await?.leader;
    let script = "test -e alarmed && echo resumed >&2; echo started >&2; until test -e alarmed; do sleep 0.1; done";
    for args in [["queue", "work", "q"], ["cron", "c", "* * * * * *"]] {
        let worker = Running::start(&server, &args, script)?;
        worker.wait_for_log("started").await?;
        let raise = AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm: AlarmType::Nospace.into() };
        maintenance.alarm(raise).await?;
        fs::write(worker.dir.path().join("alarmed"), "")?;
        worker.wait_for_log("database space exceeded").await?;
        admin.disarm(admin.alarms().await?[0]).await?;
        worker.wait_for_log("resumed").await?;
    }
    Ok(())
}
