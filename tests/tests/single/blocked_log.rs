//! The program that reads a log stops reading, as a stuck collector does.

use std::{
    fs::{self, File},
    io::{ErrorKind, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    os::unix::fs::OpenOptionsExt,
    path::PathBuf,
    process::Command,
};

use anyhow::{Result, ensure};
use conclave_tests::{
    client::TIMEOUT,
    cluster::eventually,
    http1::post,
    process::{Kind, Options, Process, Server, basic_flags, conclavectl, ctl, free_ports},
};
use rustix::{
    fs::{CWD, Mode, OFlags, mkfifoat},
    process::Signal,
};
use serde_json::{Value, json};
use tempfile::TempDir;

/// A named pipe that is full until the test reads it.
struct FullPipe {
    dir: TempDir,
    collector: File,
}

impl FullPipe {
    fn new() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("pipe");
        mkfifoat(CWD, &path, Mode::RWXU)?;
        let nonblocking = OFlags::NONBLOCK.bits().cast_signed();
        let mut collector = File::options().read(true).write(true).custom_flags(nonblocking).open(path)?;
        while collector.write(b"\n").is_ok() {}
        Ok(Self { dir, collector })
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("pipe")
    }

    /// Starts `conclave` with this pipe as both of its outputs.
    fn spawn(&self, arguments: &[String]) -> Result<Process> {
        self.spawn_command(Command::new(Kind::Conclave.program()?).args(arguments))
    }

    fn spawn_command(&self, command: &mut Command) -> Result<Process> {
        let pipe = File::options().write(true).open(self.path())?;
        Process::spawn(command.stdout(pipe.try_clone()?).stderr(pipe))
    }

    fn spawn_member(&self, (client, peer): (SocketAddr, SocketAddr), flags: &[&str]) -> Result<Process> {
        let mut arguments = basic_flags(&self.dir.path().join("data"), client, peer);
        arguments.extend(["--bootstrap-delay=0s"].iter().chain(flags).map(ToString::to_string));
        self.spawn(&arguments)
    }

    /// Reads until `process` has exited.
    async fn read_to_exit(&self, process: &Process) -> Result<String> {
        let copy = self.dir.path().join("copy");
        eventually("the exit", async || {
            let has_exited = process.try_wait()?.is_some();
            let mut bytes = Vec::new();
            let end = (&self.collector).read_to_end(&mut bytes);
            File::options().create(true).append(true).open(&copy)?.write_all(&bytes)?;
            ensure!(has_exited && end.is_err_and(|error| error.kind() == ErrorKind::WouldBlock));
            Ok(())
        })
        .await?;
        Ok(fs::read_to_string(copy)?.trim().to_owned())
    }
}

fn call(member: SocketAddr, path: &str, request: &Value) -> Result<Value> {
    let response = post(member, &format!("/v3/{path}"), &[], &request.to_string())?;
    ensure!(response.status == 200, "{path}: {}", response.status_line);
    response.value()
}

