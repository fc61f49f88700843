//! Keys, transactions and blocking queries.

use std::{
    io::{Read, Write},
    sync::atomic::Ordering::SeqCst,
    time::Duration,
};

use anyhow::{Context, Result};
use conclave_tests::{
    client::connect_tcp,
    cluster::Cluster,
    consul_keys::KeyClient,
    delay::delay,
    drop_in::retry_until_ok,
    process::{Kind, metric},
};
use serde_json::{Value, json};

use super::Member;

#[tokio::test]
async fn keys_keep_their_flags_and_indexes() -> Result<()> {
    let member = Member::start().await?;
    let consul = &member.consul;
    assert!(consul.put("a/b?flags=16210313421097356768&cas=0", "one")?);
    let first = consul.entry("a/b")?;
    assert_eq!((&first["Flags"], &first["Value"]), (&json!(16_210_313_421_097_356_768_u64), &json!("b25l")));
    assert_eq!(member.ctl("get /consul/kv/a/b --print-value-only").await?, "one\n");

    assert!(consul.put("a/b?flags=16210313421097356768", "one")?);
    assert!(!consul.put("a/b?cas=0", "two")? && !consul.delete("a/b?cas=1")? && consul.delete("missing?cas=1")?);
    assert_eq!(consul.entry("a/b")?, first);
    assert!(consul.put(&format!("a/b?cas={}", first["ModifyIndex"]), "two")?);
    assert_eq!(consul.call("GET", "kv/a/b?raw", "")?.body, "two");

    for key in ["a/c/d?flags=7", "a/c/e", "ab"] {
        consul.put(key, "")?;
    }
    assert_eq!(consul.json("GET", "kv/a/?keys&separator=/", "")?, json!(["a/b", "a/c/"]));
    member.ctl("del /consul/kv/a/c/d").await?;
    member.ctl("put /consul/kv/a/c/d new").await?;
    assert_eq!(consul.entry("a/c/d")?["Flags"], 0);
    consul.delete("a/?recurse")?;
    assert_eq!(consul.json("GET", "kv/?keys", "")?, json!(["ab"]));
    Ok(())
}

