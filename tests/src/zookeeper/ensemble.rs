//! Runs real ZooKeeper servers on loopback.

use std::{fmt::Write, fs, net::SocketAddr, path::PathBuf, process::Stdio, time::Duration};

use anyhow::{Context, Result, ensure};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, interval, timeout},
};

use crate::process::{Process, free_ports};

const SETTINGS: &str = "tickTime=2000\ninitLimit=30\nsyncLimit=10\nmaxClientCnxns=0\nclientPortListenBacklog=4096\n\
    clientPortAddress=127.0.0.1\nadmin.enableServer=false\n4lw.commands.whitelist=*\nextendedTypesEnabled=true\nmaxSessionTimeout=3600000\n";
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// A starting ZooKeeper can accept a connection and never respond to it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// One or more ZooKeeper servers. Dropping it kills them and removes their data.
pub struct Ensemble {
    /// The client address of each server.
    pub addresses: Vec<SocketAddr>,
    servers: Vec<Option<Process>>,
    jvm_flags: Vec<String>,
    dir: tempfile::TempDir,
}

impl Ensemble {
    /// Starts `size` servers and waits until they serve clients.
    ///
    /// # Errors
    /// Fails if ZooKeeper cannot be installed or does not start.
    pub async fn start(size: usize, jvm_flags: &[&str]) -> Result<Self> {
        let mut ensemble = Self {
            addresses: (0..size).map(|_| Ok(free_ports()?.0)).collect::<Result<_>>()?,
            servers: (0..size).map(|_| None).collect(),
            jvm_flags: jvm_flags.iter().map(ToString::to_string).collect(),
            dir: tempfile::Builder::new().prefix("zookeeper-").tempdir()?,
        };
        let mut settings = SETTINGS.to_owned();
        for id in (1..=size).filter(|_| size > 1) {
            let (quorum, election) = free_ports()?;
            writeln!(settings, "server.{id}={quorum}:{}", election.port())?;
        }
        for n in 0..size {
            let (dir, port) = (ensemble.data_dir(n), ensemble.addresses[n].port());
            fs::create_dir(&dir)?;
            fs::write(dir.join("myid"), (n + 1).to_string())?;
            fs::write(dir.join("zoo.cfg"), format!("{settings}dataDir={}\nclientPort={port}\n", dir.display()))?;
        }
        ensemble.start_all().await?;
        Ok(ensemble)
    }

    /// Starts all servers, none of which may be running, with their data.
    ///
    /// # Errors
    /// Fails if one does not start.
    pub async fn start_all(&mut self) -> Result<()> {
        (0..self.servers.len()).try_for_each(|n| self.spawn(n))?;
        for n in 0..self.servers.len() {
            self.wait_until_ready(n).await?;
        }
        Ok(())
    }

    /// The directory that contains a server's `version-2`.
    #[must_use]
    pub fn data_dir(&self, n: usize) -> PathBuf {
        self.dir.path().join(n.to_string())
    }

    /// The process IDs of the running servers.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        self.servers.iter().flatten().map(Process::id).collect()
    }

    /// Kills a server if it is running.
    pub fn kill(&mut self, n: usize) {
        self.servers[n] = None;
    }

    /// Kills a server and starts it with its data.
    ///
    /// # Errors
    /// Fails if it does not start.
    pub async fn restart(&mut self, n: usize) -> Result<()> {
        self.kill(n);
        self.spawn(n)?;
        self.wait_until_ready(n).await
    }

    fn spawn(&mut self, n: usize) -> Result<()> {
        let (mut java, dir) = (super::program("jars")?, self.data_dir(n));
        java.args(&self.jvm_flags).arg("org.apache.zookeeper.server.quorum.QuorumPeerMain").arg(dir.join("zoo.cfg"));
        java.stdin(Stdio::null()).stdout(Stdio::null()).stderr(fs::File::create(dir.join("stderr"))?);
        self.servers[n] = Some(Process::spawn(&mut java)?);
        Ok(())
    }

    async fn wait_until_ready(&mut self, n: usize) -> Result<()> {
        let (deadline, mut ticker) = (Instant::now() + START_TIMEOUT, interval(Duration::from_millis(50)));
        while !matches!(timeout(PROBE_TIMEOUT, is_serving(self.addresses[n])).await, Ok(Ok(true))) {
            let running = self.servers[n].as_ref().context("the server was killed")?.try_wait()?.is_none();
            let log = fs::read_to_string(self.data_dir(n).join("stderr"))?;
            ensure!(running && Instant::now() < deadline, "ZooKeeper did not start:\n{log}");
            ticker.tick().await;
        }
        Ok(())
    }
}

async fn is_serving(address: SocketAddr) -> Result<bool> {
    let (mut stream, mut response) = (TcpStream::connect(address).await?, String::new());
    stream.write_all(b"srvr").await?;
    stream.read_to_string(&mut response).await?;
    Ok(response.contains("Mode: "))
}
