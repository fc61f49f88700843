//! Fetches an issuer's documents over HTTPS. Redirects are not followed.

use std::{error::Error, net::IpAddr, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_net::{
    dial,
    tls::{self, File, TlsFlags, TrustPolicy},
};
use http::{HeaderValue, Request, StatusCode, Uri, header, uri::PathAndQuery};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};
use tokio_rustls::TlsConnector;

use super::source::{MAX_DOCUMENT_BYTES, read_file};

const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

type Fetched = Result<Bytes, Box<dyn Error + Send + Sync>>;

/// A server that publishes keys. Its files are read for each request, because they are renewed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remote {
    pub(super) url: String,
    /// Without it, the system's CAs apply.
    ca_file: Option<PathBuf>,
    token_file: Option<PathBuf>,
}

impl Remote {
    pub(crate) fn new(url: &str, ca_file: Option<PathBuf>, token_file: Option<PathBuf>) -> Result<Self, String> {
        parse_url(url).map_err(|reason| format!("{url}: {reason}"))?;
        Ok(Self { url: url.to_owned(), ca_file, token_file })
    }

    pub(super) fn check_files(&self) -> Result<(), String> {
        if self.ca_file.is_some() {
            self.tls_config()?;
        }
        self.authorization().map(drop)
    }

    fn tls_config(&self) -> Result<ClientConfig, String> {
        let trust = self.ca_file.as_ref().map_or(TrustPolicy::System, |path| TrustPolicy::File(File::new("ca", path)));
        tls::client_config(&TlsFlags::default(), &trust, None).map_err(|error| error.to_string())
    }

    fn authorization(&self) -> Result<Option<HeaderValue>, String> {
        let Some(path) = &self.token_file else { return Ok(None) };
        let content = read_file(path)?;
        let token = content.trim_ascii();
        let value = HeaderValue::try_from(format!("Bearer {token}")).ok().filter(|_| !token.is_empty());
        value.map(Some).ok_or_else(|| format!("{}: the file must hold a token on one line", path.display()))
    }

    /// Blocks until it has the body of `url`.
    pub(super) fn get(&self, url: &str) -> Result<Bytes, String> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        match runtime.block_on(async { timeout(FETCH_TIMEOUT, self.fetch(url)).await }) {
            Ok(fetched) => fetched.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no complete response within {FETCH_TIMEOUT:?}")),
        }
    }

    async fn fetch(&self, url: &str) -> Fetched {
        let configured = parse_url(&self.url)?;
        let target = parse_url(url)?;
        if is_https(&configured) && !is_https(&target) {
            return Err("an issuer with https must also serve its keys with https".into());
        }

        let mut request = Request::get(target.path_and_query().map_or("/", PathAndQuery::as_str))
            .header(header::HOST, target.authority().map_or("", http::uri::Authority::as_str))
            .header(header::USER_AGENT, concat!("conclave/", env!("CARGO_PKG_VERSION")));
        // The discovery document may point to another server, which must not learn the token.
        if target.authority() == configured.authority()
            && let Some(authorization) = self.authorization()?
        {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let request = request.body(Empty::new())?;

        let port = target.port_u16().unwrap_or(if is_https(&target) { 443 } else { 80 });
        let stream = dial::connect(None, host(&target), port).await?;
        if !is_https(&target) {
            return exchange(stream, request).await;
        }
        let name = ServerName::try_from(host(&target).to_owned())?;
        exchange(TlsConnector::from(Arc::new(self.tls_config()?)).connect(name, stream).await?, request).await
    }
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<Empty<Bytes>>,
) -> Fetched {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // This task ends with the request's runtime.
    tokio::spawn(connection);

    let response = sender.send_request(request).await?;
    if response.status() != StatusCode::OK {
        return Err(format!("the server responded with {}", response.status()).into());
    }
    Ok(Limited::new(response.into_body(), MAX_DOCUMENT_BYTES).collect().await?.to_bytes())
}

fn parse_url(url: &str) -> Result<Uri, &'static str> {
    let uri: Uri = url.parse().map_err(|_| "not a URL")?;
    let is_loopback = host(&uri) == "localhost" || host(&uri).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    if is_https(&uri) || (uri.scheme_str() == Some("http") && is_loopback) {
        Ok(uri)
    } else {
        Err("keys are fetched only with https, or with http from this machine")
    }
}

fn is_https(uri: &Uri) -> bool {
    uri.scheme_str() == Some("https")
}

fn host(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}
