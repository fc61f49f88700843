//! Finding a mistake with `history --prefix`, and undoing exactly that.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use conclave_client::{Keys, Put, TxnRequest};
use conclave_tests::{
    cluster::Cluster,
    process::{Kind, conclavectl, run_async},
};
use serde_json::json;

use super::{Site, last_json, origins::run_at};
use crate::proxies;

/// Removes the times from a prefix's history. They lie between each revision and its counts.
fn without_times(history: &str) -> String {
    let shorten = |line: &str| {
        let (revision, rest) = line.split_once(": ")?;
        let (columns, key) = rest.rsplit_once("  ")?;
        Some(format!("{revision}: {}  {key}\n", columns.rsplit("  ").next()?))
    };
    history.lines().map(|line| shorten(line).unwrap_or(line.to_owned())).collect()
}

#[tokio::test]
async fn the_history_of_a_prefix_leads_to_the_mistake() -> Result<()> {
    for kind in [Kind::Conclave, Kind::Etcd] {
        let site = Site::of(Cluster::bootstrap(kind, 1, &[]).await?).await?;
        let filled = site.fill("/app/", 1_050, 6).await?;
        site.run(&format!("compaction {filled}")).await?;
        let changed = site.client.put("/app/000000", "new").await?;
        let mut expected = site.values("/app/").await?;
        site.client.put("/app0", "outside").await?;
        site.delete("/app/").await?;
        let mistake = site.revision().await?;
        let later = site.client.put("/app/000001", "later").await?;
        expected.insert("/app/000001".into(), "later".into());

        let history = site.run("history --prefix /app/").await?;
        let lines = format!(
            "{later}: 1 created  /app/000001\n{mistake}: 1,050 deleted  /app/000000, ...\n\
             {changed}: 1 changed  /app/000000\n{filled}: 50 created  /app/001000, ...\n"
        );
        assert_eq!(without_times(&history.stdout), lines, "{kind:?}");
        ensure!(history.stderr.contains(&format!("Only revisions after {filled} ")), "{history:?}");

        site.run(&format!("revert --prefix=/app/ --undo={mistake}")).await?;
        assert_eq!(site.revision().await?, later);
        let summary = site.revert(&format!("--prefix=/app/ --undo={mistake}")).await?;
        assert_eq!(summary["left_by_reason"], json!({ "changed": 1 }));
        assert!(site.values("/app/").await? == expected);
    }
    Ok(())
}

#[tokio::test]
async fn a_long_history_has_each_revision_once_up_to_the_limit() -> Result<()> {
    let site = Site::start(&[]).await?;
    let writes = (0..1_100).map(|number| site.client.put(format!("/app/{number}"), ""));
    futures::future::try_join_all(writes).await?;
    let newest = site.revision().await?;

    for (limit, oldest, end) in [(3, newest - 2, "--limit"), (1_000, newest - 999, "--limit"), (1_100, 2, "complete")] {
        let history = site.run(&format!("history --prefix=/app/ --limit={limit} -w json")).await?;
        let revisions = history.stdout.lines().map(|line| last_json(line).ok()?["revision"].as_i64());
        assert!(revisions.eq((oldest..=newest).rev().map(Some)), "{limit}");
        ensure!(history.stderr.contains(end), "{}", history.stderr);
    }
    ensure!(site.run("history --prefix app/").await?.stderr.contains("/consul/kv/"));
    ensure!(site.run("history /app/").await?.stderr.contains("add --prefix"));
    Ok(())
}

#[tokio::test]
async fn a_range_of_revisions_is_undone_without_the_later_writes() -> Result<()> {
    let site = Site::start(&[]).await?;
    site.fill("k", 4, 6).await?;
    let mut expected = site.values("k").await?;
    let first = site.client.put("k000000", "wrong").await?;
    site.client.put("k000001", "wrong").await?;
    site.delete("k000002").await?;
    let last = site.client.put("k-wrong", "wrong").await?;
    for key in ["k000001", "k000002", "k000003", "k-new"] {
        site.client.put(key, "later").await?;
        expected.insert(key.into(), "later".into());
    }
    site.delete("k000002").await?;
    expected.remove(&b"k000002"[..]);
    let before = site.values("k").await?;

    let flags = format!("--prefix=k --undo={first}..{last}");
    let summary = site.revert(&flags).await?;
    assert_eq!(site.values("k").await?, expected);
    let repeated = site.revert(&flags).await?;
    assert_eq!((&repeated["already_reverted"], &repeated["undo"]), (&2.into(), &json!(null)));

    site.undo(&summary).await?;
    assert_eq!(site.values("k").await?, before);
    Ok(())
}

