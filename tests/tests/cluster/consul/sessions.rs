//! The ways in which a session ends, also with full quotas and after a restore.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::{cluster::Cluster, consul_keys::KeyClient, drop_in::retry_until_ok, process::Kind};
use conclave_wire::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use serde_json::json;

use super::Member;

/// Ends a session's lease, as its expiry would.
async fn expire(cluster: &Cluster, session: &str) -> Result<()> {
    let mut client = cluster.client(0).await?;
    let request = pb::RangeRequest { key: format!("/consul/~state/alive/{session}").into(), ..Default::default() };
    let id = client.kv.range(request).await?.into_inner().kvs.first().context("the session has ended")?.lease;
    client.lease.lease_revoke(pb::LeaseRevokeRequest { id }).await?;
    Ok(())
}

fn wait_for_lock(consul: &KeyClient, key: &str, session: &str) -> Result<()> {
    retry_until_ok(|| {
        ensure!(consul.acquire(key, session)?, "{key} is not free");
        Ok(())
    })
}

#[tokio::test]
async fn a_lock_passes_on_after_release_or_after_the_lock_delay() -> Result<()> {
    let member = Member::start().await?;
    let consul = &member.consul;
    let first = consul.create_session(r#"{"LockDelay":"60s"}"#)?;
    let second = consul.create_session(r#"{"ttl":"15.0s","lockdelay":"1s","checks":[]}"#)?;
    assert!(consul.acquire("lock", &first)? && consul.acquire("lock", &first)?);
    assert!(!consul.acquire("lock", &second)? && !consul.release("lock", &second)?);
    assert!(consul.release("lock", &first)? && consul.acquire("lock", &second)?);
    assert_eq!(consul.entry("lock")?["LockIndex"], 2);
    assert!(consul.put("lock", "advisory")? && consul.fenced_write("lock", &second)?.is_some());

    let mut sessions = member.block(consul, "session/list?consistent")?;
    consul.destroy(&second)?;
    assert_eq!(sessions.receive()?.json()?.as_array().map(Vec::len), Some(1));
    assert!(!consul.renew(&second)? && consul.renew(&first)?);
    assert_eq!(consul.call("GET", "kv/lock?raw", "")?.body, "advisory");
    wait_for_lock(consul, "lock", &first)?;

    consul.destroy(&first)?;
    consul.delete("lock")?;
    assert!(!consul.acquire("lock", &consul.create_session("")?)?, "the delay ended with the key");
    Ok(())
}

#[tokio::test]
async fn a_session_that_locks_a_key_while_it_is_destroyed_leaves_no_lock() -> Result<()> {
    let member = Member::start().await?;
    let consul = &member.consul;
    for (round, ttl) in ["", "1h"].into_iter().cycle().take(40).enumerate() {
        let session = consul.create_session(&json!({ "TTL": ttl, "LockDelay": "0s" }).to_string())?;
        let mut locking = consul.send("PUT", &format!("kv/{round}?acquire={session}"), "")?;
        consul.destroy(&session)?;
        locking.receive()?;
    }

    assert_eq!(consul.json("GET", "session/list", "")?, json!([]));
    // A lock that outlived its session would still be listed.
    assert!(consul.put("unlocked", "")?);
    let listing = consul.call("GET", "kv/?recurse", "")?.ok()?.body;
    assert!(!listing.contains("Session"), "{listing}");
    Ok(())
}

#[tokio::test]
async fn a_listing_equals_the_reads_of_its_keys() -> Result<()> {
    let member = Member::start().await?;
    let consul = &member.consul;
    assert!(consul.put("flags/a?flags=7", "1")? && consul.put("flags/b", "2")?);
    assert!(consul.put("locks/a", "1")? && consul.acquire("locks/b", &consul.create_session("")?)?);
    assert!(consul.put("plain/a", "1")? && consul.put("plain/b", &"large".repeat(40_000))?);

    for tree in ["flags", "locks", "plain"] {
        let expected = json!([consul.entry(&format!("{tree}/a"))?, consul.entry(&format!("{tree}/b"))?]);
        assert_eq!(consul.json("GET", &format!("kv/{tree}/?recurse"), "")?, expected);
    }
    Ok(())
}

#[tokio::test]
async fn a_session_ends_with_its_check_or_its_node() -> Result<()> {
    let member = Member::start().await?;
    let consul = &member.consul;
    for (register, check, end) in
        [("service", "service:web", "agent/check/fail/service:web"), ("check", "web", "agent/check/deregister/web")]
    {
        let ttl = json!({ "Name": "web", "TTL": "10m", "Status": "passing" });
        let body = if register == "check" { ttl } else { json!({ "Name": "web", "Check": ttl }) };
        consul.call("PUT", &format!("agent/{register}/register"), &body.to_string())?.ok()?;
        let settings = json!({ "Checks": ["serfHealth", check], "Behavior": "delete" }).to_string();
        let session = consul.create_session(&settings)?;
        assert!(consul.acquire(register, &session)?);
        assert_eq!(
            consul.json("GET", &format!("session/info/{session}"), "")?[0]["Checks"],
            json!(["serfHealth", check])
        );

        let mut key = member.block(consul, &format!("kv/{register}?raw"))?;
        consul.call("PUT", end, "")?.ok()?;
        assert_eq!(key.receive()?.status, 404);
        assert_eq!(consul.call("PUT", "session/create", &settings)?.status, 500);
    }

    consul.json("PUT", "catalog/register", r#"{"Node":"n","Address":"127.0.0.8"}"#)?;
    let survivor = consul.create_session("")?;
    assert!(consul.acquire("lock", &consul.create_session(r#"{"Node":"n","LockDelay":"0s"}"#)?)?);
    for (removal, is_freed) in [(r#"{"Node":"n","ServiceID":"web"}"#, false), (r#"{"Node":"n"}"#, true)] {
        consul.json("PUT", "catalog/deregister", removal)?;
        assert_eq!(consul.acquire("lock", &survivor)?, is_freed);
    }
    Ok(())
}

#[tokio::test]
async fn a_session_follows_its_node_and_checks_in_the_catalog() -> Result<()> {
    let member = Member::start().await?;
    let consul = &member.consul;
    let register = |node: &str, check: &str, owner: &str, status: &str| {
        let body = json!({
            "ID": "11111111-2222-3333-4444-555555555555",
            "Node": node,
            "Address": "127.0.0.8",
            "Service": { "Service": "web" },
            "Check": { "CheckID": check, "Name": check, "ServiceID": owner, "Status": status },
        });
        consul.json("PUT", "catalog/register", &body.to_string())
    };

    // The check moves from the node to its instance.
    register("Big", "disk", "", "critical")?;
    register("Big", "disk", "web", "passing")?;
    assert_eq!(consul.json("GET", "health/service/web?passing", "")?.as_array().map(Vec::len), Some(1));
    consul.create_session(r#"{"Node":"big","Checks":["disk"]}"#)?;

    register("Big", "serfHealth", "", "passing")?;
    let checked = consul.create_session(r#"{"Node":"Big","LockDelay":"0s"}"#)?;
    let unchecked = consul.create_session(r#"{"Node":"Big","Checks":[]}"#)?;
    assert!(consul.acquire("lock", &checked.to_uppercase())?);
    assert!(consul.fenced_write("lock", &checked.to_uppercase())?.is_some());
    register("Big", "serfHealth", "", "critical")?;
    wait_for_lock(consul, "lock", &unchecked)?;

    register("renamed", "disk", "web", "passing")?;
    assert!(!consul.renew(&unchecked)?);
    Ok(())
}

#[tokio::test]
async fn the_default_check_of_a_session_is_never_that_of_a_service() -> Result<()> {
    let member = Member::start().await?;
    let registration = json!({
        "Node": "shared",
        "Address": "127.0.0.8",
        "Service": { "Service": "web" },
        "Check": { "CheckID": "serfHealth", "Name": "serfHealth", "ServiceID": "web", "Status": "critical" },
    });
    member.consul.json("PUT", "catalog/register", &registration.to_string())?;
    let session = member.consul.create_session(r#"{"Node":"shared"}"#)?;
    assert!(member.consul.renew(&session)?);
    Ok(())
}

#[tokio::test]
async fn a_session_may_be_on_the_node_of_a_voter() -> Result<()> {
    let member = Member::start().await?;
    let consul = &member.consul;
    // From now on the caller is this node, and no longer shares the voter's.
    let own_node = r#"{"ID":"11111111-2222-3333-4444-555555555555","Node":"own","Address":"127.0.0.1"}"#;
    consul.json("PUT", "catalog/register", own_node)?;
    retry_until_ok(|| {
        let voters = consul.json("GET", "catalog/service/consul", "")?;
        let node = voters[0]["Node"].as_str().context("no voter is listed")?;
        consul.create_session(&json!({ "Node": node }).to_string()).map(drop)
    })
}

#[tokio::test]
async fn full_quotas_stop_growth_but_free_locks_and_keys() -> Result<()> {
    let member = Member::start().await?;
    let consul = &member.consul;
    let session = consul.create_session(r#"{"TTL":"10m","Behavior":"delete"}"#)?;
    let locks: Vec<_> =
        (0..128).map(|n| json!({ "Verb": "lock", "Key": format!("l/{n}"), "Session": session })).collect();
    consul.txn(&locks)?.context("rolled back")?;

    member.ctl("quota set /consul/ --keys=1").await?;
    assert_eq!(consul.call("PUT", "kv/new", "")?.status, 429);
    assert!(consul.delete("l/0")?);
    let member_id = member.cluster.status(0).await?.header.context("missing header")?.member_id;
    let alarm =
        pb::AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm: pb::AlarmType::Nospace.into() };
    member.cluster.client(0).await?.maintenance.alarm(alarm).await?;

    for path in ["kv/l/1", &format!("kv/l/1?release={session}"), "session/create"] {
        assert_eq!(consul.call("PUT", path, "{}")?.status, 429, "{path}");
    }
    assert!(consul.renew(&session)? && consul.release("l/1", &session)? && consul.delete("l/2?recurse")?);
    let mut sessions = member.block(consul, "session/list?consistent")?;
    expire(&member.cluster, &session).await?;
    assert_eq!(consul.fenced_write("l/99", &session)?, None);
    assert_eq!(sessions.receive()?.body, "[]");
    assert_eq!(consul.json("GET", "kv/?keys", "")?, json!(["l/1"]));
    Ok(())
}

#[tokio::test]
async fn a_restore_keeps_locks_and_other_applications_keys() -> Result<()> {
    let mut member = Member::start().await?;
    let consul = member.consul.clone();
    let foreign = ["/consul/sessions/a", "/consul/~state/alive/a", "/consul/~state/checked/a"];
    for key in foreign {
        member.ctl(&format!("put {key} mine")).await?;
    }
    let session = consul.create_session(r#"{"TTL":"10m","LockDelay":"1ms"}"#)?;
    assert!(consul.put(&format!("lock?flags=5&acquire={session}"), "holder")?);
    let saved = consul.entry("lock")?;

    member.ctl("snapshot save backup").await?;
    member.cluster.kill(0)?;
    std::fs::remove_dir_all(&member.cluster.members[0].data_dir)?;
    member.ctl(&format!("snapshot restore backup {}", member.cluster.restore_flags(0))).await?;
    member.cluster.start_member(0).await?;

    assert_eq!(consul.entry("lock")?, saved);
    assert!(consul.renew(&session)?);
    let mut lock = member.block(&consul, "kv/lock?consistent")?;
    expire(&member.cluster, &session).await?;
    assert!(lock.receive()?.json()?[0]["Session"].is_null());
    consul.delete("?recurse")?;
    for key in foreign {
        assert_eq!(member.ctl(&format!("get {key} --print-value-only")).await?, "mine\n");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "long: the shortest session lasts 20 seconds"]
async fn a_leader_without_a_consul_port_ends_a_session_after_twice_its_ttl() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 3, &[]).await?;
    cluster.wait_for_feature_level(4).await?;
    let follower = cluster.voter_besides(cluster.leader().await?);
    cluster.stop(follower).await?;
    let consul = KeyClient::plan(&mut cluster, follower)?;
    cluster.start_member(follower).await?;

    let created = Instant::now();
    assert!(consul.acquire("lock", &consul.create_session(r#"{"TTL":"10s","LockDelay":"2s"}"#)?)?);
    wait_for_lock(&consul, "lock", &consul.create_session("")?)?;
    // A slow machine can only lengthen this.
    assert!(created.elapsed() >= Duration::from_secs(22));

    let index = consul.call("GET", "kv/lock", "")?.index;
    let blocked = consul.send("GET", &format!("kv/lock?consistent&index={index}"), "")?;
    cluster.indexes().filter(|n| *n != follower).try_for_each(|n| cluster.kill(n))?;
    for mut request in [blocked, consul.send("GET", "kv/lock", "")?, consul.send("PUT", "kv/a", "")?] {
        let reply = request.receive()?;
        assert!(reply.status == 500 && reply.body.starts_with("No cluster leader"), "{reply:?}");
    }
    assert_eq!(consul.call("GET", "kv/lock?stale", "")?.ok()?.index, index);
    Ok(())
}
