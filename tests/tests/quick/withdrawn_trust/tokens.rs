//! Changes to the JWT key and to the issuers file.

use std::{fs, net::SocketAddr, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_client::{Options, Session, SessionOptions};
use conclave_state::error::Error;
use conclave_tests::{
    client::{Client, TIMEOUT, connect_tcp, in_time, wait_for_keys},
    cluster::eventually,
    http1::{self, Connection},
    issuer::{AUDIENCE, Issuer},
    process::{free_ports, metric, root},
    raw_codec::RawCodec,
};
use conclave_wire::etcdserverpb as pb;
use serde_json::{Value, json};

use crate::withdrawn_access::{Member, Watches, expect_error};

const XDS: &str = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources";
const HOUR: Duration = Duration::from_secs(3_600);

/// A member with every front end that takes tokens, whose user `app` may read all keys.
struct Site {
    member: Member,
    consul: SocketAddr,
    xds: SocketAddr,
}

impl Site {
    async fn start(flag: &str) -> Result<Self> {
        let (consul, xds) = free_ports()?;
        let listeners = [format!("--listen-consul-urls=http://{consul}"), format!("--listen-xds-urls=http://{xds}")];
        let member = Member::start(&[flag, &listeners[0], &listeners[1]]).await?;
        member.add_user("app").await?;
        let consul_keys = conclave_client::Keys::prefix("/consul/kv/");
        member.root.admin().grant_permission("app", conclave_client::admin::Access::Readwrite, consul_keys).await?;
        Ok(Self { member, consul, xds })
    }

    async fn log_in(&self, name: &str) -> Result<String> {
        let request = pb::AuthenticateRequest { name: name.into(), password: "pw".into() };
        let mut client = Client::connect(&self.member.server.url()).await?;
        Ok(client.auth.authenticate(request).await?.into_inner().token)
    }

    async fn until_accepted(&self, token: &str, expected: bool) -> Result<()> {
        eventually("the verdict on a token", async || {
            let headers = [("Authorization", token)];
            let response = http1::post(self.member.server.client, "/v3/kv/range", &headers, r#"{"key": "YS8="}"#)?;
            ensure!(response.status == if expected { 200 } else { 401 });
            Ok(())
        })
        .await
    }

    /// Opens a stream of each kind with `token`. All must survive `routine`, and end with `withdraw`.
    async fn check_streams(
        &self,
        token: &str,
        routine: impl AsyncFnOnce() -> Result<()>,
        withdraw: impl AsyncFnOnce() -> Result<()>,
    ) -> Result<()> {
        let Self { member, consul, xds } = self;
        self.until_accepted(token, true).await?;
        let (_proxy, proxy) = member.start_proxy()?;
        let mut watches = Vec::new();
        for address in [member.server.client, proxy] {
            let client = Client::connect(&format!("http://{address}")).await?;
            watches.push(Watches::open_with(&client, with_token(token, ())?.metadata().clone(), &["a/key"]).await?);
        }
        let headers = [("Authorization", token)];
        let mut json_watch =
            http1::post(member.server.client, "/v3/watch", &headers, r#"{"create_request": {"key": "YS9pZGxl"}}"#)?;
        json_watch.line()?;

        let mut grpc =
            tonic::client::Grpc::new(tonic::transport::Endpoint::new(format!("http://{xds}"))?.connect().await?);
        grpc.ready().await?;
        let request = with_token(token, futures::stream::pending())?;
        let mut xds_stream = grpc.streaming(request, XDS.parse()?, RawCodec).await?.into_inner();

        let mut query = Connection::new(connect_tcp(*consul, TIMEOUT)?);
        query.send("GET", "/v1/kv/key?index=1", &[("X-Consul-Token", token)], "")?;
        eventually("the blocked query", async || {
            ensure!(metric(member.server.client, "conclave_consul_blocked_queries")? > 0.0);
            Ok(())
        })
        .await?;

        routine().await?;
        member.root.put("a/key", "visible").await?;
        for watch in &mut watches {
            watch.expect_value("visible").await?;
        }

        withdraw().await?;
        self.until_accepted(token, false).await?;
        member.root.put("a/key", "secret").await?;
        Connection::new(connect_tcp(*consul, TIMEOUT)?).call(
            "PUT",
            "/v1/kv/key",
            &[("X-Consul-Token", "root:pw")],
            "secret",
        )?;
        for watch in &mut watches {
            expect_error(watch.responses.message(), Error::LoginOutdated).await?;
        }
        expect_error(xds_stream.message(), Error::LoginOutdated).await?;
        let end = json_watch.line()?.context("no response")?;
        ensure!(end["error"]["message"] == Error::LoginOutdated.text(), "{end}");
        let answer = query.receive()?.text()?;
        ensure!(answer.contains(Error::LoginOutdated.text()), "{answer}");
        Ok(())
    }
}

fn with_token<T>(token: &str, message: T) -> Result<tonic::Request<T>> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("authorization", token.parse()?);
    Ok(request)
}

#[tokio::test]
async fn a_new_jwt_key_ends_the_streams_of_the_old_one() -> Result<()> {
    let ec_key = fs::read_to_string(root().join("tests/testkeys/ec256.pem"))?;
    let other_ec_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem();
    for (method, old, new) in [("HS256", "the first secret", "the second secret"), ("ES256", &ec_key, &other_ec_key)] {
        let key = tempfile::NamedTempFile::new()?;
        fs::write(&key, old)?;
        let site =
            Site::start(&format!("--auth-token=jwt,sign-method={method},priv-key={}", key.path().display())).await?;
        let client = Options::new([site.member.server.url()]).user("app", "pw").connect().await?;
        let session = Session::begin(&client, SessionOptions::default()).await?;
        let lock = session.mutex("b/first").lock().await?;
        let token = site.log_in("app").await?;

        let rewrite = async || {
            for text in ["", &old[..old.len() / 2], old] {
                fs::write(&key, text)?;
                // A login loads the file.
                site.log_in("root").await?;
                site.until_accepted(&token, true).await?;
            }
            Ok(())
        };
        site.check_streams(&token, rewrite, async || Ok(fs::write(&key, new)?)).await?;

        let second = in_time("the second lock", session.mutex("b/second").lock()).await??;
        ensure!(lock.is_protected() && second.is_protected(), "a client with a password keeps its locks");
    }
    Ok(())
}

fn entry(issuer: &Issuer) -> Value {
    json!({ "url": issuer.url(), "audience": AUDIENCE, "keys": issuer.key_set()["keys"] })
}

fn list(file: &Path, issuers: &[Value]) -> Result<()> {
    Ok(fs::write(file, json!({ "issuers": issuers }).to_string())?)
}

/// Returns a member that trusts the issuers in `file`, and binds the subject `job` of each of `issuers` to `app`.
async fn start_with_issuers(file: &Path, issuers: &[&Issuer]) -> Result<Site> {
    list(file, &issuers.iter().map(|issuer| entry(issuer)).collect::<Vec<_>>())?;
    let site = Site::start(&format!("--oidc-issuers-file={}", file.display())).await?;
    for issuer in issuers {
        let role = issuer.role("job", "app");
        site.member.root.admin().add_role(&role).await?;
        site.member.root.admin().grant_role("app", &role).await?;
    }
    Ok(site)
}

#[tokio::test]
async fn a_removed_issuer_loses_its_streams_and_locks() -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    let (issuer, other) = (Issuer::new(), Issuer::at("https://other.invalid"));
    let site = start_with_issuers(file.path(), &[&issuer, &other]).await?;
    let token = issuer.token("job", HOUR);
    let client = Options::new([site.member.server.url()]).token(&token).connect().await?;
    let options = SessionOptions { ttl: Duration::from_secs(6), ..SessionOptions::default() };
    let session = Session::begin(&client, options).await?;
    let lock = session.mutex("b/lock").lock().await?;
    let stubs = Client::connect(&site.member.server.url()).await?;
    let others_token = with_token(&other.token("job", HOUR), ())?.metadata().clone();
    let mut others_watch = Watches::open_with(&stubs, others_token, &["b/key"]).await?;

    let routine = async || {
        fs::write(&file, r#"{"issuers": ["#)?;
        eventually("the failed refresh", async || {
            ensure!(site.member.server.log().contains("cannot refresh token keys"));
            Ok(())
        })
        .await?;

        // The file is replaced in two steps. A token with an unknown key makes the member look between them.
        let renewed = Issuer::new();
        fs::remove_file(&file)?;
        site.until_accepted(&renewed.token("job", HOUR), false).await?;

        // The issuer replaces all its keys at once.
        list(file.path(), &[entry(&other), entry(&renewed)])?;
        site.until_accepted(&renewed.token("job", HOUR), true).await?;
        ensure!(in_time("a lock", session.mutex("b/second").lock()).await??.is_protected());

        list(file.path(), &[entry(&other), entry(&issuer)])?;
        site.until_accepted(&token, true).await
    };
    site.check_streams(&token, routine, async || list(file.path(), &[entry(&other)])).await?;

    site.member.root.put("b/key", "visible").await?;
    others_watch.expect_value("visible").await?;
    wait_for_keys(&site.member.root, "b/lock/", 0).await?;
    ensure!(!lock.is_protected());
    Ok(())
}
