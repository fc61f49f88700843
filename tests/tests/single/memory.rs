//! The memory budget: large results arrive whole, and clients that do not read cannot exhaust a member.

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::{Client, TIMEOUT},
    http1::post,
    http2::{self, Connection},
    process::{Kind, Options, Server, peak_memory_mb},
};
use conclave_wire::etcdserverpb::{self as pb, request_op::Request, watch_request::RequestUnion};
use prost::Message;

const RANGE: &str = "/etcdserverpb.KV/Range";

/// Starts a member that holds `keys` values of `bytes` each.
async fn member(flags: &[&str], keys: usize, bytes: usize) -> Result<(Server, Client)> {
    let flags =
        flags.iter().chain(&["--unsafe-no-fsync", "--quota-backend-bytes=-1"]).map(ToString::to_string).collect();
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let mut client = Client::connect(&server.url()).await?;
    for n in 0..keys {
        client.kv.put(put(n, bytes)).await?;
    }
    Ok((server, client))
}

fn put(n: usize, bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key: format!("k/{n:04}").into(), value: vec![n as u8; bytes].into(), ..Default::default() }
}

fn list(limit: i64) -> pb::RangeRequest {
    pb::RangeRequest { key: "k/".into(), range_end: "k0".into(), limit, ..Default::default() }
}

fn txn(ops: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    pb::TxnRequest {
        success: ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect(),
        ..Default::default()
    }
}

fn watch(start_revision: i64, fragment: bool) -> pb::WatchRequest {
    let pb::RangeRequest { key, range_end, .. } = list(0);
    let create =
        pb::WatchCreateRequest { key, range_end, start_revision, fragment, prev_kv: true, ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// Makes a call on a new connection that never opens its flow-control window.
fn unread(server: &Server, path: &str, request: &impl Message) -> Result<Connection> {
    let mut connection = Connection::open(server.client)?;
    connection.send(http2::HEADERS, http2::END_HEADERS, 1, &http2::headers(path))?;
    connection.send(http2::DATA, http2::END_STREAM, 1, &conclave_server::transport::framed(request))?;
    Ok(connection)
}

#[tokio::test]
async fn ranges_larger_than_the_budget_are_streamed() -> Result<()> {
    let (_server, mut client) = member(&["--max-reply-bytes=1000000", "--reader-threads=1"], 40, 100_000).await?;
    for (limit, revision, keys, count) in [(0, 0, 40, 40), (25, 0, 25, 40), (40, 0, 40, 40), (20, 31, 20, 30)] {
        let request = pb::RangeRequest { revision, ..list(limit) };
        let whole = client.kv.range(request.clone()).await?.into_inner();
        assert_eq!((whole.count, whole.more), (count, keys < count));
        ensure!(whole.kvs.iter().map(|kv| kv.value.clone()).eq((0..keys as usize).map(|n| put(n, 100_000).value)));
        let (mut chunks, mut kvs) = (client.kv.range_stream(request).await?.into_inner(), Vec::new());
        while let Some(chunk) = chunks.message().await? {
            ensure!(chunk.encoded_len() < 200_000);
            kvs.extend(chunk.range_response.context("no chunk")?.kvs);
        }
        ensure!(kvs == whole.kvs);
    }
    Ok(())
}

#[tokio::test]
async fn a_response_that_cannot_be_streamed_names_its_limit() -> Result<()> {
    for flag in ["--max-reply-bytes=2000000", "--max-client-memory-bytes=4000000"] {
        let (_server, mut client) = member(&[flag], 30, 100_000).await?;
        let sorted = |limit| pb::RangeRequest { sort_order: 2, ..list(limit) };
        let by_value = pb::RangeRequest { sort_target: 4, ..list(0) };
        let errors = [
            client.kv.range(sorted(0)).await.err(),
            client.kv.range(pb::RangeRequest { min_mod_revision: 1, ..list(0) }).await.err(),
            client.kv.range_stream(by_value).await?.into_inner().message().await.err(),
            client.kv.txn(txn(vec![Request::RequestRange(list(1)); 100])).await.err(),
        ];
        for error in errors {
            let error = error.context("it was served")?;
            ensure!(error.code() == tonic::Code::ResourceExhausted && error.message().contains(flag), "{error}");
        }
        assert_eq!(client.kv.range(sorted(2)).await?.into_inner().kvs[1].key, "k/0028");
    }
    Ok(())
}

#[tokio::test]
async fn the_gateway_returns_more_than_the_budget() -> Result<()> {
    let (server, _client) = member(&["--max-reply-bytes=4000000"], 17, 1_000_002).await?;
    let body = r#"{"key":"AA==","range_end":"AA=="}"#;
    let json = post(server.client, "/v3/kv/range", &[("Host", "localhost")], body)?.value()?;
    ensure!(json["count"] == "17" && json["kvs"][16]["value"] == "EBAQ".repeat(333_334));
    Ok(())
}

#[tokio::test]
async fn a_revision_larger_than_the_budget_reaches_its_watchers_whole() -> Result<()> {
    let (_server, mut client) = member(&["--max-client-memory-bytes=2000000"], 60, 100_000).await?;
    let delete = pb::DeleteRangeRequest { key: "k/".into(), range_end: "k0".into(), prev_kv: false };
    let revision = client.kv.delete_range(delete).await?.into_inner().header.context("missing header")?.revision;
    client.kv.put(put(0, 1)).await?;
    for fragment in [false, true] {
        let (requests, mut responses) = client.watch_stream();
        requests.send(watch(revision, fragment)).await?;
        ensure!(responses.message().await?.context("a response")?.created);
        let mut values = Vec::new();
        while values.len() < 60 {
            let response = responses.message().await?.context("events")?;
            assert_eq!(response.events.len() < 60, fragment);
            values.extend(response.events.into_iter().map(|event| event.prev_kv.unwrap_or_default().value));
            assert_eq!(response.fragment, values.len() < 60);
        }
        ensure!(values.into_iter().eq((0..60).map(|n| put(n, 100_000).value)));
        assert_eq!(responses.message().await?.context("the next revision")?.events.len(), 1);
    }
    Ok(())
}

#[tokio::test]
async fn watchers_with_long_keys_leave_the_memory_for_requests_free() -> Result<()> {
    let flag = "--max-client-memory-bytes=8000000";
    let (_server, mut client) = member(&[flag], 0, 0).await?;
    let (requests, mut responses) = client.watch_stream();
    let mut send = async |request: RequestUnion| -> Result<pb::WatchResponse> {
        requests.send(pb::WatchRequest { request_union: Some(request) }).await?;
        responses.message().await?.context("a response")
    };
    let create = |n: u8| {
        let key = vec![n; 1_000_000].into();
        RequestUnion::CreateRequest(pb::WatchCreateRequest { key, watch_id: n.into(), ..Default::default() })
    };
    for n in 1..=3 {
        ensure!(!send(create(n)).await?.canceled);
    }
    let rejected = send(create(4)).await?;
    ensure!(rejected.canceled && rejected.cancel_reason.contains(flag), "{rejected:?}");
    client.kv.put(put(0, 1_000_000)).await?;
    send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 1 })).await?;
    ensure!(!send(create(4)).await?.canceled, "a cancelled watcher keeps its memory");
    Ok(())
}

