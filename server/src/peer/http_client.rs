//! Fetches an HTTP page from another member's peer port.

use std::io;

use conclave_net::{tls::Dialer, url::Endpoint};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::socket::connect;

/// Real responses are far smaller.
const MAX_RESPONSE_BYTES: u64 = 256 << 10;

/// Returns the whole response, including its head. The caller sets the timeout.
pub(crate) async fn http_get(tls: &Dialer, url: &str, path: &str) -> Result<Vec<u8>, String> {
    let endpoint = Endpoint::parse(url)?;
    let secure = endpoint.tls();
    let host = endpoint.server_name();
    let request = format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
    let response = async {
        let stream = connect(tls.local(), &endpoint).await?;
        if secure {
            exchange(tls.connect(&host, stream).await?, &request).await
        } else {
            exchange(stream, &request).await
        }
    };
    response.await.map_err(|error| error.to_string())
}

async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &str) -> io::Result<Vec<u8>> {
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut response = Vec::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response).await?;
    Ok(response)
}
