//! A client for Consul's HTTP API, as Consul or a member serves it.
//!
//! # Invariants
//!
//! - A token goes only to the given addresses, so no redirect is followed.
//! - A request that may have reached a member is repeated only if that is harmless (`forward`).

mod forward;

use std::{
    cell::Cell,
    env,
    path::Path,
    rc::Rc,
    time::{Duration, Instant},
};

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use conclave_consul::for_agents::{DNS_PORT_HEADER, NODE_HEADER};
use conclave_net::{
    cause::innermost,
    lookup,
    tls::{self, File, Pair, TlsFlags, TrustPolicy},
    value::boolean,
};
use http::Response;
use percent_encoding::{NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use reqwest::{ClientBuilder, Method, Url, dns, redirect::Policy};
use rustls::ClientConfig;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::{sync::watch, time::timeout};

use crate::Error;

/// The pauses between attempts. Together they outlast an election.
const RETRY_PAUSES_MS: [u64; 7] = [50, 100, 250, 500, 1000, 2000, 3000];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Enough for the names of several million keys.
const MAX_REPLY_BYTES: usize = 512 << 20;
/// Shorter than a member keeps an idle connection, so that no write meets one that is closing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(8);
const MAX_IDLE_CONNECTIONS: usize = 32;
/// The start of the error with which a member reports that it reaches no leader.
pub(crate) const NO_LEADER: &str = "No cluster leader";
/// The start of the error for a wrong password or token, as opposed to a missing permission.
const BAD_CREDENTIALS: &str = "Permission denied: ACL not found";

pub(crate) fn says_no_leader(body: &[u8]) -> bool {
    body.starts_with(NO_LEADER.as_bytes())
}

/// Starts an HTTP client with the given TLS settings. The caller decides on proxies and the provider of cryptography.
pub type HttpBuilder = fn(Option<ClientConfig>) -> ClientBuilder;

/// How to reach the members, and with which rights.
pub struct ClusterAccess {
    pub http_builder: HttpBuilder,
    pub tls: Option<ClientConfig>,
    pub timeout: Duration,
    /// Called for each request, because a token's file may be renewed.
    pub token: Box<dyn Fn() -> Option<String>>,
    /// Replaces `token` in requests.
    pub password_file: Option<Rc<dyn PasswordSource>>,
}

/// A user's password file, which may be ahead of the cluster.
pub trait PasswordSource {
    /// Returns one or more tokens to try. Each request is a login, so the one that worked last must come first, even if
    /// the file has changed. A rotation would otherwise lock the agent out.
    fn consul_tokens(&self) -> Vec<String>;

    /// Records that one of [`Self::consul_tokens`] has worked.
    fn record_accepted(&self, consul_token: &str);
}

#[derive(Clone)]
pub(crate) struct Request {
    pub(crate) method: Method,
    /// The path below `/v1/`, with any query.
    pub(crate) path: String,
    pub(crate) token: Option<String>,
    /// Replaces `token` with whichever of its passwords works.
    pub(crate) password_file: Option<Rc<dyn PasswordSource>>,
    /// The node that the request comes from. Without one, a member goes by the source address.
    pub(crate) node: Option<String>,
    pub(crate) body: Bytes,
}

#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    #[error("cannot reach {url}: {reason}")]
    Unreachable { url: String, reason: String, was_sent: bool },
    #[error("{url} returned status {status}: {body:.500}")]
    Refused { url: String, status: u16, body: String },
    #[error("{url} did not reply as Consul's API does: {reason}")]
    Malformed { url: String, reason: String },
}

impl ApiError {
    /// Whether the request may succeed later or on another member. Consul reports a missing leader with status 500.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Refused { status: 408 | 429 | 500 | 502..=504, .. })
    }

    pub(crate) fn has_status(&self, wanted: u16) -> bool {
        matches!(self, Self::Refused { status, .. } if *status == wanted)
    }

    /// Whether other requests to the same member would fail too.
    pub(crate) fn is_members_fault(&self) -> bool {
        match self {
            Self::Unreachable { .. } => true,
            Self::Refused { body, .. } => says_no_leader(body.as_bytes()),
            Self::Malformed { .. } => false,
        }
    }
}

/// reqwest counts a lookup towards the connect timeout. This resolver keeps a late answer for the next attempt.
struct Resolver;

impl dns::Resolve for Resolver {
    fn resolve(&self, name: dns::Name) -> dns::Resolving {
        Box::pin(async move {
            // reqwest replaces port 0 with the URL's.
            let addresses: dns::Addrs = Box::new(lookup::resolve(name.as_str(), 0).await?.into_iter());
            Ok(addresses)
        })
    }
}

