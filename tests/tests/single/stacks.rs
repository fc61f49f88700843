//! Both HTTP/2 stacks give the same results, whether a message passes through tonic's buffers or not.

use anyhow::{Context, Result};
use conclave_tests::{
    client::{Client, TIMEOUT},
    process::{Kind, Options, Server},
};
use conclave_wire::etcdserverpb::{self as pb, watch_client::WatchClient, watch_request::RequestUnion};
use tokio::time::timeout;
use tonic::Code;

/// Sizes around the limits of an uncharged message, a DATA frame and a chunk.
const VALUE_BYTES: [usize; 10] = [0, 4_000, 4_100, 1, 2, 20_000, 300_000, 3, 4_060, 4];

fn put(bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key: "key".into(), value: (0..bytes).map(|n| n as u8).collect(), ..Default::default() }
}

#[tokio::test]
async fn small_and_large_messages_arrive_intact_and_in_order() -> Result<()> {
    for flag in ["--http2=own", "--http2=hyper"] {
        let server = Server::start(Kind::Conclave, &Options { flags: vec![flag.into()], ..Options::default() })?;
        let mut client = Client::connect(&server.url()).await?;
        let create = pb::WatchCreateRequest { key: "key".into(), watch_id: 7, ..Default::default() };
        let requests =
            futures::stream::iter([pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }]);
        let mut watch = WatchClient::connect(server.url()).await?.watch(requests).await?.into_inner();
        assert!(timeout(TIMEOUT, watch.message()).await??.context("the watch ended")?.created);
        for bytes in VALUE_BYTES {
            client.kv.put(put(bytes)).await?;
            let found = client.kv.range(pb::RangeRequest { key: "key".into(), ..Default::default() }).await?;
            assert!(found.get_ref().kvs[0].value == put(bytes).value, "{flag}: {bytes} bytes");
        }
        let mut values = Vec::new();
        while values.len() < VALUE_BYTES.len() {
            let response = timeout(TIMEOUT, watch.message()).await??.context("the watch ended")?;
            assert_eq!(response.watch_id, 7);
            values.extend(response.events.into_iter().filter_map(|event| event.kv).map(|kv| kv.value));
        }
        assert!(values == VALUE_BYTES.map(|bytes| put(bytes).value), "{flag}");
        let error = client.kv.put(pb::PutRequest::default()).await.expect_err("the key is empty");
        assert_eq!((error.code(), error.message()), (Code::InvalidArgument, "etcdserver: key is not provided"));
    }
    Ok(())
}
