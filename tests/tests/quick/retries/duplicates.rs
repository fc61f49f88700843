//! Duplicates that arrive after the client has gone on to later calls.

use anyhow::Result;
use conclave_tests::{
    client::Client,
    process::{Kind, Options, Server},
};
use conclave_wire::{
    conclave::v1::{AcquireRequest, lock_client::LockClient},
    etcdserverpb as pb,
};
use tonic::transport::Channel;

#[tokio::test]
async fn a_duplicate_acquire_keeps_the_token_and_the_proclaimed_value() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let channel = Channel::from_shared(server.url())?.connect().await?;
    let (mut client, mut locks) = (Client::from_channel(channel.clone()), LockClient::new(channel));
    client.lease.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 900 }).await?;
    let request = AcquireRequest {
        name: "l".into(),
        session: 7,
        place: 1,
        value: "first".into(),
        holders: 1,
        ..Default::default()
    };
    let granted = locks.acquire(request.clone()).await?.into_inner();
    client
        .kv
        .put(pb::PutRequest { key: granted.key.clone(), value: "second".into(), lease: 7, ..Default::default() })
        .await?;

    assert_eq!(locks.acquire(request).await?.into_inner().token, granted.token);
    let stored = client.kv.range(pb::RangeRequest { key: granted.key, ..Default::default() }).await?.into_inner();
    assert_eq!(stored.kvs[0].value, "second");
    Ok(())
}
