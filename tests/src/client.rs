//! Plain gRPC stubs for Conclave or etcd, without retries.

use std::{fmt, future::Future, pin::Pin, time::Duration};

use anyhow::{Context, Result};
use conclave_wire::{
    conclave::admin::v1::admin_client::AdminClient,
    etcdserverpb::{
        self as pb, auth_client::AuthClient, cluster_client::ClusterClient, kv_client::KvClient,
        lease_client::LeaseClient, maintenance_client::MaintenanceClient, watch_client::WatchClient,
    },
    v3electionpb::election_client::ElectionClient,
    v3lockpb::lock_client::LockClient,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Extensions, Request, Response, Status, Streaming, metadata::MetadataMap, transport::Channel};

/// A generous timeout that turns a hang into a failure.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// Responses may exceed tonic's default of 4 MiB; etcd's limit is the maximum int.
const MAX_MESSAGE: usize = 256 << 20;

/// One connection, all services.
#[derive(Clone, Debug)]
pub struct Client {
    pub kv: KvClient<Channel>,
    pub watch: WatchClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub maintenance: MaintenanceClient<Channel>,
    pub cluster: ClusterClient<Channel>,
    pub lock: LockClient<Channel>,
    pub election: ElectionClient<Channel>,
    pub auth: AuthClient<Channel>,
    /// Conclave only.
    pub admin: AdminClient<Channel>,
}

impl Client {
    /// Connects to `http://host:port`, or to `https://address:port` without verifying the certificate.
    ///
    /// # Errors
    /// Fails if the server is unreachable.
    pub async fn connect(url: &str) -> Result<Self> {
        if let Some(address) = url.strip_prefix("https://") {
            return Ok(Self::from_channel(crate::pki::connect(address.parse()?, None).await?));
        }
        let endpoint = Channel::from_shared(url.to_owned())?.tcp_nodelay(true);
        let endpoint = endpoint.initial_stream_window_size(8 << 20).initial_connection_window_size(16 << 20);
        Ok(Self::from_channel(endpoint.connect().await.with_context(|| format!("connecting to {url}"))?))
    }

    /// Creates all stubs on `channel`.
    #[must_use]
    pub fn from_channel(channel: Channel) -> Self {
        Self {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE),
            watch: WatchClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE),
            lease: LeaseClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE),
            maintenance: MaintenanceClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE),
            cluster: ClusterClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE),
            lock: LockClient::new(channel.clone()),
            election: ElectionClient::new(channel.clone()),
            auth: AuthClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE),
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
