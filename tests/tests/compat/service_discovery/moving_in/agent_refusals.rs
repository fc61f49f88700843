//! An agent loses no registration in silence: it waits during an outage, or its refusal reaches the log and `doctor`.

use std::net::TcpListener;

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    consul::Ports,
    drop_in::retry_until_ok,
    etcdctl::Bare,
    process::{Kind, Server},
};
use serde_json::{Value, json};

use super::{Member, agent::Machine, await_value};

fn await_doctor(member: &Server, login: &[&str], expected: &[&str], absent: &[&str]) -> Result<()> {
    retry_until_ok(|| {
        let report = Bare::conclavectl(member.client)?.run(&[login, &["doctor"]].concat(), "")?.out;
        let is_reported = |id: &&str| report.contains(&format!("a registration of {id:?} was refused"));
        ensure!(expected.iter().all(is_reported) && !absent.iter().any(is_reported), "{report}");
        Ok(())
    })
}

#[test]
fn the_agents_own_refusals_reach_its_log_and_doctor() -> Result<()> {
    let member = Member::start(&["--registry-max-instances=3"])?;
    let machine = Machine::named(&member, "a", r#"service { name = "filed", port = 70000 }"#)?;
    let mut agent = machine.start()?;
    let script = json!({ "Name": "scripted", "Check": { "Args": ["true"], "Interval": "1s" } });
    for refused in [&script, &script, &json!({ "Name": "mended", "Port": "x" })] {
        ensure!(machine.register(refused).is_err());
    }
    agent.until("refused a registration of \"mended\"")?;
    assert_eq!(agent.log().matches("refused a registration of \"scripted\"").count(), 1);
    await_doctor(&member.server, &[], &["filed", "scripted", "mended"], &[])?;

    machine.register(&json!({ "Name": "mended" }))?;
    ensure!((0..4).any(|id| machine.register(&json!({ "Name": "surplus", "ID": id.to_string() })).is_err()));
    agent.until("has reached --registry-max-instances")?;
    await_doctor(&member.server, &[], &["scripted", "surplus"], &["mended"])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_registration_waits_out_an_outage_and_has_no_effect_before() -> Result<()> {
    let ports = Ports::free()?;
    let mut cluster = Cluster::plan(Kind::Conclave, 1, 0)?;
    cluster.flags.extend(ports.flags().into_iter().chain(["--bcrypt-cost=4".to_owned()]));
    cluster.start_members(&[0])?;
    ports.wait_until_writable()?;
    for line in ["user add root:pw", "user grant-role root root", "auth enable"] {
        cluster.run_conclavectl(0, &Vec::from_iter(line.split(' ')))?;
    }
    let machine = Machine::new(format!("--to={} --node=a --user=root:pw", ports.http), "")?;
    let agent = machine.start()?;
    let send = |route: &str, token: &str, body: Value| {
        anyhow::Ok(machine.ports.call("PUT", &format!("agent/{route}?token={token}"), &body.to_string())?.status)
    };
    let register = |token: &str, service: Value| send("service/register", token, service);
    assert_eq!(register("root:pw", json!({ "Name": "kept", "Port": 1, "Check": { "TTL": "1h" } }))?, 200);
    assert_eq!(send("check/pass/service:kept", "root:pw", Value::Null)?, 200);

    cluster.kill(0)?;
    let target = TcpListener::bind("127.0.0.1:0")?;
    target.set_nonblocking(true)?;
    let probe = json!({ "TCP": target.local_addr()?, "Interval": "1s" });
    for (token, service) in [
        ("wrong", json!({ "Name": "kept", "Port": 666, "Check": probe })),
        ("wrong", json!({ "Name": "squatter", "ID": "new" })),
        ("root:pw", json!({ "Name": "new", "Port": 2 })),
        ("root:pw", json!({ "Name": "new", "Port": 3 })),
        ("root:pw", json!({ "Name": "stale", "Check": { "TTL": "1h", "Status": "passing" } })),
        ("root:pw", json!({ "Name": "withdrawn" })),
    ] {
        assert_eq!(register(token, service)?, 200);
    }
    let check_of = |service: &str| json!({ "Name": "role", "ServiceID": service, "TTL": "1h" });
    assert_eq!(send("check/register", "root:pw", check_of("new"))?, 200);
    assert_eq!(send("check/register", "root:pw", check_of("unknown"))?, 500);
    assert_eq!(send("service/deregister/withdrawn", "root:pw", Value::Null)?, 200);
    assert_eq!(send("service/deregister/stale", "wrong", Value::Null)?, 500);
    assert_eq!(machine.ports.call("GET", "agent/health/service/id/kept?token=root:pw", "")?.status, 200);

    // Each is within the limits of a member, and together they exceed that of the list.
    let large =
        |id: usize| json!({ "Name": "large", "ID": id.to_string(), "Locality": { "Region": "x".repeat(400_000) } });
    let statuses = (0..11).map(|id| register("wrong", large(id))).collect::<Result<Vec<_>>>()?;
    assert_eq!(statuses[9..], [200, 500]);

    drop(agent);
    let mut agent = machine.start()?;
    cluster.start_member(0).await?;
    let listed =
        |path: &str, pointer: &str, value| await_value(ports, &format!("{path}?token=root:pw"), pointer, &value);
    listed("health/checks/new", "/0/CheckID", json!("role"))?;
    listed("catalog/node/a", "/Services/new/Port", json!(3))?;
    listed("catalog/node/a", "/Services/kept/Port", json!(1))?;
    listed("catalog/node/a", "/Services/withdrawn", Value::Null)?;
    // Its program may have died since it claimed to be healthy.
    listed("health/checks/stale", "/0/Status", json!("critical"))?;

    agent.until("refused a registration of \"large\" (\"9\")")?;
    await_doctor(cluster.server(0)?, &["--user=root:pw"], &["squatter"], &["new", "withdrawn"])?;
    ensure!(target.accept().is_err(), "the check of a definition ran before a member had accepted it");
    Ok(())
}
