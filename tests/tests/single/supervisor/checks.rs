//! Health checks of supervised programs, and registrations that outlive a break in their connection.

use std::{fs, net::SocketAddr, sync::atomic::Ordering::SeqCst, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, Keys};
use conclave_tests::{
    client::wait_for_keys,
    cluster::{Cluster, eventually},
    delay::delay,
    etcdctl::Bare,
    process::{Kind, free_ports},
    proxy::Proxy,
};
use rustix::process::{Pid, Signal, kill_process};

use super::{Running, exists, start};

pub(super) const QUICKLY: &str = "--interval=100ms";

/// A program that serves its directory. Its check passes while the file `health` exists.
pub(super) struct WebServer {
    pub(super) address: SocketAddr,
}

impl WebServer {
    pub(super) fn new() -> Result<Self> {
        Ok(Self { address: free_ports()?.0 })
    }

    pub(super) fn script(&self) -> String {
        format!("echo $$ > pid; exec python3 -m http.server --bind {} {}", self.address.ip(), self.address.port())
    }

    pub(super) fn check(&self) -> String {
        format!("--check=http://{}/health", self.address)
    }
}

impl Running {
    pub(super) fn set_healthy(&self, is_healthy: bool) -> Result<()> {
        let file = self.dir.path().join("health");
        Ok(if is_healthy { fs::write(file, "") } else { fs::remove_file(file) }?)
    }

    /// Waits until the program has written its process ID.
    pub(super) async fn program(&self) -> Result<Pid> {
        eventually("the program", async || {
            Pid::from_raw(fs::read_to_string(self.dir.path().join("pid"))?.trim().parse()?).context("a process ID")
        })
        .await
    }
}

/// Returns the revision at which the only record of `web` was created.
async fn record_revision(client: &Client) -> Result<i64> {
    Ok(client.list(&Keys::prefix("web/")).await?.kvs.first().context("no record")?.create_revision)
}

#[tokio::test]
async fn a_program_is_registered_only_while_its_check_passes() -> Result<()> {
    let (server, client, ctl) = start().await?;
    let web = WebServer::new()?;
    let address = web.address.to_string();
    let args = ["service", "register", "web", &address, &web.check(), QUICKLY, "--failures-before-critical=2"];
    let mut service = Running::start(&server, &args, &web.script())?;
    service.wait_for_log("Waiting for the program to pass its health check: HTTP 404").await?;
    ensure!(client.list(&Keys::prefix("web/")).await?.kvs.is_empty(), "a program that only listens is registered");

    service.set_healthy(true)?;
    wait_for_keys(&client, "web/", 1).await?;
    let errors = ctl.run(&["service", "deregister", "web", &address], "")?.errors.concat();
    ensure!(errors.contains("is a plain record"), "{errors}");

    service.set_healthy(false)?;
    wait_for_keys(&client, "web/", 0).await?;
    service.set_healthy(true)?;
    wait_for_keys(&client, "web/", 1).await?;

    let program = service.program().await?;
    kill_process(program, Signal::STOP)?;
    service.wait_for_log("the health check failed: no response within 2000 ms").await?;
    wait_for_keys(&client, "web/", 0).await?;
    kill_process(program, Signal::CONT)?;
    wait_for_keys(&client, "web/", 1).await?;

    kill_process(program, Signal::KILL)?;
    assert_eq!(service.exit_code()?, Some(137));
    ensure!(client.list(&Keys::prefix("web/")).await?.kvs.is_empty());
    Ok(())
}

#[tokio::test]
async fn a_refusal_after_a_recovery_does_not_stop_the_program() -> Result<()> {
    let (server, client, _) = start().await?;
    let web = WebServer::new()?;
    let address = web.address.to_string();
    let service =
        Running::start(&server, &["service", "register", "web", &address, &web.check(), QUICKLY], &web.script())?;
    service.set_healthy(true)?;
    service.wait_for_log("Registered").await?;
    service.set_healthy(false)?;
    wait_for_keys(&client, "web/", 0).await?;

    let admin = client.admin();
    admin.add_user("root", Some("secret")).await?;
    admin.grant_role("root", "root").await?;
    admin.enable_auth().await?;
    service.set_healthy(true)?;
    service.wait_for_log("cannot register the instance").await?;

    let ctl = Bare::conclavectl(server.client)?;
    ctl.succeed(["--user=root:secret", "auth", "disable"], "")?;
    wait_for_keys(&client, "web/", 1).await.map(drop)
}

#[tokio::test]
async fn a_program_that_fails_during_an_outage_is_withdrawn_afterwards() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    let web = WebServer::new()?;
    let address = web.address.to_string();
    let args = ["service", "register", "web", &address, &web.check(), QUICKLY, "--session-ttl=10m"];
    let service = Running::start(cluster.server(0)?, &args, &web.script())?;
    service.set_healthy(true)?;
    service.wait_for_log("Registered").await?;

    cluster.stop(0).await?;
    service.set_healthy(false)?;
    service.wait_for_log("the instance is withdrawn").await?;
    delay(Duration::from_secs(15), "the first attempt to delete the record ends in this time").await;
    cluster.start_member(0).await?;

    let client = conclave_client::Options::new([cluster.server(0)?.url()]).connect().await?;
    wait_for_keys(&client, "web/", 0).await
}