#[tokio::test]
async fn a_wrong_revision_fails_with_a_command_that_finds_the_right_one() -> Result<()> {
    let site = Site::start(&[]).await?;
    let compacted = site.client.put("/app/k", "right").await?;
    site.run(&format!("compaction {compacted}")).await?;
    let outside = site.client.put("/other", "").await?;
    let same = site.client.put("/app/k", "right").await?;
    let mistake = site.client.put("/app/k", "wrong").await?;

    for (flags, expected) in [
        (format!("--undo={outside}"), "changed nothing under"),
        (format!("--undo={outside}..{same}"), "changed nothing under"),
        (format!("--undo={same}"), "the values before and after are equal"),
        (format!("--undo={mistake} --only-deleted"), "deleted nothing under"),
        (format!("--undo={compacted}"), "begins at revision 2"),
        ("--undo=1".to_owned(), "Replace --undo with --rev=1"),
        ("--undo=99".to_owned(), "the newest one is 5"),
        ("--keys-only".to_owned(), "needs --undo"),
    ] {
        let refused = run_async(site.command(&format!("revert --prefix=/app/ --yes {flags}"))?).await?;
        ensure!(!refused.status.success() && refused.stderr.contains(expected), "{flags}: {refused:?}");
        let history = site.shell(refused.stderr.split('`').nth(1).context("no command")?).await?;
        ensure!(without_times(&history).starts_with(&format!("{mistake}: 1 changed")), "{history}");
    }
    for (flags, expected) in [
        ("--undo=0", "such as 112"),
        ("--undo=3..", "such as 112"),
        ("--undo=4..3", "older revision comes first"),
        ("--undo=3 --rev=2", "--rev"),
        ("--undo=5 --undo=4 --yes", "give --undo=4..5."),
        ("--prefix=/a --prefix=/app/ --undo=5 --yes", "only one --prefix"),
    ] {
        site.refuse(&format!("revert /app/k {flags}"), expected).await?;
    }
    assert_eq!(site.revision().await?, mistake);
    Ok(())
}

#[tokio::test]
async fn an_undo_that_only_leaves_keys_fails_and_leads_to_a_preview() -> Result<()> {
    let site = Site::start(&[]).await?;
    site.client.put("/app/k", "good").await?;
    site.run("snapshot save old.db").await?;
    let first = site.client.put("/app/k", "bad1").await?;
    let second = site.client.put("/app/k", "bad2").await?;
    for _ in 0..2 {
        site.revert(&format!("--prefix=/app/ --undo={second}")).await?;
    }

    let refused = run_async(site.command(&format!("revert --prefix=/app/ --undo={first} --yes"))?).await?;
    ensure!(!refused.status.success() && refused.stderr.contains("nothing can be undone"), "{refused:?}");
    let preview = refused.stderr.split('`').nth(1).context("no command")?;
    site.shell(preview).await?;
    assert_eq!(site.value("/app/k").await?, Some("bad1".into()));
    site.shell(&format!("{preview} --yes")).await?;
    assert_eq!(site.value("/app/k").await?, Some("good".into()));

    let older = format!("revert --prefix=/app/ --undo={second} --yes --snapshot=old.db");
    site.refuse(&older, "later writes, so run it without --yes").await?;

    let granted = site.run("lease grant 600").await?.stdout;
    site.run(&format!("put /app/k bad --lease={}", granted.split(' ').nth(1).context("no lease")?)).await?;
    let leased = format!("revert /app/k --undo={} --yes", site.revision().await?);
    ensure!(site.refuse(&leased, "nothing can be undone").await?.contains("has or had a lease"));
    Ok(())
}

