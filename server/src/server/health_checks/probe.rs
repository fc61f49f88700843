//! A single probe of a service instance.

use std::{net::SocketAddr, time::Duration};

use conclave_net::unary;
use conclave_proto::grpc::health::v1::{HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus};
use http::Uri;
use serde::Deserialize;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, lookup_host},
    time::timeout,
};

use crate::config::Targets;

/// A probe definition, stored as JSON in the check's key.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Probe {
    #[serde(flatten)]
    way: ProbeKind,
    #[serde(default = "second")]
    every_ms: u64,
    #[serde(default = "second")]
    timeout_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ProbeKind {
    /// A URL that must respond with a 2xx status.
    Http(String),
    /// A `host:port` address that must accept a connection.
    Tcp(String),
    /// An address whose `grpc.health.v1.Health` service must report `SERVING`.
    Grpc(String),
}

fn second() -> u64 {
    1_000
}

const TIMES_MS: std::ops::RangeInclusive<u64> = 100..=3_600_000;

impl Probe {
    pub(super) fn parse(json: &[u8]) -> Result<Self, String> {
        let probe: Self = serde_json::from_slice(json).map_err(|error| error.to_string())?;
        if !TIMES_MS.contains(&probe.every_ms) || !TIMES_MS.contains(&probe.timeout_ms) {
            return Err("every_ms and timeout_ms must be from 100 to 3600000".to_owned());
        }
        if let ProbeKind::Http(url) = &probe.way {
            parse_url(url)?;
        }
        Ok(probe)
    }

    /// The longest time from one result to the next, unless this process is paused.
    pub(super) fn max_round_time(&self) -> Duration {
        Duration::from_millis(self.every_ms + self.timeout_ms)
    }

    pub(super) fn interval(&self) -> Duration {
        Duration::from_millis(self.every_ms)
    }

    /// # Errors
    /// Returns a human-readable reason if the instance is unhealthy.
    pub(super) async fn check(&self, allowed: &[Targets]) -> Result<(), String> {
        let request = async {
            match &self.way {
                ProbeKind::Tcp(address) => connect(address, allowed).await.map(drop),
                ProbeKind::Http(url) => http(url, allowed).await,
                ProbeKind::Grpc(address) => grpc(address, allowed).await,
            }
        };
        let responded = timeout(Duration::from_millis(self.timeout_ms), request).await;
        responded.unwrap_or_else(|_| Err(format!("no response within {} ms", self.timeout_ms)))
    }
}

/// Connects to exactly the address that passed the allowlist, because a name may resolve differently each time.
async fn connect(address: &str, allowed: &[Targets]) -> Result<TcpStream, String> {
    let found: Vec<SocketAddr> = lookup_host(address).await.map_err(|error| format!("{address}: {error}"))?.collect();
    let mut last = format!("{address} is not among --health-checks-targets");
    for address in found.into_iter().filter(|address| allowed.iter().any(|targets| targets.allow(*address))) {
        match TcpStream::connect(address).await {
            Ok(stream) => return Ok(stream),
            Err(error) => last = format!("{address}: {error}"),
        }
    }
    Err(last)
}

/// Returns the URL's `host:port` and the parsed URI.
fn parse_url(url: &str) -> Result<(String, Uri), String> {
    let uri: Uri = url.parse().map_err(|error| format!("{url}: {error}"))?;
    match (uri.scheme_str(), uri.host()) {
        (Some("http"), Some(host)) => Ok((format!("{host}:{}", uri.port_u16().unwrap_or(80)), uri)),
        _ => Err(format!("{url}: not a URL of the form http://host:port/path")),
    }
}

async fn http(url: &str, allowed: &[Targets]) -> Result<(), String> {
    let (address, uri) = parse_url(url)?;
    let mut stream = connect(&address, allowed).await?;
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let request =
        format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nuser-agent: conclave\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.map_err(|error| error.to_string())?;
    // Read only as far as `HTTP/1.1 200`.
    let mut begins = [0; 12];
    stream.read_exact(&mut begins).await.map_err(|_| "invalid HTTP response".to_owned())?;
    let status = begins.strip_prefix(b"HTTP/1.").and_then(|rest| rest.get(2..)).unwrap_or_default();
    match status {
        [b'2', ..] => Ok(()),
        [] => Err("invalid HTTP response".to_owned()),
        status => Err(format!("HTTP status {}", status.escape_ascii())),
    }
}

async fn grpc(address: &str, allowed: &[Targets]) -> Result<(), String> {
    let connecting = async { connect(address, allowed).await.map_err(std::io::Error::other) };
    let server = format!("http://{address}");
    let response: HealthCheckResponse = unary::call(
        connecting,
        Duration::MAX,
        &server,
        "",
        "/grpc.health.v1.Health/Check",
        &HealthCheckRequest::default(),
    )
    .await?;
    match response.status() {
        ServingStatus::Serving => Ok(()),
        other => Err(format!("gRPC health status {}", other.as_str_name())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_definitions_are_validated() {
        let probe = |json: &str| Probe::parse(json.as_bytes());
        let default = Probe { way: ProbeKind::Tcp("a:1".into()), every_ms: 1_000, timeout_ms: 1_000 };
        assert_eq!(probe(r#"{"tcp":"a:1"}"#), Ok(default.clone()));
        assert_eq!(
            probe(r#"{"every_ms":200,"grpc":"a:1"}"#),
            Ok(Probe { way: ProbeKind::Grpc("a:1".into()), every_ms: 200, ..default })
        );
        assert!(probe(r#"{"http":"http://[::1]:80/health?x=1"}"#).is_ok());
        for wrong in [
            "",
            "{}",
            r#"{"tcp":"a:1","every_ms":1}"#,
            r#"{"tcp":"a:1","timeout_ms":0}"#,
            r#"{"http":"https://a/"}"#,
            r#"{"http":"a:80"}"#,
            "{\"http\":\"http://a/ HTTP/1.1\\r\\nhost: b\"}",
            r#"{"script":"/bin/true"}"#,
        ] {
            assert!(probe(wrong).is_err(), "{wrong}");
        }
    }
}
