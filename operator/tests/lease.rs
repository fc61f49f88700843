//! Leader election among operators.

use std::{net::TcpListener, time::Duration};

use conclave_operator::control::Lease;
use kube::{Client, Config};

/// `timeout` polls the renewal first, so a slow machine cannot fail this test.
#[tokio::test]
async fn a_leader_stops_before_its_lease_expires_if_the_api_server_hangs() {
    let unresponsive = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", unresponsive.local_addr().unwrap());
    let client = Client::try_from(Config::new(url.parse().unwrap())).unwrap();
    let mut lease = Lease::new(&client, "shop", "operator", "leader");
    assert!(tokio::time::timeout(Duration::from_secs(11), lease.keep()).await.is_ok());
}
