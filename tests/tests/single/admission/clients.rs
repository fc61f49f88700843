//! One small read in each protocol.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Result, bail};
use bytes::Bytes;
use conclave_api::Protocol;
use conclave_tests::{
    client::in_time,
    consul::address_query,
    raw_codec::RawCodec,
    zookeeper::{Session, request},
};
use conclave_wire::etcdserverpb::RangeRequest;
use conclave_zookeeper::codec::Opcode;
use http::uri::PathAndQuery;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::net::{TcpSocket, UdpSocket};
use tonic::{Code, Streaming, client::Grpc, transport::Endpoint};

use super::{Login, Member};

pub(super) const RANGE: &str = "/etcdserverpb.KV/Range";
const ADS: &str = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources";
/// A range of `app/key`.
const JSON_RANGE: &str = r#"{"key":"YXBwL2tleQ=="}"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Served,
    Denied,
    Limited,
    /// DNS does not say why.
    Refused,
}

#[derive(Message)]
struct DiscoveryRequest {
    #[prost(string, tag = "3")]
    resource_name: String,
    #[prost(string, tag = "4")]
    type_url: String,
}

impl Member {
    /// Reads `app/key`, `/app` or the service `web` on a new connection.
    pub(super) async fn read(&self, protocol: Protocol, login: &Login) -> Result<Answer> {
        let client = self.server.client;
        let http = async |address, method: &'static str, path: &'static str, body: &'static str| {
            Http::connect(Ipv4Addr::LOCALHOST, address).await?.send(method, path, body, login).await
        };
        let read = async {
            match protocol {
                Protocol::Grpc => grpc(client, RANGE, &get("app/key"), login).await,
                Protocol::Json => http(client, "POST", "/v3/kv/range", JSON_RANGE).await,
                Protocol::Console => http(client, "POST", "/ui/api/Range", JSON_RANGE).await,
                Protocol::Consul => http(self.ports.http, "GET", "/v1/health/service/web", "").await,
                Protocol::Prometheus => http(client, "GET", "/sd/prometheus?service=web", "").await,
                Protocol::ZooKeeper => self.read_znode(login).await,
                Protocol::Dns => self.resolve().await,
                Protocol::Xds => {
                    let type_url = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment".to_owned();
                    let request = DiscoveryRequest { resource_name: "web".to_owned(), type_url };
                    grpc(self.xds, ADS, &request, login).await
                }
            }
        };
        in_time(protocol.name(), read).await?
    }

    pub(super) async fn session(&self, login: &Login) -> Result<Session> {
        let mut session = Session::open(self.zookeeper).await?;
        if !login.pair.is_empty() {
            session.succeed(&request::auth("digest", &login.pair)).await?;
        }
        Ok(session)
    }

    async fn read_znode(&self, login: &Login) -> Result<Answer> {
        match self.session(login).await?.call(&request::read(Opcode::GetData, "/app", false)).await?.code {
            0 => Ok(Answer::Served),
            -124 => Ok(Answer::Denied),
            code => bail!("ZooKeeper error {code}"),
        }
    }

    async fn resolve(&self) -> Result<Answer> {
        let socket = UdpSocket::bind("127.0.0.1:0").await?;
        socket.send_to(&address_query("web"), self.ports.dns).await?;
        let mut response = [0; 512];
        socket.recv(&mut response).await?;
        match response[3] & 0xf {
            0 => Ok(Answer::Served),
            5 => Ok(Answer::Refused),
            code => bail!("DNS response code {code}"),
        }
    }
}

/// The name that the logs give to [`Member::read`].
pub(super) fn call_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Grpc | Protocol::Json | Protocol::Console => "etcdserverpb.KV/Range",
        Protocol::ZooKeeper => "zookeeper/getData",
        Protocol::Consul => "consul/health/service",
        Protocol::Dns => "dns/query",
        Protocol::Xds => "xds/StreamAggregatedResources",
        Protocol::Prometheus => "prometheus/targets",
    }
}

pub(super) fn get(key: &'static str) -> RangeRequest {
    RangeRequest { key: key.into(), ..Default::default() }
}

/// Sends one message. The server can send only 64 KiB more than the caller has read.
pub(super) async fn start_grpc(
    address: SocketAddr,
    path: &'static str,
    message: &impl Message,
    login: &Login,
) -> Result<Streaming<Bytes>> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?.initial_stream_window_size(64 << 10);
    let mut client = Grpc::new(endpoint.connect().await?);
    let mut request = tonic::Request::new(Bytes::from(message.encode_to_vec()));
    if !login.token.is_empty() {
        request.metadata_mut().insert("authorization", login.token.parse()?);
    }
    client.ready().await?;
    Ok(client.server_streaming(request, PathAndQuery::from_static(path), RawCodec).await?.into_inner())
}

pub(super) async fn grpc(
    address: SocketAddr,
    path: &'static str,
    message: &impl Message,
    login: &Login,
) -> Result<Answer> {
    let first = match start_grpc(address, path, message, login).await {
        Ok(mut responses) => responses.message().await,
        Err(error) => Err(error.downcast::<tonic::Status>()?),
    };
    match first {
        Ok(Some(_)) => Ok(Answer::Served),
        Err(status) if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) => Ok(Answer::Denied),
        Err(status) if status.code() == Code::ResourceExhausted || status.message().contains("too many") => {
            Ok(Answer::Limited)
        }
        other => bail!("{path}: {other:?}"),
    }
}

/// A persistent HTTP/1.1 connection.
pub(super) struct Http(SendRequest<Full<Bytes>>);

impl Http {
    pub(super) async fn connect(source: Ipv4Addr, address: SocketAddr) -> Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((source, 0).into())?;
        let (sender, connection) = handshake(TokioIo::new(socket.connect(address).await?)).await?;
        tokio::spawn(connection);
        Ok(Self(sender))
    }

    pub(super) async fn send(&mut self, method: &str, path: &str, body: &'static str, login: &Login) -> Result<Answer> {
        let mut request = http::Request::builder().method(method).uri(path);
        request = request.header("host", "localhost").header("x-conclave-console", "1");
        if !login.token.is_empty() {
            request = request.header("authorization", &login.token);
        }
        self.0.ready().await?;
        let (head, body) = self.0.send_request(request.body(Full::from(body))?).await?.into_parts();
        let body = body.collect().await?.to_bytes();

        match head.status.as_u16() {
            200 => Ok(Answer::Served),
            401 | 403 => Ok(Answer::Denied),
            500 if String::from_utf8_lossy(&body).contains("--max-requests-per-user") => Ok(Answer::Limited),
            status if status == 429 || String::from_utf8_lossy(&body).contains("too many") => Ok(Answer::Limited),
            status => bail!("{path}: {status} {body:?}"),
        }
    }
}
