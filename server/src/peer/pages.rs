//! Requests between members for the HTTP pages of the peer port. A header carries the caller's ID and pass.

use std::{io, sync::Arc};

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use conclave_net::{tls::Dialer, url::Endpoint};
use conclave_node::peers::guard::{Guard, Verdict};
use conclave_storage::types::MemberId;
use http::{HeaderMap, Method};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::{challenge::SocketChallenger, socket::connect};

/// Real responses are far smaller.
const MAX_RESPONSE_BYTES: u64 = 256 << 10;
/// Its value is `MEMBER.PASS`, in hexadecimal and base64.
const PASS_HEADER: &str = "conclave-pass";

/// Requests other members' pages, and checks the requests for this member's.
pub struct PeerPages {
    pub(super) guard: Arc<Guard>,
    pub(super) tls: Arc<Dialer>,
}

impl PeerPages {
    /// Fetches a page from `member` at `url`. Returns the whole response, including its head. The caller sets the
    /// timeout.
    pub(crate) async fn http_get(&self, member: MemberId, url: &str, path: &str) -> Result<Vec<u8>, String> {
        self.request(&Method::GET, member, url, path).await
    }

    /// Like [`Self::http_get`], with any method. The request has no body.
    pub(crate) async fn request(
        &self,
        method: &Method,
        member: MemberId,
        url: &str,
        path: &str,
    ) -> Result<Vec<u8>, String> {
        let endpoint = Endpoint::parse(url)?;
        let host = endpoint.server_name();
        let pass = format!("{:x}.{}", self.guard.member().0, BASE64.encode(self.guard.pass_for(member, url)));
        let request =
            format!("{method} {path} HTTP/1.1\r\nhost: {host}\r\n{PASS_HEADER}: {pass}\r\nconnection: close\r\n\r\n");

        let response = async {
            let stream = connect(self.tls.local(), &endpoint).await?;
            if endpoint.tls() {
                exchange(self.tls.connect(&host, stream).await?, &request).await
            } else {
                exchange(stream, &request).await
            }
        };
        response.await.map_err(|error| error.to_string())
    }

    /// Returns whether a request with these headers may have a page that is meant for members.
    pub(crate) async fn allows_request(&self, headers: &HeaderMap) -> bool {
        let (member, pass) = read_pass(headers).unwrap_or((MemberId(0), Bytes::new()));
        self.guard.check(&SocketChallenger(&self.tls), member, &pass).await != Verdict::Refused
    }

    /// Returns whether a request with these headers is proven to come from a member, whether or not the guard is on.
    pub(crate) async fn is_from_member(&self, headers: &HeaderMap) -> bool {
        let (member, pass) = read_pass(headers).unwrap_or((MemberId(0), Bytes::new()));
        let challenger = SocketChallenger(&self.tls);
        self.guard.check(&challenger, member, &pass).await == Verdict::Proven
            || self.guard.confirm(&challenger, member, &pass).await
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

#[cfg(test)]
impl PeerPages {
    /// Returns pages that refuse nobody.
    pub(crate) fn in_test() -> Self {
        use conclave_node::peers::{guard::GuardConfig, pass::PassKey, trust::Trust};

        let config = GuardConfig {
            cluster: conclave_storage::types::ClusterId(1),
            member: MemberId(1),
            requires_certificates: false,
            table: tokio::sync::watch::channel(Default::default()).1,
        };
        let trust = Trust::new(MemberId(1), Default::default(), None, Vec::new());
        Self { guard: Arc::new(Guard::new(config, PassKey::new([0; 32]), trust)), tls: Arc::default() }
    }
}