#[tokio::test]
async fn a_mistake_is_found_and_undone_through_a_namespace() -> Result<()> {
    let site = Site::start(&[]).await?;
    let member = site.cluster.members[0].client.to_string();
    let proxy = proxies::start(Kind::Conclave, "grpc-proxy", &member, &["--namespace=team/"])?;
    let endpoint = proxy.address.to_string();
    let filled = site.fill("team/app/", 3, 6).await?;
    site.client.put("app/outside", "").await?;
    let good = site.values("").await?;
    site.run(&format!("compaction {}", filled + 1)).await?;
    site.delete("team/").await?;

    let mistake = filled + 2;
    for prefix in ["app/", ""] {
        let history = run_at(&site, &endpoint, &format!("history --prefix={prefix}")).await?;
        assert_eq!(without_times(&history.stdout), format!("{mistake}: 3 deleted  app/000000, ...\n"), "{history:?}");
    }
    let undone = run_at(&site, &endpoint, &format!("revert --prefix=app/ --undo={mistake} --yes")).await?;
    assert_eq!(site.values("").await?, good, "{undone:?}");
    Ok(())
}

#[tokio::test]
async fn del_shows_how_to_undo_it_only_on_a_terminal() -> Result<()> {
    let site = Site::start(&[]).await?;
    site.fill("/app/", 3, 6).await?;
    let good = site.values("").await?;

    for keys in ["/app/000001", "--prefix /app/", "--range /app/0 /app/1", "--from-key /app/000001", "--from-key ''"] {
        // `script` runs the line in a new terminal.
        let line = format!(r#""$CTL" --endpoints "$URL" del {keys} >count"#);
        let mut terminal = Command::new("script");
        terminal.args(["--quiet", "--return", "--command", &line, "/dev/null"]).current_dir(site.dir.path());
        terminal.env("SHELL", "/bin/sh").env("CTL", conclavectl()?).env("URL", &site.cluster.urls()[0]);
        let shown = run_async(terminal).await?.stdout;
        ensure!(shown.contains(&format!("Deleted at revision {}.", site.revision().await?)), "{shown}");
        ensure!(std::fs::read_to_string(site.dir.path().join("count"))?.trim_end().parse::<u8>()? > 0);

        site.shell(shown.lines().last().context("no command")?).await?;
        assert_eq!(site.values("").await?, good, "{keys}");
    }
    let piped = site.run("del --prefix /app/").await?;
    ensure!(piped.stdout == "3\n" && !piped.stderr.contains("revision"), "{piped:?}");
    Ok(())
}

#[tokio::test]
async fn recipes_are_left_and_the_keys_beside_them_return() -> Result<()> {
    let site = Site::start(&[]).await?;
    for line in ["flag set /shop new-cart 10", "flag set /shop new-cart 20", "queue create /shop/jobs"] {
        site.run(line).await?;
    }
    site.client.counter("/shop/hits").add(3).await?;
    site.client.latch("/shop/start", 2).count_down("db").await?;
    site.fill("/shop/db/", 2, 6).await?;
    let good = site.values("").await?;

    for scope in ["--prefix=/shop/", "--prefix=/shop/db/", "/shop/db/000000"] {
        let mistake = site.client.put("/shop/db/000000", "wrong").await?;
        site.revert(&format!("{scope} --undo={mistake}")).await?;
        assert_eq!(site.values("").await?, good, "{scope}");
    }

    site.client.delete(&Keys::prefix("/shop/")).await?;
    let summary = site.revert(&format!("--prefix=/shop/ --undo={}", site.revision().await?)).await?;
    assert_eq!(summary["left_by_reason"], json!({ "recipe": good.len() - 2 }));
    assert_eq!(site.keys("").await?.len(), 2);
    Ok(())
}

#[tokio::test]
async fn ordinary_keys_with_a_recipes_names_never_block_the_undoing() -> Result<()> {
    let site = Site::start(&[]).await?;
    for (last, value) in [("1", "2"), ("3", "3")] {
        site.client.put("d/last", last).await?;
        site.client.put("d/value", value).await?;
        let good = site.values("").await?;
        let success = vec![Put::new("d/last", "x").into(), Put::new("d/value", "y").into()];
        site.client.txn(TxnRequest { success, ..Default::default() }).await?;
        let wrong = site.values("").await?;

        let summary = site.revert(&format!("--prefix=d/ --undo={}", site.revision().await?)).await?;
        assert_eq!(site.values("").await?, good);
        site.undo(&summary).await?;
        assert_eq!(site.values("").await?, wrong);
    }
    Ok(())
}
