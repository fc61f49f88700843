//! What a member tells its peers about its conversion from etcd.
//!
//! When Conclave starts on the data directories of an etcd cluster, the members elect a *source*: the member whose data
//! is converted and sent to the others. For that, each polls the others' [`Announcement`]s with [`fetch`].
//!
//! An announcement travels over HTTP on the peer port, with the port's usual TLS rules, so that a member that still
//! runs etcd simply responds with "not found". [`serve`] answers during the conversion, and the `http` module once the
//! member has started.

use std::{
    io,
    sync::{Arc, OnceLock},
};

use conclave_net::{connection_limits::ConnectionLimits, tls::Dialer};
use conclave_node::datadir::ConversionSource;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::TcpStream,
    sync::{mpsc, watch},
    task::LocalSet,
    time::timeout,
};

use super::{
    MAX_UNAUTHENTICATED, dial,
    listener::{self, PeerPort},
    start::{HELLO_TIMEOUT, HttpConnection, HttpHandler},
};

pub const PATH: &str = "/members/conversion";
const MAX_RESPONSE_BYTES: u64 = 4096;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Announcement {
    /// The member takes part in the election of a source.
    Waiting(Ballot),
    /// The member runs Raft in the cluster of this source.
    Converted(ConversionSource),
}

/// A member's part in the election (`server::conversion::election`).
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Ballot {
    pub cluster: u64,
    pub member: u64,
    pub is_voter: bool,
    /// Term and index of the end of the member's etcd log.
    pub log_end: (u64, u64),
    /// The member and the waiting members that it reaches are a majority of the voters.
    pub sees_majority: bool,
    /// The ID of the member that this one has voted for.
    pub vote: Option<u64>,
}

impl Announcement {
    #[must_use]
    pub fn to_line(&self) -> String {
        serde_json::to_string(self).expect("an announcement holds only numbers") + "\n"
    }
}

fn request() -> String {
    format!("GET {PATH} HTTP/1.0\r\n\r\n")
}

/// Serves the current ballot until `work` completes. Connections that speak the peer protocol are closed, as are all
/// connections while `ballot` holds `None`.
pub async fn serve<T>(
    listeners: Vec<PeerPort>,
    ballot: watch::Receiver<Option<Ballot>>,
    work: impl Future<Output = T>,
) -> T {
    let limit = ConnectionLimits::new(MAX_UNAUTHENTICATED, MAX_UNAUTHENTICATED);
    let handler: HttpHandler = Box::new(move |connection| {
        let Some(ballot) = *ballot.borrow() else { return };
        let Ok(slot) = limit.take(None) else { return };
        let line = Announcement::Waiting(ballot).to_line();
        tokio::task::spawn_local(timeout(HELLO_TIMEOUT, async move {
            let _slot = slot;
            match connection {
                HttpConnection::Plain(stream) => respond(TcpStream::from_std(stream)?, &line).await,
                HttpConnection::Tls(stream) => respond(stream, &line).await,
            }
        }));
    });

    let tasks = LocalSet::new();
    // The listener is never told to stop. It ends when `tasks` is dropped.
    let (_stop, stopped) = watch::channel(false);
    // This channel has no receiver, so the listener drops the connections that it would pass to the peer thread.
    let (to_peer_thread, _) = mpsc::channel(1);
    tasks.spawn_local(listener::run(listeners, to_peer_thread, Arc::new(OnceLock::from(handler)), stopped));
    tasks.run_until(work).await
}

async fn respond(mut stream: impl AsyncRead + AsyncWrite + Unpin, line: &str) -> io::Result<()> {
    let expected = request().into_bytes();
    let mut received = vec![0; expected.len()];
    stream.read_exact(&mut received).await?;
    if received == expected {
        stream.write_all(format!("HTTP/1.0 200 OK\r\n\r\n{line}").as_bytes()).await?;
    }
    Ok(())
}

/// Fetches the announcement of the member at `url`. Returns `None` if it responds, but has none.
///
/// # Errors
/// If the member is unreachable, or its response is invalid.
pub async fn fetch(tls: &Dialer, url: &str) -> io::Result<Option<Announcement>> {
    let (read, mut write) = dial::connect_stream(tls, url).await.map_err(io::Error::other)?;
    let exchange = async {
        write.send(request().as_bytes()).await?;

        let mut lines = BufReader::new(read.take(MAX_RESPONSE_BYTES)).lines();
        let status_line = lines.next_line().await?.ok_or_else(|| io::Error::other("it closed the connection"))?;
        if status_line.split(' ').nth(1) != Some("200") {
            return Ok(None);
        }
        // An empty line ends the headers.
        while lines.next_line().await?.is_some_and(|header| !header.is_empty()) {}
        let body = lines.next_line().await?.unwrap_or_default();
        serde_json::from_str(&body).map(Some).map_err(io::Error::other)
    };
    timeout(HELLO_TIMEOUT, exchange).await?
}
