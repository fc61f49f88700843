//! One client cannot stop the gRPC proxy, by not reading or by opening many calls.

use conclave_client::{Session, SessionOptions};
use conclave_tests::{
    http2::{self, DATA, END_HEADERS, END_STREAM, HEADERS, WINDOW_UPDATE},
    raw_codec::RawCodec,
};
use conclave_wire::{conclave::v1, etcdserverpb::watch_request::RequestUnion};
use futures::{StreamExt, stream};
use prost::Message;
use tonic::{client::Grpc, transport::Channel};

use super::*;

const WATCH_MANY: &str = "/conclave.v1.Watch/Watch";
/// More than the proxy's window for one call.
const VALUE_BYTES: usize = 600_000;
/// Together they exceed the proxy's memory for clients.
const FROZEN_CALLS: u32 = 600;

fn from_the_start(key: &'static str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.into(), start_revision: 1, ..Default::default() }
}

fn etcd_watch(create: pb::WatchCreateRequest) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

fn watch_many(create: pb::WatchCreateRequest) -> Vec<u8> {
    let create = v1::WatchCreate { watch: Some(create), ..Default::default() };
    v1::WatchRequest { request: Some(v1::watch_request::Request::Create(create)) }.encode_to_vec()
}

/// Starts calls on a new connection, and reads nothing.
fn never_read(proxy: SocketAddr, path: &str, request: &[u8], calls: u32) -> Result<http2::Connection> {
    let message = [&[0][..], &u32::try_from(request.len())?.to_be_bytes(), request].concat();
    let flags = if path.ends_with("/Watch") { 0 } else { END_STREAM };
    let mut connection = http2::Connection::open(proxy)?;
    for id in (0..calls).map(|call| 2 * call + 1) {
        connection.send(HEADERS, END_HEADERS, id, &http2::headers(path))?;
        connection.send(DATA, flags, id, &message)?;
    }
    Ok(connection)
}

fn read_the_value(mut paused: http2::Connection) -> Result<()> {
    for id in [0, 1] {
        paused.send(WINDOW_UPDATE, 0, id, &(1_u32 << 20).to_be_bytes())?;
    }
    let mut received = 0;
    while received < VALUE_BYTES {
        received += paused.until(DATA)?.payload.len();
    }
    Ok(())
}

async fn freeze_a_client(flags: &[&str], calls: &[(&str, Vec<u8>)]) -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let mut proxy = start(Kind::Conclave, "grpc-proxy", &server.client.to_string(), flags)?;
    let client = conclave_client::Options::new([proxy.address.to_string()]).connect().await?;
    let session = Session::begin(&client, SessionOptions::default()).await?;
    let leader = session.election("election").campaign("first").await?;
    client.put("large", vec![0; VALUE_BYTES]).await?;

    for (path, request) in calls {
        let paused = never_read(proxy.address, path, request, 1)?;
        let _frozen = never_read(proxy.address, path, request, FROZEN_CALLS)?;
        proxy.process.until("closing a stalled client connection").context(path.to_string())?;

        read_the_value(paused).context(path.to_string())?;
        leader.proclaim("still the leader").await?;
    }
    proxy.process.stop()?;
    ensure!(proxy.process.log().matches("closing a stalled").count() == calls.len(), "{}", proxy.process.log());
    Ok(())
}

#[tokio::test]
async fn only_a_frozen_client_is_closed_when_memory_is_short() -> Result<()> {
    let range = pb::RangeRequest { key: "large".into(), ..Default::default() }.encode_to_vec();
    let calls = [
        (WATCH_MANY, watch_many(from_the_start("large"))),
        ("/etcdserverpb.Watch/Watch", etcd_watch(from_the_start("large")).encode_to_vec()),
        ("/etcdserverpb.KV/Range", range),
    ];
    freeze_a_client(&[], &calls).await?;
    freeze_a_client(&["--namespace=team/"], &calls[..1]).await
}

