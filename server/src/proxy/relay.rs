//! Relays raw TCP connections to members. Any TLS is end to end.

use std::{io, time::Duration};

use socket2::SockRef;
use tokio::{io::copy_bidirectional, net::TcpStream};

use super::Endpoints;

/// Relays both directions until they close. The client's own keepalive reaches only the gateway, so the gateway must
/// disconnect the client if the member fails.
///
/// # Errors
/// Fails if the connection breaks, its member stops serving, or no member is reachable.
pub async fn relay(mut client: TcpStream, endpoints: &Endpoints) -> io::Result<()> {
    let connected = endpoints.first_usable(|member| async move { member.connect().await }).await;
    let (member, mut stream) = connected.map_err(io::Error::other)?;
    tokio::select! {
        copied = copy_bidirectional(&mut client, &mut stream) => copied.map(drop),
        () = member.abandoned() => {
            // Discard unsent requests. They could otherwise arrive after the client has repeated them elsewhere.
            SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
            Err(io::Error::other("the member is silent or cannot serve"))
        }
    }
}