pub struct Api {
    http: reqwest::Client,
    origins: Vec<String>,
    /// The index of the origin that the next request goes to.
    current: watch::Sender<usize>,
    /// When a member last passed [`Self::test_contact`].
    last_contact: Cell<Instant>,
    read_timeout: Duration,
    /// Called for each request, because a token's file may be renewed.
    pub(crate) token: Box<dyn Fn() -> Option<String>>,
    pub(crate) password_file: Option<Rc<dyn PasswordSource>>,
    has_hidden_results: Cell<bool>,
}

impl Api {
    /// Creates a client for members.
    pub fn cluster(addresses: &[String], access: ClusterAccess) -> Result<Self, Error> {
        let ClusterAccess { http_builder, tls, timeout, token, password_file } = access;
        let scheme = if tls.is_some() { "https" } else { "http" };
        let builder = http_builder(tls).pool_idle_timeout(IDLE_TIMEOUT).pool_max_idle_per_host(MAX_IDLE_CONNECTIONS);
        // The kernel must not deliver a request long after it was given up.
        #[cfg(target_os = "linux")]
        let builder = builder.tcp_user_timeout(Duration::from_secs(5)).tcp_keepalive_interval(Duration::from_secs(2));
        Ok(Self { password_file, ..Self::new(addresses, scheme, builder, token, timeout)? })
    }

    /// Creates a client for Consul, with the environment variables of Consul's own commands.
    pub fn consul(address: &str, http_builder: HttpBuilder, timeout: Duration) -> Result<Self, Error> {
        let variable = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
        let file = |name: &str| variable(name).map(|path| File::new(name, Path::new(&path)));
        let token = match variable("CONSUL_HTTP_TOKEN_FILE") {
            Some(path) => Some(
                conclave_wire::text::read(&path)
                    .map_err(|error| Error::Argument(format!("cannot read CONSUL_HTTP_TOKEN_FILE {path}: {error}")))?,
            ),
            None => variable("CONSUL_HTTP_TOKEN"),
        };
        let token = token.map(|token| token.trim().to_owned());

        let switch = |name: &str| variable(name).and_then(|value| boolean(&value));
        let prefers_tls = switch("CONSUL_HTTP_SSL") == Some(true);
        if !prefers_tls && !address.starts_with("https://") {
            return Self::new(&[address.to_owned()], "http", http_builder(None), move || token.clone(), timeout);
        }

        let trust = match switch("CONSUL_HTTP_SSL_VERIFY") {
            Some(false) => TrustPolicy::Any,
            _ => file("CONSUL_CACERT").map_or(TrustPolicy::System, TrustPolicy::File),
        };
        let pair = file("CONSUL_CLIENT_CERT").zip(file("CONSUL_CLIENT_KEY"));
        let pair = pair.map(|(certificate, key)| Pair { certificate, key });
        let tls = tls::client_config(&TlsFlags::default(), &trust, pair.as_ref())
            .map_err(|error| Error::Argument(error.into()))?;

        let builder = http_builder(Some(tls));
        let (builder, address) = match variable("CONSUL_TLS_SERVER_NAME") {
            Some(name) => with_server_name(builder, &origin(address, "https")?, &name)?,
            None => (builder, address.to_owned()),
        };
        Self::new(&[address], "https", builder, move || token.clone(), timeout)
    }

    fn new(
        addresses: &[String],
        default_scheme: &str,
        builder: ClientBuilder,
        token: impl Fn() -> Option<String> + 'static,
        timeout: Duration,
    ) -> Result<Self, Error> {
        if addresses.is_empty() {
            return Err(Error::Argument(
                "--to is required: the addresses of the members' --listen-consul-urls".to_owned(),
            ));
        }
        let origins =
            addresses.iter().map(|address| origin(address.trim(), default_scheme)).collect::<Result<_, _>>()?;
        // A redirect would take the token to another server.
        let builder = builder.redirect(Policy::none()).connect_timeout(CONNECT_TIMEOUT);
        let http = builder.dns_resolver(Resolver).build().map_err(|error| Error::HttpClient(innermost(&error)))?;
        Ok(Self {
            http,
            origins,
            current: watch::Sender::new(0),
            last_contact: Cell::new(Instant::now()),
            read_timeout: timeout,
            token: Box::new(token),
            password_file: None,
            has_hidden_results: Cell::new(false),
        })
    }

    pub fn has_token(&self) -> bool {
        (self.token)().is_some()
    }

    /// Whether any reply said that it omits entries which the token may not read.
    pub fn has_hidden_results(&self) -> bool {
        self.has_hidden_results.get()
    }