#[tokio::test]
async fn a_hung_leader_is_replaced_only_after_it_has_ended() -> Result<()> {
    let (server, client, _) = start().await?;
    let web = WebServer::new()?;
    let mut leader = Running::start(&server, &["lock", "job", &web.check(), QUICKLY], &web.script())?;
    let program = leader.program().await?;
    // Far more than three probes have failed by then, but they do not count before the first pass.
    leader.wait_for_log("Waiting for the program to pass").await?;
    leader.set_healthy(true)?;
    leader.wait_for_log("\" 200 ").await?;

    let predecessor_has_ended = format!("! test -e /proc/{}", program.as_raw_nonzero());
    let mut standby = Running::start(&server, &["lock", "job", &web.check()], &predecessor_has_ended)?;
    wait_for_keys(&client, "job/", 2).await?;
    ensure!(exists(program));

    kill_process(program, Signal::STOP)?;
    assert_eq!(standby.exit_code()?, Some(0), "the programs overlapped");
    assert_eq!(leader.exit_code()?, Some(75));
    leader.wait_for_log("was stopped, because its health check failed").await
}

#[tokio::test]
async fn a_leader_is_stopped_at_the_third_failure_in_a_row() -> Result<()> {
    let (server, ..) = start().await?;
    let address = free_ports()?.0;
    let program = format!(
        "import http.server, signal, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
statuses = [200, 500, 500, 200, 500, 500, 429, 500, 500, 503]
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(statuses.pop(0))
        self.end_headers()
http.server.HTTPServer(('{}', {}), Handler).serve_forever()",
        address.ip(),
        address.port()
    );
    let check = format!("--check=http://{address}/");
    let args = ["lock", "job", &check, QUICKLY, "--check-timeout=30s", "--", "python3", "-c", &program];
    let mut leader = Running::spawn(&server, &args, "")?;
    assert_eq!(leader.exit_code()?, Some(75));
    leader.wait_for_log("the health check failed: HTTP 503").await
}

#[tokio::test]
async fn a_leader_that_never_starts_is_killed_however_long_its_stop_may_take() -> Result<()> {
    let (server, ..) = start().await?;
    let check = format!("--check=tcp://{}", free_ports()?.0);
    let start_leader = |name, limit| {
        let args = ["lock", name, &check, QUICKLY, "--start-period=1s", limit, "--", "sh", "-c"];
        Running::spawn(&server, &[&args[..], &["trap '' TERM; exec sleep 600"]].concat(), "")
    };
    for mut leader in [start_leader("unlimited", "--kill-after=0")?, start_leader("long", "--kill-after=1h")?] {
        assert_eq!(leader.exit_code()?, Some(75));
    }
    Ok(())
}

#[tokio::test]
async fn a_leader_that_is_shutting_down_may_fail_its_check() -> Result<()> {
    let (server, ..) = start().await?;
    let web = WebServer::new()?;
    let script = format!("trap 'kill $!; sleep 2; exit 0' TERM; touch health; ({}) & wait", web.script());
    let args = ["lock", "job", &web.check(), QUICKLY, "--", "sh", "-c", &script];
    let mut leader = Running::spawn(&server, &args, "")?;
    leader.wait_for_log("\" 200 ").await?;

    leader.signal(Signal::TERM)?;
    assert_eq!(leader.exit_code()?, Some(0));
    Ok(())
}

#[tokio::test]
async fn a_wrong_check_is_refused_before_the_program_starts() -> Result<()> {
    let (server, ..) = start().await?;
    for (line, cause) in [
        ("lock job --check=tcp://127.0.0.1:1", "--check needs a program"),
        ("lock job --check=tcp://127.0.0.1 -- touch ran", "is not of the form HOST:PORT"),
        ("lock job --check=tcp://127.0.0.1:1 --interval=1ms -- touch ran", "interval"),
        ("lock job --interval=1s -- touch ran", "--check"),
        ("lock job --start-period=1s -- touch ran", "--check"),
        ("lock job --check=/health -- touch ran", "give a URL"),
        ("lock job --check=exec: -- touch ran", "a command must follow"),
        ("lock job --check=http://127.0.0.1:1 --check-tls-name=web.test -- touch ran", "over HTTPS"),
        ("service register web :8080 -- touch ran", "CONCLAVECTL_ADVERTISE_HOST"),
        ("service register web unix:///run/web --check=/health -- touch ran", "can be a path only"),
        ("service register web 127.0.0.1:1 --check=exec:true", "need a program"),
        ("service register web 127.0.0.1:1 --detach --ready-url=http://127.0.0.1:1", "ends with this command"),
        ("service register web 127.0.0.1:1 --check=http:// -- touch ran", "not a URL"),
        ("service register web 127.0.0.1:1 --check=tcp://127.0.0.1:1 --ttl=5s -- touch ran", "--session-ttl"),
        ("service register web 127.0.0.1:1 --check=tcp://127.0.0.1:1 --remove-after=5s -- touch ran", "--interval"),
        ("service register web 127.0.0.1:1 --session-ttl=0 -- touch ran", "from 1s to 24h"),
        ("service register web 127.0.0.1:1 --session-ttl=1m --detach", "ends with this command"),
    ] {
        let mut command = Running::spawn(&server, &line.split(' ').collect::<Vec<_>>(), "")?;
        ensure!(command.exit_code()? != Some(0), "{line}");
        let errors = fs::read_to_string(command.dir.path().join("log"))?;
        ensure!(errors.contains(cause), "{line}: {errors}");
        ensure!(!command.dir.path().join("ran").exists(), "{line}");
    }
    Ok(())
}