/// A compaction makes the apply thread log. It must then still revoke a lease.
async fn compact_and_expire(member: SocketAddr) -> Result<()> {
    let key = json!({ "key": "aw==" });
    let written = eventually("the first write", async || call(member, "kv/put", &key)).await?;
    call(member, "kv/compaction", &json!({ "revision": written["header"]["revision"], "physical": true }))?;

    let lease = call(member, "lease/grant", &json!({ "TTL": 3 }))?;
    call(member, "kv/put", &json!({ "key": key["key"], "lease": lease["ID"] }))?;
    eventually("the lease's expiry", async || {
        ensure!(call(member, "kv/range", &key)?["kvs"].is_null());
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_member_serves_and_stops_while_its_outputs_are_blocked() -> Result<()> {
    let pipe = FullPipe::new()?;
    let file = pipe.dir.path().join("log");
    let outputs = format!("--log-outputs=stderr,stdout,{},{}", pipe.path().display(), file.display());
    let ports = free_ports()?;
    let mut member = pipe.spawn_member(ports, &[&outputs, "--audit-log=stdout", "--log-level=debug"])?;

    compact_and_expire(ports.0).await?;
    member.signal(Signal::TERM)?;
    ensure!(member.wait_within(3 * TIMEOUT)?.success());
    let log = fs::read_to_string(file)?;
    ensure!(log.contains(r#""msg":"stopped""#), "the output that was not blocked lacks the end: {log}");
    Ok(())
}

#[tokio::test]
async fn a_reader_that_resumes_during_the_shutdown_gets_every_line() -> Result<()> {
    let pipe = FullPipe::new()?;
    let ports = free_ports()?;
    let member = pipe.spawn_member(ports, &["--audit-log=stdout"])?;
    compact_and_expire(ports.0).await?;

    member.signal(Signal::TERM)?;
    eventually("the closed port", async || {
        ensure!(TcpStream::connect(ports.0).is_err());
        Ok(())
    })
    .await?;
    let log = pipe.read_to_exit(&member).await?;
    for expected in ["ready to serve client requests", "LeaseGrant", r#""msg":"stopped""#] {
        ensure!(log.contains(expected), "{expected} is missing from {log}");
    }
    Ok(())
}

#[tokio::test]
async fn a_failure_ends_the_member_whether_or_not_its_report_is_read() -> Result<()> {
    let ports = free_ports()?;
    let _taken = TcpListener::bind(ports.0)?;

    let pipe = FullPipe::new()?;
    let termination_log = pipe.dir.path().join("termination-log");
    fs::write(&termination_log, "")?;
    let member = pipe.spawn_member(ports, &[&format!("--termination-log={}", termination_log.display())])?;
    ensure!(member.exit_status().await?.code() == Some(1));
    let report = fs::read_to_string(termination_log)?;
    ensure!(report.contains("listen-client-urls"), "{report}");

    let log = pipe.read_to_exit(&pipe.spawn_member(ports, &[])?).await?;
    ensure!(log.contains("fatal error") && log.ends_with(&report), "{log}");
    Ok(())
}

#[tokio::test]
async fn the_proxies_serve_and_stop_while_their_log_is_blocked() -> Result<()> {
    let member = Server::start(Kind::Conclave, &Options::default())?;
    for command in ["gateway", "grpc-proxy"] {
        let pipe = FullPipe::new()?;
        let (address, _) = free_ports()?;
        let line = format!("{command} start --listen-addr={address} --endpoints={}", member.client);
        let mut proxy = pipe.spawn(&Vec::from_iter(line.split(' ').map(str::to_owned)))?;

        eventually("a write", async || ctl(pipe.dir.path(), &format!("--endpoints={address} put k v"))).await?;
        ensure!(proxy.stop(3 * TIMEOUT)?.success(), "{command}");
    }
    Ok(())
}

#[tokio::test]
async fn scheduled_backups_continue_while_their_log_is_blocked() -> Result<()> {
    let member = Server::start(Kind::Conclave, &Options::default())?;
    let pipe = FullPipe::new()?;
    fs::create_dir(pipe.dir.path().join("backups"))?;
    let line = format!("--endpoints={} backup run --to=backups --every=1s --status-file=status", member.client);
    let mut command = Command::new(conclavectl()?);
    // An unknown ETCDCTL_ variable would cause a warning before the command starts.
    command.args(line.split(' ')).current_dir(pipe.dir.path()).env_clear();
    let _schedule = pipe.spawn_command(&mut command)?;

    // The second write can only be in a backup that follows the report of another.
    for revision in [2, 3] {
        ctl(pipe.dir.path(), &format!("--endpoints={} put k v", member.client))?;
        eventually("backup of the write", async || {
            let status = fs::read_to_string(pipe.dir.path().join("status"))?;
            ensure!(status.contains(&format!("_revision {revision}\n")), "{status}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}
