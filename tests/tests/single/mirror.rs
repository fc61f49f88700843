//! `conclavectl mirror` with limited access: through a gRPC proxy, for one prefix, with few rights, or under a quota.

use std::{
    io::{BufRead, BufReader, read_to_string},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::{Client, TIMEOUT, in_time},
    cluster::eventually,
    consul_keys::KeyClient,
    etcdctl::Bare,
    process::{Kind, Options, Process, Server, conclavectl, free_ports, run_to_end},
};
use conclave_wire::v3lockpb::LockRequest;

use crate::proxies;

/// Runs etcdctl commands that must succeed, and returns the output of the last.
fn etcdctl(server: &Server, lines: &[&str]) -> Result<String> {
    lines.iter().try_fold(String::new(), |_, line| Bare::new(server.client).succeed(line.split(' '), ""))
}

fn keys(server: &Server) -> Result<String> {
    Ok(etcdctl(server, &["get k/ --prefix --keys-only"])?.split_whitespace().collect::<Vec<_>>().join(" "))
}

#[test]
fn a_mirror_resumes_after_a_compaction_behind_either_proxy() -> Result<()> {
    for kind in [Kind::Etcd, Kind::Conclave] {
        let source = Server::start(Kind::Conclave, &Options::default())?;
        let destination = Server::start(Kind::Conclave, &Options::default())?;
        let proxy = proxies::start(kind, "grpc-proxy", &source.client.to_string(), &[])?;
        let ctl = Bare::conclavectl(proxy.address)?;
        etcdctl(&source, &["put k/a 1"])?;
        ctl.follow(&["mirror", &destination.url()])?.until("following from revision 2")?;

        etcdctl(&source, &["del k/a", "put k/b 1", "compact 4"])?;
        ctl.follow(&["mirror", &destination.url()])?.until("following from revision 4")?;
        assert_eq!(keys(&destination)?, "k/b", "{kind:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_mirror_stops_when_the_source_behind_a_proxy_is_replaced() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let addresses = Some(free_ports()?);
    let serve = |name| {
        Server::start(
            Kind::Conclave,
            &Options { data_dir: Some(dir.path().join(name)), addresses, ..Options::default() },
        )
    };
    etcdctl(&serve("new")?, &["put k/w 1", "put k/x 1", "put k/y 1", "put k/z 1"])?;
    let source = serve("old")?;
    etcdctl(&source, &["put k/a 1"])?;

    let destination = Server::start(Kind::Conclave, &Options::default())?;
    let proxy = proxies::start(Kind::Conclave, "grpc-proxy", &source.client.to_string(), &[])?;
    let mirror = Bare::conclavectl(proxy.address)?.follow(&["mirror", &destination.url()])?;
    mirror.until("following from revision 2")?;
    etcdctl(&source, &["put k/b 1"])?;
    eventually("the copy of a watched put", async || {
        ensure!(keys(&destination)? == "k/a k/b");
        Ok(())
    })
    .await?;

    drop(source);
    let _replacement = serve("new")?;
    ensure!(mirror.until("its end").is_err() && mirror.stop()? == Some(1));
    assert_eq!(keys(&destination)?, "k/a k/b");
    Ok(())
}

#[test]
fn a_user_that_cannot_read_the_checkpoint_does_not_mirror_a_cluster_onto_itself() -> Result<()> {
    let flags = vec!["--bcrypt-cost=4".to_owned()];
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    etcdctl(&server, &["user add root:pw", "user grant-role root root", "user add reader:pw", "role add reader"])?;
    etcdctl(
        &server,
        &["role grant-permission reader read k/ --prefix", "user grant-role reader reader", "auth enable"],
    )?;

    let line = format!(
        "--user=reader:pw mirror {} --dest-user=root:pw --prefix=k/ --dest-prefix=k/copy/ --finish --quiet-period=0",
        server.url()
    );
    let proxy = proxies::start(Kind::Etcd, "grpc-proxy", &server.client.to_string(), &[])?;
    for source in [server.client, proxy.address] {
        let printed = Bare::conclavectl(source)?.run(&line.split(' ').collect::<Vec<_>>(), "")?;
        ensure!(!printed.success && format!("{printed:?}").contains("its own copies"), "{printed:?}");
    }
    Ok(())
}

#[tokio::test]
async fn the_checkpoint_of_a_quiet_prefix_keeps_up_with_the_source() -> Result<()> {
    for kind in [Kind::Etcd, Kind::Conclave] {
        let flags = vec!["--watch-progress-notify-interval=200ms".to_owned()];
        let source = Server::start(kind, &Options { flags, ..Options::default() })?;
        let destination = Server::start(Kind::Conclave, &Options::default())?;
        etcdctl(&source, &["put k/a 1"])?;
        let mirror = Bare::conclavectl(source.client)?.follow(&["mirror", &destination.url(), "--prefix=k/"])?;
        mirror.until("following from revision 2")?;

        let writer = conclave_client::Options::new([source.url()]).connect().await?;
        for _ in 0..100 {
            writer.put("elsewhere", "").await?;
        }
        eventually("a newer checkpoint", async || {
            let stored = etcdctl(&destination, &["get __conclave/mirror/k/ --print-value-only"])?;
            let checkpoint: serde_json::Value = serde_json::from_str(&stored)?;
            ensure!(
                checkpoint["revision"] == 102 && checkpoint["witness"]["confirmed_at"] == 102,
                "{kind:?}: {stored}"
            );
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Starts a member that admits one write per second under `k/`.
async fn start_with_write_quota() -> Result<Server> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    Bare::conclavectl(server.client)?.succeed(["quota", "set", "k/", "--writes=1"], "")?;
    let writer = conclave_client::Options::new([server.url()]).connect().await?;
    eventually("the member to load the quota", async || {
        writer.put("k/a", "").await?;
        let refusal = writer.put("k/a", "").await.err();
        ensure!(refusal.is_some_and(|error| error.to_string().contains("write rate quota")));
        Ok(())
    })
    .await?;
    Ok(server)
}

#[tokio::test]
async fn a_mirror_slows_down_for_a_write_quota_that_covers_its_checkpoint() -> Result<()> {
    let source = Server::start(Kind::Conclave, &Options::default())?;
    etcdctl(&source, &["put k/a 1", "put k/b 1", "put k/c 1", "put k/d 1"])?;
    let destination = start_with_write_quota().await?;

    // Each transaction has the checkpoint and two keys, which is more than the quota of one second.
    let line = format!(
        "mirror {} --max-txn-ops=3 --checkpoint-key=k/checkpoint --overwrite --finish --quiet-period=0",
        destination.url()
    );
    Bare::conclavectl(source.client)?.succeed(line.split(' '), "")?;
    assert_eq!(keys(&destination)?, "k/a k/b k/c k/d");
    Ok(())
}

#[tokio::test]
async fn leased_keys_outlive_a_last_copy_that_takes_longer_than_their_ttl() -> Result<()> {
    let source = Server::start(Kind::Conclave, &Options::default())?;
    let destination = start_with_write_quota().await?;
    let writer = conclave_client::Options::new([source.url()]).connect().await?;
    let reader = conclave_client::Options::new([destination.url()]).connect().await?;
    // Each key under `k/` takes a second to copy. The keys under `m/` need no copy, and only fill the first page.
    for number in 0..9 {
        writer.put(format!("k/b{number}"), "").await?;
    }
    for number in 0..1_000 {
        tokio::try_join!(writer.put(format!("m/{number}"), ""), reader.put(format!("m/{number}"), ""))?;
    }
    let leased_keys = [(1, "k/a"), (2, "z")];
    for (lease, key) in leased_keys {
        writer.grant_lease_with_id(lease, Duration::from_secs(6)).await?;
        etcdctl(&source, &[&format!("put {key} 1 --lease={lease}")])?;
    }

    let ctl = Bare::conclavectl(source.client)?;
    ctl.succeed(["mirror", &destination.url(), "--max-txn-ops=2", "--overwrite", "--finish", "--quiet-period=0"], "")?;
    for (lease, key) in leased_keys {
        assert_eq!(reader.lease_keys(lease).await?, [key]);
    }
    Ok(())
}

#[tokio::test]
async fn a_lock_keeps_its_holder_and_the_order_of_its_waiters() -> Result<()> {
    for (source_kind, destination_kind) in [(Kind::Etcd, Kind::Conclave), (Kind::Conclave, Kind::Etcd)] {
        let source = Server::start(source_kind, &Options::default())?;
        let destination = Server::start(destination_kind, &Options::default())?;
        let writer = conclave_client::Options::new([source.url()]).connect().await?;
        let queue = [2, 3, 1];
        for lease in queue {
            writer.grant_lease_with_id(lease, Duration::from_secs(600)).await?;
            etcdctl(&source, &[&format!("put k/{lease} queued --lease={lease}")])?;
        }
        etcdctl(&source, &["put k/2 changed --lease=2"])?;

        let ctl = Bare::conclavectl(source.client)?;
        ctl.follow(&["mirror", &destination.url()])?.until("following from revision 5")?;
        ctl.succeed(["mirror", &destination.url(), "--finish", "--quiet-period=0"], "")?;

        let reader = conclave_client::Options::new([destination.url()]).connect().await?;
        let mut previous_revision = 0;
        for lease in queue {
            let copy = reader.get(format!("k/{lease}")).await?.unwrap_or_default();
            ensure!(copy.lease == lease && copy.create_revision > previous_revision, "{copy:?}");
            previous_revision = copy.create_revision;
        }
        let mut holder = Client::connect(&destination.url()).await?;
        in_time("the holder's lock", holder.lock.lock(LockRequest { name: "k".into(), lease: 2 })).await??;
    }
    Ok(())
}

fn start_with_consul() -> Result<(Server, KeyClient)> {
    let (address, _) = free_ports()?;
    let flags = vec![format!("--listen-consul-urls=http://{address}")];
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    Ok((server, KeyClient { address, token: String::new(), timeout: TIMEOUT }))
}

#[tokio::test]
async fn consul_keys_that_an_etcd_client_changed_keep_their_holders_and_flags() -> Result<()> {
    let (source, old) = start_with_consul()?;
    let (destination, new) = start_with_consul()?;
    let session = old.create_session("{}")?;
    for key in ["leased", "recreated"] {
        ensure!(old.put(&format!("{key}?acquire={session}&flags=5"), "")?);
    }
    let writer = conclave_client::Options::new([source.url()]).connect().await?;
    writer.grant_lease_with_id(1, Duration::from_secs(600)).await?;
    etcdctl(&source, &["put /consul/kv/leased 1 --lease=1", "del /consul/kv/recreated", "put /consul/kv/recreated 1"])?;

    let (succeeded, stderr) = finish(&source, &destination, &[])?;
    ensure!(succeeded && stderr.is_empty(), "{stderr}");
    for (key, holder, flags) in [("leased", Some(&*session), 5), ("recreated", None, 0)] {
        let entry = new.entry(key)?;
        ensure!(entry["Session"].as_str() == holder && entry["Flags"] == flags, "{entry}");
    }
    Ok(())
}

/// Locks the key `leader` with a session that has a TTL and a health check, and that deletes the key when it ends.
fn lock_with_checked_session(consul: &KeyClient) -> Result<()> {
    let service = r#"{"Name":"web","Port":80,"Address":"127.0.0.1","Check":{"TTL":"600s","Status":"passing"}}"#;
    consul.call("PUT", "agent/service/register", service)?.ok()?;
    let session = consul.create_session(r#"{"TTL":"600s","Behavior":"delete","Checks":["service:web"]}"#)?;
    ensure!(consul.acquire("leader", &session)?);
    Ok(())
}

#[tokio::test]
async fn an_alias_check_stays_healthy_until_its_target_is_copied() -> Result<()> {
    let (source, consul) = start_with_consul()?;
    let destination = start_with_write_quota().await?;
    for service in [r#""Name":"alias","Check":{"AliasService":"target"}"#, r#""Name":"target""#] {
        consul.call("PUT", "agent/service/register", &format!(r#"{{{service},"Address":"127.0.0.1"}}"#))?.ok()?;
    }
    eventually("the alias to pass", async || {
        ensure!(consul.json("GET", "health/checks/alias", "")?[0]["Status"] == "passing");
        Ok(())
    })
    .await?;
    let session = consul.create_session(r#"{"Checks":["service:alias"]}"#)?;

    // Each key has its own transaction, which waits for the quota.
    let (succeeded, stderr) = finish(&source, &destination, &["--max-txn-ops=2", "--checkpoint-key=k/checkpoint"])?;
    ensure!(succeeded, "{stderr}");

    // A registration counts its changes of status, so even a brief failure would show.
    let read_all = ["get / --from-key"];
    let copied = etcdctl(&destination, &read_all)?;
    assert!(copied.contains(&format!("sessions/{session}")));
    assert_eq!(copied, etcdctl(&source, &read_all)?);
    Ok(())
}

#[test]
fn a_prefix_that_splits_consuls_data_gets_a_warning() -> Result<()> {
    let (source, consul) = start_with_consul()?;
    let destination = Server::start(Kind::Etcd, &Options::default())?;
    lock_with_checked_session(&consul)?;

    for (prefix, warning) in [
        ("/consul/kv/lead", "lose their flags and locks"),
        ("/consul/", "need health checks"),
        ("conclave/", "lose their health"),
        ("/consul/kv/unused/", ""),
    ] {
        let (succeeded, stderr) = finish(&source, &destination, &[&format!("--prefix={prefix}")])?;
        ensure!(succeeded && stderr.contains(warning), "{prefix}: {stderr}");
        assert_eq!(stderr.lines().count(), warning.lines().count(), "{prefix}: {stderr}");
    }
    Ok(())
}

#[tokio::test]
async fn extra_writes_do_not_fill_the_destination() -> Result<()> {
    let source = Server::start(Kind::Conclave, &Options::default())?;
    let flags = vec!["--quota-backend-bytes=131072".to_owned()];
    let destination = Server::start(Kind::Etcd, &Options { flags, ..Options::default() })?;
    let writer = conclave_client::Options::new([source.url()]).connect().await?;
    for _ in 0..600 {
        writer.put("k/a", "").await?;
    }

    let (succeeded, stderr) = finish(&source, &destination, &["--allow-broken-recipes"])?;
    ensure!(succeeded && stderr.contains("fencing tokens go back"), "{stderr}");
    assert_eq!(keys(&destination)?, "k/a");

    writer.put_numbered("k/", "", None).await?;
    let (succeeded, stderr) = finish(&source, &destination, &[])?;
    ensure!(!succeeded && stderr.contains("lacks space") && !stderr.contains("--max-extra-writes"), "{stderr}");
    Ok(())
}

#[tokio::test]
async fn the_destination_does_not_end_consul_sessions_during_a_slow_last_copy() -> Result<()> {
    let (source, consul) = start_with_consul()?;
    let destination = start_with_write_quota().await?;
    let writer = conclave_client::Options::new([source.url()]).connect().await?;
    // Each of these takes a second to copy, and they precede the leased keys of the session and its check.
    writer.grant_lease_with_id(1, Duration::from_secs(600)).await?;
    etcdctl(&source, &["put k/a 1 --lease=1", "put k/b 1 --lease=1", "put k/c 1 --lease=1"])?;
    lock_with_checked_session(&consul)?;

    // The first run finds no session at the destination, and the second finds one.
    for _ in 0..2 {
        let (succeeded, stderr) = finish(&source, &destination, &[])?;
        ensure!(succeeded, "{stderr}");
        let read_all = ["get / --from-key"];
        assert_eq!(etcdctl(&destination, &read_all)?, etcdctl(&source, &read_all)?);
    }
    Ok(())
}

/// Runs `mirror --finish`, and returns whether it succeeded and its standard error.
pub(crate) fn finish(source: &Server, destination: &Server, flags: &[&str]) -> Result<(bool, String)> {
    let mut command = Command::new(conclavectl()?);
    command
        .args([
            "--endpoints",
            &source.url(),
            "mirror",
            &destination.url(),
            "--overwrite",
            "--finish",
            "--quiet-period=0",
        ])
        .args(flags);
    // The program would warn that it does not know this variable of the tests.
    command.env_remove("CONCLAVECTL_BIN");
    let ended = run_to_end(command)?;
    Ok((ended.status.success(), ended.stderr))
}

#[test]
fn the_last_copy_needs_a_flag_only_if_the_revision_would_go_back() -> Result<()> {
    let ahead = Server::start(Kind::Conclave, &Options::default())?;
    let behind = Server::start(Kind::Conclave, &Options::default())?;
    etcdctl(&ahead, &["put k/a 1"; 12])?;

    let (succeeded, stderr) = finish(&ahead, &behind, &["--max-extra-writes=1"])?;
    ensure!(!succeeded && stderr.contains("would fall from 13") && stderr.contains("--bump-revision"), "{stderr}");
    assert_eq!(keys(&behind)?, "");

    let (succeeded, stderr) = finish(&ahead, &behind, &["--max-extra-writes=1", "--allow-broken-recipes"])?;
    ensure!(succeeded && stderr.contains("would fall from 13"), "{stderr}");

    for (source, destination, max_writes) in [(&behind, &ahead, 0), (&ahead, &behind, 100)] {
        let (succeeded, stderr) = finish(source, destination, &[&format!("--max-extra-writes={max_writes}")])?;
        ensure!(succeeded && stderr.is_empty(), "{stderr}");
    }
    Ok(())
}

/// Starts a copy of the keys under `k/` that a write quota stretches over minutes, and waits for its first key.
async fn start_slow_copy(command: &[&str]) -> Result<(Server, Server, Process)> {
    let source = Server::start(Kind::Conclave, &Options::default())?;
    let destination = start_with_write_quota().await?;
    let writer = conclave_client::Options::new([source.url()]).connect().await?;
    for number in 0..100 {
        writer.put(format!("k/{number}"), "").await?;
    }
    writer.grant_lease_with_id(1, Duration::from_secs(600)).await?;
    etcdctl(&source, &["put k/leased 1 --lease=1"])?;

    let flags = ["--endpoints", &source.url(), &destination.url(), "--prefix=k/", "--max-txn-ops=2"];
    let copy = Process::spawn(Command::new(conclavectl()?).args(command).args(flags).stderr(Stdio::piped()))?;
    eventually("the first copied key", async || {
        ensure!(keys(&destination)?.contains("k/0"));
        Ok(())
    })
    .await?;
    Ok((source, destination, copy))
}

#[tokio::test]
async fn the_last_copy_fails_if_a_client_changes_a_mirrored_key() -> Result<()> {
    for (changes, reported_key) in [
        (["put elsewhere 1", "put k/new 1"], Some("k/new")),
        (["lease revoke 1", "del k/7"], Some("k/7")),
        (["lease revoke 1", "put elsewhere 1"], None),
    ] {
        let (source, destination, mut copy) =
            start_slow_copy(&["mirror", "--overwrite", "--finish", "--quiet-period=0"]).await?;
        etcdctl(&source, &changes)?;
        let raise_quota = ["quota", "set", "k/", "--writes=100000"];
        Bare::conclavectl(destination.client)?.succeed(raise_quota, "")?;

        let errors = read_to_string(copy.stderr.take().context("no pipe")?)?;
        let status = copy.wait_within(TIMEOUT)?;
        ensure!(status.success() == reported_key.is_none(), "{status}: {errors}");
        let Some(key) = reported_key else { continue };
        ensure!(errors.contains(&format!("{key:?} changed")), "{errors}");

        // Without its checkpoint, this run would need --overwrite.
        let again = ["mirror", &destination.url(), "--prefix=k/", "--finish", "--quiet-period=0"];
        Bare::conclavectl(source.client)?.succeed(again, "")?;
        assert_eq!(keys(&destination)?, keys(&source)?);
    }
    Ok(())
}

#[tokio::test]
async fn the_last_copy_waits_for_a_client_that_writes_rarely() -> Result<()> {
    let source = Server::start(Kind::Conclave, &Options::default())?;
    let destination = Server::start(Kind::Conclave, &Options::default())?;
    let writer = conclave_client::Options::new([source.url()]).connect().await?;
    writer.grant_lease_with_id(1, Duration::from_secs(9)).await?;
    etcdctl(&source, &["put k/a 1 --lease=1"])?;

    let mut command = Command::new(conclavectl()?);
    command.args(["--endpoints", &source.url(), "mirror", &destination.url(), "--finish"]);
    let mut copy = Process::spawn(command.stderr(Stdio::piped()))?;
    let mut lines = BufReader::new(copy.stderr.take().context("no pipe")?).lines().map_while(Result::ok);
    ensure!(lines.any(|line| line.contains("--quiet-period")), "the command did not wait");
    etcdctl(&source, &["put k/late 1"])?;

    let rest: String = lines.collect();
    ensure!(!copy.wait_within(TIMEOUT)?.success() && rest.contains("k/late"), "{rest}");
    assert_eq!(keys(&source)?, "k/a k/late", "the lease must outlast the wait");
    assert_eq!(keys(&destination)?, "k/a");
    Ok(())
}

#[tokio::test]
async fn the_last_copy_does_not_outwait_leases_that_it_cannot_renew() -> Result<()> {
    let source = Server::start(Kind::Conclave, &Options::default())?;
    let destination = Server::start(Kind::Conclave, &Options::default())?;
    let writer = conclave_client::Options::new([source.url()]).connect().await?;
    writer.grant_lease_with_id(1, Duration::from_secs(300)).await?;
    etcdctl(&source, &["put k/a 1 --lease=1", "role add reader", "role grant-permission reader read k/ --prefix"])?;
    etcdctl(&source, &["user add app:pw", "user grant-role app reader", "user add root:pw", "auth enable"])?;

    let finish = ["--user=app:pw", "mirror", &destination.url(), "--prefix=k/", "--finish", "--quiet-period=600"];
    Bare::conclavectl(source.client)?.succeed(finish, "")?;
    assert_eq!(keys(&destination)?, "k/a");
    Ok(())
}

#[tokio::test]
async fn a_mirror_that_is_stopped_during_its_first_copy_fails() -> Result<()> {
    for command in [&["make-mirror"][..], &["mirror", "--overwrite"]] {
        let (_source, _destination, mut copy) = start_slow_copy(command).await?;
        assert_eq!(copy.stop(TIMEOUT)?.code(), Some(5), "{command:?}");
    }
    Ok(())
}

#[tokio::test]
async fn the_last_copy_reuses_a_lease_only_if_it_lasts_long_enough() -> Result<()> {
    let source = Server::start(Kind::Conclave, &Options::default())?;
    let writer = conclave_client::Options::new([source.url()]).connect().await?;
    writer.grant_lease_with_id(7, Duration::from_secs(600)).await?;
    etcdctl(&source, &["put k/a 1 --lease=7"])?;

    for (existing_ttl, is_reused) in [(300, false), (600, true)] {
        let destination = Server::start(Kind::Conclave, &Options::default())?;
        let owner = conclave_client::Options::new([destination.url()]).connect().await?;
        owner.grant_lease_with_id(7, Duration::from_secs(existing_ttl)).await?;

        let (succeeded, stderr) = finish(&source, &destination, &[])?;
        ensure!(succeeded == is_reused && stderr.contains("another lease") != is_reused, "{stderr}");
        assert_eq!(owner.lease_keys(7).await?.len(), usize::from(is_reused));
    }
    Ok(())
}

#[test]
fn errors_of_the_destination_name_its_flags() -> Result<()> {
    let source = Server::start(Kind::Conclave, &Options::default())?;
    let flags = vec!["--bcrypt-cost=4".to_owned()];
    let destination = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    etcdctl(&destination, &["user add root:pw", "user add app:pw", "role add app", "user grant-role app app"])?;
    etcdctl(&destination, &["role grant-permission app readwrite k/ --prefix", "auth enable"])?;

    etcdctl(&source, &["put k/a 1"])?;

    for (words, expected) in [
        ("make-mirror", "--dest-user"),
        ("mirror", "--dest-user"),
        ("mirror --dest-user=app:wrong", "--dest-user"),
        ("mirror --dest-user=app:pw", "--checkpoint-key"),
        (
            "mirror --finish --quiet-period=0 --dest-user=app:pw --checkpoint-key=k/checkpoint",
            "the destination has the keys",
        ),
    ] {
        let line = format!("{words} {} --prefix=k/", destination.url());
        let mut command = Command::new(conclavectl()?);
        command.arg(format!("--endpoints={}", source.url())).args(line.split_whitespace());
        let ended = run_to_end(command)?;
        let printed = ended.stdout + &ended.stderr;
        ensure!(printed.contains(expected), "{words}: {printed}");
    }
    Ok(())
}
