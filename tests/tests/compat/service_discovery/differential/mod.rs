//! Sends the same requests to a member and to a real Consul, and compares statuses, error texts and every field.

mod agent;
mod catalog;
mod keys;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use conclave_tests::{
    consul::{Ports, Reply},
    drop_in::{Started, retry_until_ok},
    process::root,
};
use serde_json::Value;

use super::Member;
use crate::applications::install;

struct Pair {
    member: Member,
    consul: Ports,
    _process: Started,
    _dir: tempfile::TempDir,
}

impl Pair {
    fn start() -> Result<Self> {
        let consul = Ports::free()?;
        let dir = tempfile::tempdir()?;
        let process = consul.start_consul(&install("consul")?, dir.path())?;
        retry_until_ok(|| {
            ensure!(consul.get("catalog/nodes")?[0]["TaggedAddresses"].is_object(), "the agent has not registered");
            Ok(())
        })?;
        Ok(Self { member: Member::start(&[])?, consul, _process: process, _dir: dir })
    }

    fn sides(&self) -> [Ports; 2] {
        [self.member.ports, self.consul]
    }
}

#[derive(Default)]
struct Differences(Vec<String>);

impl Differences {
    fn compare_replies(&mut self, request: &str, ours: &Reply, theirs: &Reply) {
        let lacks_index = ours.index == 0 && theirs.index > 0 && theirs.status != 500;
        let has_same_head = ours.status == theirs.status && !lacks_index;
        match (ours.json(), theirs.json()) {
            (Ok(ours), Ok(theirs)) if has_same_head => self.compare(request, &ours, &theirs, false),
            _ if has_same_head && ours.body.trim() == theirs.body.trim() => {}
            // A member may add advice to Consul's error.
            _ if has_same_head
                && ours.status >= 400
                && !theirs.body.is_empty()
                && ours.body.starts_with(&theirs.body) => {}
            _ => self.0.push(format!("{request}: {ours:?}, but Consul has {theirs:?}")),
        }
    }

    /// With `may_differ`, compares only names and types.
    fn compare(&mut self, place: &str, ours: &Value, theirs: &Value, may_differ: bool) {
        match (ours, theirs) {
            (Value::Object(_), Value::Object(_)) | (Value::Array(_), Value::Array(_)) => {
                let [our_parts, their_parts] = [ours, theirs].map(parts);
                for name in our_parts.keys().chain(their_parts.keys()).collect::<BTreeSet<_>>() {
                    let place = format!("{place} .{name}");
                    match (our_parts.get(name), their_parts.get(name)) {
                        (Some(our), Some(their)) => {
                            self.compare(&place, our, their, may_differ || must_differ(theirs, name))
                        }
                        (Some(_), None) => self.0.push(format!("{place}: added")),
                        (None, _) => self.0.push(format!("{place}: missing")),
                    }
                }
            }
            (Value::String(_), Value::String(_)) | (Value::Number(_), Value::Number(_)) if may_differ => {}
            _ if ours == theirs => {}
            _ => self.0.push(format!("{place}: {ours}, but Consul has {theirs}")),
        }
    }

    /// Removes the differences that have all the words of `pattern`, of which there must be some.
    fn expect(&mut self, pattern: &str) {
        let count = self.0.len();
        self.0.retain(|difference| !pattern.split(' ').all(|word| difference.contains(word)));
        if self.0.len() == count {
            self.0.push(format!("no longer differs: {pattern}"));
        }
    }

    fn finish(self) -> Result<()> {
        ensure!(self.0.is_empty(), "{}", self.0.join("\n"));
        Ok(())
    }
}

/// Whether a field of Consul's `object` is an index, a hash, a random ID, or describes the server's own process.
fn must_differ(object: &Value, field: &str) -> bool {
    let is_server =
        object["Service"] == "consul" || object["Tags"]["role"] == "consul" || object.get("Voter").is_some();
    match field {
        "CreateIndex" | "ModifyIndex" | "Index" | "ContentHash" => true,
        "ID" => object.get("Node").is_some() && object.get("Address").is_some(),
        "Port" | "Address" | "Meta" | "Tags" => is_server,
        _ => false,
    }
}

/// Names the fields of an object or the items of a list. Catalog entries, members and sessions have no defined order,
/// so they are named by their IDs. Other items are named by their position.
fn parts(value: &Value) -> BTreeMap<String, &Value> {
    if let Value::Object(fields) = value {
        return fields.iter().map(|(name, field)| (name.clone(), field)).collect();
    }
    let mut parts = BTreeMap::new();
    for (position, item) in value.as_array().into_iter().flatten().enumerate() {
        let own_id = (!must_differ(item, "ID")).then_some("/ID");
        let member_name = item.get("ProtocolCur").map(|_| "/Name");
        let pointers =
            ["/Node/Node", "/Node", "/Service/ID", "/ServiceID", "/CheckID"].into_iter().chain(member_name.or(own_id));
        let id = pointers.filter_map(|pointer| item.pointer(pointer)?.as_str()).collect::<Vec<_>>().join("/");
        parts.insert(if id.is_empty() || parts.contains_key(&id) { position.to_string() } else { id }, item);
    }
    parts
}

/// Reads a file of this directory, without its comments and empty lines.
fn lines_of(name: &str) -> Result<Vec<String>> {
    let text = std::fs::read_to_string(root().join("tests/tests/compat/service_discovery/differential").join(name))?;
    Ok(text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect())
}

#[test]
fn a_missing_field_or_another_type_is_a_difference() {
    use serde_json::json;
    let count = |ours: Value| {
        let mut differences = Differences::default();
        differences.compare("", &ours, &json!({ "ModifyIndex": 1, "LockIndex": 1, "Value": null }), false);
        differences.0.len()
    };
    assert_eq!(count(json!({ "ModifyIndex": 2, "LockIndex": 1, "Value": null })), 0);
    assert_eq!(count(json!({ "ModifyIndex": "1", "LockIndex": 2, "Extra": 0 })), 4);
}
