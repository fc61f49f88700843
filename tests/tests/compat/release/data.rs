//! Opens each stored form of the release's state, and compares it with the release's own responses.

use std::{collections::BTreeMap, fs};

use anyhow::{Context, Result, ensure};
use conclave_state::mvcc;
use conclave_storage::{engine::EngineOptions, types::Revision};
use conclave_tests::{
    client::Client,
    cluster::eventually,
    http1::post,
    process::{ctl, metric},
    release::Release,
};
use conclave_wire::etcdserverpb as pb;
use serde::Deserialize;
use serde_json::Value;

use super::{serve, unpack};

#[derive(Deserialize)]
struct Expected {
    /// Gateway path, request and response.
    reads: Vec<(String, Value, Value)>,
    /// Command line and output.
    lookups: BTreeMap<String, String>,
}

fn check(restore: Option<&str>) -> Result<()> {
    Release::ALL.into_iter().try_for_each(|release| check_release(release, restore).context(release.commit()))
}

/// Serves the release's data directory, or the result of a restore command, and checks its content.
fn check_release(release: Release, restore: Option<&str>) -> Result<()> {
    let dir = unpack(release, "data.tar.gz")?;
    let dir = dir.path();
    if let Some(restore) = restore {
        fs::remove_dir_all(dir.join("default"))?;
        ctl(dir, &format!("{restore} --data-dir=default --bump-revision=0"))?;
    }
    let server = serve(dir)?;
    let expected: Expected = serde_json::from_slice(&fs::read(release.fixture("expected.json"))?)?;
    for (path, request, mut response) in expected.reads {
        let mut found = post(server.client, &path, &[], &request.to_string())?.value()?;
        // IDs and terms change with a restore or a restart.
        for value in [&mut found, &mut response] {
            value["header"] = value["header"]["revision"].take();
        }
        // An error now repeats its message in the field that clients of etcd 3.4 read.
        if let Some(message) = response.get("message").cloned() {
            response["error"] = message;
        }
        assert_eq!(found, response, "{path} {request}");
    }
    let ctl = |line: &str| ctl(dir, &format!("--endpoints={} --command-timeout=30s {line}", server.client));
    for (line, output) in expected.lookups {
        assert_eq!(ctl(&line)?, output, "{line}");
    }
    assert_eq!(ctl("queue work jobs --count=2 -- cat")?, "first-jobsecond-job");
    ensure!(ctl("topic consume orders billing --count=1")?.contains("pending"), "the group resumes at its offset");
    ensure!(ctl("put /limited/two 2").is_err_and(|error| error.to_string().contains("quota")));
    ctl("lease revoke 7")?;
    assert_eq!(ctl("get leased")?, "");
    ctl("auth enable")?;
    assert_eq!(ctl("--user=root:secret get changed")?, "changed\nthird\n");
    Ok(())
}

#[test]
fn a_data_directory_with_an_unflushed_log_opens() -> Result<()> {
    check(None)
}

#[test]
fn a_snapshot_in_etcd_format_restores() -> Result<()> {
    check(Some("snapshot restore snapshot.etcd"))
}

#[test]
fn a_snapshot_in_native_format_restores() -> Result<()> {
    check(Some("snapshot restore snapshot.archive"))
}

#[test]
fn an_encrypted_backup_restores_with_its_increments() -> Result<()> {
    check(Some("backup restore --from=backups --encryption-key-file=key"))
}

/// d9c8979 put 50,000 times `a` under the keys `kept` and `large`, flushed, and then put `b` under `large`.
#[tokio::test]
async fn large_values_open_whole_and_convert_when_overwritten() -> Result<()> {
    let dir = unpack(Release::FirstBuild, "large.tar.gz")?;
    let dir = dir.path();
    let mut server = serve(dir)?;
    eventually("agreement on the feature level", async || {
        ensure!(metric(server.client, "conclave_feature_level")? >= f64::from(mvcc::LARGE_VALUE_LEVEL));
        Ok(())
    })
    .await?;
    let ctl = |line: &str| ctl(dir, &format!("--endpoints={} --command-timeout=30s {line}", server.client));
    let [a, b, c] = ["a", "b", "c"].map(|letter| letter.repeat(50_000));
    let identity = || std::fs::read_to_string(dir.join("default/identity"));
    ensure!(identity()?.starts_with("conclave-data 1 "));
    ensure!(ctl(&format!("put large {c} --prev-kv"))?.contains(&b));
    ensure!(identity()?.starts_with("conclave-data 2 "), "the release would take the new family for corruption");
    for (query, value) in [("kept", &a), ("large --rev=3", &a), ("large --rev=4", &b), ("large", &c)] {
        ensure!(ctl(&format!("get {query} --print-value-only"))?.trim() == value, "{query}");
    }
    server.stop()?;
    let store = conclave_disk::open(&dir.join("default/kv"), &EngineOptions::default())?;
    assert_eq!(mvcc::check_large_values(&store.view(), Revision::NEVER), Ok(1));
    Ok(())
}

/// Keys-only lists use an index that 0.1.0 does not maintain. It wrote 100 keys for the third time, after a later release
/// had built that index.
#[tokio::test]
async fn a_keys_only_list_shows_the_writes_of_a_rollback() -> Result<()> {
    let dir = unpack(Release::V0_1, "rolled-back.tar.gz")?;

    for version in [3, 4] {
        let mut server = serve(dir.path())?;
        let mut client = Client::connect(&server.url()).await?;
        let list = pb::RangeRequest { key: "k".into(), range_end: "l".into(), keys_only: true, ..Default::default() };
        let listed = client.kv.range(list).await?.into_inner().kvs;
        assert_eq!(Vec::from_iter(listed.iter().map(|kv| kv.version)), [version; 100]);

        for kv in listed {
            client.kv.put(pb::PutRequest { key: kv.key, value: vec![7; 2000].into(), ..Default::default() }).await?;
        }
        drop(client);
        tokio::task::spawn_blocking(move || server.stop()).await??;
    }
    Ok(())
}
