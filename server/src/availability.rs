//! How a member tells gateways and proxies whether to send it clients.
//!
//! A gateway has no certificate, and does not know the protocol of the port that it relays. So every TCP port for
//! clients, except that for DNS, recognizes [`REQUEST`] as a connection's first bytes, before any TLS. The member then
//! sends one byte per [`REPORT_INTERVAL`]. etcd answers with an error or closes the connection.
//!
//! # Invariants
//!
//! - The connection is not authenticated. It reveals only the [`Availability`], and counts against the port's limits.
//! - The bytes of every other connection stay unread.

use std::{io, time::Duration};

use conclave_api::reaches_leader;
use conclave_node::handle::Handle;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{sleep, timeout},
};

/// Valid HTTP, and longer than the HTTP/2 preface, so that other servers reject it without waiting for more.
pub(crate) const REQUEST: &[u8] = b"GET /conclave/availability HTTP/1.0\r\n\r\n";
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// Short, because the port's own timeouts begin afterwards. A proxy whose request comes later asks again.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(100);

/// A report. No response in HTTP, TLS or ZooKeeper's protocol begins with one of these bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Availability {
    Serving = b'+',
    /// The member is drained, catches up or reaches no leader yet. Others are preferable, but connections may stay.
    Reluctant = b'~',
    Unable = b'-',
    Starting = b'.',
}

impl Availability {
    pub(crate) fn of(handle: &Handle) -> Self {
        let status = handle.status();
        let readiness = handle.readiness();
        if !readiness.is_open() || readiness.get().sheds_sessions() || !status.serves_clients() {
            Self::Unable
        } else if handle.is_draining() || readiness.get().is_catching_up || !reaches_leader(handle) {
            Self::Reluctant
        } else {
            Self::Serving
        }
    }

    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        [Self::Serving, Self::Reluctant, Self::Unable, Self::Starting].into_iter().find(|known| *known as u8 == byte)
    }
}

/// Returns whether a new connection asks for reports.
pub(crate) async fn is_requested(stream: &TcpStream) -> bool {
    let mut first = [0; REQUEST.len()];
    // After a timeout, an error or a short read, `first` differs from the request.
    let _ = timeout(REQUEST_TIMEOUT, stream.peek(&mut first)).await;
    first == REQUEST
}

/// Sends reports until the connection fails.
pub(crate) async fn report(mut stream: TcpStream, current: impl Fn() -> Availability) -> io::Result<()> {
    conclave_net::dial::fail_when_silent(&stream)?;
    stream.read_exact(&mut [0; REQUEST.len()]).await?;
    loop {
        stream.write_u8(current() as u8).await?;
        sleep(REPORT_INTERVAL).await;
    }
}
