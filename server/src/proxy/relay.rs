//! Relays raw TCP connections to members. Any TLS is end to end.

use std::{io, time::Duration};

use tokio::{io::copy_bidirectional, net::TcpStream, time::timeout};

use super::Endpoints;

/// Connect timeout. A slower member is retried later.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Relays both directions until they close. Disconnects the client if no member is reachable.
///
/// # Errors
/// Fails if the connection breaks or no member is reachable.
pub async fn relay(mut client: TcpStream, endpoints: &Endpoints) -> io::Result<()> {
    for index in endpoints.order() {
        let url = endpoints.url(index);
        match timeout(CONNECT_TIMEOUT, TcpStream::connect((url.host.as_str(), url.port))).await {
            Ok(Ok(mut member)) => {
                endpoints.record_success(index);
                client.set_nodelay(true)?;
                member.set_nodelay(true)?;
                copy_bidirectional(&mut client, &mut member).await?;
                return Ok(());
            }
            Ok(Err(error)) => endpoints.record_failure(index, &error.to_string()),
            Err(_) => endpoints.record_failure(index, "connection timed out"),
        }
    }
    Err(io::ErrorKind::NotConnected.into())
}
