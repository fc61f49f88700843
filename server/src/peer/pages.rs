//! Requests between members for the HTTP pages of the peer port. A header carries the caller's ID and pass (`pass`).

use std::io;

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use conclave_net::url::Endpoint;
use conclave_storage::types::MemberId;
use http::HeaderMap;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::{
    guard::{Guard, Verdict},
    socket::connect,
};

/// Real responses are far smaller.
const MAX_RESPONSE_BYTES: u64 = 256 << 10;
/// Its value is `MEMBER.PASS`, in hexadecimal and base64.
const PASS_HEADER: &str = "conclave-pass";

impl Guard {
    /// Fetches a page from `member` at `url`. Returns the whole response, including its head. The caller sets the
    /// timeout.
    pub(crate) async fn http_get(&self, member: MemberId, url: &str, path: &str) -> Result<Vec<u8>, String> {
        let endpoint = Endpoint::parse(url)?;
        let host = endpoint.server_name();
        let pass = format!("{:x}.{}", self.member().0, BASE64.encode(self.pass_for(member, url)));
        let request =
            format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n{PASS_HEADER}: {pass}\r\nconnection: close\r\n\r\n");

        let response = async {
            let stream = connect(self.tls().local(), &endpoint).await?;
            if endpoint.tls() {
                exchange(self.tls().connect(&host, stream).await?, &request).await
            } else {
                exchange(stream, &request).await
            }
        };
        response.await.map_err(|error| error.to_string())
    }

    /// Returns whether a request with these headers may have a page that is meant for members.
    pub(crate) async fn allows_request(&self, headers: &HeaderMap) -> bool {
        let (member, pass) = read_pass(headers).unwrap_or((MemberId(0), Bytes::new()));
        self.check(member, &pass).await != Verdict::Refused
    }
}

fn read_pass(headers: &HeaderMap) -> Option<(MemberId, Bytes)> {
    let (member, pass) = headers.get(PASS_HEADER)?.to_str().ok()?.split_once('.')?;
    Some((MemberId(u64::from_str_radix(member, 16).ok()?), BASE64.decode(pass).ok()?.into()))
}

async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &str) -> io::Result<Vec<u8>> {
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut response = Vec::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response).await?;
    Ok(response)
}
