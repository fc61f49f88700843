//! Measures what small updates and compactions write while a store uses 90% of its quota.

use std::{fs, time::Duration};

use anyhow::Result;
use conclave_tests::{
    client::Client,
    process::{Kind, Options, Server, free_ports},
};
use conclave_wire::etcdserverpb as pb;

use super::{
    background::{forget, value},
    collection::put_op,
    cpu,
    goals::number_after,
};

const KEYS: u64 = 25_000;
const VALUE_BYTES: usize = 4_000;
/// Longer than a nearly full member waits before it reclaims space.
const IDLE_PERIOD: Duration = Duration::from_secs(5);

/// Overwrites 100 keys and compacts, three times. Returns the megabytes that the server passed to `write`.
pub(super) async fn written_mb(kind: Kind) -> Result<f64> {
    let dir = tempfile::tempdir()?;
    let data_dir = Some(dir.path().join(kind.name()));
    let mut options = Options { data_dir, addresses: Some(free_ports()?), ..Options::default() };
    let mut server = Server::start(kind, &options)?;
    write_and_compact(&server, 0..KEYS).await?;

    let status = Client::connect(&server.url()).await?.maintenance.status(pb::StatusRequest {}).await?;
    options.flags.push(format!("--quota-backend-bytes={}", status.into_inner().db_size * 10 / 9));
    server.stop()?;
    let server = Server::start(kind, &options)?;
    write_and_compact(&server, 0..1).await?;

    let written = || number_after(&fs::read_to_string(format!("/proc/{}/io", server.pid()))?, "wchar:");
    let before = written()?;
    for round in 1..=3 {
        write_and_compact(&server, (0..100).map(|number| number * KEYS / 100 + 60 * round)).await?;
    }
    Ok((written()? - before) / 1e6)
}

async fn write_and_compact(server: &Server, numbers: impl Iterator<Item = u64>) -> Result<()> {
    let mut client = Client::connect(&server.url()).await?;
    let put = |number: &u64| put_op(format!("/objects/{number:06}").into(), value(rand::random(), VALUE_BYTES).into());
    for numbers in numbers.collect::<Vec<_>>().chunks(100) {
        client.kv.txn(pb::TxnRequest { success: numbers.iter().map(put).collect(), ..Default::default() }).await?;
    }
    forget(&server.url()).await?;

    let pid = server.pid();
    tokio::task::spawn_blocking(move || cpu::wait_until_idle(pid, IDLE_PERIOD)).await?
}
