//! Tests migration, mirroring, point-in-time restore, self-repair and slow disks.

mod backup_model;
mod deleted;
mod integrity;
mod interrupt;
mod migration;
mod mirror;
mod point_in_time;
mod replaced_source;
mod slow_elections;
mod throttle;
mod znodes;

use std::{path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    process::{CommandOutput, Kind, Options, Server, conclavectl, peers, run_to_end},
};
use conclave_wire::{etcdserverpb as pb, mvccpb::KeyValue};

/// Runs a conclavectl, etcdctl or etcdutl command line in a directory.
fn typed(dir: &Path, line: &str) -> Result<CommandOutput> {
    let (program, arguments) = line.split_once(' ').context("command has no arguments")?;
    let mut command = Command::new(if program == "conclavectl" { conclavectl()? } else { peers()?.join(program) });
    command.args(arguments.split_whitespace()).current_dir(dir);
    run_to_end(command)
}

fn done(dir: &Path, line: &str) -> Result<String> {
    let ended = typed(dir, line)?;
    ensure!(ended.status.success(), "{line}: {ended:?}");
    Ok(ended.stdout)
}

/// Checks that the command fails with `reason` and creates no files.
fn assert_rejected(dir: &Path, line: &str, reason: &str) -> Result<()> {
    let before = dir.read_dir()?.count();
    let ended = typed(dir, line)?;
    ensure!(!ended.status.success() && ended.stderr.contains(reason), "{line}: not {reason:?}: {ended:?}");
    ensure!(dir.read_dir()?.count() == before, "{line} left files behind");
    Ok(())
}

async fn serve(kind: Kind, data: &Path) -> Result<(Server, Client)> {
    serve_with(kind, data, &[]).await
}

async fn serve_with(kind: Kind, data: &Path, extra_flags: &[&str]) -> Result<(Server, Client)> {
    let flags = conclave_tests::differential::FLAGS.iter().chain(extra_flags).copied().map(String::from).collect();
    let server = Server::start(kind, &Options { data_dir: Some(data.to_owned()), flags, ..Options::default() })?;
    let client = Client::connect(&server.url()).await?;
    Ok((server, client))
}

/// Returns the revision.
async fn put(client: &Client, key: impl Into<String>, value: impl ToString, lease: i64) -> Result<i64> {
    let put = pb::PutRequest { key: key.into().into(), value: value.to_string().into(), lease, ..Default::default() };
    Ok(client.kv.clone().put(put).await?.into_inner().header.context("missing header")?.revision)
}

/// Returns the current revision and all keys at `revision`.
async fn all_keys(client: &Client, revision: i64) -> Result<(i64, Vec<KeyValue>)> {
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() };
    let all = client.kv.clone().range(all).await?.into_inner();
    Ok((all.header.context("missing header")?.revision, all.kvs))
}

async fn compact(client: &Client, revision: i64) -> Result<()> {
    client.kv.clone().compact(pb::CompactionRequest { revision, physical: true }).await?;
    Ok(())
}

/// Writes keys out of order, a hundred per revision.
async fn fill(client: &Client, prefix: &str, keys: usize, lease: i64) -> Result<()> {
    for first in (0..keys).step_by(100) {
        let success = (first..first + 100).map(|n| {
            let (key, value) = (format!("{prefix}{:06}", n * 7_919 % keys).into(), format!("{n:0100}").into());
            let put = pb::PutRequest { key, value, lease, ..Default::default() };
            pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
        });
        client.kv.clone().txn(pb::TxnRequest { success: success.collect(), ..Default::default() }).await?;
    }
    Ok(())
}
