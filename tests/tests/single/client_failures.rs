//! Checks that the client library loses nothing during failures, and reports clear errors when it cannot continue.

use std::{
    io::Write,
    process::{Command, Stdio},
    sync::atomic::Ordering::SeqCst,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_client::{Check, Code, Discovery, Error, Keys, Options as ClientOptions, Record};
use conclave_net::tls::{self, File, TlsFlags, TrustPolicy};
use conclave_tests::{
    client::{Client as Stubs, in_time},
    cluster::eventually,
    etcdctl::Bare,
    process::{Kind, Options, Process, Server, conclavectl, metric},
    proxy::Proxy,
    secured::{TestCerts, secure},
};
use conclave_wire::etcdserverpb as pb;
use tokio::task::JoinSet;

/// Gives root a password and enables authentication.
async fn guard(server: &Server) -> Result<()> {
    let mut auth = Stubs::connect(&server.url()).await?.auth;
    let user = pb::AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() };
    auth.user_add(user).await?;
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await?;
    auth.auth_enable(pb::AuthEnableRequest {}).await?;
    Ok(())
}

/// A watch that reconnects after its token has expired logs in again and misses nothing.
#[tokio::test]
async fn a_watch_survives_token_expiry() -> Result<()> {
    for kind in [Kind::Conclave, Kind::Etcd] {
        let flags = ["--auth-token-ttl=1", "--bcrypt-cost=4"].map(str::to_owned).to_vec();
        let server = Server::start(kind, &Options { flags, ..Options::default() })?;
        guard(&server).await?;
        let proxy = Proxy::start(1)?;
        proxy.set_target(server.client);
        let through =
            ClientOptions::new([format!("http://{}", proxy.address)]).user("root", "secret").connect().await?;
        let direct = ClientOptions::new([server.url()]).user("root", "secret").connect().await?;
        let mut watcher = through.watch(Keys::prefix("a/"), 1);
        direct.put("a/1", "1").await?;
        ensure!(in_time("first change", watcher.next()).await??.events.len() == 1, "expected one change");
        // Stay idle for longer than the token's TTL.
        let quiet = tokio::time::timeout(Duration::from_secs(3), watcher.next()).await;
        ensure!(quiet.is_err(), "{quiet:?}");
        proxy.faults.cut_one_in.store(1, SeqCst);
        direct.put("a/2", "2").await?;
        let mut next = Box::pin(watcher.next());
        let early = tokio::time::timeout(Duration::from_millis(200), &mut next).await;
        ensure!(early.is_err(), "the link should be blocked: {early:?}");
        proxy.faults.heal();
        let changes = in_time("change after reconnecting", next).await??;
        ensure!(changes.events.len() == 1, "{changes:?}");
        let wrong = ClientOptions::new([server.url()]).user("root", "wrong").connect().await;
        ensure!(matches!(wrong, Err(Error::Login(_))), "{wrong:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_wrong_certificate_is_named() -> Result<()> {
    let (certs, others) = (TestCerts::new()?, TestCerts::new()?);
    let server = secure(Kind::Conclave, certs.flags("", &certs.good, false))?;
    let url = format!("https://{}", server.client);
    let trust_policy = |certs: &TestCerts| {
        let trust_policy = TrustPolicy::File(File::new("--cacert", &certs.ca.file));
        tls::client_config(&TlsFlags::default(), &trust_policy, None).map_err(anyhow::Error::msg)
    };
    ClientOptions::new([url.clone()]).tls(trust_policy(&certs)?).connect().await?.put("a", "1").await?;

    // Each failure takes the whole deadline, and names its cause only if a handshake ended before it.
    let reach = || ClientOptions::new([url.clone()]).deadline(Duration::from_secs(3));
    match reach().tls(trust_policy(&others)?).connect().await {
        Err(Error::Unreachable { why, .. }) if why.contains("certificate") => {}
        other => anyhow::bail!("{other:?}"),
    }
    match reach().connect().await {
        Err(Error::Unreachable { why, .. }) if why.contains("no certificates are configured") => Ok(()),
        other => anyhow::bail!("{other:?}"),
    }
}

#[tokio::test]
async fn running_clients_use_a_new_authority_and_certificate() -> Result<()> {
    let [old, new] = [TestCerts::new()?, TestCerts::new()?];
    let server = secure(Kind::Conclave, new.flags("", &new.good, true))?;
    let url = format!("https://{}", server.client);
    let files = |certs: &TestCerts| [&certs.ca.file, &certs.good.certificate, &certs.good.key].map(Clone::clone);
    let [ca, certificate, key] = files(&old);

    let options = ClientOptions::new([&url]).mutual_tls_from_pem(&ca, &certificate, &key)?;
    let mut watch = std::process::Command::new(conclave_tests::process::conclavectl()?);
    watch.args(["watch", "k", "--rev=1", "--endpoints", &url]);
    watch.arg("--cacert").arg(&ca).arg("--cert").arg(&certificate).arg("--key").arg(&key);
    let mut watch = conclave_tests::drop_in::Started::new(watch)?;
    watch.until("Waiting for")?;

    for (renewed, used) in files(&new).iter().zip(files(&old)).rev() {
        std::fs::copy(renewed, used)?;
    }
    options.clone().connect().await?.put("k", "renewed").await?;
    watch.until("renewed")?;

    std::fs::write(key, "half written")?;
    options.connect().await?.put("k", "again").await?;
    Ok(())
}

#[tokio::test]
async fn tls_is_configured_from_pem_files() -> Result<()> {
    let certs = TestCerts::new()?;
    let server = secure(Kind::Conclave, certs.flags("", &certs.good, true))?;
    let (options, ca) = (ClientOptions::new([format!("https://{}", server.client)]), certs.file("windows.pem"));
    std::fs::write(&ca, format!("\u{feff}{}", std::fs::read_to_string(&certs.ca.file)?.replace('\n', "\r\n")))?;
    options
        .clone()
        .mutual_tls_from_pem(&ca, &certs.good.certificate, &certs.good.key)?
        .connect()
        .await?
        .put("a", "1")
        .await?;
    ensure!(
        options.tls_from_pem(&certs.good.key).is_err_and(|error| error.to_string().contains("no certificate found"))
    );
    Ok(())
}

#[tokio::test]
async fn a_health_check_publishes_only_keys_its_user_may_write() -> Result<()> {
    let flags = ["--health-checks-targets=127.0.0.0/8", "--bcrypt-cost=4"].map(str::to_owned).to_vec();
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let ctl = Bare::conclavectl(server.client)?;
    for line in [
        "user add a:b",
        "role add r",
        "user grant-role a r",
        "role grant-permission r readwrite conclave/checks/ --prefix",
        "role grant-permission r readwrite web/ --prefix",
    ] {
        ensure!(ctl.run(&line.split(' ').collect::<Vec<_>>(), "")?.success, "{line}");
    }
    guard(&server).await?;
    let client = ClientOptions::new([server.url()]).user("a", "b").connect().await?;
    let check = Check::Tcp(server.client.to_string());
    client.register_checked("web", &Record::new("a:1"), &check, Duration::from_secs(10)).await?;
    let definition = client.list(&Keys::prefix("conclave/checks/")).await?.kvs.remove(0).value;
    let denied = client.put("conclave/checks/db/a:1", definition).await;
    ensure!(matches!(denied, Err(Error::Refused { code: Code::PermissionDenied, .. })), "{denied:?}");
    client.deregister("web", "a:1").await?;
    ensure!(
        client.get("web/a:1").await?.is_none()
            && matches!(client.deregister("web", "a:1").await, Err(Error::NoSuch(_)))
    );
    Ok(())
}

#[tokio::test]
async fn the_watch_command_logs_in_again_after_a_restart() -> Result<()> {
    let mut cluster =
        conclave_tests::cluster::Cluster::unproxied(Kind::Conclave, 1, vec!["--bcrypt-cost=4".to_owned()])?;
    guard(cluster.members[0].server.as_ref().expect("the member is not running")).await?;
    let ctl = Bare::conclavectl(cluster.members[0].client)?;
    let watch = ctl.follow(&["--user=root:secret", "watch", "k", "--rev=1"])?;
    ctl.run(&["--user=root:secret", "put", "k", "before"], "")?;
    watch.until("before")?;
    cluster.kill(0)?;
    cluster.start_members(&[0])?;
    ctl.run(&["--user=root:secret", "put", "k", "after"], "")?;
    watch.until("after").map(drop)
}

#[tokio::test]
async fn the_watch_command_resumes_a_quiet_key_after_a_compaction_and_a_crash() -> Result<()> {
    const SENT: &str =
        r#"grpc_server_msg_sent_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}"#;
    let mut cluster = conclave_tests::cluster::Cluster::unproxied(Kind::Conclave, 1, Vec::new())?;
    let address = cluster.members[0].client;
    let ctl = Bare::conclavectl(address)?;
    let watch = ctl.follow(&["watch", "k", "--rev=1"])?;
    ctl.succeed(["put", "k", "before"], "")?;
    watch.until("before")?;

    for _ in 0..3 {
        ctl.succeed(["put", "other", "value"], "")?;
    }
    let sent = metric(address, SENT)?;
    eventually("progress beyond the other key's writes", async || {
        // The first response may be older than the writes, and the last may still be on its way.
        ensure!(metric(address, SENT)? >= sent + 3.0);
        Ok(())
    })
    .await?;
    ctl.succeed(["compaction", "5"], "")?;

    cluster.kill(0)?;
    cluster.start_members(&[0])?;
    ctl.succeed(["put", "k", "after"], "")?;
    assert_eq!(watch.until("after")?, ["PUT", "k", "after"], "progress must not be printed");
    Ok(())
}

#[test]
fn the_watch_command_prints_the_progress_that_its_user_asks_for() -> Result<()> {
    let flags = vec!["--watch-progress-notify-interval=100ms".to_owned()];
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let ctl = Bare::conclavectl(server.client)?;
    ctl.succeed(["put", "k", "v"], "")?;
    ctl.follow(&["watch", "k", "--progress-notify"])?.until("progress notify: 2")?;

    let mut command = Command::new(conclavectl()?);
    command.args(["watch", "-i", "--endpoints", &server.url()]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut interactive = Process::spawn(&mut command)?;
    let lines = interactive.lines()?;
    let mut input = interactive.stdin.take().context("no standard input")?;
    for (request, expected) in [("watch k --rev=1", &["PUT", "k", "v"][..]), ("progress", &["progress notify: 2"])] {
        writeln!(input, "{request}")?;
        for line in expected {
            assert_eq!(lines.recv_timeout(Duration::from_secs(30))?, *line);
        }
    }
    Ok(())
}

const SERVICES: usize = 1_000;
const INSTANCES: usize = 10;

/// A thousand services have ten instances each. One client per service, on its own connection, discovers them and sees
/// a change.
#[tokio::test]
async fn many_services_are_followed() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    // All registrations are sent at once, so the last one waits for all the others.
    let client = ClientOptions::new([server.url()]).deadline(Duration::from_secs(60)).connect().await?;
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
            let client = ClientOptions::new([url]).deadline(Duration::from_secs(60)).connect().await?;
            Ok::<_, Error>((service, Discovery::begin(&client, &format!("services/{service}")).await?))
        });
    }
    let mut all = Vec::new();
    while let Some(found) = following.join_next().await {
        all.push(found??);
    }
    let count = |service: &Discovery| service.instances().0.len();
    ensure!(all.iter().all(|(_, service)| count(service) == INSTANCES), "a client has the wrong number of instances");
    let leaving = (0..SERVICES).map(|service| Keys::one(format!("services/{service}/10.0.3.1:{}", service + 1)));
    let leaving: Vec<_> = leaving.collect();
    futures::future::try_join_all(leaving.iter().map(|key| client.delete(key))).await?;
    // Counting all services takes longer than a poll's interval, and would keep the clients off this thread.
    for (number, service) in &all {
        eventually("change in a service", async || {
            ensure!(count(service) == INSTANCES - 1, "client {number} has not seen it");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_cache_catches_up_over_a_slow_network() -> Result<()> {
    let (server, proxy) = (Server::start(Kind::Conclave, &Options::default())?, Proxy::start(1)?);
    proxy.set_target(server.client);
    let connect = |url: String| conclave_client::Options::new([url]).deadline(Duration::from_secs(60)).connect();
    let (slow, direct) = (connect(proxy.address.to_string()).await?, connect(server.url()).await?);
    let cache = conclave_client::Cache::fill(&slow, Keys::one("k"), Default::default()).await?;
    // The cache has not opened its watch yet, and a round trip now exceeds the interval of its progress requests.
    proxy.faults.delay_ms.store(300, SeqCst);
    cache.wait_for_revision(direct.put("k", "v").await?).await?;
    ensure!(cache.get(b"k").is_some());
    Ok(())
}
