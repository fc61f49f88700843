//! The request and response of an HTTP probe. Only the status code is read, so a probe cannot relay a response.

use http::{HeaderName, HeaderValue, Uri, header};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{Connection, Outcome};
use crate::model::Pairs;

/// A parsed URL.
pub(super) struct Target {
    /// `HOST:PORT`.
    pub(super) address: String,
    pub(super) is_https: bool,
    uri: Uri,
}

impl Target {
    pub(super) fn parse(url: &str) -> Result<Self, String> {
        let parse = || {
            let uri: Uri = url.parse().ok()?;
            let (is_https, default_port) = match uri.scheme_str()? {
                "http" => (false, 80),
                "https" => (true, 443),
                _ => return None,
            };
            let (host, authority) = (uri.host()?, uri.authority()?.as_str());
            let port = if authority.ends_with(host) { default_port } else { uri.port_u16()? };
            Some(Self { address: format!("{host}:{}", uri.port_u16().unwrap_or(port)), is_https, uri })
        };
        parse().ok_or_else(|| format!("{url}: not a URL of the form http://host:port/path"))
    }

    pub(super) fn has_credentials(&self) -> bool {
        self.uri.authority().is_some_and(|authority| authority.as_str().contains('@'))
    }

    pub(super) fn request(&self, head: bool, headers: &Pairs) -> Result<String, String> {
        let query = self.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let mut request = format!("{} {}{query} HTTP/1.1\r\n", if head { "HEAD" } else { "GET" }, self.uri.path());
        for (name, value) in [("host", self.address.as_str()), ("user-agent", "conclave")] {
            if !headers.iter().any(|(given, _)| given.eq_ignore_ascii_case(name)) {
                request.extend([name, ": ", value, "\r\n"]);
            }
        }
        let framing = [header::CONNECTION, header::CONTENT_LENGTH, header::TRANSFER_ENCODING, header::UPGRADE];
        for (name, value) in headers {
            let is_allowed = name.parse::<HeaderName>().is_ok_and(|name| !framing.contains(&name));
            if !is_allowed || HeaderValue::from_str(value).is_err() {
                return Err(format!("the header {name:?} is invalid or not allowed in a check"));
            }
            request.extend([&**name, ": ", &**value, "\r\n"]);
        }
        Ok(request + "connection: close\r\n\r\n")
    }
}

pub(super) async fn exchange(mut stream: Box<dyn Connection>, request: &str) -> Result<Outcome, String> {
    let mut start = [0; "HTTP/1.1 200".len()];
    let exchanged = async {
        stream.write_all(request.as_bytes()).await?;
        stream.flush().await?;
        stream.read_exact(&mut start).await
    };
    exchanged.await.map_err(|error| format!("invalid HTTP response: {}", error.kind()))?;
    let status = start.strip_prefix(b"HTTP/1.").and_then(|rest| http::StatusCode::from_bytes(&rest[2..]).ok());
    match status.ok_or("invalid HTTP response")?.as_u16() {
        200..=299 => Ok(Outcome::Passed),
        429 => Ok(Outcome::Warned("HTTP status 429".to_owned())),
        status => Err(format!("HTTP status {status}")),
    }
}
