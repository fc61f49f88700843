//! `conclavectl consul agent` through restarts, losses and failures. The differential test covers its replies.

use std::{
    fs,
    io::{BufRead, BufReader},
    net::{TcpListener, TcpStream},
    path::Path,
    process::Command,
    sync::mpsc,
    thread,
    time::Duration,
};

use anyhow::Result;
use conclave_tests::{
    cluster::Cluster,
    consul::{Connection, Ports, Reply},
    consul_keys::KeyClient,
    delay::delay,
    drop_in::{Started, retry_until_ok},
    http1::post,
    pki::{CertOptions, CertificateAuthority},
    process::{Kind, Options, Server, conclavectl, ctl, free_ports, metric},
};
use serde_json::{Value, json};

use super::{Member, await_value, columns, lock};

/// A machine with Consul's files, on which an agent can be started.
pub(super) struct Machine {
    pub(super) dir: tempfile::TempDir,
    pub(super) ports: Ports,
    flags: String,
}

impl Machine {
    pub(super) fn new(flags: String, files: &str) -> Result<Self> {
        let machine = Self { dir: tempfile::tempdir()?, ports: Ports::free()?, flags };
        machine.write_files(files).map(|()| machine)
    }

    pub(super) fn named(member: &Member, node: &str, files: &str) -> Result<Self> {
        Self::new(format!("--to={} --node={node}", member.ports.http), files)
    }

    pub(super) fn write_files(&self, content: &str) -> Result<()> {
        let settings = format!(
            "data_dir = \"data\"\nports {{ http = {}, dns = {} }}\n",
            self.ports.http.port(),
            self.ports.dns.port()
        );
        let address = format!("client_addr = \"{}\"\n", self.ports.http.ip());
        Ok(fs::write(self.dir.path().join("consul.hcl"), settings + &address + content)?)
    }

    pub(super) fn start(&self) -> Result<Started> {
        let mut agent =
            Started::new(ctl_command(self.dir.path(), &format!("consul agent . --interval=300ms {}", self.flags))?)?;
        agent.until("serving the node")?;
        Ok(agent)
    }

    pub(super) fn reload(&self, content: &str) -> Result<Reply> {
        self.write_files(content)?;
        self.ports.call("PUT", "agent/reload", "")
    }

    pub(super) fn register(&self, service: &Value) -> Result<()> {
        self.ports.put("agent/service/register", &service.to_string())
    }

    pub(super) fn await_status(&self, check: &str, status: &str) -> Result<()> {
        await_value(self.ports, "agent/checks", &format!("/{check}/Status"), &json!(status))
    }
}

pub(super) fn ctl_command(dir: &Path, line: &str) -> Result<Command> {
    let mut command = Command::new(conclavectl()?);
    command.current_dir(dir).args(line.split_whitespace());
    Ok(command)
}