#[tokio::test]
async fn a_client_that_reads_gets_more_than_the_proxy_holds() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let proxy = start(Kind::Conclave, "grpc-proxy", &server.client.to_string(), &[])?;
    let mut client = Client::connect(&format!("http://{}", proxy.address)).await?;
    let value = vec![0; 1 << 20].into();
    client.kv.put(pb::PutRequest { key: "large".into(), value, ..Default::default() }).await?;

    let reads = (0..150).map(|_| async {
        let response = client.kv.clone().range(pb::RangeRequest { key: "large".into(), ..Default::default() }).await?;
        ensure!(response.get_ref().kvs[0].value.len() == 1 << 20);
        Ok(())
    });
    in_time("responses", futures::future::try_join_all(reads)).await?.map(drop)
}

#[tokio::test]
async fn a_client_that_only_sends_blocks_no_other_requests() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let mut proxy = start(Kind::Conclave, "grpc-proxy", &server.client.to_string(), &[])?;
    let url = format!("http://{}", proxy.address);
    let mut other = Client::connect(&url).await?;
    let put = pb::PutRequest { key: "large".into(), value: vec![0; VALUE_BYTES].into(), ..Default::default() };
    for _ in 0..4 {
        other.kv.put(put.clone()).await?;
    }

    // The member refuses each of these watches, whose range is empty.
    let key = vec![b'z'; 2_000].into();
    let filler = watch_many(pb::WatchCreateRequest { key, range_end: "a".into(), ..Default::default() });
    let mut sender = Grpc::new(Channel::from_shared(url)?.initial_stream_window_size(65_535).connect().await?);
    let mut unread = Vec::new();
    for _ in 0..6 {
        let requests = stream::iter([watch_many(from_the_start("large"))]).chain(stream::repeat(filler.clone()));
        let requests = tonic::Request::new(requests.map(bytes::Bytes::from));
        sender.ready().await?;
        unread.push(in_time("headers", sender.streaming(requests, WATCH_MANY.parse()?, RawCodec)).await??);
    }

    let waiting = move || proxy.process.until("sends requests without reading").map(|_| proxy);
    let _proxy = tokio::task::spawn_blocking(waiting).await??;
    in_time("response", other.kv.put(put)).await??;
    Ok(())
}

#[tokio::test]
async fn calls_beyond_the_members_limit_on_streams_use_another_connection() -> Result<()> {
    let flags = vec!["--max-concurrent-streams=4".to_owned()];
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let proxy = start(Kind::Conclave, "grpc-proxy", &server.client.to_string(), &[])?;
    let mut client = Client::connect(&format!("http://{}", proxy.address)).await?;

    let keys: Vec<_> = (0..20).map(|number| bytes::Bytes::from(format!("key{number}"))).collect();
    let (requests, mut responses) = client.watch_stream();
    for key in &keys {
        requests.send(etcd_watch(pb::WatchCreateRequest { key: key.clone(), ..Default::default() })).await?;
    }
    for _ in &keys {
        ensure!(in_time("creation", responses.message()).await??.is_some_and(|response| response.created));
    }

    for key in keys {
        in_time("response", client.kv.put(pb::PutRequest { key, ..Default::default() })).await??;
        ensure!(in_time("event", responses.message()).await??.is_some_and(|response| response.events.len() == 1));
    }
    Ok(())
}

#[tokio::test]
async fn watches_that_start_in_the_future_delay_no_other_watch() -> Result<()> {
    const MORE_THAN_MAY_CATCH_UP: usize = 1_030;

    let server = Server::start(Kind::Conclave, &Options::default())?;
    let proxy = start(Kind::Conclave, "grpc-proxy", &server.client.to_string(), &[])?;
    let client = Client::connect(&format!("http://{}", proxy.address)).await?;
    let (requests, mut responses) = client.watch_stream();
    for _ in 0..MORE_THAN_MAY_CATCH_UP {
        requests.send(etcd_watch(pb::WatchCreateRequest { start_revision: 1_000, ..from_the_start("key") })).await?;
        ensure!(in_time("creation", responses.message()).await??.is_some_and(|response| response.created));
    }
    Ok(())
}
