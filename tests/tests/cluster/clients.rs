//! The Rust client's choice of a member, and generated Java stubs.

use std::{net::SocketAddr, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_client::{Keys, Options, Session, SessionOptions, TransportOptions};
use conclave_tests::{
    cluster::{Cluster, eventually},
    etcdctl::Bare,
    process::{Kind, root},
};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
    time::timeout,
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
    let (ctl, endpoints) = (Bare::conclavectl(cluster.members[0].client)?, format!("--endpoints={}", urls.join(",")));
    for line in [["put", "k", "w"], ["lock", "l", "true"]] {
        ctl.succeed([&[endpoints.as_str()][..], &line].concat(), "")?;
    }
    Ok(())
}

/// Returns an address that leads to `failing`. Once `has_failed` is set, every tenth connection goes to `healthy`.
async fn unlucky_balancer(
    failing: SocketAddr,
    healthy: SocketAddr,
    has_failed: watch::Receiver<bool>,
) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    tokio::spawn(async move {
        let mut since_failure = 0;
        while let Ok((mut client, _)) = listener.accept().await {
            since_failure += usize::from(*has_failed.borrow());
            let member = if since_failure % 10 == 9 { healthy } else { failing };
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut TcpStream::connect(member).await?).await });
        }
    });
    Ok(address)
}

#[tokio::test]
async fn holders_and_watchers_behind_one_address_leave_a_silent_leader() -> Result<()> {
    let cluster = Cluster::unproxied(Kind::Conclave, 3, Vec::new())?;
    let leader = cluster.leader().await?;
    let silent = cluster.members[leader].client;
    let healthy = cluster.members[(leader + 1) % 3].client;
    let (fail, has_failed) = watch::channel(false);
    // A client that waited for a dial or a ping to time out would never move.
    let hour = Duration::from_secs(3_600);
    let transport = TransportOptions { tls: None, dial_timeout: hour, keepalive: (hour, hour) };
    let connect = async || {
        let address = unlucky_balancer(silent, healthy, has_failed.clone()).await?;
        anyhow::Ok(Options::new([address]).transport(transport.clone()).deadline(hour).connect().await?)
    };

    let options = SessionOptions { ttl: hour, grace: Duration::from_secs(20), delay: Duration::ZERO };
    let session = Session::begin(&connect().await?, options).await?;
    let elected = session.election("e").campaign("before").await?;
    let mut observer = connect().await?.observe("e");
    let mut watcher = connect().await?.watch(Keys::prefix("e/"), 1);
    tokio::try_join!(observer.next(), watcher.next())?;

    fail.send_replace(true);
    pause(&cluster, leader, true)?;
    let recovered = elected.run(async {
        // This needs the session's stream.
        session.mutex("other").lock().await?.release().await?;
        elected.proclaim("after").await?;
        tokio::try_join!(observer.next(), watcher.next())
    });
    let (value, changes) = timeout(Duration::from_secs(120), recovered).await???;
    ensure!(value == "after" && changes.events.len() == 1, "{value:?}, {changes:?}");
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