#[test]
fn registrations_of_programs_outlast_a_loss_and_a_restart() -> Result<()> {
    let member = Member::start(&[])?;
    let machine = Machine::named(&member, "a", r#"check { name = "disk", ttl = "1h" }"#)?;
    let agent = machine.start()?;
    let database = TcpListener::bind("127.0.0.1:0")?;
    machine
        .register(&json!({ "Name": "db", "Check": { "TCP": database.local_addr()?, "Interval": 1_000_000_000 } }))?;
    machine.register(&json!({ "Name": "rpc", "Check": { "GRPC": member.server.client, "Interval": "1s" } }))?;
    machine.register(&json!({ "Name": "job", "Check": { "TTL": "1h" } }))?;
    machine.register(&json!({ "Name": "gone" }))?;
    for change in ["check/warn/service:job", "service/maintenance/rpc?enable=true", "service/deregister/gone"] {
        machine.ports.put(&format!("agent/{change}"), "")?;
    }
    member.ports.put("agent/service/register", r#"{"Name":"direct"}"#)?;

    member.ports.put("catalog/deregister", r#"{"Node":"a"}"#)?;
    machine.await_status("service:job", "warning")?;
    machine.await_status("disk", "critical")?;

    // As after a restore, the cluster lacks some registrations and has an outdated one.
    drop(agent);
    for id in ["db", "rpc"] {
        member.ports.put("catalog/deregister", &json!({ "Node": "a", "ServiceID": id }).to_string())?;
    }
    member.ports.put("catalog/register", r#"{"Node":"a","SkipNodeUpdate":true,"Service":{"Service":"gone"}}"#)?;
    machine.write_files("")?;
    let _agent = machine.start()?;
    machine.await_status("service:rpc", "passing")?;
    machine.await_status("_service_maintenance:rpc", "critical")?;
    await_value(member.ports, "health/service/db?passing", "/0/Node/Node", &json!("a"))?;
    assert_eq!(member.ports.get("catalog/service/gone")?, json!([]));
    assert_eq!(member.ports.get("catalog/service/direct")?[0]["Node"], "127.0.0.1");

    drop(database);
    machine.await_status("service:db", "critical")?;
    drop(member);
    assert_eq!(machine.ports.call("GET", "agent/health/service/name/db", "")?.status, 503);
    Ok(())
}

#[test]
fn scripts_come_only_from_files_which_a_request_reloads() -> Result<()> {
    let member = Member::start(&[])?;
    let machine = Machine::named(&member, "a", "enable_script_checks = true")?;
    let _agent = machine.start()?;
    for field in ["Args", "script_args"] {
        let check = json!({ "Name": "c", field: ["true"], "Interval": "1s" });
        let reply = machine.ports.call("PUT", "agent/check/register", &check.to_string())?;
        assert!(reply.body.contains("Scripts are disabled"), "{reply:?}");
    }

    machine.write_files("check {")?;
    assert!(machine.ports.call("PUT", "agent/reload", "")?.body.contains("consul.hcl"));
    machine.write_files("enable_script_checks = true\ncheck { name = \"c\", args = [\"true\"], interval = \"1h\" }")?;
    machine.ports.put("agent/reload", "")?;
    machine.await_status("c", "passing")?;

    let takeover = r#"{"Name":"web","Check":{"CheckID":"c","TTL":"1h"}}"#;
    assert_eq!(machine.ports.call("PUT", "agent/service/register?token=other", takeover)?.status, 403);
    machine.ports.put("agent/leave", "")?;
    assert_eq!(member.ports.get("catalog/node/a")?, Value::Null);
    Ok(())
}

#[test]
fn a_dead_machine_loses_its_lock_and_traffic_and_then_its_name() -> Result<()> {
    let member = Member::start(&[])?;
    let [first, neighbour, namesake] =
        ["a", "b", "a --advertise=127.0.0.9"].map(|node| Machine::named(&member, node, ""));
    let (first, neighbour, namesake) = (first?, neighbour?, namesake?);
    let agent = first.start()?;
    let _neighbour = neighbour.start()?;
    for (machine, key) in [(&first, "a"), (&neighbour, "b")] {
        machine.register(&json!({ "Name": "web" }))?;
        lock(machine.ports, key, "release")?;
    }
    namesake.start()?.until("is running at 127.0.0.1")?;

    drop(agent);
    await_value(member.ports, "kv/a", "/0/Session", &Value::Null)?;
    assert!(member.ports.get("kv/b")?[0]["Session"].is_string());
    assert_eq!(member.ports.get("health/service/web?passing")?[0]["Node"]["Node"], "b");
    assert_eq!(
        columns(&neighbour.ports.get("agent/members")?, &["Name", "Status"])[1..],
        [json!(["a", 4]), json!(["b", 1])]
    );

    let _namesake = namesake.start()?;
    await_value(member.ports, "catalog/node/a", "/Services", &json!({}))
}

#[test]
fn a_program_gets_neither_the_agents_token_nor_its_certificate() -> Result<()> {
    let (address, _) = free_ports()?;
    let mut machine = Machine::new(String::new(), "acl { tokens { agent = \"root:pw\" } }")?;
    let dir = machine.dir.path().to_owned();
    let authority = CertificateAuthority::new(&dir, "ca", (-1, 30))?;
    let issued = authority.issue("root", &CertOptions { common_name: "root", ..Default::default() })?;
    let [ca, cert, key] = [&authority.file, &issued.certificate, &issued.key].map(|file| file.display());
    let flags = format!(
        "--listen-consul-urls=https://{address} --cert-file={cert} --key-file={key} --trusted-ca-file={ca} \
         --client-cert-auth --bcrypt-cost=4"
    );
    let server = Server::start(
        Kind::Conclave,
        &Options { flags: flags.split(' ').map(str::to_owned).collect(), ..Options::default() },
    )?;
    let grant = "role grant-permission app readwrite web/ --prefix";
    for line in ["user add root:pw", "user add app:pw", "role add app", grant, "user grant-role app app", "auth enable"]
    {
        ctl(&dir, &format!("--endpoints={} --command-timeout=30s {line}", server.url()))?;
    }

    machine.flags = format!("--to={address} --node=a --cacert={ca} --cert={cert} --key={key}");
    let agent = machine.start()?;
    await_value(machine.ports, "health/node/a?token=root:pw", "/0/Status", &json!("passing"))?;
    machine.ports.put("agent/service/register?token=app:pw", r#"{"Name":"web"}"#)?;
    for path in
        ["kv/k", "kv/k?token=+", "agent/reload", "agent/service/deregister/web", "agent/service/register?token=app:pw"]
    {
        assert_eq!(machine.ports.call("PUT", path, r#"{"Name":"db"}"#)?.status, 403, "{path}");
    }

    drop(agent);
    fs::write(dir.join("token"), "wrong")?;
    machine.flags.push_str(" --default-token-file=token");
    let _agent = machine.start()?;
    assert_eq!(machine.ports.call("GET", "catalog/services", "")?.status, 403);
    machine.ports.put("catalog/deregister?token=root:pw", r#"{"Node":"a"}"#)?;
    await_value(machine.ports, "catalog/service/web?token=app:pw", "/0/Node", &json!("a"))?;
    fs::write(dir.join("token"), "\u{feff}app:pw\r\n")?;
    await_value(machine.ports, "catalog/services", "", &json!({ "web": [] }))
}

#[tokio::test]
async fn without_an_agent_a_refusal_removes_an_instance_but_silence_does_not() -> Result<()> {
    let member = Member::start(&["--health-checks-targets=127.0.0.0/8"])?;
    let refusing = tokio::net::TcpSocket::new_v4()?;
    refusing.bind("127.0.0.1:0".parse()?)?;
    // A listener with a full queue ignores further connections.
    let silent = TcpListener::bind("127.0.0.1:0")?;
    rustix::net::listen(&silent, 0)?;
    let _queued = TcpStream::connect(silent.local_addr()?)?;

    for (service, address, after_ms) in
        [("silent", silent.local_addr()?, 1), ("refusing", refusing.local_addr()?, 1_000)]
    {
        let check = json!({ "tcp": address, "interval_ms": 100, "timeout_ms": 300, "deregister_after_ms": after_ms });
        let body = json!({ "instance": { "service": service, "host": "127.0.0.1", "port": 1, "checks": [check] } });
        post(member.server.client, "/v3/conclave/registry/register", &[], &body.to_string())?.value()?;
    }
    await_value(member.ports, "catalog/service/refusing", "", &json!([]))?;
    assert_eq!(member.ports.get("health/checks/silent")?[0]["Status"], "critical");
    Ok(())
}

#[test]
#[ignore = "long: waits for the agent's retries"]
fn a_write_whose_reply_is_lost_is_not_repeated() -> Result<()> {
    let member = TcpListener::bind("127.0.0.1:0")?;
    let machine = Machine::new(format!("--to={}", member.local_addr()?), "")?;
    let (sender, requests) = mpsc::channel();
    thread::spawn(move || {
        let mut lines = member.incoming().filter_map(|stream| BufReader::new(stream.ok()?).lines().next()?.ok());
        lines.try_for_each(|line| sender.send(line))
    });

    let _agent = machine.start()?;
    for (method, path, is_repeated) in
        [("GET", "kv/k?stale", true), ("PUT", "kv/k?stale", false), ("PUT", "txn?stale", false)]
    {
        assert_eq!(machine.ports.call(method, path, "")?.status, 500);
        let count = requests.try_iter().filter(|line| line.starts_with(&format!("{method} /v1/{path}"))).count();
        assert_eq!(count.min(2), 1 + usize::from(is_repeated), "{method} {path}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: outlasts the liveness check several times"]
async fn a_healthy_machine_writes_nothing_and_survives_silent_members() -> Result<()> {
    const BEYOND_TTL: Duration = Duration::from_secs(16);
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 0)?;
    let members = (0..3).map(|n| Ok(KeyClient::plan(&mut cluster, n)?.address.to_string()));
    let members = members.collect::<Result<Vec<_>>>()?;
    cluster.start_members(&[0, 1, 2])?;
    cluster.wait_for_feature_level(4).await?;
    let machine = Machine::new(format!("--to={}", members.join(",")), "")?;
    let agent = machine.start()?;
    machine.register(
        &json!({ "Name": "web", "Check": { "TCP": machine.ports.http, "Interval": "30s", "Timeout": "5s" } }),
    )?;
    machine.await_status("service:web", "passing")?;
    lock(machine.ports, "lock", "release")?;
    let health = machine.ports.get("health/service/web")?;

    cluster.caught_up().await?;
    let entries = cluster.status(0).await?.raft_index;
    delay(2 * BEYOND_TTL, "heartbeats and reports must write nothing").await;
    assert_eq!(cluster.status(0).await?.raft_index, entries);
    drop(agent);
    let _agent = machine.start()?;

    let index = machine.ports.call("GET", "kv/lock", "")?.index;
    let mut watcher = Connection::open(machine.ports.http)?;
    watcher.send("GET", &format!("kv/lock?index={index}"), "")?;
    let is_used = |n: &usize| {
        metric(cluster.members[*n].client, "conclave_consul_blocked_queries").is_ok_and(|count| count > 0.0)
    };
    let used = retry_until_ok(|| (0..3).find(is_used).ok_or_else(|| anyhow::anyhow!("no query is blocked")))?;
    cluster.server(used)?.pause(true)?;
    watcher.receive()?.ok()?;

    cluster.server((used + 1) % 3)?.pause(true)?;
    delay(BEYOND_TTL, "time without a quorum must not count").await;
    assert_eq!(machine.ports.call("GET", "kv/lock", "")?.status, 500);
    cluster.server(used)?.pause(false)?;
    delay(BEYOND_TTL, "the new leader must not fail the machine").await;
    assert!(machine.ports.get("kv/lock")?[0]["Session"].is_string());
    assert_eq!(machine.ports.get("health/service/web")?, health);
    Ok(())
}
