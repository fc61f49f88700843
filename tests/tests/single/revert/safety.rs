//! The keys that a revert leaves or refuses.

use std::time::Duration;

use anyhow::{Result, ensure};
use conclave_client::queue::{Queue, QueueOptions};
use conclave_tests::{cluster::Cluster, consul_keys::KeyClient, process::Kind};
use serde_json::json;

use super::Site;

#[tokio::test]
async fn keys_that_changed_after_the_beginning_are_left() -> Result<()> {
    let site = Site::start(&[]).await?;
    let earlier = site.fill("k", 5, 6).await?;
    site.client.put("k000000", "wrong").await?;
    site.client.put("k000001", "wrong").await?;
    for key in ["k000002", "k000003", "k000004"] {
        site.delete(key).await?;
    }

    let began = site.revision().await?;
    for key in ["k000000", "k000002", "k000003", "k-new"] {
        site.client.put(key, "later").await?;
    }
    site.delete("k000001").await?;
    site.delete("k000003").await?;
    let mut expected = site.values("k").await?;
    expected.insert("k000004".into(), "000004".into());

    let flags = format!("--prefix=k --rev={earlier} --began-at={began}");
    assert_eq!(site.run(&format!("revert {flags} --keys-only")).await?.stdout, "+ k000004\n");
    let now = site.revision().await?;
    assert_eq!(site.revert(&flags).await?["left_by_reason"], json!({ "changed": 4 }));
    assert_eq!(site.values("k").await?, expected);
    assert_eq!(site.revision().await?, now + 1);

    // Undoing a resumed revert would cover the later writes too, so its command must change nothing.
    let resumed = site.revert(&flags).await?;
    assert_eq!(resumed["undo_is_exact"], false);
    site.undo(&resumed).await?;
    assert_eq!(site.values("k").await?, expected);
    Ok(())
}

#[tokio::test]
async fn leases_service_records_and_own_keys_are_left_and_named() -> Result<()> {
    let site = Site::start(&[]).await?;
    let lease = site.client.grant_lease(Duration::from_secs(600)).await?;
    let record = r#"{"Op":0,"Addr":"10.0.0.7:80"}"#;
    site.run(&format!("put lock/old x --lease={lease:x}")).await?;
    for (key, value) in [("web/old", record), ("/team/web/old", record), ("__conclave/mirror/", "x"), ("plain", "x")] {
        site.client.put(key, value).await?;
    }
    let earlier = site.revision().await?;
    site.delete("").await?;
    site.run(&format!("put lock/new x --lease={lease:x}")).await?;
    site.client.put("web/new", record).await?;
    let mut expected = site.values("").await?;
    expected.insert("plain".into(), "x".into());

    let printed = site.run(&format!("revert --all --rev={earlier} --yes")).await?.stdout;
    assert_eq!(site.values("").await?, expected);
    for part in ["6 left", "lock/old: it has or had a lease", "web/new: it is or was a service", "mirror/: it belongs"]
    {
        ensure!(printed.contains(part), "{printed}");
    }
    Ok(())
}

