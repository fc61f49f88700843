//! `conclave --dev`, and port 0 in a listen address.

use std::{
    fs::{self, File},
    net::{TcpStream, UdpSocket},
    path::Path,
    process::Command,
};

use anyhow::{Context, Result, ensure};
use conclave_client::{Record, Registration};
use conclave_tests::{
    client::TIMEOUT,
    cluster::eventually,
    consul::address_query,
    process::{Kind, Options, Process, Server, ctl, run_to_end},
};

struct DevMember {
    process: Process,
    url: String,
    notes: String,
}

fn dev_command(dir: &Path) -> Result<Command> {
    let mut command = Command::new(Kind::Conclave.program()?);
    command.args(["--dev", "--listen-client-urls=http://127.0.0.1:0"]).current_dir(dir).env("TMPDIR", dir);
    // The variables of a real member must have no effect.
    command.env("ETCD_DATA_DIR", "real").env("ETCD_WAL_DIR", "real-log").env("ETCD_CONFIG_FILE", "real.yaml");
    Ok(command)
}

impl DevMember {
    async fn start(dir: &Path) -> Result<Self> {
        let output = tempfile::tempdir()?;
        let stdout = output.path().join("stdout");
        let stderr = output.path().join("stderr");
        let mut command = dev_command(dir)?;
        command.arg("--listen-zookeeper-urls=zk://127.0.0.1:0");
        let process = Process::spawn(command.stdout(File::create(&stdout)?).stderr(File::create(&stderr)?))?;

        let mut member = Self { process, url: String::new(), notes: String::new() };
        member.url = eventually("the client URL", async || {
            let errors = fs::read_to_string(&stderr)?;
            Ok(fs::read_to_string(&stdout)?.strip_suffix('\n').context(errors)?.to_owned())
        })
        .await?;
        member.notes = fs::read_to_string(stderr)?;
        Ok(member)
    }

    fn note(&self, prefix: &str) -> Result<&str> {
        self.notes.lines().find_map(|line| line.strip_prefix(prefix)).with_context(|| self.notes.clone())
    }
}

#[tokio::test]
async fn dev_members_serve_side_by_side_at_the_addresses_that_they_print() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let members = [DevMember::start(dir.path()).await?, DevMember::start(dir.path()).await?];
    for member in &members {
        let client = conclave_client::Options::new([member.url.clone()]).connect().await?;
        ensure!(client.get("key").await?.is_none());
        client.put("key", "value").await?;
        ensure!(Path::new(member.note("Data: ")?).is_dir());
        TcpStream::connect(member.note("ZooKeeper: zk://")?)?;
        let status = ctl(dir.path(), &format!("--endpoints={} status", member.url))?;
        ensure!(status.contains("1 member, 1 responding") && status.contains(&member.url), "{status}");

        let _registration = Registration::begin(&client, "web", Record::new("127.0.0.7:80")).await?;
        let resolver = UdpSocket::bind("127.0.0.1:0")?;
        resolver.set_read_timeout(Some(TIMEOUT))?;
        resolver.connect(member.note("DNS: ")?)?;
        eventually("the instance in DNS", async || {
            let mut response = [0; 512];
            resolver.send(&address_query("web"))?;
            let length = resolver.recv(&mut response)?;
            ensure!(response[..length].windows(4).any(|bytes| bytes == [127, 0, 0, 7]));
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_dev_member_removes_its_data_and_that_of_a_killed_one() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let unrelated = dir.path().join("conclave-dev-notes");
    fs::create_dir(&unrelated)?;
    drop(DevMember::start(dir.path()).await?);
    assert_eq!(fs::read_dir(&dir)?.count(), 2);

    let mut member = DevMember::start(dir.path()).await?;
    ensure!(member.process.stop(TIMEOUT)?.success());
    assert_eq!((fs::read_dir(&dir)?.count(), unrelated.exists()), (1, true));
    Ok(())
}

#[test]
fn dev_refuses_real_data_and_other_machines() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for (flag, cause) in [
        ("--data-dir=real", "cannot be combined with --data-dir"),
        ("--wal-dir=real", "cannot be combined with --wal-dir"),
        ("--config-file=real.yaml", "cannot be combined with --config-file"),
        ("--resume", "cannot be combined with --resume"),
        ("--listen-dns=0.0.0.0:0", "only on loopback"),
        ("--listen-client-urls=", "must not be empty"),
    ] {
        let mut command = dev_command(dir.path())?;
        command.arg(flag);
        let output = run_to_end(command)?;
        ensure!(output.status.code() == Some(1) && output.stderr.contains(cause), "{flag}: {}", output.stderr);
    }
    assert_eq!(fs::read_dir(&dir)?.count(), 0);
    Ok(())
}

#[test]
fn a_real_member_logs_its_chosen_port_and_no_variable_makes_it_a_throwaway() -> Result<()> {
    let flags = vec!["--listen-metrics-urls=http://127.0.0.1:0".to_owned()];
    let env = vec![("CONCLAVE_DEV".to_owned(), "true".to_owned())];
    let server = Server::start(Kind::Conclave, &Options { flags, env, ..Options::default() })?;
    ensure!(fs::read_dir(&server.data_dir)?.count() > 0);

    let log = server.log();
    let line = log.lines().find(|line| line.contains("serving metrics")).with_context(|| log.clone())?;
    let entry: serde_json::Value = serde_json::from_str(line)?;
    TcpStream::connect(entry["address"].as_str().context("no address")?.trim_start_matches("http://"))?;
    Ok(())
}
