//! The Rust client's choice of a member, and generated Java stubs.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use conclave_client::{Options, Session, SessionOptions};
use conclave_tests::{
    cluster::{Cluster, eventually},
    etcdctl::Bare,
    process::{Kind, conclavectl, root},
};

fn pause(cluster: &Cluster, member: usize, paused: bool) -> Result<()> {
    cluster.members[member].server.as_ref().context("the member runs")?.pause(paused)
}

#[tokio::test]
async fn two_hung_members_of_five_are_skipped() -> Result<()> {
    let cluster = Cluster::unproxied(Kind::Conclave, 5, Vec::new())?;
    let (leader, mut urls) = (cluster.leader().await?, cluster.urls());
    urls.rotate_left((leader + 1) % 5);
    let connect = || Options::new(urls.clone()).connect();
    let (reader, writer, holder) = (connect().await?, connect().await?, connect().await?);
    (1..=2).try_for_each(|step| pause(&cluster, (leader + step) % 5, true))?;
    tokio::try_join!(reader.get("k"), writer.put("k", "v"), Session::begin(&holder, SessionOptions::default()))?;
    let (ctl, endpoints) =
        (Bare::new(cluster.members[0].client).by(conclavectl()?), format!("--endpoints={}", urls.join(",")));
    for line in [["put", "k", "w"], ["lock", "l", "true"]] {
        let printed = ctl.run(&[&[endpoints.as_str()][..], &line].concat(), "")?;
        ensure!(printed.success, "{line:?}: {printed:?}");
    }
    Ok(())
}

#[test]
#[ignore = "long: downloads protoc and jetcd, and compiles Java"]
fn generated_java_stubs_take_a_lock_beside_jetcd() -> Result<()> {
    let dir = tempfile::tempdir()?;
    ensure!(Command::new(root().join("scripts/clients.sh")).arg("java").arg(dir.path()).status()?.success());
    let cluster = Cluster::unproxied(Kind::Conclave, 1, Vec::new())?;
    let mut java = Command::new("timeout");
    java.args(["300", "java", "-XX:TieredStopAtLevel=1", "-cp", ".:lib/*", "GeneratedStubs"]).current_dir(&dir);
    let output = java.arg(cluster.members[0].client.to_string()).output()?;
    ensure!(output.status.success() && output.stdout == b"token 2, released true\n", "{output:?}");
    Ok(())
}

#[tokio::test]
async fn the_library_finds_the_leader_to_move_leadership() -> Result<()> {
    let cluster = Cluster::unproxied(Kind::Conclave, 3, Vec::new())?;
    eventually("a transfer", async || {
        let mut urls = cluster.urls();
        urls.rotate_left((cluster.leader().await? + 1) % 3);
        let admin = Options::new(urls).connect().await?.admin();
        let follower = admin.status().await?.header.context("a header")?.member_id;
        admin.move_leader(follower).await?;
        ensure!(admin.status().await?.leader == follower);
        Ok(())
    })
    .await
}
