//! Corrupts each kind of file a few times. `make rot` tries thousands of cases (`conclave_tests::corruption`).

use std::fs;

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    corruption::{Outcome, Report, SHORT_LOG, fill_log},
    process::{Kind, Options, Server},
};
use conclave_wire::etcdserverpb as pb;

async fn no_response_is_wrong(seed: u64) -> Result<()> {
    let mut report = Report::default();
    report.round(seed, 40).await?;
    ensure!(report.violations.is_empty(), "{report}");
    for kind in [".seg", ".sst", "backup"] {
        let [rejected, stopped] =
            [Outcome::Rejected, Outcome::Stopped].map(|outcome| report.outcomes[kind][outcome as usize]);
        ensure!(rejected + stopped > 0, "no corruption of {kind} was detected\n{report}");
    }
    for kind in ["identity", "known-peers"] {
        ensure!(
            report.outcomes[kind][Outcome::Harmless as usize] > 0,
            "{kind} was never repaired from its copy\n{report}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn a_member_repairs_corruption_from_its_peers() -> Result<()> {
    let mut report = Report::default();
    report.cluster_round(3, 20).await?;
    ensure!(report.violations.is_empty() && report.unhealed() == 0, "{report}");
    ensure!(report.outcomes[".sst"][Outcome::Healed as usize] > 0, "{report}");
    Ok(())
}

#[tokio::test]
async fn corruption_before_a_flush_never_gives_wrong_responses() -> Result<()> {
    no_response_is_wrong(1).await
}

#[tokio::test]
async fn corruption_after_a_flush_never_gives_wrong_responses() -> Result<()> {
    no_response_is_wrong(2).await
}

/// Regression test: RocksDB rolled back to the previous flush and deleted the newer tables. The member then refused to
/// start because its log was too short, but reported that nothing had changed.
#[tokio::test]
async fn a_truncated_manifest_deletes_no_table() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (data, flags) = (dir.path().join("data"), SHORT_LOG.map(str::to_owned).to_vec());
    let options = Options { data_dir: Some(data.clone()), flags, ..Options::default() };
    let mut server = Server::start(Kind::Conclave, &options)?;
    let manifest = data.join("kv").join(fs::read_to_string(data.join("kv/CURRENT"))?.trim());
    let early = fs::read(&manifest)?;
    // A compaction may delete tables that the older manifest names, in which case only their absence would be detected.
    let files = fs::read_dir(data.join("kv"))?.flatten().map(|file| file.path());
    let tables = files.filter(|file| file.extension().is_some_and(|end| end == "sst"));
    let tables = tables.map(|table| Ok((fs::read(&table)?, table))).collect::<Result<Vec<_>>>()?;
    let mut client = Client::connect(&server.url()).await?;
    client.kv.put(pb::PutRequest { key: "a".into(), ..Default::default() }).await?;
    fill_log(&client, &data).await?;
    server.kill()?;

    let whole = fs::read(&manifest)?;
    fs::write(&manifest, early)?;
    tables.iter().filter(|(_, table)| !table.exists()).try_for_each(|(bytes, table)| fs::write(table, bytes))?;
    let rejected =
        Server::start(Kind::Conclave, &options).err().context("the server started unexpectedly")?.to_string();
    ensure!(rejected.contains("data-damaged") && rejected.contains("the raft log begins at"), "{rejected}");
    fs::write(&manifest, whole)?;
    let server = Server::start(Kind::Conclave, &options)?;
    let get = pb::RangeRequest { key: "a".into(), ..Default::default() };
    ensure!(Client::connect(&server.url()).await?.kv.range(get).await?.into_inner().count == 1);
    Ok(())
}
