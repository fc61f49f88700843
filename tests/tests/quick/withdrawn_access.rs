//! Open streams and connections end with their access, and with nothing else.

use std::{
    fmt::Debug,
    net::SocketAddr,
    process::Command,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_client::{Keys, admin::Access};
use conclave_state::error::Error;
use conclave_tests::{
    client::{Client, WatchResponses, in_time, wait_for_keys},
    cluster::{Cluster, eventually},
    delay::delay,
    drop_in::Started,
    http1, pki,
    process::{Kind, Options, Server, free_ports},
    secured::{TestCerts, secure},
    zookeeper::{Session, request, start_member},
};
use conclave_wire::{
    etcdserverpb::{self as pb, watch_request::RequestUnion},
    v3electionpb::{CampaignRequest, LeaderRequest},
    v3lockpb::LockRequest,
};
use conclave_zookeeper::codec::Opcode;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming, metadata::MetadataMap, transport::Endpoint};

/// A member with authentication, and its administrator.
pub(crate) struct Member {
    pub(crate) server: Server,
    pub(crate) root: conclave_client::Client,
}

impl Member {
    pub(crate) async fn start(flags: &[&str]) -> Result<Self> {
        let flags = [&["--initial-root-password=pw", "--bcrypt-cost=4"], flags].concat();
        let options = Options { flags: flags.into_iter().map(str::to_owned).collect(), ..Options::default() };
        let server = Server::start(Kind::Conclave, &options)?;
        let root = conclave_client::Options::new([server.url()]).user("root", "pw").connect().await?;
        Ok(Self { server, root })
    }

    /// The user has a role of its name, which may use the prefixes `a/` and `b/`.
    pub(crate) async fn add_user(&self, name: &str) -> Result<()> {
        let admin = self.root.admin();
        admin.add_user(name, Some("pw")).await?;
        admin.add_role(name).await?;
        for prefix in ["a/", "b/"] {
            admin.grant_permission(name, Access::Readwrite, Keys::prefix(prefix)).await?;
        }
        admin.grant_role(name, name).await?;
        Ok(())
    }

    pub(crate) fn start_proxy(&self) -> Result<(Started, SocketAddr)> {
        let (address, _) = free_ports()?;
        let mut command = Command::new(Kind::Conclave.program()?);
        command.args(["grpc-proxy", "start", "--advertise-client-url="]);
        command.args([format!("--listen-addr={address}"), format!("--endpoints={}", self.server.client)]);
        let mut proxy = Started::new(command)?;
        proxy.until("started gRPC proxy")?;
        Ok((proxy, address))
    }
}

async fn log_in(address: SocketAddr, user: &str) -> Result<Client> {
    Client::connect(&format!("http://{user}:pw@{address}")).await
}

/// One stream with a watcher of each key. Their IDs count from 0.
pub(crate) struct Watches {
    requests: mpsc::Sender<pb::WatchRequest>,
    pub(crate) responses: WatchResponses,
}

