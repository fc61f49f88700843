//! Single changes to an agent's files, tokens and cluster. `life_cycle` combines them at random.

use std::{
    fs,
    net::{TcpListener, TcpStream},
};

use anyhow::{Result, ensure};
use conclave_tests::{
    consul::Connection,
    drop_in::retry_until_ok,
    http1::send_request,
    process::{ctl, run_to_end},
};
use serde_json::{Value, json};

use super::{
    Member,
    agent::{Machine, ctl_command},
    await_value,
};

fn as_root(member: &Member, line: &str) -> Result<String> {
    let flags = format!("--endpoints={} --command-timeout=30s --user=root:pw", member.server.url());
    ctl(&member.server.data_dir, &format!("{flags} {line}"))
}

fn start_with_authentication() -> Result<Member> {
    let member = Member::start(&["--bcrypt-cost=4"])?;
    for line in ["user add root:pw", "user add agent:pw", "auth enable", "user grant-role agent root"] {
        as_root(&member, line)?;
    }
    Ok(member)
}

#[test]
fn no_mistake_separates_a_failing_check_from_its_service() -> Result<()> {
    const FILES: &str = r#"service { name = "db" } check { name = "role", service_id = "db", ttl = "1h" }"#;
    let member = Member::start(&[])?;
    let machine = Machine::named(&member, "a", FILES)?;
    let mut agent = machine.start()?;
    machine.await_status("role", "critical")?;

    for (right, wrong, cause) in [
        ("ttl", "tll", "unknown field"),
        ("service_id", "servce_id", "unknown field"),
        ("check", "chek", "unknown block"),
        ("id = \"db\"", "id = \"bd\"", "no service"),
    ] {
        let reply = machine.reload(&FILES.replace(right, wrong))?;
        assert!(reply.status == 500 && reply.body.contains(cause), "{reply:?}");
        let dry_run = run_to_end(ctl_command(machine.dir.path(), "consul agent . --dry-run")?)?;
        assert_eq!(dry_run.status.code(), Some(3), "{dry_run:?}");

        drop(agent);
        agent = machine.start()?;
        // This changes nothing, but waits for the first round.
        machine.ports.put("agent/maintenance?enable=false", "")?;
        assert_eq!(member.ports.get("health/service/db?passing")?, json!([]), "{wrong}");
        machine.reload(FILES)?.ok()?;
        assert_eq!(member.ports.get("health/service/db?passing")?, json!([]), "{wrong}");
    }
    Ok(())
}

