//! Plain gRPC stubs for Conclave or etcd, without retries.

use std::{
    fmt,
    future::Future,
    io,
    net::{SocketAddr, TcpStream},
    path::PathBuf,
    pin::Pin,
    time::Duration,
};

use anyhow::{Context, Result};
use conclave_wire::{
    conclave::{admin::v1::admin_client::AdminClient, v1::registry_client::RegistryClient},
    etcdserverpb::{
        self as pb, auth_client::AuthClient, cluster_client::ClusterClient, kv_client::KvClient,
        lease_client::LeaseClient, maintenance_client::MaintenanceClient, watch_client::WatchClient,
    },
    v3electionpb::election_client::ElectionClient,
    v3lockpb::lock_client::LockClient,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Extensions, Request, Response, Status, Streaming,
    metadata::{AsciiMetadataValue, MetadataMap},
    service::{Interceptor, interceptor::InterceptedService},
    transport::Channel,
};

use crate::pki::{self, Issued};

/// A generous timeout that turns a hang into a failure.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// Responses may exceed tonic's default of 4 MiB; etcd's limit is the maximum int.
const MAX_MESSAGE: usize = 256 << 20;

/// An address and the credentials to present there. The server's certificate is not verified.
///
/// As a URL it is `http[s]://[USER:PASSWORD@]ADDRESS[?cert=FILE]`, so any workload that takes URLs can authenticate.
#[derive(Clone, Debug)]
pub struct Endpoint {
    pub is_tls: bool,
    pub address: String,
    /// User and password.
    pub login: Option<(String, String)>,
    pub certificate: Option<PathBuf>,
}

impl Endpoint {
    fn parse(url: &str) -> Result<Self> {
        let (scheme, rest) = url.split_once("://").with_context(|| format!("{url} has no scheme"))?;
        let (rest, certificate) =
            rest.split_once("?cert=").map_or((rest, None), |(rest, file)| (rest, Some(file.into())));
        let (login, address) = rest.split_once('@').unwrap_or(("", rest));
        let login = login.split_once(':').map(|(user, password)| (user.to_owned(), password.to_owned()));
        Ok(Self { is_tls: scheme == "https", address: address.to_owned(), login, certificate })
    }

    #[must_use]
    pub fn url(&self) -> String {
        let scheme = if self.is_tls { "https" } else { "http" };
        let login = self.login.as_ref().map(|(user, password)| format!("{user}:{password}@"));
        let certificate = self.certificate.as_ref().map(|file| format!("?cert={}", file.display()));
        format!("{scheme}://{}{}{}", login.unwrap_or_default(), self.address, certificate.unwrap_or_default())
    }

    /// Connects the client library, which retries.
    ///
    /// # Errors
    /// Fails if the server is unreachable or rejects the login.
    pub async fn library_client(&self) -> Result<conclave_client::Client> {
        let mut options = conclave_client::Options::new([&self.address]).deadline(TIMEOUT);
        if self.is_tls {
            options = options.tls(pki::client_config_with(self.issued().as_ref())?);
        }
        if let Some((user, password)) = &self.login {
            options = options.user(user, password);
        }
        Ok(options.connect().await?)
    }

    fn issued(&self) -> Option<Issued> {
        self.certificate.as_deref().map(Issued::from_file)
    }

    async fn channel(&self) -> Result<Channel> {
        if self.is_tls {
            return pki::connect(self.address.parse()?, self.issued().as_ref()).await;
        }
        let endpoint = Channel::from_shared(format!("http://{}", self.address))?.tcp_nodelay(true);
        let endpoint = endpoint.initial_stream_window_size(8 << 20).initial_connection_window_size(16 << 20);
        endpoint.connect().await.with_context(|| format!("connecting to {}", self.address))
    }
}

/// Adds the token of a login, if there was one, to each request.
#[derive(Clone, Debug)]
pub struct Token(Option<AsciiMetadataValue>);

impl Interceptor for Token {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

pub type Connection = InterceptedService<Channel, Token>;

/// One connection, all services.
#[derive(Clone, Debug)]
pub struct Client {
    pub kv: KvClient<Connection>,
    pub watch: WatchClient<Connection>,
    pub lease: LeaseClient<Connection>,
    pub maintenance: MaintenanceClient<Connection>,
    pub cluster: ClusterClient<Connection>,
    pub lock: LockClient<Connection>,
    pub election: ElectionClient<Connection>,
    pub auth: AuthClient<Connection>,
    /// Conclave only.
    pub admin: AdminClient<Connection>,
    pub registry: RegistryClient<Connection>,
}

impl Client {
    /// Connects to the URL of an [`Endpoint`], and logs in if it has a password.
    ///
    /// # Errors
    /// Fails if the server is unreachable.
    pub async fn connect(url: &str) -> Result<Self> {
        let endpoint = Endpoint::parse(url)?;
        let channel = endpoint.channel().await?;
        let mut anonymous = Self::from_channel(channel.clone());
        let Some((name, password)) = endpoint.login else { return Ok(anonymous) };

        let token = anonymous.auth.authenticate(pb::AuthenticateRequest { name, password }).await?.into_inner().token;
        Ok(Self::with_token(channel, Token(Some(token.parse()?))))
    }