    /// Reads a path below `/v1/`. Consul sends null for many empty lists, which gives the default value.
    pub async fn get<T: DeserializeOwned + Default>(&self, path: &str) -> Result<T, ApiError> {
        self.send(Method::GET, path, Bytes::new()).await
    }

    pub async fn put(&self, path: &str, body: &Value) -> Result<(), ApiError> {
        self.send::<Value>(Method::PUT, path, body.to_string().into()).await.map(drop)
    }

    /// Like [`Self::call`], with this client's token.
    pub async fn send<T: DeserializeOwned + Default>(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<T, ApiError> {
        let password_file = self.password_file.clone();
        self.call(&Request { method, path: path.to_owned(), token: (self.token)(), password_file, node: None, body })
            .await
    }

    /// Sends a request that is safe to repeat, and tries the addresses in turn.
    pub(crate) async fn call<T: DeserializeOwned + Default>(&self, request: &Request) -> Result<T, ApiError> {
        let mut pauses = RETRY_PAUSES_MS.into_iter();
        let mut member = *self.current.borrow();
        loop {
            match (self.attempt(member, request, self.read_timeout).await, pauses.next()) {
                (Err(error), Some(pause)) if error.is_transient() => {
                    if error.is_members_fault() {
                        self.give_up(member);
                    }
                    member = (member + 1) % self.origins.len();
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                }
                (outcome, _) => return outcome,
            }
        }
    }

    /// Sends a write to the current member only.
    pub(crate) async fn call_once(&self, request: &Request) -> Result<(), ApiError> {
        let member = self.current_member();
        let outcome = self.attempt::<Value>(member, request, self.read_timeout).await;
        if outcome.as_ref().is_err_and(ApiError::is_members_fault) {
            self.give_up(member);
        }
        outcome.map(drop)
    }

    pub(crate) fn current_member(&self) -> usize {
        *self.current.borrow()
    }

    /// The host of each member.
    pub(crate) fn hosts(&self) -> Vec<String> {
        let host = |origin: &String| Some(Url::parse(origin).ok()?.host_str()?.trim_matches(['[', ']']).to_owned());
        self.origins.iter().map(|origin| host(origin).unwrap_or_default()).collect()
    }

    /// Asks a member for its DNS port, which is 0 if it has none.
    pub(crate) async fn dns_port(&self, member: usize) -> Result<u16, ApiError> {
        let path = "status/leader".to_owned();
        let request =
            Request { method: Method::GET, path, token: None, password_file: None, node: None, body: Bytes::new() };
        let response = self.exchange(member, &request, self.read_timeout).await?;
        if !response.status().is_success() {
            let body = String::from_utf8_lossy(response.body()).into_owned();
            return Err(ApiError::Refused {
                url: self.url(member, &request),
                status: response.status().as_u16(),
                body,
            });
        }
        Ok(response.headers().get(DNS_PORT_HEADER).and_then(|port| port.to_str().ok()?.parse().ok()).unwrap_or(0))
    }

    /// Moves all requests to the next member, unless they have left this one already.
    fn give_up(&self, member: usize) {
        let current = *self.current.borrow();
        if current == member {
            self.current.send_replace((member + 1) % self.origins.len());
        }
    }

    fn url(&self, member: usize, request: &Request) -> String {
        format!("{}/v1/{}", self.origins[member], request.path)
    }

    /// Sends a request to one member, and again only if that has refused its password. `max_silence` limits the wait for
    /// each part of the response.
    async fn exchange(
        &self,
        member: usize,
        request: &Request,
        max_silence: Duration,
    ) -> Result<Response<Bytes>, ApiError> {
        let Some(password_file) = &request.password_file else {
            return self.exchange_with_token(member, request, request.token.as_deref(), max_silence).await;
        };

        let mut tokens = password_file.consul_tokens();
        loop {
            let token = tokens.remove(0);
            let response = self.exchange_with_token(member, request, Some(&token), max_silence).await?;
            if response.status().is_success() {
                password_file.record_accepted(&token);
            }
            let is_refused = response.status() == 403 && response.body().starts_with(BAD_CREDENTIALS.as_bytes());
            if !is_refused || tokens.is_empty() {
                return Ok(response);
            }
        }
    }

    async fn exchange_with_token(
        &self,
        member: usize,
        request: &Request,
        token: Option<&str>,
        max_silence: Duration,
    ) -> Result<Response<Bytes>, ApiError> {
        let url = self.url(member, request);
        let failed = |error: reqwest::Error| ApiError::Unreachable {
            url: url.clone(),
            reason: innermost(&error),
            was_sent: !error.is_connect(),
        };
        let silent =
            |_| ApiError::Unreachable { url: url.clone(), reason: "operation timed out".to_owned(), was_sent: true };

        let mut builder = self.http.request(request.method.clone(), &url).body(request.body.clone());
        match token {
            // A plain header cannot carry a line end.
            Some(token) if request.password_file.is_some() && token.contains(char::is_control) => {
                builder = builder.header("Authorization", format!("Basic {}", BASE64.encode(token)));
            }
            Some(token) => builder = builder.header("X-Consul-Token", token),
            None => {}
        }
        if let Some(node) = &request.node {
            builder = builder.header(NODE_HEADER, encoded(node).to_string());
        }
        let mut incoming = timeout(max_silence, builder.send()).await.map_err(silent)?.map_err(failed)?;

        let mut body = Vec::new();
        while let Some(chunk) = timeout(max_silence, incoming.chunk()).await.map_err(silent)?.map_err(failed)? {
            if body.len() + chunk.len() > MAX_REPLY_BYTES {
                return Err(ApiError::Malformed { url, reason: format!("more than {MAX_REPLY_BYTES} bytes") });
            }
            body.extend_from_slice(&chunk);
        }
        let mut response = Response::new(Bytes::from(body));
        *response.status_mut() = incoming.status();
        *response.headers_mut() = std::mem::take(incoming.headers_mut());
        Ok(response)
    }

    async fn attempt<T: DeserializeOwned + Default>(
        &self,
        member: usize,
        request: &Request,
        max_silence: Duration,
    ) -> Result<T, ApiError> {
        let response = self.exchange(member, request, max_silence).await?;
        if response.headers().get("X-Consul-Results-Filtered-By-ACLs").is_some_and(|value| value == "true") {
            self.has_hidden_results.set(true);
        }

        let url = self.url(member, request);
        let is_read = request.method == Method::GET;
        let reply = response.body();
        match response.status().as_u16() {
            // Both a prefix without keys and an unknown route give 404, but only the prefix has this header.
            404 if is_read && response.headers().contains_key("X-Consul-Index") => Ok(T::default()),
            200 if !is_read && reply.is_empty() => Ok(T::default()),
            // A failed transaction describes its errors in JSON.
            status if status == 200 || (status == 409 && reply.starts_with(b"{")) => {
                serde_json::from_slice::<Option<T>>(reply)
                    .map(Option::unwrap_or_default)
                    .map_err(|error| ApiError::Malformed { url, reason: error.to_string() })
            }
            status => Err(ApiError::Refused { url, status, body: String::from_utf8_lossy(reply).trim().to_owned() }),
        }
    }
}

/// Makes the client dial `origin` but verify the certificate for `name`. reqwest verifies the host of a URL, so this
/// returns `origin` with `name` as its host, and a builder that resolves `name` to the addresses of `origin`.
fn with_server_name(builder: ClientBuilder, origin: &str, name: &str) -> Result<(ClientBuilder, String), Error> {
    let dialled = Url::parse(origin).map_err(|error| Error::Argument(error.to_string()))?;
    let sockets = dialled.socket_addrs(|| None).map_err(|error| ApiError::Unreachable {
        url: origin.to_owned(),
        reason: error.to_string(),
        was_sent: false,
    })?;

    let mut named = dialled.clone();
    match (named.set_host(Some(name)), named.domain()) {
        (Ok(()), Some(domain)) => Ok((builder.resolve_to_addrs(domain, &sockets), named.to_string())),
        // The name is an IP address, which cannot be resolved to another, so it must be that of `origin`.
        (Ok(()), None) if named == dialled => Ok((builder, named.to_string())),
        _ => Err(Error::Argument(format!("CONSUL_TLS_SERVER_NAME {name:?} is not a host name"))),
    }
}

/// Normalizes an address to `SCHEME://HOST[:PORT]`.
fn origin(address: &str, default_scheme: &str) -> Result<String, Error> {
    let url = if address.contains("://") { address.to_owned() } else { format!("{default_scheme}://{address}") };
    Url::parse(&url)
        .ok()
        .filter(|url| ["http", "https"].contains(&url.scheme()) && url.path() == "/" && url.username().is_empty())
        .map(|url| url.origin().ascii_serialization())
        .ok_or_else(|| Error::Argument(format!("invalid address {address:?}: expected [http[s]://]HOST:PORT")))
}

/// Encodes a name as one path segment, so that URL parsing cannot resolve a `..` inside it.
pub fn encoded(name: &str) -> PercentEncode<'_> {
    utf8_percent_encode(name, NON_ALPHANUMERIC)
}