#[tokio::test]
async fn an_instance_outlives_the_restart_of_a_balancer() -> Result<()> {
    let (server, client, _) = start().await?;
    let proxy = Proxy::start(1)?;
    proxy.set_target(server.client);
    let endpoints = format!("--endpoints={}", proxy.address);
    let args = [&endpoints, "service", "register", "web", "127.0.0.1:1", "--no-wait"];
    let service = Running::start(&server, &args, "sleep 600")?;
    service.wait_for_log("Registered").await?;
    let created = record_revision(&client).await?;

    proxy.faults.cut_one_in.store(1, SeqCst);
    delay(Duration::from_secs(2), "the balancer closes every connection for this long").await;
    proxy.faults.heal();
    delay(Duration::from_secs(5), "a session that has not resumed would expire").await;
    ensure!(proxy.faults.cuts.load(SeqCst) > 0);
    assert_eq!(record_revision(&client).await?, created);
    Ok(())
}

#[tokio::test]
async fn an_instance_outlives_a_silent_connection_for_its_session_ttl() -> Result<()> {
    let (server, client, _) = start().await?;
    let proxy = Proxy::start(1)?;
    proxy.set_target(server.client);
    let endpoints = format!("--endpoints={}", proxy.address);
    let usual =
        Running::start(&server, &[&endpoints, "service", "register", "db", "127.0.0.1:1", "--no-wait"], "sleep 600")?;
    let args = [&endpoints, "service", "register", "web", "127.0.0.1:1", "--no-wait", "--session-ttl=1m"];
    let patient = Running::start(&server, &args, "sleep 600")?;
    usual.wait_for_log("Registered").await?;
    patient.wait_for_log("Registered").await?;
    let created = record_revision(&client).await?;

    proxy.faults.black_hole.store(true, SeqCst);
    wait_for_keys(&client, "db/", 0).await?;
    delay(Duration::from_secs(15), "the member and the client give up on a silent connection in this time").await;
    assert_eq!(record_revision(&client).await?, created);
    Ok(())
}

#[tokio::test]
async fn a_command_checks_a_program_without_a_port() -> Result<()> {
    let (server, ..) = start().await?;
    let fails = "--check=exec:test -e passed && exit 3; touch passed";
    let mut leader = Running::start(&server, &["lock", "fails", fails, QUICKLY, "--check-timeout=30s"], "sleep 600")?;
    assert_eq!(leader.exit_code()?, Some(75));
    leader.wait_for_log("the command failed: exit status 3").await?;

    let hangs = "--check=exec:sleep 600 & echo $! > pid; wait";
    let args = ["service", "register", "web", "127.0.0.1:1", "--no-wait", hangs, "--check-timeout=1s"];
    let service = Running::start(&server, &args, "sleep 600")?;
    let first = service.program().await?;
    service.wait_for_log("the command did not end within 1000 ms").await?;
    eventually("the end of the check's processes", async || (!exists(first)).then_some(()).context("running")).await
}

#[tokio::test]
async fn an_https_program_is_checked_at_its_own_address() -> Result<()> {
    // One page redirects within the server, and another to a host that refuses connections.
    const PROGRAM: &str = "import http.server, ssl, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.path == '/health' else 302)
        self.send_header('Location', '/health' if self.path == '/' else 'http://127.0.0.2:1/login')
        self.end_headers()
server = http.server.HTTPServer((sys.argv[1], int(sys.argv[2])), Handler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[3])
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()";

    let (server, ..) = start().await?;
    let identity = rcgen::generate_simple_self_signed(["web.test".to_owned()])?;
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, identity.cert.pem() + &identity.signing_key.serialize_pem())?;
    let pem = file.path().display();

    for (flags, expected) in [
        ("--check=/", "Registered"),
        ("--check=/ --check-tls-name=web.test", "Registered"),
        ("--check=/ --check-tls-name=other.test", "TLS certificate is untrusted"),
        ("--check=/elsewhere", "check http://127.0.0.2:1/login instead"),
    ] {
        let (host, port) = free_ports().map(|(address, _)| (address.ip(), address.port()))?;
        let line = format!(
            "SSL_CERT_FILE={pem} exec $CTL service register web https://{host}:{port} {flags} -- \
             python3 -c \"{PROGRAM}\" {host} {port} {pem}"
        );
        Running::shell(&server, &line)?.wait_for_log(expected).await?;
    }
    Ok(())
}
