//! A stream outlives its token, but not its binding.

use std::{fmt::Debug, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_client::{Options, Session, SessionOptions};
use conclave_tests::{
    client::{Client, WatchResponses, in_time, wait_for_keys},
    issuer::Issuer,
    process::Kind,
};
use conclave_wire::{
    etcdserverpb::{self as pb, watch_request::RequestUnion},
    v3electionpb::LeaderRequest,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, metadata::MetadataMap, transport::Endpoint};

use super::{HOUR, INVALID_TOKEN, SUBJECT, as_root, start, unbind, until_refused, with_token};
use crate::proxies;

/// Enough to open a few streams on a busy machine.
const SHORT_LIFE: Duration = Duration::from_secs(8);

struct Watches {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: WatchResponses,
}

impl Watches {
    async fn open(client: &Client, token: &str, key: &'static str) -> Result<Self> {
        Self::open_with(client, with_token(token, ())?.metadata().clone(), key).await
    }

    async fn open_as_go(url: &str, token: &str, key: &'static str) -> Result<Self> {
        let channel = Endpoint::from_shared(url.to_owned())?.user_agent("grpc-go/1.80.0")?.connect().await?;
        let mut metadata = with_token(token, ())?.metadata().clone();
        metadata.insert("client-api-version", "3.7".parse()?);
        Self::open_with(&Client::from_channel(channel), metadata, key).await
    }

    async fn open_with(client: &Client, metadata: MetadataMap, key: &'static str) -> Result<Self> {
        let (requests, responses) = client.watch_stream_with(metadata);
        let mut watches = Self { requests, responses };
        watches.add(key).await?;
        Ok(watches)
    }

    async fn add(&mut self, key: &'static str) -> Result<()> {
        let create = RequestUnion::CreateRequest(pb::WatchCreateRequest { key: key.into(), ..Default::default() });
        self.requests.send(pb::WatchRequest { request_union: Some(create) }).await?;
        let response = self.next().await?;
        ensure!(response.created && !response.canceled, "{response:?}");
        Ok(())
    }

    async fn next(&mut self) -> Result<pb::WatchResponse> {
        in_time("watch response", self.responses.message()).await??.context("the stream ended")
    }
}

async fn assert_ends<T: Debug>(message: impl Future<Output = Result<T, Status>>) -> Result<()> {
    let outcome = in_time("end of the stream", message).await?;
    ensure!(outcome.as_ref().is_err_and(|status| status.message() == INVALID_TOKEN), "{outcome:?}");
    Ok(())
}

#[tokio::test]
async fn sessions_and_watches_outlive_their_token_but_not_their_binding() -> Result<()> {
    let issuer = Issuer::new();
    let cluster = start(issuer.url(), &[&issuer.flag()])?;
    let root = Options::new(cluster.urls()).user("root", "pw").connect().await?;
    let mut stubs = cluster.client(0).await?;

    let token = issuer.token(SUBJECT, SHORT_LIFE);
    let client = Options::new(cluster.urls()).token(&token).connect().await?;
    let session = Session::begin(&client, SessionOptions::default()).await?;
    let first_lock = session.mutex("web/locks/first").lock().await?;
    let mut busy = Watches::open(&stubs, &token, "web/busy").await?;
    let mut of_go = Watches::open_as_go(&cluster.urls()[0], &token, "web/idle").await?;
    let mut idle = Watches::open(&stubs, &token, "web/idle").await?;
    let observe = with_token(&token, LeaderRequest { name: "web/locks/first".into() })?;
    let mut leaders = stubs.election.observe(observe).await?.into_inner();
    ensure!(leaders.message().await?.is_some());

    // A new password concerns only the logins that used the old one.
    root.admin().change_password("web", "unused").await?;
    until_refused(&cluster, &token, "has expired").await?;
    let second_lock = in_time("lock", session.mutex("web/locks/second").lock()).await??;
    ensure!(first_lock.is_protected() && second_lock.is_protected());

    // An expired token opens no new watch. etcd's Go client is told to resume its watches with its present token.
    ensure!(busy.add("web/new").await.is_err_and(|error| error.to_string().contains(INVALID_TOKEN)));
    let ended = of_go.add("web/new").await.expect_err("the token has expired");
    ensure!(ended.downcast_ref::<Status>().is_some_and(|status| status.code() == Code::Unavailable), "{ended}");
    root.put("web/busy", "visible").await?;
    assert_eq!(busy.next().await?.events.len(), 1);

    unbind(&cluster, issuer.url())?;
    root.put("web/busy", "hidden").await?;
    assert_ends(busy.responses.message()).await?;
    assert_ends(idle.responses.message()).await?;
    assert_ends(leaders.message()).await?;
    wait_for_keys(&root, "web/locks/", 0).await?;
    ensure!(!first_lock.is_protected() && !second_lock.is_protected());
    Ok(())
}

#[tokio::test]
async fn the_proxy_lends_no_stream_to_an_expired_or_unbound_token() -> Result<()> {
    let issuer = Issuer::new();
    let cluster = start(issuer.url(), &[&issuer.flag()])?;
    as_root(&cluster, &format!("user bind web --issuer={} --subject=neighbour", issuer.url()))?;
    let proxy = proxies::start(Kind::Conclave, "grpc-proxy", &cluster.members[0].client.to_string(), &[])?;
    let mut stubs = Client::connect(&format!("http://{}", proxy.address)).await?;

    let mut neighbour = Watches::open(&stubs, &issuer.token("neighbour", HOUR), "web/key").await?;
    let token = issuer.token(SUBJECT, SHORT_LIFE);
    let mut watches = Watches::open(&stubs, &token, "web/key").await?;
    stubs.lease.lease_grant(with_token(&token, pb::LeaseGrantRequest { id: 7, ttl: 600 })?).await?;
    let renewal = pb::LeaseKeepAliveRequest { id: 7 };
    let mut renew_on_new_stream = async || {
        let (requests, queue) = mpsc::channel(1);
        requests.send(renewal).await?;
        let responses = stubs.lease.lease_keep_alive(with_token(&token, ReceiverStream::new(queue))?).await?;
        anyhow::Ok((requests, responses.into_inner()))
    };
    let (renewals, mut renewed) = renew_on_new_stream().await?;
    ensure!(renewed.message().await?.is_some());

    until_refused(&cluster, &token, "has expired").await?;
    let (_requests, mut too_late) = renew_on_new_stream().await?;
    assert_ends(too_late.message()).await?;
    renewals.send(renewal).await?;
    ensure!(renewed.message().await?.is_some_and(|lease| lease.ttl == 600));

    unbind(&cluster, issuer.url())?;
    as_root(&cluster, "put web/key value")?;
    assert_eq!(neighbour.next().await?.events.len(), 1);
    assert_ends(watches.responses.message()).await?;
    renewals.send(renewal).await?;
    assert_ends(renewed.message()).await
}
