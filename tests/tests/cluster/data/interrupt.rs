//! Kills a backup command at a chosen request to its object store.

use std::{
    cell::Cell,
    net::SocketAddr,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Result, ensure};
use conclave_tests::{client::in_time, process::Process};
use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

/// Lets `allowed` uploads and deletions through to `store`, and kills the command at the next one, if there is one.
pub(super) async fn kill_before_write(mut command: Command, store: SocketAddr, allowed: u32) -> Result<()> {
    let (listener, allowed) = (TcpListener::bind("127.0.0.1:0").await?, Cell::new(allowed));
    command.arg(format!("--store-endpoint=http://{}", listener.local_addr()?));
    let process = Process::spawn(command.stdout(Stdio::null()))?;
    let (mut connections, mut polls) = (FuturesUnordered::new(), tokio::time::interval(Duration::from_millis(20)));
    let proxy = async {
        loop {
            tokio::select! {
                accepted = listener.accept() => connections.push(forward(accepted?.0, store, &allowed)),
                Some(Ok(true)) = connections.next() => return Ok(()),
                _ = polls.tick() => if let Some(status) = process.try_wait()? {
                    ensure!(status.success(), "{command:?}: {status}");
                    return Ok(());
                },
            }
        }
    };
    in_time("the interrupted command", proxy).await?
}

/// Returns true if it has withheld a write.
async fn forward(mut client: TcpStream, store: SocketAddr, allowed: &Cell<u32>) -> Result<bool> {
    let mut server = TcpStream::connect(store).await?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) = (client.split(), server.split());
    let requests = async {
        let mut buffer = vec![0; 1 << 16];
        while let length @ 1.. = from_client.read(&mut buffer).await? {
            // Requests are not pipelined, so each starts a new read.
            if ["PUT /", "POST /", "DELETE /"].iter().any(|method| buffer[..length].starts_with(method.as_bytes())) {
                let Some(remaining) = allowed.get().checked_sub(1) else { return Ok(true) };
                allowed.set(remaining);
            }
            to_server.write_all(&buffer[..length]).await?;
        }
        Ok(false)
    };
    tokio::select! {
        withheld = requests => withheld,
        _ = tokio::io::copy(&mut from_server, &mut to_client) => Ok(false),
    }
}
