//! A leader behind a name, `lock -- service register`, and the readiness of both commands.

use std::{
    fs,
    os::unix::net::UnixDatagram,
    process::{Command, Stdio},
};

use anyhow::{Result, ensure};
use conclave_client::{Keys, Record, Registration};
use conclave_tests::{
    client::wait_for_keys,
    cluster::eventually,
    process::{Process, Server, conclavectl, free_ports},
};
use rustix::process::Signal;

use super::{Running, pods::await_probe, start};

const REGISTER: &str = "$CTL service register web 127.0.0.1:1 --no-wait";

impl Running {
    /// Runs a command line in which `$CTL` is `conclavectl`.
    pub(super) fn shell(server: &Server, line: &str) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let mut command = Command::new("env");
        command.args(["--default-signal", "sh", "-c", line]).current_dir(&dir).stdin(Stdio::null());
        command.env("CTL", conclavectl()?).env("CONCLAVECTL_ENDPOINTS", server.url());
        command.stderr(fs::File::create(dir.path().join("log"))?);
        Ok(Self { process: Process::spawn_group(&mut command)?, dir })
    }

    fn log(&self) -> Result<String> {
        Ok(fs::read_to_string(self.dir.path().join("log"))?)
    }
}

/// Stands in for systemd.
struct Systemd {
    socket: UnixDatagram,
    dir: tempfile::TempDir,
}

impl Systemd {
    fn new() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let socket = UnixDatagram::bind(dir.path().join("notify"))?;
        socket.set_nonblocking(true)?;
        Ok(Self { socket, dir })
    }

    fn variable(&self) -> String {
        format!("NOTIFY_SOCKET={}/notify", self.dir.path().display())
    }

    fn receive(&self) -> Result<String> {
        let mut message = [0; 64];
        let length = self.socket.recv(&mut message)?;
        Ok(String::from_utf8_lossy(&message[..length]).into_owned())
    }

    async fn await_ready(&self) -> Result<()> {
        assert_eq!(eventually("a message to systemd", async || self.receive()).await?, "READY=1");
        Ok(())
    }
}

#[tokio::test]
async fn the_short_command_replaces_a_failing_leader_in_either_ip_family() -> Result<()> {
    let (server, client, _) = start().await?;
    let address = free_ports()?.0;
    let (ipv4, port) = (address.ip().to_string(), address.port());
    // This IPv6 address needs no IPv6 interface, and keeps the port on the test's own loopback address.
    let ipv6 = format!("::ffff:{ipv4}");
    for (host, listed) in [(&ipv4, address.to_string()), (&ipv6, format!("[{ipv6}]:{port}"))] {
        let mut leader = Running::shell(
            &server,
            &format!(
                "CONCLAVECTL_ADVERTISE_HOST={host} exec $CTL lock web-leader -- $CTL service register web :{port} \
                 --check=/health --interval=100ms -- python3 -m http.server --bind {ipv4} {port}"
            ),
        )?;
        leader.set_healthy(true)?;
        leader.wait_for_log(&format!("Registered {listed} ")).await?;
        // The start period ends only with a probe of `lock` itself.
        eventually("probes of both commands", async || {
            ensure!(leader.log()?.matches("\" 200 ").count() > 25);
            Ok(())
        })
        .await?;

        leader.set_healthy(false)?;
        assert_eq!(leader.exit_code()?, Some(75));
        assert_eq!(client.list(&Keys::prefix("web")).await?.kvs, []);
    }
    Ok(())
}

#[tokio::test]
async fn a_nested_program_gets_one_term_and_its_children_get_theirs() -> Result<()> {
    // The shell runs its trap only once `lock` has stopped the foreground command too.
    const SCRIPT: &str = "trap 'echo term >&2' TERM; echo started >&2; sleep 600; while true; do sleep 0.1; done";
    const COUNTER: &str = "import signal, sys
signal.signal(signal.SIGTERM, lambda *_: print('term', file=sys.stderr, flush=True))
print('started', file=sys.stderr, flush=True)
while True: signal.pause()";

    let (server, ..) = start().await?;
    let mut leaders = Vec::new();
    for (name, program) in [("a", format!("sh -c \"{SCRIPT}\"")), ("b", format!("python3 -c \"{COUNTER}\""))] {
        let register = REGISTER.replace("web", &format!("web-{name}"));
        let leader =
            Running::shell(&server, &format!("exec $CTL lock {name} --kill-after=6s -- {register} -- {program}"))?;
        leader.wait_for_log("started").await?;
        leader.signal(Signal::TERM)?;
        leaders.push(leader);
    }
    for mut leader in leaders {
        assert_eq!(leader.exit_code()?, Some(137));
        let log = leader.log()?;
        assert_eq!(log.lines().filter(|line| *line == "term").count(), 1, "{log}");
    }
    Ok(())
}

#[tokio::test]
async fn a_short_limit_of_the_lock_ends_the_drain_in_time_for_term() -> Result<()> {
    const PROGRAM: &str = "python3 -c \"import signal, sys
signal.signal(signal.SIGTERM, lambda *_: print('term', file=sys.stderr, flush=True))
print('started', file=sys.stderr, flush=True)
while True: signal.pause()\"";

    let (server, ..) = start().await?;
    let line = format!("exec $CTL lock l --kill-after=4s -- {REGISTER} --drain=1h -- {PROGRAM}");
    let mut leader = Running::shell(&server, &line)?;
    leader.wait_for_log("Registered").await?;
    leader.wait_for_log("started").await?;
    leader.signal(Signal::TERM)?;

    assert_eq!(leader.exit_code()?, Some(137));
    let log = leader.log()?;
    assert_eq!(log.lines().filter(|line| *line == "term").count(), 1, "{log}");
    ensure!(log.contains("\"python3\" did not stop"), "{log}");
    Ok(())
}

