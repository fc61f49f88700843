//! A command recognizes its own run marker, which is a lease with a given ID, after the grant's response was lost.

use std::{sync::atomic::Ordering::SeqCst, time::Duration};

use anyhow::{Result, ensure};
use conclave_tests::proxy::Proxy;

use super::Machine;

#[tokio::test]
async fn a_repeated_grant_tells_its_own_lease_from_that_of_a_rival() -> Result<()> {
    let machine = Machine::new().await?;
    let proxy = Proxy::start(1)?;
    proxy.set_target(machine.server.client);
    let client = conclave_client::Options::new([format!("http://{}", proxy.address)]).connect().await?;
    let ttl = Duration::from_secs(600);

    proxy.faults.cut_one_in.store(10, SeqCst);
    for id in 1..=100 {
        ensure!(client.grant_lease_with_id(id, ttl).await?, "the lease {id} was taken for another client's");
        ensure!(!machine.client.grant_lease_with_id(id, ttl).await?);
    }
    ensure!(proxy.faults.cuts.load(SeqCst) > 0);
    Ok(())
}
