//! A few damages of each kind of file in each `make test`; `make rot` tries thousands (`conclave_tests::rot`).

use std::fs;

use anyhow::{Context, Result, ensure};
use conclave_proto::etcdserverpb as pb;
use conclave_tests::{
    client::Client,
    process::{Kind, Options, Server},
    rot::{Fate, Report, SHORT_LOG, fill_log},
};

async fn no_answer_is_wrong(seed: u64) -> Result<()> {
    let mut report = Report::default();
    report.round(seed, 40).await?;
    ensure!(report.violations.is_empty(), "{report}");
    for kind in [".seg", ".sst", "backup"] {
        let [refused, stopped] = [Fate::Refused, Fate::Stopped].map(|fate| report.fates[kind][fate as usize]);
        ensure!(refused + stopped > 0, "no damage of {kind} was noticed\n{report}");
    }
    for kind in ["identity", "known-peers"] {
        ensure!(report.fates[kind][Fate::Harmless as usize] > 0, "the copy of {kind} did not help\n{report}");
    }
    Ok(())
}

#[tokio::test]
async fn a_member_among_others_heals() -> Result<()> {
    let mut report = Report::default();
    report.round_among_others(3, 20).await?;
    ensure!(report.violations.is_empty() && report.unhealed() == 0, "{report}");
    ensure!(report.fates[".sst"][Fate::Healed as usize] > 0, "{report}");
    Ok(())
}

#[tokio::test]
async fn a_member_whose_log_is_the_only_copy() -> Result<()> {
    no_answer_is_wrong(1).await
}

#[tokio::test]
async fn a_member_that_flushed_its_state() -> Result<()> {
    no_answer_is_wrong(2).await
}

/// RocksDB took the store back to the flush before and removed the tables of the last one; then the member said that its log
/// does not reach back so far, and that nothing was changed.
#[tokio::test]
async fn a_list_of_files_that_lost_its_end_costs_no_table() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (data, flags) = (folder.path().join("data"), SHORT_LOG.map(str::to_owned).to_vec());
    let options = Options { data_dir: Some(data.clone()), flags, ..Options::default() };
    let mut server = Server::start(Kind::Conclave, &options)?;
    let manifest = data.join("kv").join(fs::read_to_string(data.join("kv/CURRENT"))?.trim());
    let early = fs::read(&manifest)?;
    // A compaction may remove the tables that the early list names, and then their lack is all that is found.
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
    let refused = Server::start(Kind::Conclave, &options).err().context("it started")?.to_string();
    ensure!(refused.contains("data-damaged") && refused.contains("the raft log begins at"), "{refused}");
    fs::write(&manifest, whole)?;
    let server = Server::start(Kind::Conclave, &options)?;
    let get = pb::RangeRequest { key: "a".into(), ..Default::default() };
    ensure!(Client::connect(&server.url()).await?.kv.range(get).await?.into_inner().count == 1);
    Ok(())
}