#[tokio::test]
async fn the_lock_leaves_a_nested_program_its_own_time_to_stop() -> Result<()> {
    const PROGRAM: &str = "sh -c 'trap \"sleep 13; exit 7\" TERM; echo started >&2; while true; do sleep 0.1; done'";

    let (server, ..) = start().await?;
    let mut leader = Running::shell(&server, &format!("exec $CTL lock l -- {REGISTER} --kill-after=1h -- {PROGRAM}"))?;
    leader.wait_for_log("started").await?;
    leader.signal(Signal::TERM)?;
    assert_eq!(leader.exit_code()?, Some(7));

    let line = format!("exec $CTL lock l -- {REGISTER} --check=/health --stop-after=2m -- true");
    Running::shell(&server, &line)?.wait_for_log("--stop-after has no effect").await
}

#[tokio::test]
async fn only_a_leader_that_is_alone_and_nested_directly_skips_its_drain() -> Result<()> {
    const PROGRAM: &str = "sh -c 'echo started $CONCLAVE_UNDER_LOCK. >&2; exec sleep 600'";

    let (server, client, _) = start().await?;
    let is_drained = async |command: &str| -> Result<bool> {
        let mut leader = Running::shell(&server, &format!("exec $CTL lock l -- {command} -- {PROGRAM}"))?;
        leader.wait_for_log("Registered").await?;
        leader.wait_for_log("started .").await?;
        leader.signal(Signal::TERM)?;
        assert_eq!(leader.exit_code()?, None, "the program ends by SIGTERM");
        Ok(!leader.log()?.contains("without a drain"))
    };
    assert!(!is_drained(REGISTER).await?);
    assert!(is_drained(&format!("{REGISTER} --drain=100ms")).await?);
    assert!(is_drained(&format!("env {REGISTER}")).await?);

    let _other = Registration::begin(&client, "web", Record::new("127.0.0.1:2")).await?;
    assert!(is_drained(REGISTER).await?);
    Ok(())
}

#[tokio::test]
async fn an_instance_is_ready_while_it_is_listed() -> Result<()> {
    let (server, client, _) = start().await?;
    let (systemd, probe) = (Systemd::new()?, free_ports()?.0);
    let line = format!(
        "{} exec {REGISTER} --ready-url=http://{probe} '--check=exec:test -e health' --interval=100ms -- \
         sh -c 'echo started $NOTIFY_SOCKET. >&2; exec sleep 600'",
        systemd.variable()
    );
    let service = Running::shell(&server, &line)?;
    service.wait_for_log("started .").await?;
    await_probe(probe, 503).await?;
    assert!(systemd.receive().is_err());

    service.set_healthy(true)?;
    systemd.await_ready().await?;
    await_probe(probe, 200).await?;
    wait_for_keys(&client, "web/", 1).await?;

    service.set_healthy(false)?;
    await_probe(probe, 503).await
}

#[tokio::test]
async fn under_a_lock_a_standby_is_ready_and_the_instance_reports_nothing() -> Result<()> {
    let (server, ..) = start().await?;
    let systemd = Systemd::new()?;
    let line = format!("{} exec $CTL lock l -- {REGISTER} -- sleep 600", systemd.variable());
    let mut leader = Running::shell(&server, &line)?;
    leader.wait_for_log("Registered").await?;
    systemd.await_ready().await?;
    let _standby = Running::shell(&server, &line)?;
    systemd.await_ready().await?;
    ensure!(systemd.receive().is_err(), "the nested command has reported too");

    let line = format!("exec $CTL lock l -- {REGISTER} --ready-url=http://127.0.0.1:1 -- true");
    Running::shell(&server, &line)?.wait_for_log("--ready-url belongs to `lock`").await?;
    leader.signal(Signal::TERM)?;
    leader.exit_code().map(drop)
}

#[tokio::test]
async fn a_thread_dump_can_leave_the_leader_in_place() -> Result<()> {
    const PROGRAM: &str = "sh -c 'trap \"echo dump >&2\" QUIT; echo started >&2; while true; do sleep 0.1; done'";

    let (server, client, _) = start().await?;
    for (name, outer, inner) in [("a", "--pass-quit", ""), ("b", "", "--pass-quit")] {
        let register = REGISTER.replace("web", &format!("web-{name}"));
        let line = format!("exec $CTL lock {name} {outer} --kill-after=1ms -- {register} {inner} -- {PROGRAM}");
        let leader = Running::shell(&server, &line)?;
        leader.wait_for_log("Registered").await?;
        leader.wait_for_log("started").await?;
        leader.signal(Signal::QUIT)?;
        leader.wait_for_log("dump").await?;
        assert_eq!(client.list(&Keys::prefix(format!("web-{name}/"))).await?.kvs.len(), 1);
        ensure!(!leader.log()?.contains("was killed"));
    }
    Ok(())
}
