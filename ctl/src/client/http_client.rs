//! Fetches a member's HTTP pages, such as metrics, and observes its clock and certificate.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::DateTime;
use conclave_client::{Address, Encryption, Endpoint};
use conclave_diagnosis::Validity;
use conclave_net::cause::innermost;
use reqwest::tls::TlsInfo;
use rustls::ClientConfig;
use x509_parser::{certificate::X509Certificate, prelude::FromDer};

use super::Config;

/// Maximum body size: ten times etcd's metrics with all histograms enabled.
const MAX_BODY_BYTES: usize = 16 << 20;

/// The result of an HTTP request.
#[derive(Clone, Debug, Default)]
pub(crate) struct HttpResponse {
    pub(crate) text: String,
    /// Lower and upper bounds on how far the server's clock is ahead, in seconds.
    pub(crate) clock_offset: Option<(f64, f64)>,
    pub(crate) certificate: Option<Validity>,
}

/// An HTTP client for one port, with connection reuse.
#[derive(Clone)]
pub(crate) struct HttpClient {
    http: reqwest::Client,
    base: String,
}

impl Config {
    /// Creates an HTTP client for `target`.
    ///
    /// # Errors
    /// Fails if the connection settings are invalid.
    pub(crate) fn http_client(&self, target: &Endpoint) -> Result<HttpClient, String> {
        let tls = match target.tls {
            Encryption::Never => None,
            Encryption::Always | Encryption::IfConfigured => self.transport.tls.as_deref(),
        };
        HttpClient::new(target, tls.cloned(), self.transport.dial_timeout)
    }

    /// Returns `https` or `http` if the member uses that scheme instead of the configured one.
    pub(crate) async fn detect_other_scheme(&self, target: &Endpoint) -> Option<&'static str> {
        let encrypted = match target.tls {
            Encryption::Never => false,
            Encryption::Always | Encryption::IfConfigured => self.transport.tls.is_some(),
        };
        // Try the opposite of the configured scheme.
        let tls = if encrypted { None } else { Some(super::tls::skip_verification()?) };
        let response = HttpClient::new(target, tls, self.transport.dial_timeout).ok()?.get("/health").await;
        match (encrypted, response) {
            (true, Ok(_)) => Some("http"),
            // A TLS alert, such as for a missing client certificate, also proves TLS.
            (false, Ok(page)) if page.certificate.is_some() => Some("https"),
            (false, Err(reason)) if reason.contains("received fatal alert") => Some("https"),
            _ => None,
        }
    }
}

impl HttpClient {
    fn new(target: &Endpoint, tls: Option<ClientConfig>, timeout: Duration) -> Result<Self, String> {
        let scheme = if tls.is_some() { "https" } else { "http" };
        let mut builder = http_builder(tls).tls_info(true).connect_timeout(timeout).timeout(timeout);
        if let Address::Unix(path) = &target.place {
            builder = builder.unix_socket(path.as_path());
        }
        let http = builder.build().map_err(|error| innermost(&error))?;
        Ok(Self { http, base: format!("{scheme}://{}", target.authority()) })
    }

    /// Fetches `path`.
    ///
    /// # Errors
    /// Returns a description of the failure.
    pub(crate) async fn get(&self, path: &str) -> Result<HttpResponse, String> {
        let started = unix_seconds();
        let mut response = self.http.get(format!("{}{path}", self.base)).send().await.map_err(|e| innermost(&e))?;

        let offset =
            response.headers().get(reqwest::header::DATE).and_then(|date| clock_offset(date.to_str().ok()?, started));
        let certificate =
            response.extensions().get::<TlsInfo>().and_then(|tls_info| validity(tls_info.peer_certificate()?));
        // `/health` is fetched only to detect the scheme, for which any status will do.
        if !response.status().is_success() && path == METRICS {
            return Err(format!("{path} returned {}", response.status()));
        }

        let mut body = Vec::new();
        while let Some(part) = response.chunk().await.map_err(|error| innermost(&error))? {
            if body.len() + part.len() > MAX_BODY_BYTES {
                return Err(format!("{path} is longer than {MAX_BODY_BYTES} bytes"));
            }
            body.extend_from_slice(&part);
        }
        Ok(HttpResponse { text: String::from_utf8_lossy(&body).into_owned(), clock_offset: offset, certificate })
    }
}

/// Starts an HTTP/1.1 client that uses no proxy, like every other request.
pub(crate) fn http_builder(tls: Option<ClientConfig>) -> reqwest::ClientBuilder {
    // Fails only if a provider is already installed.
    let _ = conclave_net::tls::crypto_provider().install_default();
    let builder = reqwest::Client::builder().no_proxy();
    let Some(mut tls) = tls else { return builder };
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    builder.tls_backend_preconfigured(tls)
}

pub(crate) const METRICS: &str = "/metrics";

fn unix_seconds() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64())
}

/// Returns the lower and upper bound on how far the server's clock is ahead of ours, in seconds.
///
/// The server wrote its `Date` header at some moment between `started` and now, and truncated it to whole seconds. For
/// example, if the request lasted from 100.0 to 100.5 on our clock and the header says 103, the server's clock showed
/// between 103 and 104. It is then ahead by at least 2.5 s and at most 4 s.
fn clock_offset(date: &str, started: f64) -> Option<(f64, f64)> {
    let written = DateTime::parse_from_rfc2822(date).ok()?.timestamp() as f64;
    Some((written - unix_seconds(), written + 1.0 - started))
}

fn validity(der: &[u8]) -> Option<Validity> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let validity = certificate.validity();
    Some(Validity { not_before: validity.not_before.timestamp(), not_after: validity.not_after.timestamp() })
}
