//! The Rust readers and writers of service records, on the cases that the Go and Python packages are tested with.

use std::{collections::BTreeMap, process::Command};

use anyhow::{Result, ensure};
use conclave_client::{Error, Record, Registration};
use conclave_tests::{
    drop_in::Started,
    etcdctl::Bare,
    process::{Kind, Options, Server, conclavectl},
};
use conclave_wire::conclave::v1::Health;
use serde::Deserialize;
use serde_json::{Value, json};

const CASES: &str = include_str!("../../../clients/records.json");

#[derive(Deserialize)]
struct Cases {
    valid_addresses: Vec<String>,
    invalid_addresses: Vec<String>,
    metadata: Vec<MetadataCase>,
}

#[derive(Deserialize)]
struct MetadataCase {
    stored: Value,
    weight: u32,
    zone: String,
    healthy: bool,
    labels: BTreeMap<String, String>,
}

#[tokio::test]
async fn an_odd_field_changes_no_other_field() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let client = conclave_client::Options::new([server.url()]).connect().await?;
    for MetadataCase { stored, weight, zone, healthy, labels } in serde_json::from_str::<Cases>(CASES)?.metadata {
        let value = format!("\u{feff}{}\r\n", json!({ "Op": 0, "Addr": "a:1", "Metadata": stored }));
        let expected = Record { address: "a:1".into(), weight, zone, healthy, labels };
        ensure!(Record::decode(value.as_bytes())? == expected, "{stored}");

        client.put("web/a:1", value).await?;
        let served = client.registry().instances("web").await?.remove(0);
        ensure!((served.health() == Health::Passing) == healthy && served.weight == Some(weight), "{stored}");
        ensure!(served.zone == expected.zone && served.meta == expected.labels, "{stored}");
    }
    Ok(())
}

#[tokio::test]
async fn a_registration_is_listed_or_says_why_not() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let client = conclave_client::Options::new([server.url()]).connect().await?;
    let cases: Cases = serde_json::from_str(CASES)?;
    for address in cases.valid_addresses {
        ensure!(Record::new(&address).validate("web")?.is_none());
        client.put("web/id", Record::new(&address).encode()).await?;
        ensure!(client.registry().instances("web").await?.is_empty() == address.starts_with("unix:"), "{address}");
    }
    for address in cases.invalid_addresses {
        let begun = Registration::begin(&client, "web", Record::new(&address)).await;
        ensure!(matches!(begun, Err(Error::BadArgument(_))), "{address:?}");
    }
    let mut registration = Registration::begin(&client, "web", Record::new("a:1")).await?;
    ensure!(registration.try_update(|record| record.zone = "z".repeat(64 << 10)).await.is_err());

    let ctl = Bare::new(server.client).by(conclavectl()?);
    ensure!(ctl.run(&["service", "register", "web", "localhost"], "")?.errors.concat().contains("HOST:PORT"));
    let mut nested = Command::new(conclavectl()?);
    nested.args(["--endpoints", &server.url(), "service", "register", "services/greeter", "a:1"]);
    let mut nested = Started::new(nested)?;
    nested.until("conclavectl service expose")?;
    ensure!(ctl.run(&["service", "expose", "greeter", "--prefix=services/greeter/"], "")?.success);
    conclave_tests::cluster::eventually("the exposed instance", async || {
        ensure!(client.registry().instances("greeter").await?.len() == 1);
        Ok(())
    })
    .await
}
