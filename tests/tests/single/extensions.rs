//! Tests Conclave's extensions: multi-range watches, numbered keys, prefix quotas and health checks.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use conclave_client::{Check, Client, Error, Keys, Options as ClientOptions, Record, Session, SessionOptions};
use conclave_tests::{
    client::in_time,
    cluster::{Cluster, eventually},
    delay::delay,
    process::{Kind, Options, Server},
};
use conclave_wire::{conclave::admin::v1 as admin, etcdserverpb as pb};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    sync::watch,
};

async fn client(server: &Server) -> Result<Client> {
    Ok(ClientOptions::new([server.url()]).connect().await?)
}

#[tokio::test]
async fn one_watcher_covers_several_ranges() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let client = client(&server).await?;
    let from = client.put("a/0", "before").await? + 1;
    let mut watcher = client.watch(Keys::prefix("a/"), from).and(Keys::one("b")).and(Keys::one("a/1")).keys_only();
    let put = |key: &'static str| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
            key: key.into(),
            value: "a long value".into(),
            ..Default::default()
        })),
    };
    client.put("c", "of no interest").await?;
    let txn = pb::TxnRequest { success: vec![put("b"), put("a/1"), put("c")], ..Default::default() };
    client.txn(txn).await?;
    let changes = in_time("change in both ranges", watcher.next()).await??;
    let keys: Vec<_> =
        changes.events.iter().filter_map(|event| event.kv.clone()).map(|kv| (kv.key, kv.value)).collect();
    ensure!(keys == [("b".into(), "".into()), ("a/1".into(), "".into())], "{keys:?}");
    let many = (0..1_000).fold(client.watch(Keys::one("x"), 1), |watcher, n| watcher.and(Keys::one(format!("{n}"))));
    match in_time("rejection", { many }.next()).await? {
        Err(Error::Refused { text, .. }) if text.contains("1001 ranges") => Ok(()),
        other => bail!("{other:?}"),
    }
}

#[tokio::test]
async fn numbered_keys_increase() -> Result<()> {
    for kind in [Kind::Conclave, Kind::Etcd] {
        let server = Server::start(kind, &Options::default())?;
        let client = client(&server).await?;
        let session = Session::begin(&client, SessionOptions::default()).await?;
        let mut tasks = tokio::task::JoinSet::new();
        for n in 0..8 {
            let client = client.clone();
            tasks.spawn(async move {
                let mut last = bytes::Bytes::new();
                for _ in 0..5 {
                    let key = client.put_numbered("jobs/", format!("of {n}"), None).await?;
                    ensure!(key > last && key.len() == 25, "{key:?} after {last:?}");
                    last = key;
                }
                Ok(())
            });
        }
        while let Some(done) = tasks.join_next().await {
            done??;
        }
        let leased = client.put_numbered("jobs/", "leased", Some(&session)).await?;
        let all = client.list(&Keys::prefix("jobs/")).await?.kvs;
        ensure!(all.len() == 41 && all.last().is_some_and(|kv| kv.key == leased), "{} keys", all.len());
        ensure!(all.is_sorted_by_key(|kv| kv.create_revision), "keys are not in creation order");
        session.close().await;
        ensure!(client.get(leased).await?.is_none(), "the key outlived its session");
    }
    Ok(())
}

async fn set_quota(url: String, prefix: &'static str, max_keys: u64, max_writes: u32) -> Result<admin::Quota> {
    let channel = tonic::transport::Endpoint::new(url)?.connect().await?;
    let quota = admin::Quota { prefix: prefix.into(), max_keys, max_writes, ..Default::default() };
    let request = admin::SetQuotaRequest { quota: Some(quota), remove: false };
    let set = admin::admin_client::AdminClient::new(channel).set_quota(request).await?.into_inner();
    Ok(set.quota.unwrap_or_default())
}