/// Opens 200 connections that list everything in various ways and read nothing, and uses the member meanwhile.
async fn serve_beside_stalled_clients(server: &Server, client: &mut Client, keys: usize, bytes: usize) -> Result<()> {
    let stall = |n| match n % 5 {
        0 => unread(server, RANGE, &list(0)),
        1 => unread(server, RANGE, &list(5)),
        2 => unread(server, "/etcdserverpb.KV/RangeStream", &list(0)),
        3 => unread(server, "/etcdserverpb.KV/Txn", &txn([Request::RequestRange(list(0))])),
        _ => unread(server, "/etcdserverpb.Watch/Watch", &watch(1, false)),
    };
    let mut stalled = (0..200).map(stall).collect::<Result<Vec<_>>>()?;
    let (requests, mut events) = client.watch_stream();
    requests.send(watch(0, false)).await?;
    ensure!(events.message().await?.context("a response")?.created);
    let use_member = async |mut client: Client| {
        client.kv.put(put(0, bytes)).await?;
        let page = client.kv.range(list(3)).await?.into_inner();
        ensure!(page.count as usize == keys && page.kvs[2].value == put(2, bytes).value);
        anyhow::Ok(())
    };
    for connections in stalled.chunks_mut(20) {
        use_member(client.clone()).await?;
        assert_eq!(events.message().await?.context("watch event")?.events.len(), 1);
        for connection in connections {
            connection.set_timeout(20 * TIMEOUT)?;
            connection.until(http2::HEADERS)?;
        }
    }
    server.wait_for_log("closing a stalled client").await?;
    use_member(client.clone()).await
}

#[tokio::test]
async fn clients_that_never_read_stay_within_the_budget() -> Result<()> {
    for http2 in ["--http2=own", "--http2=hyper"] {
        let (server, mut client) = member(&["--max-client-memory-bytes=50000000", http2], 50, 250_000).await?;
        let before = peak_memory_mb(server.pid())?;
        serve_beside_stalled_clients(&server, &mut client, 50, 250_000).await.context(http2)?;
        let grown = peak_memory_mb(server.pid())? - before;
        ensure!(grown < 200, "{http2}: the peak grew by {grown} MB");
    }
    Ok(())
}

/// The flag has the value that a cgroup of 512 MiB gives by default, so the test needs no privileges.
#[tokio::test]
#[ignore = "long: writes 2 GiB and reads it 40 times"]
async fn a_member_with_2_gib_and_200_stalled_clients_stays_below_512_mib() -> Result<()> {
    let flag = format!("--max-client-memory-bytes={}", ((512 - 112) << 20) / 3);
    let (server, mut client) = member(&[&flag], 2048, 1 << 20).await?;
    let before = peak_memory_mb(server.pid())?;
    serve_beside_stalled_clients(&server, &mut client, 2048, 1 << 20).await?;
    let peak = peak_memory_mb(server.pid())?;
    println!("peak memory: {before} MB after loading, {peak} MB at the end");
    ensure!(peak < 512, "the peak is {peak} MB");
    Ok(())
}
