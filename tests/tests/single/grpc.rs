//! Tests grpc-go server behaviour that clients rely on: pings, GOAWAY, limits and metadata.

use anyhow::{Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    http2::{Connection, GoAway},
    process::{Kind, Options, Server},
};
use conclave_wire::etcdserverpb as pb;

const BOTH: [Kind; 2] = [Kind::Etcd, Kind::Conclave];

fn start(kind: Kind, flags: &[&str]) -> Result<Server> {
    Server::start(kind, &Options { flags: flags.iter().map(|flag| (*flag).to_owned()).collect(), ..Options::default() })
}

/// The fourth unnecessary ping gets the GOAWAY message that makes grpc-go clients ping less often.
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
fn concurrent_streams_are_limited_by_the_flag() -> Result<()> {
    for kind in BOTH {
        let server = start(kind, &["--max-concurrent-streams=7"])?;
        let allowed = Connection::open(server.client)?.max_concurrent_streams()?;
        ensure!(allowed == Some(7), "{kind:?}: {allowed:?}");
    }
    Ok(())
}

/// The service rejects requests above the limit, and gRPC rejects those more than 512 KiB above it.
#[tokio::test]
async fn messages_are_limited_in_two_steps() -> Result<()> {
    let mut all = Vec::new();
    for kind in BOTH {
        let server = start(kind, &["--max-request-bytes=100000"])?;
        let mut client = Client::connect(&server.url()).await?;
        let mut responses = Vec::new();
        for size in [99_000, 100_000, 620_000, 630_000] {
            let put = pb::PutRequest { key: "a".into(), value: vec![0; size].into(), ..Default::default() };
            responses.push(match client.kv.put(put).await {
                Ok(_) => "taken".to_owned(),
                Err(status) => format!("{:?}: {}", status.code(), status.message()),
            });
        }
        all.push(responses);
    }
    ensure!(all[0] == all[1], "{all:#?}");
    ensure!(all[0].iter().any(|response| response.contains("received message larger than max")), "{all:#?}");
    Ok(())
}

#[tokio::test]
async fn a_stopping_or_drained_member_sends_goaway() -> Result<()> {
    for kind in BOTH {
        let mut server = start(kind, &[])?;
        if kind == Kind::Etcd {
            // etcd serves clients before it handles signals. This line follows both.
            server.wait_for_log("notifying init daemon").await?;
        }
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
    client.admin.drain(conclave_wire::conclave::admin::v1::DrainRequest { undo: false }).await?;
    let last = connection.goaway()?;
    ensure!(last.code == 0, "{last:?}");
    // New clients are served once the drain is undone.
    let mut client = Client::connect(&member.url()).await?;
    client.admin.drain(conclave_wire::conclave::admin::v1::DrainRequest { undo: true }).await?;
    eventually("recovered member", async || {
        Ok(Client::connect(&member.url())
            .await?
            .kv
            .put(pb::PutRequest { key: "a".into(), ..Default::default() })
            .await?)
    })
    .await?;
    Ok(())
}
