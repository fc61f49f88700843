//! Opens the TCP connection of a probe.

use std::{io, net::SocketAddr};

use conclave_net::{dial::first_success, lookup::resolve_authority};
use tokio::net::TcpStream;

use super::{Guard, Outcome};

/// Resolves `target` (`HOST:PORT`), and connects to one of the addresses that `guard` permits. If it permits none, the
/// error gives its reason for the first.
pub(super) async fn connect(target: &str, guard: &Guard<'_>) -> Result<TcpStream, Outcome> {
    let found = resolve_authority(target).await.map_err(|error| Outcome::Unreachable(format!("{target}: {error}")))?;
    let mut permitted = Vec::new();
    let mut refusal = None;
    for address in found {
        match guard.permit(address).await {
            Ok(()) => permitted.push(address),
            Err(reason) => refusal = refusal.or(Some(Outcome::Unanswered(reason.to_string()))),
        }
    }

    let unusable = || refusal.unwrap_or_else(|| Outcome::Failed(format!("{target} has no IP address")));
    first_success(permitted.into_iter().map(connect_to)).await.unwrap_or_else(|| Err(unusable()))
}

async fn connect_to(address: SocketAddr) -> Result<TcpStream, Outcome> {
    TcpStream::connect(address).await.map_err(|error| match error.kind() {
        io::ErrorKind::ConnectionRefused => Outcome::Unanswered(format!("{address}: {error}")),
        _ => Outcome::Unreachable(format!("{address}: {error}")),
    })
}
