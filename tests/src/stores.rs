//! Backup targets for tests: versitygw (S3) and Azurite (Azure), which both check signatures, a local directory, and a
//! custom server for Google's XML API, which no emulator supports (`tests/stores`).

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};

use crate::process::{CommandOutput, Process, conclavectl, free_ports, run_within, skip, stdout_of, stores};

/// Azurite's built-in account and its publicly documented key.
const ACCOUNT: &str = "devstoreaccount1";
const ACCOUNT_KEY: &str = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw==";
/// Node needs seconds on a loaded machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Detects a hung backup command. An unoptimized conclavectl needs several CPU seconds for a large backup.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// Which kind of store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cloud {
    Directory,
    S3,
    Gcs,
    Azure,
}

/// A running store with one bucket, `bucket`.
#[derive(Debug)]
pub struct Store {
    pub cloud: Cloud,
    address: SocketAddr,
    process: Option<Process>,
    dir: tempfile::TempDir,
}

impl Store {
    /// Starts a store. Reports a skip and returns `None` if a dependency is missing.
    ///
    /// # Errors
    /// Fails if the store does not start.
    pub fn start(cloud: Cloud) -> Result<Option<Self>> {
        if cloud == Cloud::Azure && Command::new("npm").arg("--version").output().is_err() {
            skip("no npm: backups to Azure are not tested");
            return Ok(None);
        }
        let dir = tempfile::Builder::new().prefix("conclave-store-").tempdir()?;
        let mut store = Self { cloud, address: free_ports()?.0, process: None, dir };
        if cloud != Cloud::Directory {
            fs::create_dir_all(store.objects().join("bucket"))?;
        }
        store.spawn()?;
        if cloud == Cloud::Azure {
            let endpoint = format!("http://{}/{ACCOUNT}", store.address);
            let mut command = Command::new("node");
            command.arg(stores()?.join("container.mjs")).args([&endpoint, ACCOUNT_KEY, "bucket"]);
            stdout_of(command)?;
        }
        Ok(Some(store))
    }

    /// Starts or restarts the process at the same address.
    ///
    /// # Errors
    /// Fails if it does not start.
    pub fn spawn(&mut self) -> Result<()> {
        let address = self.address.to_string();
        let mut command = match self.cloud {
            Cloud::Directory => return Ok(()),
            Cloud::S3 => {
                let mut command = Command::new(stores()?.join("versitygw"));
                command.args(["--port", &address, "--access", "tester", "--secret", "testersecret", "--quiet"]);
                command.arg("posix").arg(self.objects());
                command
            }
            Cloud::Gcs => {
                let mut command = Command::new(stores()?.join("gcs"));
                command.args(["-listen", &address, "-token", "sesame", "-bucket", "bucket"]);
                command
            }
            Cloud::Azure => {
                let mut command = Command::new(stores()?.join("node_modules/.bin/azurite-blob"));
                let (host, port) = (self.address.ip().to_string(), self.address.port().to_string());
                command.args(["--blobHost", &host, "--blobPort", &port, "--silent", "--disableTelemetry"]);
                command.arg("--skipApiVersionCheck").arg("--location").arg(self.objects());
                command
            }
        };
        let log = fs::OpenOptions::new().create(true).append(true).open(self.dir.path().join("log"))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let process = Process::spawn(&mut command)?;
        let started = Instant::now();
        while TcpStream::connect(self.address).is_err() {
            if let Some(ended) = process.try_wait()? {
                bail!("{:?} ended ({ended})\n{}", self.cloud, self.log());
            }
            ensure!(started.elapsed() < START_TIMEOUT, "{:?} did not start\n{}", self.cloud, self.log());
            std::thread::yield_now();
        }
        self.process = Some(process);
        Ok(())
    }

    /// Kills the process.
    ///
    /// # Errors
    /// Fails if it cannot be reaped.
    pub fn kill(&mut self) -> Result<()> {
        self.process.take().map_or(Ok(()), |mut process| process.kill())
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// The address that it listens on.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the directory of on-disk objects.
    #[must_use]
    pub fn objects(&self) -> PathBuf {
        self.dir.path().join("objects")
    }

    /// Returns the bytes stored on disk.
    ///
    /// # Errors
    /// Never fails: unreadable entries count as 0.
    pub fn disk_bytes(&self) -> Result<u64> {
        fn walk(dir: &Path) -> u64 {
            let entries = fs::read_dir(dir).into_iter().flatten().flatten();
            // Ignore files deleted during the scan.
            let size =
                |path: PathBuf| if path.is_dir() { walk(&path) } else { path.metadata().map_or(0, |meta| meta.len()) };
            entries.map(|entry| size(entry.path())).sum()
        }
        Ok(walk(&self.objects()))
    }

    /// Returns the URL of a backup location in this store.
    #[must_use]
    pub fn url(&self, bucket: &str, prefix: &str) -> String {
        match self.cloud {
            Cloud::Directory => format!("file://{}", self.objects().join(bucket).join(prefix).display()),
            Cloud::S3 => format!("s3://{bucket}/{prefix}"),
            Cloud::Gcs => format!("gs://{bucket}/{prefix}"),
            Cloud::Azure => format!("az://{bucket}/{prefix}"),
        }
    }

    /// Returns a `conclavectl backup` command with this store's endpoint and credentials.
    ///
    /// # Errors
    /// Fails if conclavectl cannot be built.
    pub fn command(&self, args: &[&str]) -> Result<Command> {
        let mut command = Command::new(conclavectl()?);
        for (name, _) in std::env::vars().filter(|(name, _)| {
            ["AWS_", "GOOGLE_", "AZURE_", "CONCLAVECTL_", "ETCDCTL_"].iter().any(|prefix| name.starts_with(prefix))
        }) {
            command.env_remove(name);
        }
        command.arg("backup").args(args);
        // Do not use an HTTP proxy for loopback.
        command.env("NO_PROXY", "127.0.0.1");
        match self.cloud {
            Cloud::Directory => {}
            Cloud::S3 => {
                command.arg(format!("--store-endpoint=http://{}", self.address));
                command.envs([("AWS_ACCESS_KEY_ID", "tester"), ("AWS_SECRET_ACCESS_KEY", "testersecret")]);
            }
            Cloud::Gcs => {
                command.arg(format!("--store-endpoint=http://{}", self.address));
                command.env("GOOGLE_BEARER_TOKEN", "sesame");
            }
            Cloud::Azure => {
                command.arg(format!("--store-endpoint=http://{}/{ACCOUNT}", self.address));
                command.envs([("AZURE_STORAGE_ACCOUNT_NAME", ACCOUNT), ("AZURE_STORAGE_ACCOUNT_KEY", ACCOUNT_KEY)]);
            }
        }
        Ok(command)
    }

    /// Returns an environment variable that gives [`Store::command`] invalid credentials.
    #[must_use]
    pub fn wrong_credentials(&self) -> Option<(&'static str, &'static str)> {
        match self.cloud {
            Cloud::Directory => None,
            Cloud::S3 => Some(("AWS_SECRET_ACCESS_KEY", "wrong")),
            Cloud::Gcs => Some(("GOOGLE_BEARER_TOKEN", "wrong")),
            Cloud::Azure => Some(("AZURE_STORAGE_ACCOUNT_KEY", "d3Jvbmc=")),
        }
    }

    /// Runs [`Store::command`] to its end.
    ///
    /// # Errors
    /// If it does not end in time.
    pub fn run(&self, args: &[&str]) -> Result<CommandOutput> {
        run_within(self.command(args)?, COMMAND_TIMEOUT)
    }
}