impl Watches {
    pub(crate) async fn open(client: &Client, keys: &[&'static str]) -> Result<Self> {
        Self::open_with(client, MetadataMap::new(), keys).await
    }

    pub(crate) async fn open_with(client: &Client, metadata: MetadataMap, keys: &[&'static str]) -> Result<Self> {
        let (requests, responses) = client.watch_stream_with(metadata);
        let mut watches = Self { requests, responses };
        for key in keys {
            watches.add(key).await?;
        }
        Ok(watches)
    }

    async fn open_as_go(address: SocketAddr, mut metadata: MetadataMap, key: &'static str) -> Result<Self> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?.user_agent("grpc-go/1.80.0")?;
        metadata.insert("client-api-version", "3.7".parse()?);
        Self::open_with(&Client::from_channel(endpoint.connect().await?), metadata, &[key]).await
    }

    async fn add(&mut self, key: &'static str) -> Result<()> {
        let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
        self.requests.send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await?;
        let created = self.next().await?;
        ensure!(created.created && !created.canceled, "{created:?}");
        Ok(())
    }

    async fn next(&mut self) -> Result<pb::WatchResponse> {
        in_time("a response", self.responses.message()).await??.context("the stream ended")
    }

    pub(crate) async fn expect_value(&mut self, value: &str) -> Result<()> {
        let response = self.next().await?;
        ensure!(response.events.iter().any(|event| event.kv.as_ref().is_some_and(|kv| kv.value == value)));
        Ok(())
    }
}

struct Renewals {
    lease: i64,
    requests: mpsc::Sender<pb::LeaseKeepAliveRequest>,
    responses: Streaming<pb::LeaseKeepAliveResponse>,
}

impl Renewals {
    async fn open(client: &mut Client) -> Result<Self> {
        let lease = client.lease.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 600 }).await?.into_inner().id;
        let (requests, queue) = mpsc::channel(1);
        requests.send(pb::LeaseKeepAliveRequest { id: lease }).await?;
        let mut responses = client.lease.lease_keep_alive(ReceiverStream::new(queue)).await?.into_inner();
        responses.message().await?.context("the stream ended")?;
        Ok(Self { lease, requests, responses })
    }

    async fn renew(&mut self) -> Result<()> {
        self.requests.send(pb::LeaseKeepAliveRequest { id: self.lease }).await?;
        ensure!(in_time("a renewal", self.responses.message()).await??.is_some_and(|lease| lease.ttl > 0));
        Ok(())
    }
}

pub(crate) async fn expect_error<T: Debug>(
    outcome: impl Future<Output = Result<T, Status>>,
    expected: Error,
) -> Result<()> {
    let outcome = in_time("the end", outcome).await?;
    ensure!(outcome.as_ref().is_err_and(|status| status.message() == expected.text()), "{outcome:?}");
    let is_retried = outcome.is_err_and(|status| status.code() == Code::Unavailable);
    ensure!(is_retried == (expected == Error::LoginOutdated));
    Ok(())
}

