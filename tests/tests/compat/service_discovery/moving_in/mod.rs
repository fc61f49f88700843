//! `conclavectl consul import`, `register` and `agent`.

mod agent;
mod agent_changes;
mod agent_ports;
mod agent_refusals;
mod life_cycle;
mod retirement;
mod typed_urls;

use std::{fs, net::TcpListener, path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    consul::Ports,
    drop_in::{Started, retry_until_ok},
    pki::{CertOptions, CertificateAuthority},
    process::{Kind, Options, Server, conclavectl, free_ports, run_to_end, stdout_of},
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::Member;
use crate::applications::install;

fn consul_command(to: Ports, line: &str) -> Result<Command> {
    let mut command = Command::new(conclavectl()?);
    command.arg("consul").args(line.split_whitespace()).arg(format!("--to={}", to.http));
    Ok(command)
}

fn register_command(to: Ports, dir: &Path, flags: &str) -> Result<Command> {
    let mut command = consul_command(to, &format!("register {} {flags}", dir.display()))?;
    command.env("STATE_DIRECTORY", dir);
    Ok(command)
}

/// Returns the report of an import.
fn import(from: Ports, to: Ports, flags: &str) -> Result<Value> {
    let ended = run_to_end(consul_command(to, &format!("import {} -w json {flags}", from.http))?)?;
    let report: Value = serde_json::from_str(&ended.stdout).with_context(|| format!("{ended:?}"))?;
    ensure!(ended.status.success() == (report["failed"] == json!([])), "{ended:?}");
    Ok(report)
}

/// Returns the given fields of each entry in a list.
fn columns(list: &Value, fields: &[&str]) -> Vec<Value> {
    let row = |entry: &Value| fields.iter().map(|field| entry[*field].clone()).collect();
    list.as_array().into_iter().flatten().map(row).collect()
}

fn keys(ports: Ports) -> Result<Vec<Value>> {
    Ok(columns(&ports.get("kv/app?recurse")?, &["Key", "Flags", "Value"]))
}

fn lock(ports: Ports, key: &str, behavior: &str) -> Result<()> {
    let session = ports.call("PUT", "session/create", &json!({ "Behavior": behavior }).to_string())?.ok()?.json()?;
    ports.put(&format!("kv/{key}?acquire={}", session["ID"].as_str().context("no session")?), "held")
}

fn await_value(ports: Ports, path: &str, pointer: &str, expected: &Value) -> Result<()> {
    retry_until_ok(|| {
        let found = ports.get(path)?;
        ensure!(found.pointer(pointer).unwrap_or(&Value::Null) == expected, "{pointer} is not {expected} in {found}");
        Ok(())
    })
}

const WEB: &str = r#"{"Name":"web","Port":80,"Tags":["blue"],"Check":{"TTL":"1h","Status":"passing"}}"#;

fn fill(source: Ports) -> Result<()> {
    (0..69).try_for_each(|n| source.put(&format!("kv/app/{n}"), "value"))?;
    source.put("txn", r#"[{"KV":{"Verb":"set","Key":"app/../a//b","Value":"/w=="}}]"#)?;
    source.put("kv/app/empty/", "")?;
    source.put("kv/app/a%20b%3F%23%25%C3%A9?flags=16210313421097356768", "\u{feff}\0\r\n")?;
    source.put("kv/app/large", &"x".repeat(512 << 10))?;
    source.put("agent/service/register", WEB)?;
    await_value(source, "health/service/web?passing", "/0/Service/Port", &json!(80))?;
    lock(source, "app/lock", "release")?;
    lock(source, "ephemeral", "delete")?;
    let external = json!({
        "Node": "db 1", "Address": "0:0::1", "NodeMeta": { "rack": "r1" },
        "Service": { "Service": "db", "Port": 5432, "Meta": { "k": "v" } },
        "Check": { "CheckID": "disk", "Name": "disk", "Status": "critical" },
    });
    source.put("catalog/register", &external.to_string())
}

fn import_and_repeat(source: Ports) -> Result<Value> {
    let member = Member::start(&[])?;
    let cluster = member.ports;
    fill(source)?;
    assert_eq!(import(source, cluster, "--dry-run")?["keys"]["copied"], 74);
    assert_eq!(cluster.call("GET", "kv/?recurse", "")?.status, 404);

    let interrupted = Started::new(consul_command(cluster, &format!("import {}", source.http))?)?;
    retry_until_ok(|| cluster.get("kv/app/0"))?;
    drop(interrupted);
    let report = import(source, cluster, "")?;
    ensure!(report["failed"] == json!([]) && keys(cluster)? == keys(source)?, "{report}");
    let left_out = columns(&report["left_out"], &["kind", "name"]);
    assert!(left_out.contains(&json!(["key", "ephemeral"])) && left_out.contains(&json!(["lock on", "app/lock"])));
    assert_eq!(cluster.get("catalog/service/db")?[0]["NodeMeta"]["rack"], "r1");
    assert_eq!(cluster.get("health/service/db?passing")?, json!([]));
    assert_eq!(cluster.get("health/service/web?passing")?[0]["Service"]["Tags"], json!(["blue"]));
    let again = import(source, cluster, "")?;
    assert!(["keys", "nodes", "instances"].iter().all(|kind| again[kind]["copied"] == 0), "{again}");

    // Health follows the source. Other changes need a flag.
    source.put("kv/app/1", "changed")?;
    source.call("DELETE", "kv/app/2", "")?.ok()?;
    source.put("catalog/deregister", r#"{"Node":"db 1"}"#)?;
    for (change, passing_port) in [
        ("service/maintenance/web?enable=true", Value::Null),
        ("service/maintenance/web?enable=false", json!(80)),
        ("maintenance?enable=true", Value::Null),
        ("maintenance?enable=false", json!(80)),
        ("check/fail/service:web", Value::Null),
    ] {
        source.put(&format!("agent/{change}"), "")?;
        await_value(source, "health/service/web?passing", "/0/Service/Port", &passing_port)?;
        let report = import(source, cluster, "")?;
        assert_eq!(columns(&report["failed"], &["name"]), [json!(["app/1"])], "{report}");
        assert_eq!(cluster.get("health/service/web?passing")?[0]["Service"]["Port"], passing_port, "{change}");
    }
    import(source, cluster, "--key-prefix=app/1 --prune")?;
    assert_eq!(import(source, cluster, "--catalog-only --prune")?["instances"]["deleted"], 1);
    assert_eq!(keys(cluster)?.len(), 74);

    // Programs that have moved keep their instances and locks.
    cluster.put("agent/service/register", WEB)?;
    lock(cluster, "ours", "delete")?;
    import(source, cluster, "--overwrite --prune")?;
    ensure!(keys(cluster)? == keys(source)?, "the keys differ");
    assert_eq!(cluster.get("catalog/node/db%201")?, Value::Null);
    assert_eq!(columns(&cluster.get("health/checks/web")?, &["Status"]), [json!(["passing"])]);
    cluster.get("kv/ours").map(|_| report)
}

#[test]
fn an_import_can_be_interrupted_and_repeated() -> Result<()> {
    let source = Member::start(&[])?;
    import_and_repeat(source.ports).map(drop)
}

#[test]
fn a_repeated_import_withdraws_only_its_own_copies() -> Result<()> {
    let source = Member::start(&[])?;
    let member = Member::start(&[])?;
    let register = |side: &Member, name: &str, port: u16| {
        let entry = json!({ "Node": "n", "Address": "127.0.0.8", "Service": { "Service": name, "Port": port } });
        side.ports.put("catalog/register", &entry.to_string())
    };
    let ports_after = |flags: &str| {
        import(source.ports, member.ports, flags)?;
        let node = member.ports.get("catalog/node/n")?;
        anyhow::Ok(["gone", "moved"].map(|id| node["Services"][id]["Port"].as_u64()))
    };
    register(&source, "gone", 1)?;
    register(&source, "moved", 1)?;
    assert_eq!(ports_after("")?, [Some(1), Some(1)]);

    register(&member, "moved", 2)?;
    assert_eq!(ports_after("--overwrite")?, [Some(1), Some(2)]);
    source.ports.put("catalog/deregister", r#"{"Node":"n"}"#)?;
    assert_eq!(ports_after("")?, [Some(1), Some(2)]);
    assert_eq!(ports_after("--overwrite")?, [None, Some(2)]);

    member.ports.put("session/create", r#"{"Node":"n"}"#)?;
    assert_eq!(ports_after("--prune")?, [None, None]);
    assert_eq!(member.ports.get("session/list")?[0]["Node"], "n");
    Ok(())
}

#[test]
fn an_instance_is_not_imported_without_its_nodes_failing_check() -> Result<()> {
    let source = Member::start(&[])?;
    let member = Member::start(&[])?;
    let failing = json!({
        "Node": "n", "Address": "127.0.0.8", "Service": { "Service": "db", "Port": 1 },
        "Check": { "CheckID": "disk", "Name": "disk", "Status": "critical" },
    });
    source.ports.put("catalog/register", &failing.to_string())?;
    let warning = json!({ "Node": "n", "Address": "127.0.0.9", "Check": { "Name": "load", "Status": "warning" } });
    member.ports.put("catalog/register", &warning.to_string())?;

    for (flags, copied) in [("", 0), ("--overwrite", 1)] {
        assert_eq!(import(source.ports, member.ports, flags)?["instances"]["copied"], copied);
        assert_eq!(member.ports.get("health/service/db?passing")?, json!([]));
    }
    Ok(())
}

#[test]
fn an_import_reaches_a_source_whose_certificate_has_another_name() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let authority = CertificateAuthority::new(dir.path(), "ca", (-1, 30))?;
    let issued = authority.issue("server", &CertOptions { hosts: vec!["server.dc1.consul"], ..Default::default() })?;
    let (source, _) = free_ports()?;
    let flags = vec![
        format!("--listen-consul-urls=https://{source}"),
        format!("--cert-file={}", issued.certificate.display()),
        format!("--key-file={}", issued.key.display()),
    ];
    let _source = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let member = Member::start(&[])?;

    for (variable, value) in [("CONSUL_TLS_SERVER_NAME", "server.dc1.consul"), ("CONSUL_HTTP_SSL_VERIFY", "false")] {
        let mut command = consul_command(member.ports, &format!("import https://{source} --key-prefix=a"))?;
        command.env("CONSUL_CACERT", &authority.file).env(variable, value);
        stdout_of(command)?;
    }
    Ok(())
}

#[test]
#[ignore = "long: downloads Consul"]
fn an_import_from_consul_names_what_it_leaves_out() -> Result<()> {
    let source = Ports::free()?;
    let dir = tempfile::tempdir()?;
    let _consul = source.start_consul(&install("consul")?, dir.path())?;
    source.call("POST", "query", r#"{"Name":"nearest","Service":{"Service":"web"}}"#)?.ok()?;
    source.put("config", r#"{"Kind":"service-defaults","Name":"web","Protocol":"http"}"#)?;
    let proxy = r#"{"Name":"proxy","Kind":"connect-proxy","Port":1,"Proxy":{"DestinationServiceName":"web"}}"#;
    source.put("agent/service/register", proxy)?;

    let left_out = columns(&import_and_repeat(source)?["left_out"], &["kind", "name"]);
    for expected in [
        ["prepared query", "nearest"],
        ["service-defaults", "web"],
        ["instance", "127.0.0.1/proxy"],
        ["definition of check", "127.0.0.1/service:web"],
    ] {
        assert!(left_out.contains(&json!(expected)), "{left_out:?}");
    }

    let member = Member::start(&[])?;
    for (agent_status, port) in [("passing", json!(1)), ("critical", Value::Null)] {
        let check = json!({ "CheckID": "serfHealth", "Name": "agent", "Status": agent_status });
        let node =
            json!({ "Node": "n", "Address": "127.0.0.8", "Service": { "Service": "s", "Port": 1 }, "Check": check });
        source.put("catalog/register", &node.to_string())?;
        import(source, member.ports, "--catalog-only")?;
        assert_eq!(member.ports.get("catalog/service/s")?[0]["ServicePort"], port);
    }
    Ok(())
}

#[test]
fn a_restart_removes_what_the_files_have_lost_and_a_new_name_is_a_new_node() -> Result<()> {
    let member = Member::start(&[])?;
    let dir = tempfile::tempdir()?;
    let start = |node: &str, rest: &str| {
        fs::write(dir.path().join("a.hcl"), format!("node_name = {node:?}\nservice {{ name = \"web\" }}\n{rest}"))?;
        Started::new(register_command(member.ports, dir.path(), "")?)
    };

    start("old", r#"check { name = "disk", ttl = "1h" }"#)?.until("check \"disk\" registered")?;
    member.ports.put("agent/service/register", r#"{"Name":"direct"}"#)?;
    assert_eq!(member.ports.get("health/service/web?passing")?, json!([]));
    let restarted = start("old", "")?;
    await_value(member.ports, "health/service/direct?passing", "/0/Checks/0/CheckID", &json!("serfHealth"))?;

    member.ports.put("agent/maintenance?enable=true", "")?;
    drop(restarted);
    let _replacement = start("new", "")?;
    await_value(member.ports, "health/service/web?passing", "/0/Node/Node", &json!("new"))?;
    assert_eq!(member.ports.get("health/node/old?filter=CheckID==serfHealth")?[0]["Status"], "critical");
    Ok(())
}

#[test]
fn services_from_files_are_checked_reloaded_and_registered_after_a_loss() -> Result<()> {
    let member = Member::start(&[])?;
    let dir = tempfile::tempdir()?;
    let database = TcpListener::bind("127.0.0.1:0")?;
    let web = r#"node_name = "app1"
        node_meta { rack = "r1" }
        service { name = "web", port = 80, check { http = "URL/version", interval = "1h" } }
        service { name = "app", check { ttl = "1h", status = "passing" } }
        service { name = "bad", port = 70000 }
        service { name = "hung", check { args = ["tail", "-f", "/dev/null"], interval = "1h", timeout = "50ms" } }
        check { name = "disk", args = ["sh", "-c", "echo low; exit 1"], interval = "1h" }"#;
    let db = json!({ "service": { "name": "db", "check": { "tcp": database.local_addr()?, "interval": "1s" } } });
    fs::write(dir.path().join("web.hcl"), web.replace("URL", &member.server.url()))?;
    fs::write(dir.path().join("db.json"), db.to_string())?;
    let register = |flags: &str| register_command(member.ports, dir.path(), flags);
    let await_check = |pointer: &str, expected: Value| await_value(member.ports, "agent/checks", pointer, &expected);

    assert!(run_to_end(register("")?)?.stderr.contains("needs --enable-script-checks"));
    assert_eq!(member.ports.get("agent/services")?, json!({}));
    let mut registrar = Started::new(register("--enable-script-checks --interval=200ms")?)?;
    registrar.until("service \"bad\": ")?;
    for is_lost in [false, true] {
        if is_lost {
            assert_eq!(member.ports.get("catalog/service/web")?[0]["Node"], "app1");
            member.ports.put("catalog/deregister", r#"{"Node":"app1"}"#)?;
        }
        await_check("/service:web/Status", json!("passing"))?;
        await_check("/service:db/Status", json!("passing"))?;
        await_check("/service:hung/Output", json!("the script timed out after 50ms"))?;
        await_check("/disk/Status", json!("warning"))?;
        await_value(member.ports, "catalog/service/web", "/0/NodeMeta/rack", &json!("r1"))?;
    }
    drop(database);
    await_check("/service:db/Status", json!("critical"))?;

    member.ports.put("agent/check/fail/service:app", "")?;
    let pid = Pid::from_raw(registrar.pid().try_into()?).context("no process")?;
    fs::write(dir.path().join("db.json"), "{")?;
    kill_process(pid, Signal::HUP)?;
    registrar.until("keeping the previous definitions")?;
    fs::write(dir.path().join("db.json"), r#"{"service":{"name":"new"}}"#)?;
    kill_process(pid, Signal::HUP)?;
    await_check("/service:db", Value::Null)?;
    await_value(member.ports, "agent/services", "/new/ID", &json!("new"))?;
    await_check("/service:app/Status", json!("critical"))?;
    assert!(registrar.stop()?.success());
    await_check("/serfHealth/Type", json!(""))?;
    await_check("/service:web/Status", json!("passing"))
}
