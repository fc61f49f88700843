//! What grpc-go's server does around the calls, which its clients rely on: pings, last words, limits, metadata.

use anyhow::{Result, ensure};
use conclave_proto::etcdserverpb as pb;
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    http2::{Connection, GoAway},
    process::{Kind, Options, Server},
};

const BOTH: [Kind; 2] = [Kind::Etcd, Kind::Conclave];

fn start(kind: Kind, flags: &[&str]) -> Result<Server> {
    Server::start(kind, &Options { flags: flags.iter().map(|flag| (*flag).to_owned()).collect(), ..Options::default() })
}

/// A client that pings without need is sent away at its fourth ping, with the words by which grpc-go's clients learn to
/// ping less.
#[test]
fn too_many_pings_end_a_connection() -> Result<()> {
    for kind in BOTH {
        let server = start(kind, &[])?;
        let mut connection = Connection::open(server.client)?;
        for _ in 0..3 {
            connection.ping()?;
        }
        connection.send(conclave_tests::http2::PING, 0, 0, &[7; 8])?;
        let last = connection.goaway()?;
        let calm = GoAway { last_stream: 0, code: 11, text: "too_many_pings".to_owned() };
        ensure!(last == calm, "{kind:?}: {last:?}");
        while connection.frame()?.is_some() {}
    }
    Ok(())
}

#[test]
fn calls_at_a_time_are_limited_by_the_flag() -> Result<()> {
    for kind in BOTH {
        let server = start(kind, &["--max-concurrent-streams=7"])?;
        let allowed = Connection::open(server.client)?.max_concurrent_streams()?;
        ensure!(allowed == Some(7), "{kind:?}: {allowed:?}");
    }
    Ok(())
}

/// Above the limit of requests the service refuses; above that and 512 KiB, gRPC does.
#[tokio::test]
async fn messages_are_limited_in_two_steps() -> Result<()> {
    let mut all = Vec::new();
    for kind in BOTH {
        let server = start(kind, &["--max-request-bytes=100000"])?;
        let mut client = Client::connect(&server.url()).await?;
        let mut answers = Vec::new();
        for size in [99_000, 100_000, 620_000, 630_000] {
            let put = pb::PutRequest { key: "a".into(), value: vec![0; size].into(), ..Default::default() };
            answers.push(match client.kv.put(put).await {
                Ok(_) => "taken".to_owned(),
                Err(status) => format!("{:?}: {}", status.code(), status.message()),
            });
        }
        all.push(answers);
    }
    ensure!(all[0] == all[1], "{all:#?}");
    ensure!(all[0].iter().any(|answer| answer.contains("received message larger than max")), "{all:#?}");
    Ok(())
}

/// A member that stops, or is drained, says so on connections that are open, before it closes them.
#[tokio::test]
async fn who_goes_says_so() -> Result<()> {
    for kind in BOTH {
        let mut server = start(kind, &[])?;
        let mut connection = Connection::open(server.client)?;
        connection.ping()?;
        let ended = std::thread::spawn(move || server.stop());
        let last = connection.goaway()?;
        ensure!(last.code == 0, "{kind:?}: {last:?}");
        ensure!(ended.join().expect("stopping does not panic")?.success() || kind == Kind::Etcd, "{kind:?}");
    }
    let cluster = Cluster::start(Kind::Conclave, 3, 1)?;
    let member = &cluster.members[cluster.leader().await?];
    let mut connection = Connection::open(member.client)?;
    connection.ping()?;
    let mut client = Client::connect(&member.url()).await?;
    client.admin.drain(conclave_proto::conclave::admin::v1::DrainRequest { undo: false }).await?;
    let last = connection.goaway()?;
    ensure!(last.code == 0, "{last:?}");
    // Whoever comes now is served again as soon as the member is.
    let mut client = Client::connect(&member.url()).await?;
    client.admin.drain(conclave_proto::conclave::admin::v1::DrainRequest { undo: true }).await?;
    eventually("a member that serves again", async || {
        Ok(Client::connect(&member.url())
            .await?
            .kv
            .put(pb::PutRequest { key: "a".into(), ..Default::default() })
            .await?)
    })
    .await?;
    Ok(())
}