#[tokio::test]
async fn a_lost_permission_cancels_only_its_watcher_before_the_next_event() -> Result<()> {
    let member = Member::start(&[]).await?;
    let (_proxy, proxy) = member.start_proxy()?;
    member.add_user("kept").await?;
    // Behind the proxy, this is the first watcher of the key, which others could share.
    let _kept = Watches::open(&log_in(proxy, "kept").await?, &["a/key"]).await?;

    for round in 0..10 {
        let user = format!("user-{round}");
        member.add_user(&user).await?;
        let address = [member.server.client, proxy][round % 2];
        let mut watches = Watches::open(&log_in(address, &user).await?, &["a/key", "b/key"]).await?;

        // The writes keep events in flight around the change.
        let is_revoked = AtomicBool::new(false);
        let write = async {
            while !is_revoked.load(Relaxed) {
                member.root.put("a/key", "earlier").await?;
            }
            anyhow::Ok(())
        };
        let revoke = async {
            member.root.admin().revoke_permission(&user, Keys::prefix("a/")).await?;
            is_revoked.store(true, Relaxed);
            anyhow::Ok(member.root.put("a/key", "later").await?)
        };
        let ((), later) = tokio::try_join!(write, revoke)?;

        let canceled = loop {
            let response = watches.next().await?;
            let mut kvs = response.events.iter().filter_map(|event| event.kv.as_ref());
            ensure!(kvs.all(|kv| kv.mod_revision < later), "{response:?}");
            if response.canceled {
                break response;
            }
        };
        ensure!(canceled.watch_id == 0 && canceled.cancel_reason.ends_with("permission denied"), "{canceled:?}");
        member.root.put("b/key", "permitted").await?;
        watches.expect_value("permitted").await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_new_password_or_a_deletion_ends_every_stream_and_wait() -> Result<()> {
    for flag in ["--http2=own", "--http2=hyper"] {
        let member = Member::start(&[flag]).await?;
        let (_proxy, proxy) = member.start_proxy()?;
        let mut holder = log_in(member.server.client, "root").await?;
        let lease = Renewals::open(&mut holder).await?.lease;
        holder.election.campaign(CampaignRequest { name: "a/lock".into(), lease, value: "leader".into() }).await?;

        for user in ["password", "deleted", "recreated"] {
            member.add_user(user).await?;
            let mut client = log_in(member.server.client, user).await?;
            let mut proxied = log_in(proxy, user).await?;
            let watches = [Watches::open(&client, &["a/key"]).await?, Watches::open(&proxied, &["a/key"]).await?];
            let mut renewals = Renewals::open(&mut client).await?;
            let mut leaders = client.election.observe(LeaderRequest { name: "a/lock".into() }).await?.into_inner();
            leaders.message().await?;
            let lock = LockRequest { name: "a/lock".into(), lease: renewals.lease };
            let waiter = tokio::spawn(async move { client.lock.lock(lock).await });
            wait_for_keys(&member.root, "a/lock/", 2).await?;
            let read = pb::RangeRequest { key: "a/key".into(), serializable: true, ..Default::default() };
            proxied.kv.range(read.clone()).await?;

            let admin = member.root.admin();
            if user == "password" {
                admin.change_password(user, "new").await?;
            } else {
                admin.delete_user(user).await?;
            }
            if user == "recreated" {
                admin.add_user(user, Some("pw")).await?;
                admin.grant_role(user, user).await?;
            }

            expect_error(proxied.kv.range(read), Error::InvalidAuthToken).await?;
            member.root.put("a/key", "secret").await?;
            for mut watch in watches {
                expect_error(watch.responses.message(), Error::LoginOutdated).await?;
            }
            expect_error(renewals.responses.message(), Error::LoginOutdated).await?;
            expect_error(leaders.message(), Error::LoginOutdated).await?;
            expect_error(async { waiter.await.expect("the waiter does not panic") }, Error::LoginOutdated).await?;
            if user == "password" {
                wait_for_keys(&member.root, "a/lock/", 1).await?;
            }
            member.root.revoke_lease(renewals.lease).await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn an_observer_and_a_download_end_with_their_permission() -> Result<()> {
    let member = Member::start(&[]).await?;
    member.add_user("app").await?;
    member.root.admin().grant_role("app", "root").await?;
    let mut client = log_in(member.server.client, "app").await?;
    // Far more than the client's window, so that the downloads wait for their reader.
    for number in 0..40 {
        member.root.put(format!("c/large/{number}"), vec![b'x'; 1 << 20]).await?;
    }
    let lease = Renewals::open(&mut client).await?.lease;
    client.election.campaign(CampaignRequest { name: "c/lock".into(), lease, value: "leader".into() }).await?;
    let mut leaders = client.election.observe(LeaderRequest { name: "c/lock".into() }).await?.into_inner();
    leaders.message().await?;

    // Each download has its own connection, because it fills that connection's window.
    let mut first = log_in(member.server.client, "app").await?;
    let mut snapshot = first.maintenance.snapshot(pb::SnapshotRequest {}).await?.into_inner();
    snapshot.message().await?;
    let mut second = log_in(member.server.client, "app").await?;
    let range = pb::RangeRequest { key: "c/".into(), range_end: "c0".into(), ..Default::default() };
    let mut chunks = second.kv.range_stream(range).await?.into_inner();
    chunks.message().await?;

    member.root.admin().revoke_role("app", "root").await?;
    expect_error(leaders.message(), Error::PermissionDenied).await?;
    expect_error(drain(snapshot), Error::PermissionDenied).await?;
    expect_error(drain(chunks), Error::PermissionDenied).await
}

async fn drain<T>(mut stream: Streaming<T>) -> Result<(), Status> {
    while stream.message().await?.is_some() {}
    Ok(())
}

#[tokio::test]
async fn enabling_authentication_ends_the_json_gateways_watch() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let mut watch = http1::post(server.client, "/v3/watch", &[], r#"{"create_request":{"key":"a2V5"}}"#)?;
    ensure!(watch.line()?.context("no response")?["result"]["created"] == true);

    let root = conclave_client::Options::new([server.url()]).user("root", "pw").connect().await?;
    root.admin().add_user("root", Some("pw")).await?;
    root.admin().grant_role("root", "root").await?;
    root.admin().enable_auth().await?;
    root.put("key", "secret").await?;
    let end = watch.line()?.context("no response")?;
    ensure!(end["error"]["message"] == Error::LoginOutdated.text(), "{end}");
    Ok(())
}

#[tokio::test]
async fn neither_an_expired_token_nor_another_users_change_ends_a_stream() -> Result<()> {
    let key = tempfile::NamedTempFile::new()?;
    std::fs::write(&key, "a secret that is long enough for HMAC")?;
    let signed = format!("--auth-token=jwt,sign-method=HS256,priv-key={},ttl=5s", key.path().display());
    let run = async |flag: &str| {
        let member = Member::start(&[flag]).await?;
        member.add_user("app").await?;
        let mut client = log_in(member.server.client, "app").await?;
        let mut watches = Watches::open(&client, &["a/key"]).await?;
        let mut unused = Watches::open(&client, &[]).await?;
        ensure!(unused.add("forbidden").await.is_err());
        let mut renewals = Renewals::open(&mut client).await?;

        delay(Duration::from_secs(7), "any use would extend a simple token").await;
        let read = pb::RangeRequest { key: "a/key".into(), ..Default::default() };
        expect_error(client.kv.range(read), Error::InvalidAuthToken).await?;
        member.add_user("other").await?;
        member.root.admin().change_password("other", "new").await?;
        member.root.admin().delete_user("other").await?;
        member.root.admin().revoke_permission("app", Keys::prefix("b/")).await?;

        member.root.put("a/key", "visible").await?;
        watches.expect_value("visible").await?;

        // A new watch depends on the user's present permissions.
        for stream in [&mut watches, &mut unused] {
            stream.add("a/new").await?;
            ensure!(stream.add("b/new").await.is_err_and(|error| error.to_string().contains("permission denied")));
        }
        member.root.put("a/new", "visible").await?;
        watches.expect_value("visible").await?;
        renewals.renew().await
    };
    tokio::try_join!(run("--auth-token-ttl=5"), run(&signed)).map(drop)
}

#[tokio::test]
async fn a_revoked_certificate_loses_its_open_connections() -> Result<()> {
    let certs = TestCerts::new()?;
    let list = certs.file("revoked.crl");
    certs.ca.revoke(&list, &[])?;
    let mut flags = certs.flags("", &certs.good, true);
    flags.push(format!("--client-crl-file={}", list.display()));
    let server = secure(Kind::Conclave, flags)?;
    let leaked = certs.of_user("leaked")?;
    let mut kept = Client::from_channel(pki::connect(server.client, Some(&certs.good)).await?);
    let mut kept_watch = Watches::open(&kept, &["key"]).await?;
    let mut writer = Client::from_channel(pki::connect(server.client, Some(&leaked)).await?);
    let mut busy =
        Watches::open(&Client::from_channel(pki::connect(server.client, Some(&leaked)).await?), &["key"]).await?;
    let mut idle =
        Watches::open(&Client::from_channel(pki::connect(server.client, Some(&leaked)).await?), &["idle"]).await?;
    let put = |value: &'static str| pb::PutRequest { key: "key".into(), value: value.into(), ..Default::default() };

    // A list that is being written revokes no open connection.
    std::fs::write(&list, "incomplete")?;
    ensure!(pki::get(server.client, "/health", Some(&leaked)).is_err());
    writer.kv.put(put("before")).await?;
    kept_watch.expect_value("before").await?;
    busy.expect_value("before").await?;

    certs.ca.revoke(&list, &[&leaked])?;
    ensure!(pki::get(server.client, "/health", Some(&leaked)).is_err());
    ensure!(writer.kv.put(put("forged")).await.is_err());
    kept.kv.put(put("secret")).await?;
    kept_watch.expect_value("secret").await?;
    for watch in [&mut busy, &mut idle] {
        ensure!(in_time("the end", watch.responses.message()).await?.is_err());
    }
    Ok(())
}

#[tokio::test]
async fn a_member_with_a_revoked_certificate_receives_nothing_more() -> Result<()> {
    let certs = TestCerts::new()?;
    let list = certs.file("revoked.crl");
    certs.ca.revoke(&list, &[])?;
    let leaked = certs.of_user("leaked")?;
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    cluster.secure(&certs.ca, &certs.good);
    cluster.flags.push(format!("--peer-crl-file={}", list.display()));
    cluster.members[2].flags.extend(certs.flags("peer-", &leaked, false));
    cluster.start_members(&[0, 1, 2])?;
    cluster.leader().await?;

    certs.ca.revoke(&list, &[&leaked])?;
    eventually("the loss of the leader", async || {
        ensure!(cluster.status(2).await?.leader == 0);
        Ok(())
    })
    .await?;
    let put = pb::PutRequest { key: "key".into(), ..Default::default() };
    eventually("a write", async || Ok(cluster.client(0).await?.kv.put(put.clone()).await?)).await?;
    let read = pb::RangeRequest { key: "key".into(), serializable: true, ..Default::default() };
    ensure!(cluster.client(2).await?.kv.range(read).await?.into_inner().count == 0);
    Ok(())
}

#[tokio::test]
async fn a_zookeeper_login_ends_with_its_line_in_the_users_file() -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, "kept:pw\nchanged:pw\nremoved:pw\n")?;
    let users = format!("--zookeeper-sasl-users-file={}", file.path().display());
    let (_server, address) = start_member(&[&users, "--initial-root-password=pw", "--bcrypt-cost=4"]).await?;
    let watch_as = async |login: &str| {
        let mut session = Session::open(address).await?;
        session.succeed(&request::auth("digest", login)).await?;
        session.succeed(&request::read(Opcode::GetChildren, "/", login != "kept:pw")).await?;
        anyhow::Ok(session)
    };
    let mut kept = watch_as("kept:pw").await?;
    let withdrawn = [watch_as("changed:pw").await?, watch_as("removed:pw").await?];

    std::fs::write(&file, "kept:pw\nchanged:new\n")?;
    watch_as("changed:new").await?;
    kept.succeed(&request::create("/secret", b"", request::PERSISTENT)).await?;
    for mut session in withdrawn {
        session.expect_closed().await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_proxy_makes_etcds_client_log_in_again_for_a_new_watch() -> Result<()> {
    let member = Member::start(&["--auth-token-ttl=3"]).await?;
    let (_proxy, address) = member.start_proxy()?;
    let (mut of_go, mut of_other) = eventually("two streams", async || {
        let mut client = Client::connect(&format!("http://{address}")).await?;
        let login = pb::AuthenticateRequest { name: "root".into(), password: "pw".into() };
        let mut metadata = MetadataMap::new();
        metadata.insert("token", client.auth.authenticate(login).await?.into_inner().token.parse()?);
        let of_other = Watches::open_with(&client, metadata.clone(), &["key"]).await?;
        Ok((Watches::open_as_go(address, metadata, "key").await?, of_other))
    })
    .await?;

    delay(Duration::from_secs(5), "any use would extend a simple token").await;
    let ended = of_go.add("other").await.expect_err("the token has expired");
    ensure!(ended.downcast_ref::<Status>().is_some_and(|status| status.code() == Code::Unavailable), "{ended}");
    // Another client may be unable to log in again, so it keeps its stream.
    ensure!(of_other.add("other").await.is_err_and(|error| error.to_string().contains("invalid auth token")));
    member.root.put("key", "visible").await?;
    of_other.expect_value("visible").await
}
