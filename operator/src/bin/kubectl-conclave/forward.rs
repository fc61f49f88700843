//! Forwards a port to a Pod through the API server, like `kubectl port-forward`.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
};

use conclave_operator::manifest::CLIENT_PORT;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};

/// Forwards a local port (0 for any) to the Pod until the process exits, and returns its address.
///
/// # Errors
/// Fails if the port is in use.
pub(crate) async fn forward(pods: Api<Pod>, pod: String, port: u16) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let pods = pods.clone();
            let pod = pod.clone();
            tokio::spawn(async move {
                if let Err(error) = relay(&pods, &pod, client).await {
                    eprintln!("cannot reach {pod}: {error}");
                }
            });
        }
    });
    Ok(address)
}

/// One connection, until either side ends it.
async fn relay(pods: &Api<Pod>, pod: &str, mut client: TcpStream) -> Result<(), kube::Error> {
    let mut forwarder = pods.portforward(pod, &[CLIENT_PORT]).await?;
    if let Some(mut server) = forwarder.take_stream(CLIENT_PORT) {
        // Ignore errors: both ends see the closed connection.
        _ = copy_bidirectional(&mut client, &mut server).await;
    }
    Ok(())
}
