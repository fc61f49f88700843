//! Compares replies with those of a real Consul.

use anyhow::{Result, ensure};
use conclave_tests::{consul::Ports, drop_in::retry_until_ok};
use serde_json::Value;

use super::{Member, dig};
use crate::applications::install;

const WRITES: [(&str, &str); 8] = [
    (
        "agent/service/register",
        r#"{"Name":"web","ID":"a","Address":"127.0.0.2","Port":80,"Tags":["blue"],"Meta":{"k":"v"},
            "Weights":{"Passing":3,"Warning":2},"Check":{"TTL":"1h","Notes":"note"}}"#,
    ),
    ("agent/check/pass/service:a?note=all+good", ""),
    (
        "agent/service/register",
        r#"{"name":"web","address":"127.0.0.3","meta":{"k":"w"},"checks":[{"ttl":"1h","status":"passing"},{"ttl":"1h"}]}"#,
    ),
    ("agent/check/update/service:web:2", r#"{"Status":"warning","Output":"slow"}"#),
    ("agent/check/register", r#"{"Name":"disk","ServiceID":"a","TTL":"1h"}"#),
    ("agent/check/deregister/disk", ""),
    ("agent/service/maintenance/a?enable=true&reason=upgrade", ""),
    ("agent/service/deregister/web", ""),
];

const READS: [&str; 19] = [
    "health/service/web",
    "health/service/WEB?passing",
    "health/service/web?tag=BLUE",
    "health/service/web?node-meta=a:b",
    "health/service/none",
    "health/checks/web",
    "health/state/any",
    "health/state/critical",
    "health/node/127.0.0.1",
    "catalog/services",
    "catalog/service/web",
    "catalog/nodes",
    "catalog/node/127.0.0.1",
    "catalog/node/none",
    "catalog/node-services/127.0.0.1",
    "catalog/datacenters",
    "agent/services",
    "agent/service/a",
    "agent/checks",
];

/// Removes the documented differences: indexes, node IDs, the service mesh, and Consul's entries about itself.
fn normalize(value: &mut Value) {
    const SUFFIXES: [&str; 7] =
        ["Index", "ContentHash", "TaggedAddresses", "Proxy", "Connect", "consul", "consul-network-segment"];
    match value {
        Value::Array(items) => {
            items.retain(|item| item["CheckID"] != "serfHealth" && item["Service"] != "consul");
            items.iter_mut().for_each(normalize);
            items.sort_by_key(Value::to_string);
        }
        Value::Object(fields) => {
            if fields.contains_key("Datacenter") {
                fields.remove("ID");
            }
            fields.retain(|name, _| !SUFFIXES.iter().any(|suffix| name.ends_with(suffix)));
            fields.values_mut().for_each(normalize);
        }
        _ => {}
    }
}

#[test]
#[ignore = "long: downloads Consul"]
fn replies_equal_those_of_consul() -> Result<()> {
    let (member, reference, dir) = (Member::start(&[])?, Ports::free()?, tempfile::tempdir()?);
    let _consul = reference.start_consul(&install("consul")?, dir.path())?;
    // Consul's agent updates the catalog in the background.
    let compare = |step: &str, read: &dyn Fn(Ports) -> Result<Value>| {
        retry_until_ok(|| {
            let mut replies = [read(member.ports)?, read(reference)?];
            replies.iter_mut().for_each(normalize);
            ensure!(replies[0] == replies[1], "{step}\nConclave: {}\nConsul:   {}", replies[0], replies[1]);
            Ok(())
        })
    };
    for (path, body) in WRITES {
        member.ports.put(path, body)?;
        reference.put(path, body)?;
        for read in READS {
            compare(&format!("{read} after {path}"), &|ports| ports.get(read))?;
        }
        for query in ["web.service.conclave", "blue.web.service.dc1.conclave", "_web._tcp.service.conclave SRV"] {
            let records =
                |ports: Ports| Ok(dig(ports.dns, &format!("{query} +short"))?.replace(".dc1", "").lines().collect());
            compare(&format!("{query} after {path}"), &records)?;
        }
    }
    Ok(())
}
