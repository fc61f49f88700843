//! A session outlives its token, but not its user's rights.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, Error, Guard, Keys, Options, Put, Session, SessionOptions, admin::Access};
use conclave_tests::{
    client::in_time,
    process::{Kind, Server},
    secured::{TestCerts, secure},
};
use conclave_wire::{
    conclave::v1::{
        Beat, LockSessionRequest, Open, StartSession, lock_session_client::LockSessionClient,
        lock_session_request::Request,
    },
    etcdserverpb::{AuthenticateRequest, auth_client::AuthClient},
};
use futures::{StreamExt, future::try_join_all, stream};
use tokio::task::JoinHandle;
use tonic::{Code, transport::Channel};

use super::{LONG, start, until_queue_has};

const SHORT: SessionOptions =
    SessionOptions { ttl: Duration::from_secs(5), grace: Duration::from_secs(3), delay: Duration::ZERO };

fn own_keys(user: &str) -> Keys {
    Keys::prefix(format!("{user}/"))
}

async fn log_in(server: &Server, user: &str) -> Result<Client> {
    Ok(Options::new([server.url()]).user(user, "secret").connect().await?)
}

pub(super) async fn token_of(channel: &Channel, user: &str) -> Result<String> {
    let login = AuthenticateRequest { name: user.to_owned(), password: "secret".to_owned() };
    Ok(AuthClient::new(channel.clone()).authenticate(login).await?.into_inner().token)
}

/// Each user may use the lock of its own name.
pub(super) async fn add_users(client: &Client, users: &[&str]) -> Result<()> {
    let admin = client.admin();
    for user in [&["root"], users].concat() {
        admin.add_user(user, Some("secret")).await?;
        admin.add_role(user).await?;
        admin.grant_role(user, user).await?;
        admin.grant_permission(user, Access::Readwrite, own_keys(user)).await?;
    }
    Ok(())
}

async fn hold(client: &Client, name: &str) -> Result<Guard> {
    Ok(Session::begin(client, SHORT).await?.mutex(name).lock().await?)
}

/// Keeps a key alive with a stream that requests no lock. The task returns the code that ends the stream.
async fn hold_key(server: &Server, root: &Client, user: &str) -> Result<JoinHandle<Code>> {
    let channel = Channel::from_shared(server.url())?.connect().await?;
    let token = token_of(&channel, user).await?;

    let mut ticks = tokio::time::interval(Duration::from_millis(200));
    let beats = stream::poll_fn(move |cx| ticks.poll_tick(cx).map(|_| Some(Request::Beat(Beat { number: 1 }))));
    let start = StartSession { open: Some(Open { stream: 1, ..Default::default() }), ..Default::default() };
    let requests = stream::iter([Request::Start(start)]).chain(beats);
    let mut request = tonic::Request::new(
        requests.map(|request| LockSessionRequest { request: Some(request), ..Default::default() }),
    );
    request.metadata_mut().insert("token", token.parse()?);
    let mut responses = LockSessionClient::new(channel).run(request).await?.into_inner();

    let session = responses.message().await?.and_then(|first| first.status).context("no status")?.session;
    root.transaction().then(Put::new(format!("{user}/{session:x}/1"), "").lease(session)).commit().await?;
    Ok(tokio::spawn(async move {
        loop {
            match responses.message().await {
                Ok(Some(_)) => {}
                ended => return ended.map_or_else(|status| status.code(), |_| Code::Ok),
            }
        }
    }))
}

#[tokio::test]
async fn locks_end_with_their_users_rights_but_not_with_its_token() -> Result<()> {
    const LOSERS: [&str; 6] = ["deleted", "recreated", "password", "role", "role-deleted", "permission"];
    let (server, anonymous) = start(&["--bcrypt-cost=4", "--auth-token-ttl=3"]).await?;
    add_users(&anonymous, &[&LOSERS[..], &["kept", "early"]].concat()).await?;
    let without_user = hold(&anonymous, "anonymous").await?;
    let early = hold(&log_in(&server, "early").await?, "early").await?;
    anonymous.admin().enable_auth().await?;

    let root = log_in(&server, "root").await?;
    let hold_twice = async |user: &str| {
        anyhow::Ok((hold(&log_in(&server, user).await?, user).await?, hold_key(&server, &root, user).await?))
    };
    let (kept, kept_stream) = hold_twice("kept").await?;
    let losers = try_join_all(LOSERS.map(&hold_twice)).await?;

    let admin = root.admin();
    admin.delete_user("deleted").await?;
    admin.delete_user("recreated").await?;
    admin.add_user("recreated", Some("other")).await?;
    admin.grant_role("recreated", "recreated").await?;
    admin.change_password("password", "other").await?;
    admin.revoke_role("role", "role").await?;
    admin.delete_role("role-deleted").await?;
    admin.revoke_permission("permission", own_keys("permission")).await?;

    for (user, (guard, stream)) in LOSERS.into_iter().zip(losers) {
        let code = in_time("end of the stream", stream).await??;
        let may_log_in_again = matches!(user, "deleted" | "recreated" | "password");
        ensure!(code == if may_log_in_again { Code::Unavailable } else { Code::PermissionDenied }, "{user}: {code}");
        until_queue_has(&root, user, 0).await?;
        ensure!(!guard.is_protected(), "{user}");
    }
    until_queue_has(&root, "anonymous", 0).await?;
    ensure!(!without_user.is_protected());

    // A session's TTL has passed, which is longer than a token's.
    ensure!(!kept_stream.is_finished());
    kept.release().await?;
    Ok(early.release().await?)
}

#[tokio::test]
async fn a_lock_needs_permission_but_its_release_only_write_permission() -> Result<()> {
    let (server, anonymous) = start(&["--bcrypt-cost=4"]).await?;
    add_users(&anonymous, &["app"]).await?;
    anonymous.admin().enable_auth().await?;
    let root = log_in(&server, "root").await?;
    let session = Session::begin(&log_in(&server, "app").await?, LONG).await?;
    let guard = session.mutex("app").lock().await?;

    root.admin().grant_permission("app", Access::Write, own_keys("app")).await?;
    for name in ["app", "other"] {
        let refused = session.mutex(name).lock().await;
        ensure!(matches!(refused, Err(Error::Refused { code: Code::PermissionDenied, .. })), "{refused:?}");
    }
    guard.release().await?;
    ensure!(root.leader("app").await?.is_none());
    Ok(())
}

#[tokio::test]
async fn a_lock_ends_when_its_holders_certificate_is_revoked() -> Result<()> {
    let certs = TestCerts::new()?;
    let list = certs.file("revoked.crl");
    certs.ca.revoke(&list, &[])?;
    let mut flags = certs.flags("", &certs.good, true);
    flags.push(format!("--client-crl-file={}", list.display()));
    let server = secure(Kind::Conclave, flags)?;
    let revoked = certs.of_user("revoked")?;
    let [holder, waiter] = [&revoked, &certs.good].map(|cert| {
        Options::new([format!("https://{}", server.client)]).mutual_tls_from_pem(
            &certs.ca.file,
            &cert.certificate,
            &cert.key,
        )
    });
    let first = hold(&holder?.connect().await?, "a").await?;

    certs.ca.revoke(&list, &[&revoked])?;
    let second = in_time("lock", hold(&waiter?.connect().await?, "a")).await??;
    ensure!(!first.is_protected());
    Ok(second.release().await?)
}
