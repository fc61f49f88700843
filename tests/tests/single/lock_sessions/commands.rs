//! `conclavectl locks`, and `conclavectl lock` behind proxies.

use anyhow::{Context, Result, ensure};
use conclave_client::{Error, Keys, Options, Session};
use conclave_tests::{
    client::in_time,
    cluster::{Cluster, eventually},
    consul_keys::KeyClient,
    etcdctl::Bare,
    process::Kind,
};
use serde_json::{Value, json};

use super::{LONG, start, until_queue_has};

#[tokio::test]
async fn any_member_names_the_holder_and_the_waiters_also_after_a_failover() -> Result<()> {
    let mut cluster = Cluster::unproxied(Kind::Conclave, 3, vec!["--bcrypt-cost=4".to_owned()])?;
    let leader = cluster.leader().await?;
    let [first, second] = [1, 2].map(|step| (leader + step) % 3);
    let ctl = Bare::conclavectl(cluster.members[leader].client)?;
    ensure!(ctl.run(&["user", "add", "root:secret"], "")?.success && ctl.run(&["auth", "enable"], "")?.success);
    let options = Options::new([first, second].map(|member| cluster.members[member].url())).user("root", "secret");
    let client = eventually("login", async || {
        let client = options.clone().connect().await?;
        client.get("k").await?;
        Ok(client)
    })
    .await?;

    let session = Session::begin(&client, LONG).await?;
    let guard = session.mutex("deploy").lock().await?;
    let _waiter = ctl.follow(&["--user=root:secret", "lock", "--ttl=600", "deploy"])?;
    let read_queue = async || {
        let lock: Value =
            serde_json::from_str(&ctl.run(&["--user=root:secret", "locks", "deploy", "-w=json"], "")?.out)?;
        ensure!([0, 1].iter().all(|position| lock["queue"][position]["client"].is_object()), "{lock}");
        Ok(lock["queue"].clone())
    };
    let queue = eventually("two clients", &read_queue).await?;
    let holder = &queue[0]["client"];
    ensure!(holder["pid"] == std::process::id() && holder["user"] == "root" && holder["host"] != "", "{queue}");
    ensure!(queue[0]["holds"] == true && queue[0]["token"] == guard.token(), "{queue}");
    ensure!(queue[1]["holds"] == false && queue[1]["client"]["program"] == "conclavectl", "{queue}");
    let overview = ctl.run(&["--user=root:secret", "locks"], "")?.out;
    ensure!(overview.contains(&format!("(pid {})", std::process::id())), "{overview}");

    cluster.kill(first)?;
    // Commands block this thread, so the session must resume before the next one.
    in_time("resumed session", session.mutex("other").lock()).await??.release().await?;
    assert_eq!(eventually("two clients", &read_queue).await?, queue);
    Ok(guard.release().await?)
}

#[tokio::test]
async fn locks_stay_in_the_namespace_of_either_proxy() -> Result<()> {
    let (server, direct) = start(&[]).await?;
    for kind in [Kind::Etcd, Kind::Conclave] {
        let proxy = crate::proxies::start(kind, "grpc-proxy", &server.client.to_string(), &["--namespace=team/"])?;
        let client = Options::new([proxy.address.to_string()]).connect().await?;
        let mutex = Session::begin(&client, LONG).await?.mutex("a");

        let etcdctl = Bare::new(proxy.address).follow(&["lock", "--ttl=600", "a"])?;
        // A signal makes etcdctl unlock only after it has printed the key and its empty value.
        etcdctl.until("")?;
        until_queue_has(&direct, "team/a", 1).await?;
        ensure!(matches!(mutex.try_lock().await, Err(Error::Held)), "{kind:?}");
        let ours = Bare::conclavectl(proxy.address)?.follow(&["lock", "a", "echo", "ran"])?;
        until_queue_has(&direct, "team/a", 2).await?;
        ensure!(ours.lines.try_recv().is_err(), "{kind:?}: the program did not wait");
        etcdctl.stop()?;
        ours.until("ran").with_context(|| format!("{kind:?}"))?;

        // The run marker depends on this.
        assert_eq!(client.renew_lease(client.grant_lease(LONG.ttl).await?).await?, LONG.ttl);

        let guard = in_time("lock", mutex.lock()).await??;
        guard.put("fenced", "").await?;
        direct.delete(&Keys::prefix("team/a/")).await?;
        in_time("notice of the loss", guard.lost()).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_contender_for_a_consul_semaphore_holds_only_if_the_semaphore_lists_it() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 1, 0)?;
    let consul = KeyClient::plan(&mut cluster, 0)?;
    cluster.start_members(&[0])?;
    cluster.wait_for_feature_level(4).await?;
    let ctl = Bare::conclavectl(cluster.members[0].client)?;
    let [holder, waiter] = [consul.create_session("{}")?, consul.create_session("{}")?];
    for session in [&holder, &waiter] {
        ensure!(consul.acquire(&format!("pool/{session}"), session)?);
    }
    ensure!(consul.acquire("pool/mutex", &waiter)?);

    for holders in [json!({ holder.as_str(): true }), json!([holder])] {
        consul.put("pool/.lock", &json!({ "Limit": 1, "Holders": holders }).to_string())?;
        let listed = ctl.run(&["locks", "pool", "-w=json"], "")?.out;
        assert_eq!(listed.lines().count(), 3);
        for line in listed.lines() {
            let lock: Value = serde_json::from_str(line)?;
            let holds = lock["name"] != format!("pool/{waiter}");
            ensure!(lock["queue"][0]["holds"] == holds && lock["holders"] == u8::from(holds), "{lock}");
        }
        assert_eq!(ctl.run(&["locks", "pool"], "")?.out.matches("(waits)").count(), 1);
    }
    Ok(())
}
