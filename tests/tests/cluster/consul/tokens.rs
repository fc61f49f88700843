//! Tokens and permissions.

use std::fs::{self, File};

use anyhow::{Context, Result};
use conclave_tests::process::run_async;
use serde_json::{Value, json};

use super::Member;

const RULES: &str = r#"
key_prefix "app/" { policy = "write" }
key_prefix "app/secret" { policy = "deny" }
key "shared" { policy = "read" }
session_prefix "" { policy = "write" }
operator = "read"
"#;

async fn start() -> Result<Member> {
    let member = Member::start().await?;
    for key in ["app/a", "app/secret/b", "shared", "other"] {
        member.consul.put(key, "value")?;
    }
    fs::write(member.cluster.dir().join("rules.hcl"), RULES)?;
    member.ctl("user add root:pw").await?;
    member.ctl("auth enable").await?;
    Ok(member)
}

async fn as_root(member: &Member, line: &str) -> Result<String> {
    member.ctl(&format!("--user=root:pw {line}")).await
}

/// With a lower index, the client's next query would not block.
#[tokio::test]
async fn the_index_of_a_list_covers_the_keys_that_it_hides() -> Result<()> {
    let member = start().await?;
    let app = member.consul.with_token(&as_root(&member, "consul token create app --rules=rules.hcl").await?);
    let root = member.consul.with_token("root:pw");
    assert!(root.put("app/secret/b", "newest")?);

    let list = app.call("GET", "kv/app/?recurse", "")?.ok()?;
    assert_eq!(list.index, root.call("GET", "kv/app/secret/b", "")?.index);
    assert_eq!(list.json()?, json!([app.entry("app/a")?]));
    Ok(())
}

#[tokio::test]
async fn a_token_allows_what_its_rules_allow() -> Result<()> {
    let member = start().await?;
    let app = member.consul.with_token(&as_root(&member, "consul token create app --rules=rules.hcl").await?);
    // This user has only key permissions, like a token of release 0.2.0.
    for line in [
        "user add rival:pw",
        "role add rival",
        "role grant-permission rival readwrite /consul/ --prefix",
        "user grant-role rival rival",
    ] {
        as_root(&member, line).await?;
    }
    let rival = member.consul.with_token(&as_root(&member, "consul token create rival").await?);
    rival.destroy(&rival.create_session("")?)?;
    let root = member.consul.with_token("root:pw");
    let session = app.create_session("")?;
    assert!(app.acquire("app/a", &session)?);

    for (client, method, path) in [
        (&member.consul, "GET", "kv/shared"),
        (&app.with_token("wrong"), "GET", "kv/shared"),
        (&app, "GET", "kv/other"),
        (&app, "PUT", "kv/shared"),
        (&app, "DELETE", "kv/app/?recurse"),
        (&rival, "PUT", "agent/maintenance?enable=true"),
        (&rival, "PUT", &format!("kv/app/a?release={session}")),
        (&rival, "PUT", &format!("session/renew/{session}")),
        (&rival, "PUT", &format!("session/destroy/{session}")),
    ] {
        assert_eq!(client.call(method, path, "")?.status, 403, "{method} {path}");
    }
    let node = json!({ "Node": app.json("GET", "session/list", "")?[0]["Node"] }).to_string();
    rival.json("PUT", "catalog/deregister", &node)?;
    assert!(app.renew(&session)?);
    assert_eq!(app.txn(&[json!({ "Verb": "get", "Key": "app/secret/b" })])?, None);
    assert_eq!(app.txn(&[json!({ "Verb": "get-tree", "Key": "app/" })])?.map(|entries| entries.len()), Some(1));

    // Queries that wake together do not share an answer across users.
    let mut lists = [member.block(&root, "kv/?keys")?, member.block(&app, "kv/?keys")?];
    root.destroy(&session)?;
    assert_eq!(lists[0].receive()?.json()?, json!(["app/a", "app/secret/b", "other", "shared"]));
    assert_eq!(lists[1].receive()?.json()?, json!(["app/a", "shared"]));

    fs::write(member.cluster.dir().join("rules.hcl"), r#"key "other" { policy = "read" }"#)?;
    as_root(&member, "consul token create app --rules=rules.hcl").await?;
    assert_eq!(app.json("GET", "kv/?keys", "")?, json!(["other"]));
    assert_eq!(app.call("PUT", "session/create", "")?.status, 403);
    Ok(())
}

#[tokio::test]
async fn a_key_range_that_contains_the_rules_adds_no_rule() -> Result<()> {
    let member = start().await?;
    let app = member.consul.with_token(&as_root(&member, "consul token create app --rules=rules.hcl").await?);
    let register = || anyhow::Ok(app.call("PUT", "agent/service/register", r#"{"Name":"web"}"#)?.status);

    for (prefix, status) in [("/", 403), ("/consul/~state/acl/", 403), ("/consul/~state/acl/service/", 200)] {
        as_root(&member, &format!("role grant-permission consul-rules:app readwrite {prefix} --prefix")).await?;
        assert_eq!(register()?, status, "{prefix}");
        assert_eq!(app.call("PUT", "agent/maintenance?enable=true", "")?.status, 403, "{prefix}");
    }
    Ok(())
}

#[tokio::test]
async fn an_imported_secret_ends_with_its_token_or_its_user() -> Result<()> {
    let member = start().await?;
    let secret = member.cluster.dir().join("secret");
    fs::write(&secret, "\u{feff}old-secret\r\n")?;
    let import = |user: &str| {
        let mut command = member.cluster.conclavectl(0, "--user=root:pw consul token import --rules=rules.hcl")?;
        anyhow::Ok(command.arg(user).stdin(File::open(&secret)?).output()?)
    };
    let app = member.consul.with_token("old-secret");
    assert!(!import("root")?.status.success(), "the token would exceed its rules");
    assert!(String::from_utf8(import("app")?.stderr)?.contains(r#"Left out: the rules for "operator""#));
    assert!(import("app")?.status.success() && !import("second")?.status.success());

    let id = app.json("GET", "acl/token/self", "")?["AccessorID"].take();
    let listed: Value = serde_json::from_str(&as_root(&member, "consul token list -w json").await?)?;
    assert_eq!(listed, json!([{ "id": id, "user": "app" }]));
    let mut query = member.block(&app, "kv/shared?raw")?;
    as_root(&member, &format!("consul token delete {}", id.as_str().context("no ID")?)).await?;
    as_root(&member, "put /consul/kv/shared later").await?;
    assert_eq!(query.receive()?.status, 403);

    assert!(import("app")?.status.success());
    for line in ["user delete app", "user add app:pw", "role add all", "role grant-permission all readwrite / --prefix"]
    {
        as_root(&member, line).await?;
    }
    as_root(&member, "user grant-role app all").await?;
    assert_eq!(app.call("GET", "kv/shared", "")?.status, 403);

    member.ctl("--user=app:pw put /consul/tokens/mine value").await?;
    let record = run_async(member.cluster.conclavectl(0, "--user=app:pw put /consul/~state/holders/shared x")?).await?;
    assert!(record.stderr.contains("permission denied"), "{record:?}");
    Ok(())
}
