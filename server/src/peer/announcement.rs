//! One line of text that a member serves on its peer port before it has started, with the port's usual TLS rules.
//!
//! It travels over HTTP, so that a running etcd or Conclave member simply responds with "not found".

use std::{
    io,
    sync::{Arc, OnceLock},
};

use conclave_net::{connection_limits::ConnectionLimits, tls::Dialer};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::TcpStream,
    sync::{mpsc, watch},
    task::LocalSet,
    time::timeout,
};

use super::{
    MAX_UNAUTHENTICATED, dial,
    listener::{self, Listener},
    start::{HELLO_TIMEOUT, HttpHandler, Inside},
};

const REQUEST: &str = "GET /conclave/announcement HTTP/1.0\r\n\r\n";
const RESPONSE_HEAD: &str = "HTTP/1.0 200 OK\r\n\r\n";
const MAX_RESPONSE_BYTES: u64 = 4096;

/// Serves the current value of `line` until `work` completes. Connections that speak the peer protocol are closed.
pub async fn serve<T>(listeners: Vec<Listener>, line: watch::Receiver<String>, work: impl Future<Output = T>) -> T {
    let limit = ConnectionLimits::new(MAX_UNAUTHENTICATED, MAX_UNAUTHENTICATED);
    let handler: HttpHandler = Box::new(move |connection| {
        let (Ok(slot), line) = (limit.take(None), line.borrow().clone()) else { return };
        tokio::task::spawn_local(timeout(HELLO_TIMEOUT, async move {
            let _slot = slot;
            match connection {
                Inside::Plain(stream) => respond(TcpStream::from_std(stream)?, &line).await,
                Inside::Tls(stream) => respond(stream, &line).await,
            }
        }));
    });
    let (tasks, (_stop, stopped)) = (LocalSet::new(), watch::channel(false));
    tasks.spawn_local(listener::open(listeners, mpsc::channel(1).0, Arc::new(OnceLock::from(handler)), stopped));
    tasks.run_until(work).await
}

async fn respond(mut stream: impl AsyncRead + AsyncWrite + Unpin, line: &str) -> io::Result<()> {
    let mut request = [0; REQUEST.len()];
    stream.read_exact(&mut request).await?;
    if request == REQUEST.as_bytes() {
        stream.write_all(format!("{RESPONSE_HEAD}{line}\n").as_bytes()).await?;
    }
    Ok(())
}

/// Fetches the line that the member at `url` serves.
///
/// # Errors
/// If the member is unreachable or serves none.
pub async fn fetch(tls: &Dialer, url: &str) -> io::Result<String> {
    let exchange = async {
        let (read, mut write) = dial::connect(tls, url).await.map_err(io::Error::other)?;
        write.send(REQUEST.as_bytes()).await?;
        let (mut read, mut response) = (BufReader::new(read.take(MAX_RESPONSE_BYTES)), String::new());
        for _ in 0..3 {
            read.read_line(&mut response).await?;
        }
        response
            .strip_prefix(RESPONSE_HEAD)
            .map(str::to_owned)
            .ok_or_else(|| io::Error::other("it is not waiting to convert"))
    };
    timeout(HELLO_TIMEOUT, exchange).await?
}