#[tokio::test]
async fn quotas_hold_on_every_member() -> Result<()> {
    let cluster = Cluster::unproxied(Kind::Conclave, 3, Vec::new())?;
    let client = ClientOptions::new(cluster.urls()).connect().await?;
    for n in 0..20 {
        client.put(format!("team/{n}"), "x").await?;
    }
    let quota = set_quota(cluster.members[0].url(), "team/", 21, 0).await?;
    ensure!((quota.keys, quota.counting) == (20, false), "{quota:?}");
    client.put("team/20", "the last one").await?;
    for member in &cluster.members {
        let client = ClientOptions::new([member.url()]).connect().await?;
        match client.put("team/21", "too much").await {
            Err(Error::Refused { text, .. }) if text.contains("a quota is used up") => {}
            other => bail!("{other:?}"),
        }
        client.put("team/0", "changed").await?;
        client.put("others/21", "elsewhere").await?;
    }
    client.delete(&Keys::one("team/3")).await?;
    client.put("team/21", "the queue has capacity").await?;

    // Each member enforces the write rate locally, before the log.
    set_quota(cluster.members[0].url(), "busy/", 0, 5).await?;
    eventually("throttled write", async || {
        for _ in 0..10 {
            match client.put("busy/key", "x").await {
                Ok(_) => {}
                Err(Error::Refused { text, .. }) if text.contains("write rate quota exceeded") => return Ok(()),
                Err(error) => bail!("{error}"),
            }
        }
        bail!("ten writes passed unthrottled")
    })
    .await
}

/// Starts an HTTP instance whose health the test controls.
async fn instance(is_healthy: watch::Receiver<bool>) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let status = if *is_healthy.borrow() { "204 No Content" } else { "500 Internal Server Error" };
            let mut request = [0; 1024];
            // A TCP-only probe has already disconnected.
            if stream.read(&mut request).await.is_ok_and(|read| read > 0) {
                let _ = stream.write_all(format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n").as_bytes()).await;
            }
        }
    });
    Ok(address)
}

#[tokio::test]
async fn health_checks_withdraw_unhealthy_instances() -> Result<()> {
    let allowed = vec!["--health-checks-targets=127.0.0.0/8".to_owned()];
    let mut cluster = Cluster::unproxied(Kind::Conclave, 3, allowed)?;
    cluster.wait_for_feature_level(2).await?;
    let client = ClientOptions::new(cluster.urls()).connect().await?;
    let (healthy, seen) = watch::channel(true);
    let address = instance(seen).await?;
    let second = Duration::from_secs(2);
    let record = Record::new(address.clone());
    let http = Check::Http(format!("http://{address}/health"));
    client.register_checked("web", &record, &http, second).await?;
    let tcp = client.register_checked("tcp", &record, &Check::Tcp(address.clone()), second).await?;
    let itself = cluster.members[0].url().trim_start_matches("http://").to_owned();
    client.register_checked("member", &Record::new(itself.clone()), &Check::Grpc(itself), second).await?;
    // Wait longer than an unchecked instance would live; the new leader must continue the checks.
    let leader = cluster.leader().await?;
    cluster.kill(leader)?;
    // This runtime also answers the HTTP check, so the start must not block it.
    cluster.start_member(leader).await?;
    delay(second * 3, "healthy instances must outlive the failover").await;
    for service in ["web/", "tcp/", "member/"] {
        ensure!(client.list(&Keys::prefix(service)).await?.kvs.len() == 1, "{service} is gone");
    }
    healthy.send(false)?;
    eventually("withdrawal of the unhealthy instance", async || {
        ensure!(client.list(&Keys::prefix("web/")).await?.kvs.is_empty(), "not found");
        Ok(())
    })
    .await?;
    ensure!(client.list(&Keys::prefix("tcp/")).await?.kvs.len() == 1, "the TCP check should still pass");
    client.unregister_checked(tcp).await?;
    let remaining = client.list(&Keys::prefix("conclave/checks/")).await?.kvs;
    ensure!(remaining.len() == 2 && client.list(&Keys::prefix("tcp/")).await?.kvs.is_empty(), "{remaining:?}");
    let rejected = client.register_checked("web", &record, &http, second).await;
    ensure!(matches!(rejected, Err(Error::SessionLost)), "{rejected:?}");
    healthy.send(true)?;
    eventually("a recovered instance", async || {
        ensure!(client.list(&Keys::prefix("web/")).await?.kvs.len() == 1, "it is not published");
        Ok(())
    })
    .await?;
    let lease = client.register_checked_with("web", &record, &http, second, Some(second / 2)).await?;
    healthy.send(false)?;
    eventually("the removal of a failed instance", async || {
        ensure!(client.lease_time_to_live(lease).await?.is_none(), "it is registered");
        Ok(())
    })
    .await?;
    // Targets outside the allowlist are rejected.
    let other = Check::Tcp("[::1]:1".to_owned());
    ensure!(
        client.register_checked("else", &record, &other, second).await.is_err(),
        "a target outside the allowlist was accepted"
    );
    Ok(())
}
