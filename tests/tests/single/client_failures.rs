//! The client library in bad moments: whatever happens, nothing is lost, and what cannot go on says why.

use std::{sync::atomic::Ordering::SeqCst, time::Duration};

use anyhow::{Result, ensure};
use conclave_client::{Discovery, Error, Keys, Options as Reach, Record};
use conclave_proto::etcdserverpb as pb;
use conclave_server::{
    config::TlsFlags,
    tls::{self, File, Trusting},
};
use conclave_tests::{
    client::{Client as Stubs, in_time},
    cluster::eventually,
    process::{Kind, Options, Server},
    proxy::Proxy,
    secured::{Papers, secure},
};
use tokio::task::JoinSet;

/// Gives root a password, and asks for it from then on.
async fn guard(server: &Server) -> Result<()> {
    let mut auth = Stubs::connect(&server.url()).await?.auth;
    let user = pb::AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() };
    auth.user_add(user).await?;
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await?;
    auth.auth_enable(pb::AuthEnableRequest {}).await?;
    Ok(())
}

/// A watch whose connection breaks when its token has run out logs in again, and misses nothing.
#[tokio::test]
async fn a_token_runs_out_in_the_middle_of_a_watch() -> Result<()> {
    for kind in [Kind::Conclave, Kind::Etcd] {
        let flags = ["--auth-token-ttl=1", "--bcrypt-cost=4"].map(str::to_owned).to_vec();
        let server = Server::start(kind, &Options { flags, ..Options::default() })?;
        guard(&server).await?;
        let proxy = Proxy::start(1)?;
        proxy.set_target(server.client);
        let through = Reach::new([format!("http://{}", proxy.address)]).user("root", "secret").connect().await?;
        let direct = Reach::new([server.url()]).user("root", "secret").connect().await?;
        let mut watcher = through.watch(Keys::prefix("a/"), 1);
        direct.put("a/1", "1").await?;
        ensure!(in_time("the first change", watcher.next()).await??.events.len() == 1, "one change");
        // Nothing comes for longer than a token lives that nobody uses.
        let quiet = tokio::time::timeout(Duration::from_secs(3), watcher.next()).await;
        ensure!(quiet.is_err(), "{quiet:?}");
        proxy.faults.cut_one_in.store(1, SeqCst);
        direct.put("a/2", "2").await?;
        let mut next = Box::pin(watcher.next());
        let early = tokio::time::timeout(Duration::from_millis(200), &mut next).await;
        ensure!(early.is_err(), "nothing gets through: {early:?}");
        proxy.faults.heal();
        let changes = in_time("the change behind it", next).await??;
        ensure!(changes.events.len() == 1, "{changes:?}");
        let wrong = Reach::new([server.url()]).user("root", "wrong").connect().await;
        ensure!(matches!(wrong, Err(Error::Login(_))), "{wrong:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_wrong_certificate_is_named() -> Result<()> {
    let (papers, others) = (Papers::new()?, Papers::new()?);
    let server = secure(Kind::Conclave, papers.flags("", &papers.good, false))?;
    let url = format!("https://{}", server.client);
    let trusting = |papers: &Papers| {
        let trusting = Trusting::File(File::new("--cacert", &papers.authority.file));
        tls::client_config(&TlsFlags::default(), &trusting, None).map_err(anyhow::Error::msg)
    };
    let reach = || Reach::new([url.clone()]).deadline(Duration::from_millis(500));
    reach().tls(trusting(&papers)?).connect().await?.put("a", "1").await?;
    match reach().tls(trusting(&others)?).connect().await {
        Err(Error::Unreachable { why, .. }) if why.contains("certificate") => {}
        other => anyhow::bail!("{other:?}"),
    }
    match reach().connect().await {
        Err(Error::Unreachable { why, .. }) if why.contains("no certificates are configured") => Ok(()),
        other => anyhow::bail!("{other:?}"),
    }
}

const SERVICES: usize = 1_000;
const INSTANCES: usize = 10;

/// A thousand services of ten instances each; a client for each service, with a connection of its own, knows them and hears of a change.
#[tokio::test]
async fn many_services_are_followed() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let client = Reach::new([server.url()]).connect().await?;
    let register = |service: usize, instance: usize| {
        let (client, record) = (client.clone(), Record::new(format!("10.0.{instance}.1:{}", service + 1)));
        async move { client.put(format!("services/{service}/{}", record.address), record.encode()).await }
    };
    let mut writes = JoinSet::new();
    for service in 0..SERVICES {
        let all = (0..INSTANCES).map(|instance| register(service, instance)).collect::<Vec<_>>();
        writes.spawn(async move { futures::future::try_join_all(all).await });
    }
    while let Some(done) = writes.join_next().await {
        done??;
    }
    let mut following = JoinSet::new();
    for service in 0..SERVICES {
        let url = server.url();
        following.spawn(async move {
            let client = Reach::new([url]).deadline(Duration::from_secs(60)).connect().await?;
            Ok::<_, Error>((service, Discovery::begin(&client, &format!("services/{service}")).await?))
        });
    }
    let mut all = Vec::new();
    while let Some(found) = following.join_next().await {
        all.push(found??);
    }
    let count = |service: &Discovery| service.instances().0.len();
    ensure!(all.iter().all(|(_, service)| count(service) == INSTANCES), "each knows its own");
    for service in 0..SERVICES {
        client.delete(&Keys::one(format!("services/{service}/10.0.3.1:{}", service + 1))).await?;
    }
    eventually("a change of each service", async || {
        let behind = all.iter().filter(|(_, service)| count(service) != INSTANCES - 1).count();
        ensure!(behind == 0, "{behind} do not know of it");
        Ok(())
    })
    .await
}
