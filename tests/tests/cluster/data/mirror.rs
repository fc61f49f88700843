//! `conclavectl mirror`, between the real etcd and Conclave in both directions.

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::{Client, TIMEOUT},
    cluster::{Cluster, eventually},
    etcdctl::Bare,
    process::Kind,
    writers::Writers,
};
use conclave_wire::etcdserverpb as pb;

use super::{all_keys, assert_rejected, compact, done, fill, put};

async fn assert_same(clients: &[Client; 2], with_leases: bool) -> Result<()> {
    let below = async |client, prefix: &[u8]| -> Result<Vec<_>> {
        let all = all_keys(client, 0).await?.1.into_iter().filter(|kv| kv.key.starts_with(prefix));
        Ok(all.map(|kv| (kv.key.slice(prefix.len()..), kv.value, with_leases.then_some(kv.lease))).collect())
    };
    eventually("copy", async || {
        let (here, destination) = (below(&clients[0], b"a/").await?, below(&clients[1], b"copy/").await?);
        ensure!(here == destination, "{} keys here, {} there", here.len(), destination.len());
        Ok(())
    })
    .await
}

async fn across_breaks(from: Kind, to: Kind) -> Result<()> {
    let (dir, mut sides) =
        (tempfile::tempdir()?, [Cluster::unproxied(from, 3, Vec::new())?, Cluster::unproxied(to, 3, Vec::new())?]);
    let clients = [Client::connect(&sides[0].urls()[2]).await?, Client::connect(&sides[1].urls()[2]).await?];
    let [here, exists] = sides.each_ref().map(|side| side.urls().join(","));
    let line = format!("--endpoints={here} mirror {exists} --prefix=a/ --dest-prefix=copy/");
    let ctl = Bare::conclavectl(sides[0].members[2].client)?;
    let start = |more: &str| ctl.follow(&line.split(' ').chain(more.split_whitespace()).collect::<Vec<_>>());
    let delete = |prefix| ctl.run(&["del", prefix, "--prefix"], "");

    clients[0].lease.clone().lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 600 }).await?;
    fill(&clients[0], "a/", 2_500, 7).await?;
    fill(&clients[1], "copy/001", 1_500, 0).await?;
    put(&clients[1], "other", "stays", 0).await?;
    assert_rejected(dir.path(), &format!("conclavectl {line}"), "--overwrite")?;
    assert_rejected(
        dir.path(),
        &format!("conclavectl --endpoints={here} mirror {here} --dest-prefix=b/"),
        "its own copies",
    )?;
    let mut mirror = start("--overwrite")?;
    assert_same(&clients, false).await?;

    let writers = Writers::start(sides[0].urls(), 8, "a/w");
    for side in &mut sides {
        writers.more(300).await?;
        // The previous mirror is killed after the next one starts.
        mirror = start("")?;
        // A mirror does not retry until it has claimed the checkpoint.
        mirror.lines.recv_timeout(TIMEOUT).context("the mirror did not start following")?;
        writers.more(300).await?;
        side.kill(0)?;
        side.leader().await?;
    }
    writers.more(300).await?;
    writers.stop()?;
    ensure!(delete("a/0003")?.success);
    let last = put(&clients[0], "a/last", 1, 0).await?;
    assert_same(&clients, false).await?;
    ensure!(mirror.stop()? == Some(0));

    // It resumes from its checkpoint and finds that the source has compacted the next revisions.
    ensure!(delete("a/002")?.success);
    let now = put(&clients[0], "a/000001", "again", 0).await?;
    compact(&clients[0], now).await?;
    let mirror = start("")?;
    let message = mirror.until(&format!("following from revision {now}"))?;
    ensure!(message[0] == format!("following from revision {last}"), "{message:?}");
    assert_same(&clients, false).await?;

    done(dir.path(), &format!("conclavectl {line} --finish --quiet-period=0"))?;
    assert_same(&clients, true).await?;
    // The superseded mirror stops writing and exits.
    put(&clients[0], "a/late", 1, 0).await?;
    ensure!(mirror.until("its end").is_err() && mirror.stop()? == Some(1));
    let mut rest = all_keys(&clients[1], 0).await?.1;
    rest.retain(|kv| !kv.key.starts_with(b"copy/") || kv.key == "copy/late");
    ensure!(rest.len() == 1 && rest[0].value == "stays", "{rest:?}");
    Ok(())
}

#[tokio::test]
async fn a_mirror_from_etcd_survives_interruptions() -> Result<()> {
    across_breaks(Kind::Etcd, Kind::Conclave).await
}

#[tokio::test]
async fn a_mirror_to_etcd_survives_interruptions() -> Result<()> {
    across_breaks(Kind::Conclave, Kind::Etcd).await
}
