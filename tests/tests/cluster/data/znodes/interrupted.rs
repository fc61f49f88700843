//! An import that replaces a tree stops halfway.

use anyhow::{Result, ensure};
use conclave_state::znode::{Record, STAGED_IMPORT_LEVEL};
use conclave_tests::{
    client::Client,
    cluster::eventually,
    zookeeper::{LONG_SESSIONS, start_cluster, start_member},
};
use conclave_wire::conclave::admin::v1::{
    ImportZnodesRequest, ZnodeImportBatch, ZnodeImportBegin, import_znodes_request::Step,
};

use super::{CREDENTIALS, dump, hold_ephemeral, populate};
use crate::data::done;

/// Sends all steps of an import but the last.
async fn begin_import(url: &str, id: u64) -> Result<()> {
    let nodes = ["/", "/partial"].map(|path| Record { path: path.to_owned(), ..Record::default() }).into();
    let mut client = Client::connect(url).await?;
    for step in [Step::Begin(ZnodeImportBegin { replace: true }), Step::Batch(ZnodeImportBatch { offset: 0, nodes })] {
        ensure!(client.admin.import_znodes(ImportZnodesRequest { id, step: Some(step) }).await?.into_inner().staging);
    }
    Ok(())
}

#[tokio::test]
async fn the_old_tree_outlasts_an_interrupted_import() -> Result<()> {
    let (mut cluster, addresses) = start_cluster(1, &[LONG_SESSIONS]).await?;
    cluster.wait_for_feature_level(STAGED_IMPORT_LEVEL).await?;
    let url = cluster.members[0].url();
    let dir = tempfile::tempdir()?;
    let run = |line: &str| done(dir.path(), &format!("conclavectl --endpoints={url} --command-timeout=30s {line}"));
    populate(addresses[0], "/old").await?;
    let holder = hold_ephemeral(addresses[0]).await?;
    let old_tree = dump(addresses[0]).await?;

    begin_import(&url, 1).await?;
    cluster.kill(0)?;
    cluster.start_members(&[0])?;
    ensure!(eventually("tree", async || dump(addresses[0]).await).await? == old_tree);
    run("snapshot save etcd.db")?;
    ensure!(run("snapshot verify etcd.db")?.contains("12 znodes"));
    run("zookeeper import --abort")?;
    ensure!(dump(addresses[0]).await? == old_tree && holder.resume(addresses[0]).await?.id == holder.id);

    begin_import(&url, 2).await?;
    let (_source, from) = start_member(&[]).await?;
    populate(from, "/new").await?;
    run(&format!("zookeeper import zk://{from} --digest={CREDENTIALS} --replace"))?;
    ensure!(dump(addresses[0]).await? == dump(from).await? && holder.resume(addresses[0]).await?.id == 0);
    Ok(())
}
