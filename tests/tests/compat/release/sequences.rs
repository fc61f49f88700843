//! A ZooKeeper sequence ends as the feature level of its data says.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use conclave_state::znode::{Code, Record};
use conclave_tests::{
    cluster::{Cluster, eventually},
    process::Kind,
    release::Release,
    zookeeper::{LONG_SESSIONS, Session, add_listener, request},
};
use conclave_wire::conclave::admin::v1::{
    ImportZnodesRequest, ZnodeImportBatch, ZnodeImportBegin, ZnodeImportFinish, import_znodes_request::Step,
};
use conclave_zookeeper::codec::{Opcode, Reader};

const SEQUENTIAL: i32 = 2;

async fn import_full_parents(cluster: &Cluster) -> Result<()> {
    let full = |path: &str| Record { path: path.to_owned(), children_created: i32::MAX, ..Record::default() };
    let steps = [
        Step::Begin(ZnodeImportBegin { replace: true }),
        Step::Batch(ZnodeImportBatch { offset: 0, nodes: ["/", "/early", "/late"].map(full).into() }),
        Step::Finish(ZnodeImportFinish { total: 3, zxid: 0 }),
    ];
    let mut client = cluster.client(0).await?;
    for step in steps {
        client.admin.import_znodes(ImportZnodesRequest { id: 1, step: Some(step) }).await?;
    }
    Ok(())
}

/// Returns the error code of a sequential create.
async fn create(address: SocketAddr, prefix: &str) -> Result<i32> {
    let mut session = eventually("a session", async || Session::open(address).await).await?;
    Ok(session.call(&request::create(prefix, b"", SEQUENTIAL)).await?.code)
}

async fn expect_children(addresses: &[SocketAddr], parent: &str, expected: &[&str]) -> Result<()> {
    for address in addresses {
        let mut session = eventually("a session", async || Session::open(*address).await).await?;
        let reply = session.succeed(&request::read(Opcode::GetChildren, parent, false)).await?;
        let children = Reader::new(&reply).list(Reader::string)?;
        ensure!(children == expected, "{address} has {children:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_sequence_stops_once_the_upgrade_is_finalized_unless_it_has_wrapped() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    let listeners = cluster.members.iter_mut().map(|member| add_listener(&mut member.flags, &[LONG_SESSIONS]));
    let addresses: Vec<_> = listeners.collect::<Result<_>>()?;
    cluster.restore_data_of(Release::V0_4)?;
    cluster.start_members(&[0, 1, 2])?;
    cluster.wait_for_feature_level(Release::V0_4.level()).await?;
    import_full_parents(&cluster).await?;

    for _ in 0..2 {
        ensure!(create(addresses[0], "/early/n").await? == 0);
    }
    expect_children(&addresses, "/early", &["n-2147483648", "n2147483647"]).await?;

    eventually("finalization", async || cluster.run_conclavectl(0, &["upgrade", "finalize"])).await?;

    for (prefix, expected) in [("/early/n", 0), ("/late/n", 0), ("/late/n", Code::NodeExists as i32)] {
        ensure!(create(addresses[0], prefix).await? == expected, "{prefix}");
    }
    expect_children(&addresses, "/early", &["n-2147483647", "n-2147483648", "n2147483647"]).await?;
    expect_children(&addresses, "/late", &["n2147483647"]).await
}
