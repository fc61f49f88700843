//! A read that moves off the async runtime at a long run of deleted keys still returns the keys after that run.

use anyhow::{Result, ensure};
use conclave_tests::{
    client::Client,
    process::{Kind, Options, Server},
};
use conclave_wire::etcdserverpb::{self as pb, request_op::Request, response_op::Response};

fn key(number: u32) -> bytes::Bytes {
    format!("key/{number:04}").into()
}

fn txn(requests: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let success = requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

#[tokio::test]
async fn pages_and_counts_continue_past_many_deleted_keys() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let mut kv = Client::connect(&server.url()).await?.kv;
    for first in (0..3_000).step_by(100) {
        let put = |number| Request::RequestPut(pb::PutRequest { key: key(number), ..Default::default() });
        kv.txn(txn((first..first + 100).map(put))).await?;
    }
    kv.delete_range(pb::DeleteRangeRequest { key: key(2), range_end: key(2_990), ..Default::default() }).await?;
    for (count_only, keys) in [(true, vec![]), (false, vec![key(0), key(1), key(2_990)])] {
        let range = pb::RangeRequest { key: key(0), range_end: key(3_000), limit: 3, count_only, ..Default::default() };
        let mut responses = vec![kv.range(range.clone()).await?.into_inner()];
        let within = kv.txn(txn([Request::RequestRange(range)])).await?.into_inner().responses;
        responses.extend(within.into_iter().filter_map(|op| match op.response {
            Some(Response::ResponseRange(response)) => Some(response),
            _ => None,
        }));
        let reported =
            responses.into_iter().map(|response| (response.count, response.kvs.into_iter().map(|kv| kv.key).collect()));
        let reported: Vec<(i64, Vec<_>)> = reported.collect();
        ensure!(reported == [(12, keys.clone()), (12, keys)], "{reported:?}");
    }
    Ok(())
}
