//! Imports tokens from a real Consul, and compares what each may see and do on both sides.

use std::{collections::BTreeSet, fs, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    consul::Ports,
    drop_in::{Started, retry_until_ok},
    process::{conclavectl, root, stdout_of},
};
use serde_json::{Value, json};

use super::{Member, dig, get};
use crate::applications::install;

const CONSUL_ROOT: &str = "11111111-2222-3333-4444-555555555555";

/// Reads a file of this directory, without its comments and empty lines.
fn lines_of(name: &str) -> Result<Vec<String>> {
    let text = fs::read_to_string(root().join("tests/tests/compat/service_discovery/policies").join(name))?;
    Ok(text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect())
}

fn ctl(member: &Member, line: &str) -> Result<String> {
    let mut command = Command::new(conclavectl()?);
    command.arg(format!("--endpoints={}", member.server.client)).args(["--dial-timeout=30s", "--command-timeout=30s"]);
    command.args(line.split(' ')).env("CONSUL_HTTP_TOKEN", CONSUL_ROOT);
    stdout_of(command)
}

/// Starts a member with authentication. Requests without a token act as the user `app` once that exists.
fn start_member() -> Result<Member> {
    let member = Member::start(&["--bcrypt-cost=4", "--registry-anonymous-user=app"])?;
    ctl(&member, "user add root:pw")?;
    ctl(&member, "auth enable")?;
    Ok(member)
}

/// Names the nodes, instances, checks, sessions and keys in a reply. Other tests compare their fields.
fn entries(reply: &Value) -> BTreeSet<String> {
    let name = |entry: &Value| {
        let fields = ["", "/Node/Node", "/Node", "/Service/ID", "/Service", "/ServiceID", "/CheckID", "/Name", "/Key"];
        fields.iter().filter_map(|field| entry.pointer(field)?.as_str()).collect::<Vec<_>>().join("/")
    };
    match reply {
        Value::Array(items) => items.iter().map(name).collect(),
        Value::Object(fields) if fields.contains_key("Services") => {
            entries(&reply["Services"]).into_iter().chain(reply["Node"].is_object().then(|| name(reply))).collect()
        }
        Value::Object(fields) if fields.contains_key("Service") => [name(reply)].into(),
        Value::Object(fields) => fields.keys().cloned().collect(),
        Value::Null => BTreeSet::new(),
        other => [other.to_string()].into(),
    }
}

/// Runs the lines of `requests.txt` with `token`, and describes each outcome.
fn outcomes(ports: Ports, root_token: &str, token: &str) -> Result<Vec<String>> {
    let mut session = String::new();
    let mut outcomes = Vec::new();
    for line in lines_of("requests.txt")? {
        if let Some(query) = line.strip_prefix("dig ") {
            let answer = dig(ports.dns, &format!("+short {query}"))?;
            outcomes.push(format!("{line}: {:?}", BTreeSet::from_iter(answer.lines())));
            continue;
        }

        let (request, token) = line.strip_prefix("root ").map_or((&*line, token), |request| (request, root_token));
        let request = request.replace("SESSION", &session);
        let mut words = request.splitn(3, ' ');
        let [method, path, body] = std::array::from_fn(|_| words.next().unwrap_or_default());
        let separator = if path.contains('?') { '&' } else { '?' };
        let reply = ports.call(method, &format!("{path}{separator}token={token}"), body)?;
        ensure!(token != root_token || reply.status == 200, "{line}: {reply:?}");

        let json = reply.json().unwrap_or_default();
        if token == root_token && path == "session/create" {
            json["ID"].as_str().context("no session ID")?.clone_into(&mut session);
        }
        outcomes.push(format!("{line}: {} {:?}", reply.status, entries(&json)));
    }
    Ok(outcomes)
}

#[test]
#[ignore = "long: downloads Consul"]
fn policies_mean_what_they_mean_in_consul() -> Result<()> {
    let consul = Ports::free()?;
    let dir = tempfile::tempdir()?;
    let mut command = consul.consul_command(&install("consul")?, dir.path())?;
    command.arg("-hcl").arg(format!(
        r#"primary_datacenter="dc1" acl {{ enabled=true default_policy="deny" tokens {{ master="{CONSUL_ROOT}" agent="{CONSUL_ROOT}" }} }}"#
    ));
    let _process = Started::new(command)?;
    let member = start_member()?;
    let put =
        |path: &str, body: Value| consul.call("PUT", &format!("{path}?token={CONSUL_ROOT}"), &body.to_string())?.ok();
    retry_until_ok(|| {
        ensure!(consul.get(&format!("catalog/service/consul?token={CONSUL_ROOT}"))?[0].is_object(), "no server yet");
        put("acl/policy", json!({ "Name": "ready" }))
    })?;

    let mut differences = Vec::new();
    let mut compare = |policy: &str, token: &str| {
        let both = outcomes(member.ports, "root:pw", token)?.into_iter().zip(outcomes(consul, CONSUL_ROOT, token)?);
        let different = both.filter(|(ours, theirs)| ours != theirs);
        differences.extend(different.map(|(ours, theirs)| format!("{policy}\n  member: {ours}\n  Consul: {theirs}")));
        anyhow::Ok(())
    };
    compare("no token", "")?;

    for (number, policy) in lines_of("policies.txt")?.iter().enumerate() {
        let settings = if policy.starts_with('{') {
            serde_json::from_str(policy)?
        } else {
            put("acl/policy", json!({ "Name": number.to_string(), "Rules": policy }))?;
            json!({ "Policies": [{ "Name": number.to_string() }] })
        };
        let token = put("acl/token", settings)?.json()?;
        let (accessor, secret) = token["AccessorID"].as_str().zip(token["SecretID"].as_str()).context("no token")?;
        // Consul's DNS uses this token.
        put("agent/token/default", json!({ "Token": secret }))?;
        ctl(&member, &format!("--user=root:pw consul token import app --from={} --accessor={accessor}", consul.http))?;
        compare(policy, secret)?;
    }
    ensure!(differences.is_empty(), "{}", differences.join("\n"));
    Ok(())
}

#[test]
fn rules_apply_to_prometheus_and_grpc() -> Result<()> {
    let member = start_member()?;
    for (node, address, service) in [("a", "127.0.1.1", "web"), ("b", "127.0.1.2", "web"), ("a2", "127.0.1.3", "db")] {
        let entry = json!({ "Node": node, "Address": address, "Service": { "Service": service, "Port": 80 } });
        member.ports.put("catalog/register?token=root:pw", &entry.to_string())?;
    }
    let rules = tempfile::NamedTempFile::new()?;
    fs::write(&rules, r#"service_prefix "w" { policy = "read" } node_prefix "a" { policy = "read" }"#)?;
    ctl(&member, "--user=root:pw user add app:pw")?;
    ctl(&member, &format!("--user=root:pw consul token create app --rules={}", rules.path().display()))?;

    for listed in
        [get(member.server.client, "/sd/prometheus", &[])?.1, ctl(&member, "--user=app:pw service health web")?]
    {
        let shown = ["127.0.1.1", "127.0.1.2", "127.0.1.3"].map(|address| listed.contains(address));
        assert_eq!(shown, [true, false, false], "{listed}");
    }
    let services = ctl(&member, "--user=app:pw service list")?;
    assert!(services.contains("web") && !services.contains("db"), "{services}");
    Ok(())
}
