//! The program that runs under each command's lock. `tests/foreign/zookeeper/kazoo/leader.py` is ZooKeeper's.

use std::{
    fs::File,
    future::pending,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Result;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    signal::unix::{SignalKind, signal},
};

/// The address that the manual's unit checks.
pub(super) const HEALTH_ADDRESS: &str = "127.0.0.1:8000";
const STEP_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, clap::Args)]
pub(crate) struct Work {
    /// The file to which the time of each step is appended.
    steps: PathBuf,
    /// Answer health checks.
    #[arg(long)]
    serve: bool,
}

/// The program hangs once this file exists.
pub(super) fn hang_file(steps: &Path) -> PathBuf {
    steps.with_extension("hang")
}

impl Work {
    pub(crate) async fn run(&self) -> Result<()> {
        let listener = if self.serve { Some(TcpListener::bind(HEALTH_ADDRESS).await?) } else { None };
        tokio::select! {
            stepped = self.step_until_hung() => stepped?,
            served = serve(listener.as_ref()) => served?,
        }

        // Like a deadlocked server, it keeps its port open, and its handler for SIGTERM achieves nothing.
        let _handler = signal(SignalKind::terminate())?;
        pending().await
    }

    async fn step_until_hung(&self) -> Result<()> {
        let mut steps = File::options().create(true).append(true).open(&self.steps)?;
        let mut ticker = tokio::time::interval(STEP_INTERVAL);
        while !hang_file(&self.steps).exists() {
            std::io::Write::write_all(&mut steps, format!("{}\n", super::now()).as_bytes())?;
            ticker.tick().await;
        }
        Ok(())
    }
}

async fn serve(listener: Option<&TcpListener>) -> Result<()> {
    let Some(listener) = listener else { return pending().await };
    loop {
        let (mut stream, _) = listener.accept().await?;
        if stream.read(&mut [0; 1024]).await.is_ok() {
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n").await;
        }
    }
}