#[tokio::test]
async fn bad_input_gets_consuls_error_and_changes_nothing() -> Result<()> {
    let member = Member::start().await?;
    let oversized = "x".repeat(4 << 20);
    let too_many = json!(vec![json!({ "KV": { "Verb": "set", "Key": "a" } }); 129]).to_string();
    for (method, path, body, status, text) in [
        ("PUT", "kv/", "", 400, "Missing key name"),
        ("DELETE", "kv/", "", 400, "Missing key name"),
        ("POST", "kv/a", "", 405, "method POST not allowed"),
        ("PUT", "kv//a", "", 301, ""),
        ("PUT", "kv/a?cas=-1", "", 500, "invalid syntax"),
        ("PUT", "kv/a?cas=0&acquire=x", "", 400, "Conflicting flags: acquire=x&cas=0"),
        ("PUT", "kv/a?acquire=00000000-0000-0000-0000-000000000000", "", 500, "invalid session"),
        ("PUT", "kv/a", oversized.as_str(), 413, "too large"),
        ("PUT", "txn", too_many.as_str(), 413, "too many operations"),
        ("PUT", "txn", r#"[{"KV":{"Verb":"set","Key":"a","Value":"!"}}]"#, 400, "illegal base64"),
        ("PUT", "txn", r#"[{"KV":{"Verb":"set","Key":"a"}},{"KV":{"Verb":"get","Key":"b"}}]"#, 409, r#""OpIndex":1"#),
        ("PUT", "txn", r#"[{"KV":{"Verb":"set","Key":"a"}},{"Node":{"Verb":"get"}}]"#, 501, "Node operations"),
        ("PUT", "session/create", r#"{"ttl":"9.5s"}"#, 500, "Invalid Session TTL '9500000000'"),
        ("PUT", "session/create", r#"{"Checks":["x"]}"#, 500, "Missing check 'x'"),
        ("PUT", "session/create", r#"{"Node":"x"}"#, 500, "Missing node registration"),
        ("PUT", "session/create", "{", 400, "Request decode failed"),
        ("PUT", "session/renew/x", "", 500, "UUID must be 36 characters"),
        ("GET", "acl/token/self", "", 401, "ACL support disabled"),
        ("PUT", "event/fire/x", "", 501, "Gossip is out of scope"),
    ] {
        let reply = member.consul.call(method, path, body)?;
        assert!(reply.status == status && reply.body.contains(text), "{method} {path}: {reply:?}");
    }
    assert_eq!(member.ctl("get /consul/ --prefix").await?, "");
    Ok(())
}

#[tokio::test]
async fn a_transaction_sees_its_own_writes() -> Result<()> {
    let member = Member::start().await?;
    let consul = &member.consul;
    // Enough keys that a list moves to a reader thread.
    for batch in 0..4 {
        let sets: Vec<_> =
            (0..128).map(|n| json!({ "Verb": "set", "Key": format!("t/{batch}/{n}"), "Flags": 1 })).collect();
        consul.txn(&sets)?.context("rolled back")?;
    }
    assert_eq!(consul.json("GET", "kv/t/?recurse", "")?.as_array().map(Vec::len), Some(512));
    let session = consul.create_session("")?;
    assert!(consul.acquire("t/1/1", &session)?);

    let results = consul.txn(&[
        json!({ "Verb": "set", "Key": "t/dropped" }),
        json!({ "Verb": "delete-tree", "Key": "t/" }),
        json!({ "Verb": "cas", "Key": "t/1/1", "Value": "YQ==", "Index": 0 }),
        json!({ "Verb": "set", "Key": "t/1/1", "Value": "Yg==" }),
        json!({ "Verb": "get-tree", "Key": "t/" }),
    ])?;
    let listed = results.context("rolled back")?.split_off(3);
    assert_eq!((&listed[0]["Value"], &listed[0]["Session"]), (&json!("Yg=="), &Value::Null));
    assert_eq!(consul.json("GET", "kv/t/?recurse", "")?, json!(listed));
    assert_eq!(member.ctl("get /consul/~state/h --prefix").await?, "");
    Ok(())
}

#[tokio::test]
async fn a_query_wakes_for_each_change_of_its_keys_and_for_no_other() -> Result<()> {
    let member = Member::start().await?;
    let consul = &member.consul;
    let tree = "kv/app/db/?keys";
    let index = || consul.call("GET", tree, "").map(|reply| reply.index);

    let waiting = [member.block(consul, tree)?, member.block(consul, tree)?, member.block(consul, "kv/app/db/a?raw")?];
    consul.put("app/dbx", "")?;
    consul.delete("app/dbx?recurse")?;
    assert_eq!(index()?, 1);
    consul.put("app/db/a", "value")?;
    for (mut query, expected) in waiting.into_iter().zip([r#"["app/db/a"]"#, r#"["app/db/a"]"#, "value"]) {
        let reply = query.receive()?;
        assert_eq!((reply.body.as_str(), reply.index), (expected, index()?));
    }

    let mut query = member.block(consul, tree)?;
    member.ctl("del /consul/kv/app/db/a").await?;
    let reply = query.receive()?;
    assert_eq!((reply.status, reply.index), (404, index()?));

    for deletion in ["app/db/a", "app/db/a?recurse", "ap?recurse"] {
        consul.put("app/db/a", "")?;
        let before = index()?;
        let mut query = member.block(consul, tree)?;
        consul.delete(deletion)?;
        assert_eq!(query.receive()?.index, before + 1);
        member.ctl(&format!("compaction {}", before + 1)).await?;
        assert_eq!([index()?, consul.call("GET", "kv/app/db/a", "")?.index], [before + 1; 2], "{deletion}");
    }

    // An index from another cluster is not echoed, and does not block for long.
    consul.put("other", "")?;
    assert_eq!(consul.call("GET", &format!("{tree}&index={}", index()? + 1), "")?.index, index()?);
    Ok(())
}

/// A client that got a lower index than its next query finds would never block.
#[tokio::test]
async fn a_list_with_values_has_the_index_of_its_last_change() -> Result<()> {
    let member = Member::start().await?;
    let consul = &member.consul;
    let tree = "kv/app/?recurse";
    for key in ["app/a", "app/b", "app/c/d", "app/e", "app/kept"] {
        consul.put(key, "old")?;
    }

    for change in ["put", "delete", "delete a tree", "delete with etcd's API"] {
        let before = consul.call("GET", tree, "")?.index;
        let mut query = member.block(consul, tree)?;
        match change {
            "put" => assert!(consul.put("app/a", "new")?),
            "delete" => assert!(consul.delete("app/b")?),
            "delete a tree" => assert!(consul.delete("app/c/?recurse")?),
            _ => assert_eq!(member.ctl("del /consul/kv/app/e").await?, "1\n"),
        }
        assert_eq!(query.receive()?.index, before + 1, "{change}");
        assert_eq!(consul.call("GET", tree, "")?.ok()?.index, before + 1, "{change}");
    }
    Ok(())
}

/// Spring Cloud blocks on its prefixes in turn, and keeps the first index of those that are empty.
#[tokio::test]
async fn a_query_of_an_empty_tree_follows_a_small_parent_directory() -> Result<()> {
    let member = Member::start().await?;
    let consul = &member.consul;
    let tree = "kv/config/application/?recurse";
    let index = |path| consul.call("GET", path, "").map(|reply| reply.index);
    consul.put("config/shop/colour", "red")?;
    let first = index(tree)?;

    let mut query = member.block(consul, tree)?;
    consul.put("elsewhere", "")?;
    assert_eq!(index(tree)?, first);
    consul.put("config/shop/colour", "blue")?;
    let changed = index("kv/config/shop/colour")?;
    for reply in [query.receive()?, consul.call("GET", &format!("{tree}&index={first}"), "")?] {
        assert_eq!((reply.status, reply.index), (404, changed));
    }

    // A tree with keys follows only those.
    consul.put("config/billing/colour", "green")?;
    assert_eq!(index("kv/config/shop/?recurse")?, changed);

    for batch in 0..16 {
        let sets = (0..64).map(|n| json!({ "Verb": "set", "Key": format!("config/many/{batch}-{n}") }));
        consul.txn(&sets.collect::<Vec<_>>())?.context("rolled back")?;
    }
    let mut query = member.block(consul, tree)?;
    consul.put("config/shop/colour", "black")?;
    consul.put("config/application/colour", "white")?;
    assert_eq!(query.receive()?.status, 200);
    Ok(())
}

#[tokio::test]
async fn a_blocked_connection_keeps_its_order_and_ends_with_either_side() -> Result<()> {
    let mut member = Member::start().await?;
    let consul = member.consul.clone();
    let large = "x".repeat(500_000);
    consul.put("large", &large)?;

    // The query behind the large replies blocks while the socket cannot take them all.
    let mut connection = member.block(&consul, "kv/a?raw")?;
    for _ in 0..30 {
        connection.send("GET", "kv/large?raw", "")?;
    }
    connection.send("GET", "kv/b?raw&index=1", "")?.send("PUT", "kv/c", "third")?;
    consul.put("a", "first")?;
    assert_eq!(connection.receive()?.body, "first");
    for _ in 0..30 {
        assert!(connection.receive()?.body == large);
    }
    member.wait_for_blocked(1.0)?;
    consul.put("b", "second")?;
    assert_eq!([connection.receive()?.body, connection.receive()?.body], ["second", "true"]);

    drop(member.block(&consul, "kv/c?raw")?);
    member.wait_for_blocked(0.0)?;
    let mut last = member.block(&consul, "kv/c?raw")?;
    member.cluster.stop(0).await?;
    assert_eq!(last.receive()?.body, "third");
    Ok(())
}

#[tokio::test]
#[ignore = "long: waits for a member to lose its leader"]
async fn a_write_that_waited_on_a_cut_off_member_does_not_replace_a_later_one() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    let clients = (0..3).map(|n| KeyClient::plan(&mut cluster, n)).collect::<Result<Vec<_>>>()?;
    cluster.start_members(&[0, 1, 2])?;
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % 3;
    retry_until_ok(|| clients[follower].put("key", "old"))?;
    let index = clients[follower].call("GET", "kv/key?stale", "")?.ok()?.index;

    // The write changes nothing in the follower's view, so it waits for a current one. The query outlasts an election timeout.
    cluster.members[follower].proxy.faults.black_hole.store(true, SeqCst);
    let mut abandoned = clients[follower].send("PUT", "kv/key", "old")?;
    clients[follower].call("GET", &format!("kv/key?stale&index={index}&wait=2s"), "")?.ok()?;
    retry_until_ok(|| clients[leader].put("key", "new"))?;
    cluster.members[follower].proxy.faults.heal();

    let reply = abandoned.receive()?;
    assert_eq!(retry_until_ok(|| clients[leader].call("GET", "kv/key?raw", "")?.ok())?.body, "new", "{reply:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "long: waits for a member to lose its leader"]
async fn a_registry_write_that_waited_on_a_cut_off_member_does_not_undo_a_later_one() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    let clients = (0..3).map(|n| KeyClient::plan(&mut cluster, n)).collect::<Result<Vec<_>>>()?;
    cluster.start_members(&[0, 1, 2])?;
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % 3;
    let service = r#"{"Name":"web","Port":80,"Check":{"TTL":"10m","Status":"passing"}}"#;
    retry_until_ok(|| clients[follower].call("PUT", "agent/service/register", service)?.ok())?;
    let index = clients[follower].call("GET", "kv/key?stale", "")?.index;

    // The deregistration waits in the Consul front end, and the heartbeat in the registry.
    cluster.members[follower].proxy.faults.black_hole.store(true, SeqCst);
    let mut deregistration = clients[follower].send("PUT", "agent/service/deregister/web", "")?;
    let mut heartbeat = clients[follower].send("PUT", "agent/check/fail/service:web", "")?;
    clients[follower].call("GET", &format!("kv/key?stale&index={index}&wait=2s"), "")?;
    retry_until_ok(|| clients[leader].call("PUT", "agent/service/register", service)?.ok())?;
    cluster.members[follower].proxy.faults.heal();

    let replies = [deregistration.receive()?, heartbeat.receive()?];
    let healthy = retry_until_ok(|| clients[leader].json("GET", "health/service/web?passing", ""))?;
    assert_eq!(healthy[0]["Service"]["ID"], "web", "{replies:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "long: waits for a member to lose its leader"]
async fn a_write_that_waited_for_its_login_on_a_cut_off_member_does_not_replace_a_later_one() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    let clients =
        (0..3).map(|n| Ok(KeyClient::plan(&mut cluster, n)?.with_token("root:pw"))).collect::<Result<Vec<_>>>()?;
    cluster.start_members(&[0, 1, 2])?;
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % 3;
    retry_until_ok(|| clients[follower].with_token("").put("key", "first"))?;
    let admin = cluster.root(follower).await?.admin();
    admin.add_user("root", Some("pw")).await?;
    admin.grant_role("root", "root").await?;
    admin.enable_auth().await?;

    cluster.members[follower].proxy.faults.black_hole.store(true, SeqCst);
    let mut abandoned = clients[follower].send("PUT", "kv/key", "old")?;
    delay(Duration::from_secs(2), "the partition must outlast an election timeout").await;
    retry_until_ok(|| clients[leader].put("key", "new"))?;
    cluster.members[follower].proxy.faults.heal();

    let reply = abandoned.receive()?;
    assert_eq!(retry_until_ok(|| clients[leader].call("GET", "kv/key?raw", "")?.ok())?.body, "new", "{reply:?}");
    Ok(())
}

/// A late body delays the call at the same point as a wait for memory: between its headers and its message.
#[tokio::test]
#[ignore = "long: waits for a member to lose its leader"]
async fn a_json_write_whose_body_is_read_after_a_partition_is_refused() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    cluster.start_members(&[0, 1, 2])?;
    let leader = cluster.leader().await?;
    let follower = &cluster.members[(leader + 1) % 3];
    let wait_for_leader = |expected: bool| {
        retry_until_ok(|| {
            let has_leader = metric(follower.client, "etcd_server_has_leader")? > 0.0;
            (has_leader == expected).then_some(()).context("the follower has not noticed yet")
        })
    };
    wait_for_leader(true)?;

    let body = r#"{"key":"a2V5","value":"b2xk"}"#;
    let head = "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nConnection: close";
    let mut socket = connect_tcp(follower.client, Duration::from_secs(30))?;
    write!(socket, "{head}\r\nContent-Length: {}\r\n\r\n", body.len())?;

    follower.proxy.faults.black_hole.store(true, SeqCst);
    wait_for_leader(false)?;
    follower.proxy.faults.heal();
    wait_for_leader(true)?;

    socket.write_all(body.as_bytes())?;
    let mut reply = String::new();
    socket.read_to_string(&mut reply)?;
    assert!(reply.contains("etcdserver: no leader"), "{reply}");
    Ok(())
}