#[tokio::test]
async fn recipes_at_below_and_above_the_prefix_are_refused() -> Result<()> {
    let site = Site::start(&[]).await?;
    Queue::declare(&site.client, "a/jobs", QueueOptions::default()).await?;
    site.client.counter("b/hits").add(3).await?;
    site.run("flag set c/shop new-cart 10").await?;
    for (key, value) in [("d/about", r#"{"recipe":"pancakes"}"#), ("d/last", "1"), ("d/value", "2")] {
        site.client.put(key, value).await?;
    }
    let with_recipes = site.revision().await?;
    let scopes = ["--prefix=a/", "--prefix=a/jobs/", "--prefix=a/jobs/ready/", "--prefix=b/hits/plus/", "c/shop/value"];

    for scope in scopes {
        site.refuse(&format!("revert {scope} --rev=1 --yes"), "the keys of a recipe").await?;
    }
    site.delete("").await?;
    for scope in scopes {
        site.refuse(&format!("revert {scope} --rev={with_recipes} --yes"), "the keys of a recipe").await?;
    }
    assert_eq!(site.revision().await?, with_recipes + 1);
    assert_eq!(site.revert(&format!("--prefix=d/ --rev={with_recipes}")).await?["restored"], 3);
    Ok(())
}

async fn add_user(site: &Site) -> Result<()> {
    for line in ["user add root:r", "user grant-role root root", "user add ann:a", "role add app"] {
        site.run(line).await?;
    }
    site.run("user grant-role ann app").await.map(drop)
}

#[tokio::test]
async fn a_user_needs_permissions_only_on_the_prefix() -> Result<()> {
    let site = Site::start(&["--bcrypt-cost=4"]).await?;
    add_user(&site).await?;
    site.run("role grant-permission app readwrite /team/app/ --prefix").await?;
    site.run("role grant-permission app read /team/other/ --prefix").await?;
    site.fill("/team/other/", 1, 6).await?;
    let earlier = site.fill("/team/app/", 200, 6).await?;
    site.delete("/team/").await?;
    site.run("auth enable").await?;

    let flags = format!("--user=ann:a --rev={earlier}");
    for prefix in ["/team/", "/team/other/"] {
        site.refuse(&format!("revert {flags} --prefix={prefix} --yes"), "role grant-permission").await?;
    }
    // The writable keys come first, and fill more than one transaction.
    site.run("--user=root:r role grant-permission app read /team/ --prefix").await?;
    site.refuse(&format!("revert {flags} --prefix=/team/ --yes"), "/team/other/000000").await?;
    let summary = site.revert(&format!("{flags} --prefix=/team/app/")).await?;
    assert_eq!(summary["restored"], 200);
    ensure!(summary["undo"].to_string().contains(" --user=ann --undo"), "{summary}");
    Ok(())
}

#[tokio::test]
async fn consuls_flags_return_only_for_root_and_its_locks_stay() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 1, 0)?;
    cluster.flags.push("--bcrypt-cost=4".to_owned());
    let consul = KeyClient::plan(&mut cluster, 0)?;
    cluster.start_members(&[0])?;
    cluster.wait_for_feature_level(4).await?;
    let site = Site::of(cluster).await?;
    let session = consul.create_session("{}")?;
    for key in ["app/plain", "app/deleted?flags=7", "app/reflagged?flags=8", "app/locked-later"] {
        consul.put(key, "right")?;
    }
    ensure!(consul.acquire("app/was-locked", &session)?);
    let earlier = site.revision().await?;
    consul.delete("app/?recurse")?;
    consul.put("app/reflagged?flags=9", "right")?;
    ensure!(consul.acquire("app/locked-later", &session)?);
    // This is how Consul's clients list the holders of a semaphore.
    consul.put("app/semaphore/.lock?flags=16210313421097356768", r#"{"Limit":2,"Holders":{}}"#)?;

    add_user(&site).await?;
    site.run("role grant-permission app readwrite /consul/kv/app/ --prefix").await?;
    site.run("auth enable").await?;
    let flags = format!("--prefix=/consul/kv/app/ --rev={earlier}");
    site.refuse(&format!("revert --user=ann:a {flags} --yes"), "/consul/~state/holders/").await?;
    site.run("--user=root:r role grant-permission app read /consul/~state/ --prefix").await?;
    let summary = site.revert(&format!("--user=ann:a {flags}")).await?;
    assert_eq!(summary["left_by_reason"], json!({ "consul_flags": 2, "consul_holder": 3 }));
    assert_eq!(summary["restored"], 1);

    assert_eq!(site.revert(&format!("--user=root:r {flags}")).await?["transactions"], 1);
    site.run("--user=root:r auth disable").await?;
    assert_eq!(consul.entry("app/deleted")?["Flags"], 7);
    assert_eq!(consul.entry("app/reflagged")?["Flags"], 8);
    assert_eq!(consul.entry("app/locked-later")?["Session"], session.as_str());
    assert!(consul.entry("app/was-locked")?.is_null());
    assert!(!consul.entry("app/semaphore/.lock")?.is_null());
    Ok(())
}
