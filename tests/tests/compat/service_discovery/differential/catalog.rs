//! Services, nodes, checks and filters.

use std::collections::BTreeSet;

use anyhow::Result;
use conclave_tests::consul::Ports;
use serde_json::{Value, json};

use super::{Differences, Pair, lines_of};
use crate::service_discovery::dig;

const WRITES: &[(&str, &str)] = &[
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
    ("agent/check/warn/disk", ""),
    ("agent/check/fail/disk?note=full", ""),
    ("agent/check/deregister/disk", ""),
    ("agent/check/register", r#"{"Name":"memory","TTL":"1h","Status":"warning"}"#),
    ("agent/maintenance?enable=true&reason=reboot", ""),
    ("agent/maintenance?enable=false", ""),
    ("catalog/register", r#"{"Node":"ext","Address":"127.0.0.9","NodeMeta":{"a":"b"}}"#),
    (
        "catalog/register",
        r#"{"Node":"ext","Address":"127.0.0.9","SkipNodeUpdate":true,
            "Service":{"Service":"web","Address":"127.0.0.4","Port":81,"EnableTagOverride":true,"Meta":{"k":"x"},
                       "TaggedAddresses":{"wan":{"Address":"127.0.0.5","Port":82}}},
            "Check":{"CheckID":"up","Name":"up","Status":"passing","ServiceID":"web"}}"#,
    ),
    ("catalog/deregister", r#"{"Node":"ext","CheckID":"up"}"#),
    ("catalog/deregister", r#"{"Node":"ext","ServiceID":"web"}"#),
    ("catalog/deregister", r#"{"Node":"ext"}"#),
    ("agent/service/maintenance/a?enable=true&reason=upgrade", ""),
    ("agent/check/deregister/_service_maintenance:a", ""),
    ("agent/service/deregister/web", ""),
];

/// Writes that must fail, and change nothing.
const INVALID_WRITES: &[(&str, &str)] = &[
    ("agent/service/register", "{}"),
    ("agent/service/register", r#"{"Name":"web","Address":"0.0.0.0"}"#),
    ("agent/service/register", r#"{"Name":"web","Other":1}"#),
    ("agent/service/register", r#"{"Name":"web","Weights":{"Passing":0}}"#),
    ("agent/service/register", r#"{"Name":"web","Check":{"TTL":"1h","Status":"fine"}}"#),
    ("agent/check/register", r#"{"Name":"c"}"#),
    ("agent/check/update/service:a", r#"{"Status":"fine"}"#),
    ("agent/maintenance", ""),
    ("catalog/register", r#"{"Node":"ext"}"#),
    ("catalog/register", r#"{"Node":"ext","Address":"127.0.0.9","Service":{"ID":"e"}}"#),
    ("catalog/register", r#"{"Node":"ext","Address":"127.0.0.9","Check":{"Name":"c","ServiceID":"none"}}"#),
    ("catalog/deregister", "{}"),
];

const READS: &[&str] = &[
    "health/service/web",
    "health/service/WEB?passing",
    "health/service/web?tag=BLUE",
    "health/service/web?node-meta=a:b",
    "health/service/none",
    "health/checks/web",
    "health/state/any",
    "health/state/critical",
    "health/node/$NODE",
    "catalog/services",
    "catalog/service/web",
    "catalog/nodes",
    "catalog/node/$NODE",
    "catalog/node/none",
    "catalog/node-services/$NODE",
    "catalog/datacenters",
    "agent/services",
    "agent/service/a",
    "agent/checks",
    "agent/health/service/id/a",
    "agent/health/service/id/none",
    "agent/health/service/name/web",
    "agent/health/service/name/web?format=text",
    "catalog/services?index=x",
    "catalog/services?stale&consistent",
    "catalog/services?dc=other",
    "agent/members",
    "operator/raft/configuration",
    "health/service/consul",
    "catalog/node/ext",
    "catalog/nodes?node-meta=a:b",
    "catalog/nodes?filter=Meta.a!=b",
    "catalog/service/web?filter=blue+not+in+ServiceTags+and+ServiceMeta.k+matches+`[vw]`",
    "catalog/node/$NODE?filter=Port==80",
    "health/service/web?filter=Checks.Status!=passing",
    "health/service/web?filter=Service.Kind==``+and+not+(Service.Tags+is+empty+or+Service.Port==81)",
    "health/service/web?filter=Service.Nothing==1",
    "health/service/web?filter=Service.Port==x",
    "health/state/any?filter=ServiceName==web",
    "agent/services?filter=k+in+Meta",
    "agent/checks?filter=Status==passing",
];

const QUERIES: [&str; 6] = [
    "web.service.conclave",
    "blue.web.service.dc1.conclave",
    "_web._tcp.service.conclave SRV",
    "consul.service.conclave",
    "ext.node.conclave",
    "$NODE.node.conclave",
];

fn records(ports: Ports, query: &str) -> Result<Value> {
    Ok(json!(dig(ports.dns, &format!("{query} +short"))?.replace(".dc1", "").lines().collect::<BTreeSet<_>>()))
}

/// Compares all reads after each write. `node` is the name of the caller's node.
pub(super) fn compare_catalogs(differences: &mut Differences, [ours, theirs]: [Ports; 2], node: &str) -> Result<()> {
    for write @ (path, body) in WRITES.iter().chain(INVALID_WRITES) {
        let expected = theirs.call("PUT", path, body)?;
        assert_eq!(expected.status == 200, WRITES.contains(write), "{path}: {expected:?}");
        // An agent updates the catalog before it replies.
        differences.compare_replies(path, &ours.call("PUT", path, body)?, &expected);
        for read in READS {
            let read = &read.replace("$NODE", node);
            let place = format!("after {path}: {read}");
            differences.compare_replies(&place, &ours.call("GET", read, "")?, &theirs.call("GET", read, "")?);
        }
        for query in QUERIES {
            let query = &query.replace("$NODE", node);
            differences.compare(
                &format!("after {path}: {query}"),
                &records(ours, query)?,
                &records(theirs, query)?,
                false,
            );
        }
    }
    Ok(())
}

#[test]
#[ignore = "long: downloads Consul"]
fn replies_equal_those_of_consul() -> Result<()> {
    let pair = Pair::start()?;
    let [ours, theirs] = pair.sides();
    let mut differences = Differences::default();
    compare_catalogs(&mut differences, [ours, theirs], "127.0.0.1")?;

    // These describe the server's own process.
    for read in ["agent/self", "status/leader", "status/peers"] {
        differences.compare(read, &ours.get(read)?, &theirs.get(read)?, true);
    }
    lines_of("known.txt")?.iter().for_each(|pattern| differences.expect(pattern));
    differences.finish()
}