    /// Creates all stubs on `channel`.
    #[must_use]
    pub fn from_channel(channel: Channel) -> Self {
        Self::with_token(channel, Token(None))
    }

    fn with_token(channel: Channel, token: Token) -> Self {
        let channel = InterceptedService::new(channel, token);
        Self {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE),
            watch: WatchClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE),
            lease: LeaseClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE),
            maintenance: MaintenanceClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE),
            cluster: ClusterClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE),
            lock: LockClient::new(channel.clone()),
            election: ElectionClient::new(channel.clone()),
            auth: AuthClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE),
            registry: RegistryClient::new(channel.clone()),
            admin: AdminClient::new(channel),
        }
    }

    /// Opens a watch stream.
    #[must_use]
    pub fn watch_stream(&self) -> (mpsc::Sender<pb::WatchRequest>, WatchResponses) {
        self.watch_stream_with(MetadataMap::new())
    }

    /// Opens a watch stream with request metadata.
    #[must_use]
    pub fn watch_stream_with(&self, metadata: MetadataMap) -> (mpsc::Sender<pb::WatchRequest>, WatchResponses) {
        // Scripts have few requests in flight, and a full queue only blocks the sender.
        let (requests, queue) = mpsc::channel(64);
        let mut watch = self.watch.clone();
        let request = Request::from_parts(metadata, Extensions::default(), ReceiverStream::new(queue));
        let opening = async move { watch.watch(request).await.map(Response::into_inner) };
        (requests, WatchResponses::Opening(Box::pin(opening)))
    }

    /// Renews a lease once, on a new stream.
    ///
    /// # Errors
    /// Returns the server's error.
    pub async fn keep_alive(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Status> {
        let (requests, queue) = mpsc::channel(1);
        requests.send(pb::LeaseKeepAliveRequest { id }).await.expect("the queue has capacity for one request");
        let mut responses = self.lease.clone().lease_keep_alive(ReceiverStream::new(queue)).await?.into_inner();
        responses.message().await?.ok_or_else(|| Status::unknown("the stream ended without a response"))
    }
}

/// The response half of a watch stream.
///
/// A server may delay its headers until the first response, so the stream opens lazily.
pub enum WatchResponses {
    Opening(Pin<Box<dyn Future<Output = Result<Streaming<pb::WatchResponse>, Status>> + Send>>),
    Open(Box<Streaming<pb::WatchResponse>>),
}

impl WatchResponses {
    /// Returns the next response, or `None` at the end of the stream.
    ///
    /// # Errors
    /// Returns the stream's error status.
    pub async fn message(&mut self) -> Result<Option<pb::WatchResponse>, Status> {
        if let Self::Opening(opening) = self {
            *self = Self::Open(Box::new(opening.await?));
        }
        match self {
            Self::Opening(_) => unreachable!("it was just opened"),
            Self::Open(responses) => responses.message().await,
        }
    }
}

impl fmt::Debug for WatchResponses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Opening(_) => "Opening",
            Self::Open(_) => "Open",
        })
    }
}

/// Awaits `future` with a timeout.
///
/// # Errors
/// Fails on timeout.
pub async fn in_time<T>(description: &str, future: impl Future<Output = T>) -> Result<T> {
    tokio::time::timeout(TIMEOUT, future).await.with_context(|| format!("no {description} after {TIMEOUT:?}"))
}

/// Waits until exactly `count` keys start with `prefix`.
pub async fn wait_for_keys(client: &conclave_client::Client, prefix: &str, count: usize) -> Result<()> {
    crate::cluster::eventually(&format!("{count} keys under {prefix}"), async || {
        let found = client.list(&conclave_client::Keys::prefix(prefix.to_owned())).await?.kvs.len();
        anyhow::ensure!(found == count, "there are {found}");
        Ok(())
    })
    .await
}

/// Opens a blocking socket whose reads fail after `timeout`.
pub fn connect_tcp(address: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(timeout))?;
    Ok(stream)
}