#[test]
fn usual_files_work_and_checks_keep_consuls_outputs() -> Result<()> {
    let member = Member::start(&[])?;
    let files = r#"advertise_addr = "{{ GetInterfaceIP \"lo\" }}"
        enable_local_script_checks = true
        node_meta { rack = "r1" }
        service { name = "web", proxy { local_service_port = 1 }, check { http = "URL/version", interval = "1h" } }
        service { name = "db", weights { passing = 2.0 } }
        check { name = "forks", args = ["sh", "-c", "tail -f /dev/null & printf fine"], interval = "1h", timeout = "1h" }"#;
    let machine = Machine::named(&member, "a", &files.replace("URL", &member.server.url()))?;
    member.ports.put("catalog/register", r#"{"Node":"a","Address":"127.0.0.1","Service":{"Service":"direct"}}"#)?;
    let mut agent = machine.start()?;

    agent.until("removed service \"direct\"")?;
    await_value(machine.ports, "agent/checks", "/service:web/Output", &json!("HTTP 200 OK"))?;
    await_value(machine.ports, "agent/services", "/db/Weights/Passing", &json!(2))?;
    await_value(machine.ports, "agent/checks", "/forks/Output", &json!("fine"))?;
    await_value(member.ports, "health/service/web?passing", "/0/Node/Address", &json!("127.0.0.1"))?;
    await_value(member.ports, "catalog/service/consul", "/0/NodeMeta/rack", &json!("r1"))
}

#[test]
fn an_agent_without_a_token_refuses_what_would_outlive_its_machine() -> Result<()> {
    let member = start_with_authentication()?;
    let machine = Machine::named(&member, "a", "")?;
    let _agent = machine.start()?;
    for (route, body, is_refused) in [
        ("agent/service/register", r#"{"Name":"web"}"#, true),
        ("agent/service/register", r#"{"Name":"web","Check":{"TTL":"1m"}}"#, false),
        ("session/create", "", true),
        ("session/create", r#"{"TTL":"1m"}"#, false),
    ] {
        let reply = machine.ports.call("PUT", &format!("{route}?token=root:pw"), body)?;
        assert_eq!((reply.status != 200, reply.body.contains("--token-file")), (is_refused, is_refused), "{reply:?}");
    }
    Ok(())
}

#[test]
fn a_nodes_secret_only_keeps_that_node_alive() -> Result<()> {
    let member = start_with_authentication()?;
    let machine = Machine::named(&member, "a", r#"acl { tokens { agent = "agent:pw" } }"#)?;
    let neighbour = Machine::named(&member, "b --user=root:pw", "")?;
    let mut agent = machine.start()?;
    let neighbours_agent = neighbour.start()?;
    let await_node = |node: &str, status: &str| {
        await_value(member.ports, &format!("health/node/{node}?token=root:pw"), "/0/Status", &json!(status))
    };
    await_node("a", "passing")?;
    await_node("b", "passing")?;

    let saved: Value = serde_json::from_slice(&fs::read(machine.dir.path().join("data/conclave-registrations.json"))?)?;
    let secret = saved["identity"]["secret"].as_str().unwrap_or_default();
    let prove = |node: &str, secret: &str| {
        let stream = TcpStream::connect(member.ports.http)?;
        anyhow::Ok(send_request(stream, "PUT", "/v1/agent/alive", &[("X-Conclave-Node", node)], secret)?.status)
    };
    assert_eq!([prove("a", secret)?, prove("a", "")?, prove("b", secret)?], [200, 403, 403]);

    as_root(&member, "user delete agent")?;
    agent.until("this machine's")?;
    drop(agent);
    let _agent = machine.start()?;
    // A reload includes a heartbeat, so the neighbour's check expires later than one without a token would.
    neighbour.ports.put("agent/reload?token=root:pw", "")?;
    drop(neighbours_agent);
    await_node("b", "critical")?;
    await_node("a", "passing")?;

    let stream = TcpStream::connect(member.ports.http)?;
    send_request(stream, "PUT", "/v1/agent/check/fail/serfHealth?token=root:pw", &[("X-Conclave-Node", "a")], "")?;
    assert_eq!(prove("a", secret)?, 403);
    Ok(())
}

#[test]
fn the_agent_reports_a_failure_that_the_member_has_not_learned() -> Result<()> {
    let member = start_with_authentication()?;
    let database = TcpListener::bind("127.0.0.1:0")?;
    let check = format!(r#"check {{ tcp = "{}", interval = "1s", timeout = "1h" }}"#, database.local_addr()?);
    let machine = Machine::named(&member, "a --user=agent:pw", &format!(r#"service {{ name = "db", {check} }}"#))?;
    let _agent = machine.start()?;
    await_value(member.ports, "health/checks/db?token=root:pw", "/0/Status", &json!("passing"))?;

    as_root(&member, "user delete agent")?;
    drop(database);
    retry_until_ok(|| {
        let reply = machine.ports.call("GET", "agent/health/service/id/db?token=root:pw", "")?;
        ensure!(reply.status == 503 && reply.json()?["AggregatedStatus"] == "critical", "{reply:?}");
        Ok(())
    })?;
    assert_eq!(member.ports.get("health/checks/db?token=root:pw")?[0]["Status"], "passing");
    Ok(())
}

#[test]
fn a_blocked_query_outlasts_a_rotation_of_the_default_token() -> Result<()> {
    let member = start_with_authentication()?;
    let machine = Machine::named(&member, "a --user=root:pw", r#"acl_token = "agent:pw""#)?;
    let _agent = machine.start()?;
    machine.ports.put("kv/k", "before")?;
    let index = machine.ports.call("GET", "kv/k", "")?.index;
    let mut query = Connection::open(machine.ports.http)?;
    query.send("GET", &format!("kv/k?raw&index={index}"), "")?;
    member.wait_for_metric("conclave_consul_blocked_queries", 1.0)?;

    machine.reload(r#"acl_token = "root:pw""#)?.ok()?;
    as_root(&member, "user delete agent")?;
    machine.ports.put("kv/k", "after")?;
    query.receive()?.ok().map(drop)
}

#[test]
fn a_renamed_machine_stays_in_service_while_its_registration_is_delayed() -> Result<()> {
    let member = start_with_authentication()?;
    let files = r#"node_name = "old", acl_token = "root:pw", service { name = "web", token = "agent:pw" }"#;
    let machine = Machine::new(format!("--to={} --user=root:pw", member.ports.http), files)?;
    machine.start()?.until("registered")?;
    machine.write_files(&files.replace("old", "new").replace("agent:pw", "late"))?;
    let _agent = machine.start()?;

    // This node falls silent later than the former one.
    Machine::named(&member, "b --user=root:pw", r#"service { name = "db" }"#)?.start()?.until("registered")?;
    await_value(member.ports, "health/node/b?token=root:pw", "/0/Status", &json!("critical"))?;
    assert_eq!(member.ports.get("health/service/web?passing&token=root:pw")?[0]["Node"]["Node"], "old");

    machine.reload(&files.replace("old", "new"))?.ok()?;
    await_value(member.ports, "catalog/node/old?token=root:pw", "", &Value::Null)
}

#[test]
fn a_mistyped_check_keeps_its_instance_out_of_service_after_a_reboot() -> Result<()> {
    let member = Member::start(&[])?;
    for (scope, right, wrong) in [(r#"service_id = "db","#, r#"id = "db""#, r#"id = "bd""#), ("", "1h", "1 hour")] {
        let files = format!(r#"service {{ name = "db" }} check {{ name = "role", {scope} ttl = "1h" }}"#);
        let machine = Machine::named(&member, "a", &files)?;
        let mut agent = machine.start()?;
        machine.await_status("role", "critical")?;

        // Services are registered in the order of their IDs, so `web` comes after `db`.
        machine.write_files(&(files.replace(right, wrong) + r#" service { name = "web" }"#))?;
        for _ in 0..2 {
            drop(agent);
            member.ports.put("catalog/deregister", r#"{"Node":"a"}"#)?;
            agent = machine.start()?;
            agent.until("\"web\" registered")?;
            assert_eq!(member.ports.get("health/service/db?passing")?, json!([]), "{wrong}");
        }

        machine.reload(&files)?.ok()?;
        machine.ports.put("agent/check/pass/role", "")?;
        await_value(member.ports, "health/service/db?passing", "/0/Node/Node", &json!("a"))?;
        machine.ports.put("agent/leave", "")?;
    }
    Ok(())
}

#[test]
fn a_dry_run_accepts_a_check_once_a_program_has_registered_its_service() -> Result<()> {
    let member = Member::start(&[])?;
    let files = r#"service { name = "web" } check { name = "role", service_id = "db", ttl = "1h" }"#;
    let machine = Machine::named(&member, "a", files)?;
    let dry_run = || run_to_end(ctl_command(machine.dir.path(), "consul agent . --dry-run")?);
    let _agent = machine.start()?;
    await_value(member.ports, "health/service/web?passing", "/0/Node/Node", &json!("a"))?;
    assert_eq!(dry_run()?.status.code(), Some(3));

    machine.register(&json!({ "Name": "db" }))?;
    machine.await_status("role", "critical")?;
    assert_eq!(dry_run()?.status.code(), Some(0));
    Ok(())
}

#[test]
fn a_refused_definition_keeps_no_other_instance_under_the_former_name() -> Result<()> {
    let member = Member::start(&[])?;
    let files = r#"node_name = "old", service { name = "web" } check { name = "role", service_id = "db", ttl = "1h" }"#;
    let machine = Machine::new(format!("--to={}", member.ports.http), files)?;
    machine.start()?.until("\"web\" registered")?;

    machine.write_files(&files.replace("old", "new"))?;
    let _agent = machine.start()?;
    retry_until_ok(|| {
        let instances = member.ports.get("catalog/service/web")?;
        ensure!(instances[0]["Node"] == "new" && instances[1].is_null(), "{instances}");
        Ok(())
    })
}

#[test]
fn the_agent_finds_the_password_in_its_file_through_a_change() -> Result<()> {
    let member = start_with_authentication()?;
    let runtime = tokio::runtime::Runtime::new()?;
    let root = runtime.block_on(conclave_client::Options::new([member.server.url()]).user("root", "pw").connect())?;
    let machine = Machine::named(&member, "a --user=agent --password-file=password", "")?;
    fs::write(machine.dir.path().join("password"), "pw\n")?;
    let _agent = machine.start()?;
    await_value(member.ports, "health/node/a?token=root:pw", "/0/CheckID", &json!("serfHealth"))?;

    // The file changes first, and the new password includes its line end.
    fs::write(machine.dir.path().join("password"), "new\r\n")?;
    for (service, password) in [("before", "pw"), ("after", "new\r\n")] {
        runtime.block_on(root.admin().change_password("agent", password))?;
        machine.write_files(&format!(r#"service {{ name = "{service}" }}"#))?;
        machine.ports.put("agent/reload?token=root:pw", "")?;
        await_value(member.ports, &format!("catalog/service/{service}?token=root:pw"), "/0/Node", &json!("a"))?;
    }

    // A program's token is passed on as it is.
    assert_eq!(machine.ports.call("PUT", "kv/key?token=agent:new", "")?.status, 403);
    Ok(())
}
