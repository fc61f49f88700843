//! A change wakes exactly the blocking queries that it concerns.

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::Member;

const REGISTER: &str = "catalog/register";
const DEREGISTER: &str = "catalog/deregister";

/// Each watcher's name and route.
const WATCHERS: &[(&str, &str)] = &[
    ("nodes", "catalog/nodes"),
    ("services", "catalog/services"),
    ("node", "catalog/node/A"),
    ("node", "catalog/node-services/a"),
    ("node-checks", "health/node/a"),
    ("node-sessions", "session/node/A"),
    ("web", "catalog/service/web"),
    ("web-health", "health/service/web"),
    ("web-checks", "health/checks/web"),
    ("any", "health/state/any"),
    ("critical", "health/state/critical"),
    ("unknown", "catalog/node/unknown"),
    ("unknown", "catalog/service/unknown"),
    ("unknown", "health/service/unknown"),
];

fn instance(node: &str, service: &str, status: &str) -> Value {
    let check = json!({ "Name": service, "ServiceID": service, "Status": status });
    json!({ "Node": node, "Address": "127.0.1.1", "Service": { "Service": service }, "Check": check })
}

/// Makes a change, and requires that it wakes the `expected` watchers and no others. Returns the reply to the change.
fn expect_woken(member: &Member, path: &str, body: &Value, expected: &str) -> Result<Value> {
    let consul = &member.consul;
    member.wait_for_blocked(0.0)?;
    let mut watchers = Vec::new();
    for (name, route) in WATCHERS {
        let index = consul.call("GET", route, "")?.ok()?.index;
        watchers.push((name, route, index, consul.send("GET", &format!("{route}?index={index}"), "")?));
    }
    member.wait_for_blocked(WATCHERS.len() as f64)?;

    let reply = consul.json("PUT", path, &body.to_string())?;
    let mut still_blocked = 0.0;
    for (name, route, index, connection) in &mut watchers {
        if expected.split(' ').any(|woken| woken == **name) {
            let woken = connection.receive().with_context(|| format!("{route} after {body}"))?.ok()?;
            assert!(woken.index > *index, "{route} after {body}");
        } else {
            still_blocked += 1.0;
        }
    }
    member.wait_for_blocked(still_blocked).with_context(|| format!("{path} {body}"))?;
    Ok(reply)
}

#[tokio::test]
async fn a_change_wakes_only_the_watchers_that_it_concerns() -> Result<()> {
    let member = Member::start().await?;
    for (node, service) in [("a", "web"), ("b", "db")] {
        member.consul.json("PUT", REGISTER, &instance(node, service, "passing").to_string())?;
    }

    for (node, expected) in [("b", ""), ("a", "node-sessions")] {
        let session = expect_woken(&member, "session/create", &json!({ "Node": node }), expected)?;
        let id = session["ID"].as_str().context("no session ID")?;
        expect_woken(&member, &format!("session/destroy/{id}"), &Value::Null, expected)?;
    }

    let node_check = json!({ "Node": "a", "Address": "127.0.1.1", "Check": { "Name": "up", "Status": "passing" } });
    let of_web = "nodes services node node-checks web web-health web-checks any";
    for (path, body, expected) in [
        (REGISTER, instance("b", "db", "critical"), "any critical"),
        (REGISTER, instance("a", "web", "warning"), "node-checks web-health web-checks any"),
        (REGISTER, node_check, "node-checks web-health any"),
        (REGISTER, instance("a", "cache", "passing"), "services node node-checks any"),
        (DEREGISTER, json!({ "Node": "b" }), "nodes services any critical"),
        (REGISTER, json!({ "Node": "a", "Address": "127.0.1.1", "NodeMeta": { "rack": "1" } }), of_web),
        (DEREGISTER, json!({ "Node": "a" }), of_web),
        (REGISTER, instance("unknown", "unknown", "passing"), "nodes services any unknown"),
    ] {
        expect_woken(&member, path, &body, expected)?;
    }
    Ok(())
}
