//! Calls with keys or names, other than etcd's KV calls, through `grpc-proxy --namespace`.

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::{Client, in_time},
    cluster::eventually,
    drop_in::Started,
    process::{Kind, Options, Server, free_ports},
};
use conclave_wire::{conclave::v1, etcdserverpb as pb, v3electionpb as election, v3lockpb as lock};
use futures::{StreamExt, stream};
use tonic::{Code, transport::Channel};

const LEASE: i64 = 7;

struct Proxied {
    direct: Client,
    channel: Channel,
}

impl Proxied {
    async fn expect_keys(&self, expected: &[&str]) -> Result<()> {
        eventually("the expected keys", async || {
            let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
            let stored = self.direct.kv.clone().range(all).await?.into_inner().kvs;
            ensure!(stored.iter().map(|kv| &kv.key).eq(expected), "{stored:?}");
            Ok(())
        })
        .await
    }

    async fn check_locks(&self) -> Result<()> {
        let mut etcd = Client::from_channel(self.channel.clone()).lock;
        let mut own = v1::lock_client::LockClient::new(self.channel.clone());
        let request = |place| v1::AcquireRequest { name: "l".into(), session: LEASE, place, ..Default::default() };
        let key = etcd.lock(lock::LockRequest { name: "l".into(), lease: LEASE }).await?.into_inner().key;
        let busy = own.acquire(v1::AcquireRequest { now: true, ..request(1) }).await;
        ensure!(busy.is_err_and(|status| status.code() == Code::FailedPrecondition));

        // The proxy passes a cancellation on, so the waiter leaves the queue.
        tokio::select! {
            granted = own.acquire(request(2)) => anyhow::bail!("{granted:?}"),
            queued = self.expect_keys(&["team/l/7", "team/l/7/2"]) => queued?,
        }
        self.expect_keys(&["team/l/7"]).await?;
        etcd.unlock(lock::UnlockRequest { key }).await?;

        let held = own.acquire(request(3)).await?.into_inner();
        let left = vec![v1::ReleaseRequest { key: held.key, token: held.token, answered: false }];
        let key = own.acquire(v1::AcquireRequest { left, ..request(4) }).await?.into_inner().key;
        self.expect_keys(&["team/l/7/4"]).await?;
        own.release(v1::ReleaseRequest { key, ..Default::default() }).await?;

        let large = own.acquire(v1::AcquireRequest { value: vec![0; 3 << 20].into(), ..request(5) }).await;
        ensure!(large.as_ref().is_err_and(|status| status.code() == Code::ResourceExhausted), "{large:?}");
        self.expect_keys(&[]).await
    }

    async fn check_elections(&self) -> Result<()> {
        let mut client = Client::from_channel(self.channel.clone()).election;
        let campaign = election::CampaignRequest { name: "e".into(), lease: LEASE, value: "one".into() };
        let leader = client.campaign(campaign).await?.into_inner().leader;
        self.expect_keys(&["team/e/7"]).await?;
        client.proclaim(election::ProclaimRequest { leader: leader.clone(), value: "two".into() }).await?;

        let request = election::LeaderRequest { name: "e".into() };
        let observed = client.observe(request.clone()).await?.into_inner().message().await?.context("a leader")?;
        for response in [observed, client.leader(request).await?.into_inner()] {
            ensure!(response.kv.is_some_and(|kv| kv.key == "e/7" && kv.value == "two"));
        }
        client.resign(election::ResignRequest { leader }).await?;
        self.expect_keys(&[]).await
    }

    async fn check_watches_and_numbered_keys(&self) -> Result<()> {
        let everything = pb::WatchCreateRequest { range_end: "\0".into(), ..Default::default() };
        let also = vec![v1::WatchRange { key: "outside".into(), ..Default::default() }];
        let create = v1::WatchCreate { watch: Some(everything), also, keys_only: false };
        let request = v1::WatchRequest { request: Some(v1::watch_request::Request::Create(create)) };
        let mut watch = v1::watch_client::WatchClient::new(self.channel.clone());
        let mut responses = watch.watch(stream::iter([request]).chain(stream::pending())).await?.into_inner();
        ensure!(responses.message().await?.is_some_and(|response| response.created));

        self.direct.kv.clone().put(pb::PutRequest { key: "outside".into(), ..Default::default() }).await?;
        let put = v1::PutNumberedRequest { prefix: "n/".into(), ..Default::default() };
        let key = v1::kv_client::KvClient::new(self.channel.clone()).put_numbered(put).await?.into_inner().key;
        let events = responses.message().await?.context("events")?.events;
        ensure!(events[0].kv.as_ref().is_some_and(|kv| kv.key == key), "{events:?}");
        self.expect_keys(&["outside", &format!("team/{}", str::from_utf8(&key)?)]).await
    }
}

#[tokio::test]
async fn calls_stay_in_the_namespace_or_are_refused() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let (address, _) = free_ports()?;
    let mut command = std::process::Command::new(Kind::Conclave.program()?);
    command.args(["grpc-proxy", "start", "--namespace=team/"]);
    command.args([format!("--listen-addr={address}"), format!("--endpoints={}", server.client)]);
    let mut proxy = Started::new(command)?;
    proxy.until("started gRPC proxy")?;
    let channel = Channel::from_shared(format!("http://{address}"))?.connect().await?;
    Client::from_channel(channel.clone()).lease.lease_grant(pb::LeaseGrantRequest { id: LEASE, ttl: 600 }).await?;

    let proxied = Proxied { direct: Client::connect(&server.url()).await?, channel: channel.clone() };
    in_time("locks", proxied.check_locks()).await??;
    in_time("elections", proxied.check_elections()).await??;
    in_time("watches", proxied.check_watches_and_numbered_keys()).await??;

    let refused = v1::registry_client::RegistryClient::new(channel).register(v1::RegisterRequest::default()).await;
    ensure!(
        refused.is_err_and(|status| status.code() == Code::Unimplemented && status.message().contains("namespace"))
    );
    Ok(())
}
