//! The Rust readers and writers of service records, on the cases that the Go and Python packages are tested with.

use std::{
    collections::BTreeMap,
    process::Command,
    sync::atomic::Ordering::SeqCst,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use conclave_client::{Discovery, Error, Keys, Record, Registration, Session, SessionOptions};
use conclave_tests::{
    client::{in_time, wait_for_keys},
    cluster::eventually,
    delay::delay,
    drop_in::Started,
    etcdctl::Bare,
    process::{Kind, Options, Server, conclavectl},
    proxy::Proxy,
};
use conclave_wire::conclave::v1::Health;
use serde::Deserialize;
use serde_json::{Value, json};

const CASES: &str = include_str!("../../../clients/records.json");
const LASTING: SessionOptions =
    SessionOptions { ttl: Duration::from_secs(900), grace: Duration::from_secs(600), delay: Duration::ZERO };

#[derive(Deserialize)]
struct Cases {
    valid_addresses: Vec<String>,
    invalid_addresses: Vec<String>,
    unspecified_addresses: Vec<String>,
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
        let value = format!("{}\r\n", json!({ "Op": 0, "Addr": "a:1", "Metadata": stored }));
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
async fn workers_that_share_an_address_are_one_instance_until_the_last_leaves() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let client = conclave_client::Options::new([server.url()]).connect().await?;
    let discovery = Discovery::begin(&client, "web").await?;
    for address in ["a:1", "http://a:1"] {
        let register = || Registration::begin_with(&client, "web", Record::new(address), LASTING);
        let is_one_healthy_instance = async || {
            discovery.refresh().await?;
            let (found, _) = discovery.instances();
            let served = client.registry().instances("web").await?;
            ensure!(matches!(&found[..], [only] if only.id == address && only.record.healthy), "{found:?}");
            ensure!(matches!(&served[..], [only] if only.id == address && only.health() == Health::Passing));
            anyhow::Ok(())
        };

        let [oldest, staying, newest] = [register().await?, register().await?, register().await?];
        let first = client.put("marker", "").await?;
        for mut worker in [newest, oldest] {
            worker.try_update(|record| record.healthy = false).await?;
            is_one_healthy_instance().await?;
            worker.drain(Duration::ZERO).leave().await;
            is_one_healthy_instance().await?;
        }
        eventually("the move to the main key", async || {
            let keys = client.participants("web", 0).await?;
            ensure!(matches!(&keys[..], [only] if only.key == format!("web/{address}")), "{keys:?}");
            Ok(())
        })
        .await?;
        for revision in first..client.put("marker", "").await? {
            let all = conclave_client::Get::range(Keys::prefix("web/")).into();
            ensure!(client.range(conclave_client::RangeRequest { revision, ..all }).await?.count > 0);
        }

        staying.drain(Duration::ZERO).leave().await;
        ensure!(client.registry().instances("web").await?.is_empty());
    }
    Ok(())
}

#[tokio::test]
async fn a_lock_names_the_key_that_would_block_it() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let client = conclave_client::Options::new([server.url()]).connect().await?;
    let session = Session::begin(&client, LASTING).await?;
    let _early = Registration::begin_with(&client, "early", Record::new("a:1"), LASTING).await?;
    let holder = session.mutex("late").lock().await?;
    ensure!(matches!(session.mutex("late").try_lock().await, Err(Error::Held)));
    let _late = Registration::begin_with(&client, "late", Record::new("a:1"), LASTING).await?;
    let _nested = session.mutex("jobs/nightly").lock().await?;
    ensure!(matches!(session.mutex("jobs").try_lock().await, Err(Error::Held)), "a nested lock is an ordinary holder");
    client.put("users/1", "no lease").await?;

    for (name, key) in [("late", "late/a:1"), ("early", "early/a:1"), ("users", "users/1")] {
        let before = client.participants(name, 0).await?;
        let mutex = session.mutex(name);
        let led = client.lead(name, "", |_| async { Ok(()) }).await;
        for outcome in [led, mutex.try_lock().await.map(drop), mutex.lock().await.map(drop)] {
            ensure!(matches!(&outcome, Err(Error::Refused { text, .. }) if text.contains(key)), "{outcome:?}");
        }
        ensure!(client.participants(name, 0).await? == before);
    }
    ensure!(holder.is_protected() && client.leader("early").await?.is_none());

    client.delete(&Keys::one("users/1")).await?;
    ensure!(client.lead("users", "", |_| async { Ok("led") }).await? == "led");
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
    for address in cases.invalid_addresses.into_iter().chain(cases.unspecified_addresses) {
        let begun = Registration::begin(&client, "web", Record::new(&address)).await;
        ensure!(matches!(begun, Err(Error::BadArgument(_))), "{address:?}");
    }
    let mut registration = Registration::begin(&client, "web", Record::new("a:1")).await?;
    ensure!(registration.try_update(|record| record.zone = "z".repeat(64 << 10)).await.is_err());

    let ctl = Bare::conclavectl(server.client)?;
    ensure!(ctl.run(&["service", "register", "web", "localhost"], "")?.errors.concat().contains("HOST:PORT"));
    let mut nested = Command::new(conclavectl()?);
    nested.args(["--endpoints", &server.url(), "service", "register", "services/greeter", "a:1"]);
    let mut nested = Started::new(nested)?;
    nested.until("conclavectl service expose")?;
    ensure!(ctl.run(&["service", "expose", "greeter", "--prefix=services/greeter/"], "")?.success);
    eventually("the exposed instance", async || {
        ensure!(client.registry().instances("greeter").await?.len() == 1);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_draining_instance_is_withdrawn_before_the_wait() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let client = conclave_client::Options::new([server.url()]).connect().await?;
    let register = async || Registration::begin_with(&client, "web", Record::new("a:1"), LASTING).await;

    let leaving = tokio::spawn(register().await?.drain(LASTING.ttl).leave());
    wait_for_keys(&client, "web/", 0).await?;
    assert!(!leaving.is_finished());

    for drain in [Duration::ZERO, Duration::from_secs(1)] {
        let registration = register().await?.drain(drain);
        let began = Instant::now();
        in_time("the end of the drain", registration.leave()).await?;
        assert!(began.elapsed() >= drain);
        assert_eq!(client.list(&Keys::prefix("web/")).await?.kvs, []);
    }
    Ok(())
}

#[tokio::test]
async fn a_registration_drains_by_default_unless_a_leader_made_it() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let client = conclave_client::Options::new([server.url()]).connect().await?;
    let register = || Registration::begin(&client, "web", Record::new("a:1"));

    let leaders = client.lead("web-leader", "a", |_| register()).await?;
    assert!(format!("{leaders:?}").contains("drain: 0ns"), "{leaders:?}");
    leaders.leave().await;

    let registration = register().await?;
    let began = Instant::now();
    registration.leave().await;
    assert!(began.elapsed() >= Duration::from_secs(2));
    Ok(())
}

#[tokio::test]
async fn a_registration_outlasts_the_restart_of_a_gateway() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let gateway = Proxy::start(1)?;
    gateway.set_target(server.client);
    let client = conclave_client::Options::new([format!("http://{}", gateway.address)]).connect().await?;
    let _registration = Registration::begin(&client, "web", Record::new("a:1")).await?;
    let registered = client.get("web/a:1").await?;

    gateway.faults.cut_one_in.store(1, SeqCst);
    delay(Duration::from_millis(1_500), "a heartbeat is cut, and a short grace period would end").await;
    gateway.faults.heal();
    assert_eq!(client.get("web/a:1").await?, registered);
    Ok(())
}
