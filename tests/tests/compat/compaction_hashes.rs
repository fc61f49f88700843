//! HashKV at compacted revisions, compared with etcd.

use anyhow::Result;
use conclave_tests::{
    client::Client,
    process::{Kind, Options, Server},
};
use conclave_wire::etcdserverpb as pb;

/// Compacts twelve times, and returns the response or error for each revision.
async fn hashes(kind: Kind) -> Result<Vec<Result<pb::HashKvResponse, String>>> {
    let server = Server::start(kind, &Options::default())?;
    let (mut client, mut revision, mut found) = (Client::connect(&server.url()).await?, 1, Vec::new());
    for round in 0..12 {
        for key in [format!("k{}", round % 3), "k".to_owned()] {
            client.kv.put(pb::PutRequest { key: key.into(), value: "v".into(), ..Default::default() }).await?;
        }
        // Some rounds leave no key, which etcd hashes differently.
        let range_end = if round % 4 == 2 { "l" } else { "" }.into();
        client.kv.delete_range(pb::DeleteRangeRequest { key: "k".into(), range_end, ..Default::default() }).await?;
        revision += 3;
        client.kv.compact(pb::CompactionRequest { revision: revision - round % 2, physical: true }).await?;
    }
    client.maintenance.defragment(pb::DefragmentRequest {}).await?;
    for revision in 0..=revision {
        found.push(match client.maintenance.hash_kv(pb::HashKvRequest { revision }).await {
            Ok(response) => Ok(pb::HashKvResponse { header: None, ..response.into_inner() }),
            Err(status) => Err(status.message().to_owned()),
        });
    }
    Ok(found)
}

#[tokio::test]
async fn the_last_ten_compactions_keep_their_hashes() -> Result<()> {
    let ours = hashes(Kind::Conclave).await?;
    assert_eq!(ours, hashes(Kind::Etcd).await?);
    assert_eq!(ours.iter().flatten().count(), 12, "ten compactions, and the current revision by number and as 0");
    Ok(())
}
