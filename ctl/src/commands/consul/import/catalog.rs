//! Copies nodes and their service instances from the *source*, Consul, to the *cluster*, Conclave.
//!
//! Consul's API shows the status of a health check, but only the node's agent knows how to run it. A check is therefore
//! copied as a fixed status, which holds until the next import or until the instance registers itself.
//!
//! Every write goes through `Import::apply_if_allowed`, which skips a `Change::Replace` without `--overwrite`, and a
//! `Change::Delete` without `--prune`. `Change::Withdraw` deletes an earlier copy, and does not need `--prune`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use conclave_agent::{Api, ApiError, encoded, text};
use conclave_registry::liveness;
use futures::future::try_join_all;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Change, Import, Item, NO_MESH, Outcome};
use crate::{failure::Failure, print::Progress};

const CONCURRENT_NODES: usize = 16;
/// The service that lists the servers, on both sides.
const SERVERS_SERVICE: &str = "consul";
/// The instance ID that stands for the node itself, whose own checks have an empty `ServiceID`.
const NODE_ITSELF: &str = "";
/// The field that marks a copy. Any other registration of the instance removes it.
const IMPORTED: &str = "Imported";

const NODE_FIELDS: [&str; 4] = ["ID", "Address", "TaggedAddresses", "Meta"];
const SERVICE_FIELDS: [&str; 9] =
    ["ID", "Service", "Address", "Port", "Tags", "Meta", "Weights", "TaggedAddresses", "EnableTagOverride"];
const CHECK_FIELDS: [&str; 6] = ["CheckID", "Name", "Status", "Notes", "Output", "ServiceID"];

/// A node as one side lists it.
#[derive(Default, Deserialize)]
struct Node {
    /// Null if the side has no such node.
    #[serde(rename = "Node")]
    record: Value,
    #[serde(rename = "Services")]
    services: BTreeMap<String, Value>,
    #[serde(skip)]
    checks: Vec<Value>,
    /// Whether the node runs a Consul server or a Conclave member.
    #[serde(skip)]
    is_server: bool,
    /// Whether Consul reports the node's agent as dead.
    #[serde(skip)]
    has_failed_agent: bool,
}

impl Node {
    async fn read(api: &Api, name: &str) -> Result<Self, ApiError> {
        // The instances and their checks take separate requests, and an instance without checks counts as healthy. So
        // the checks are read both before and after the instances, and merged. If an instance registers just before the
        // instances are read, the later read has its checks. If it deregisters just after, the earlier read does.
        let health = format!("health/node/{}?consistent", encoded(name));
        let earlier: Vec<Value> = api.get(&health).await?;
        let mut node: Self = api.get(&format!("catalog/node/{}?consistent", encoded(name))).await?;
        let later: Vec<Value> = api.get(&health).await?;

        // If both reads have a check, the map keeps the later one.
        let checks = earlier.into_iter().chain(later).map(|check| (text(&check, "CheckID").to_owned(), check));
        // A member lists a placeholder check, `_registered:ID`, for an instance that has none.
        let mut checks: BTreeMap<_, _> = checks.filter(|(id, _)| !id.starts_with("_registered:")).collect();
        node.has_failed_agent = checks.remove(liveness::CHECK_ID).is_some_and(|check| check["Status"] == "critical");
        node.checks = checks.into_values().collect();

        // The servers' own service is not copied.
        node.is_server = node.services.values().any(|service| service["Service"] == SERVERS_SERVICE);
        node.services.retain(|_, service| service["Service"] != SERVERS_SERVICE);

        // An instance without an address is reached at its node's address.
        for service in node.services.values_mut().filter(|service| text(service, "Address").is_empty()) {
            service["Address"] = node.record["Address"].clone();
        }
        node.services.values_mut().chain([&mut node.record]).for_each(normalize_address);
        Ok(node)
    }

    /// Returns the checks of an instance, or those of the node itself for `NODE_ITSELF`.
    fn checks_of<'a>(&'a self, id: &'a str) -> impl Iterator<Item = &'a Value> {
        self.checks.iter().filter(move |check| text(check, "ServiceID") == id)
    }

    /// Maps the ID of each of [`Self::checks_of`] to its status.
    fn statuses<'a>(&'a self, id: &'a str) -> BTreeMap<&'a str, &'a str> {
        self.checks_of(id).map(|check| (text(check, "CheckID"), text(check, "Status"))).collect()
    }

    /// Whether an import created the instance, and it has not registered itself since.
    fn has_imported_copy(&self, id: &str) -> bool {
        self.services.get(id).is_some_and(|service| service[IMPORTED] == true) && !self.runs_checks_of(id)
    }

    /// Ranks the worst of [`Self::checks_of`]: 0 for passing, 1 for a warning and 2 for critical.
    fn severity(&self, id: &str) -> u8 {
        let rank = |check| match text(check, "Status") {
            "passing" => 0,
            "warning" => 1,
            _ => 2,
        };
        self.checks_of(id).map(rank).max().unwrap_or(0)
    }

    fn runs_checks_of(&self, id: &str) -> bool {
        self.checks_of(id).any(is_running)
    }
}

/// What became of a node's own fields and checks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RecordCopy {
    UpToDate,
    /// The node is left out, or the cluster has a different record and `--overwrite` is not set.
    Skipped,
    /// The cluster refused the write.
    Refused,
}

/// One node on both sides.
struct NodeCopy<'a> {
    import: &'a Import<'a>,
    name: &'a str,
    in_source: Node,
    in_cluster: Node,
}

impl Import<'_> {
    pub(super) async fn copy_catalog(&self) -> Result<(), Failure> {
        let mut nodes: Vec<Value> = self.source.get("catalog/nodes?consistent").await?;
        nodes.extend(self.cluster.get::<Vec<Value>>("catalog/nodes?consistent").await?);
        let names = Vec::from_iter(nodes.iter().map(|node| text(node, "Node")).collect::<BTreeSet<_>>());
        let mut progress = Progress::new();
        for (number, batch) in names.chunks(CONCURRENT_NODES).enumerate() {
            progress.report(|| format!("{} of {} nodes", number * CONCURRENT_NODES, names.len()));
            try_join_all(batch.iter().map(|name| self.copy_node(name))).await?;
        }
        Ok(())
    }

    async fn copy_node(&self, name: &str) -> Result<(), Failure> {
        let (in_source, in_cluster) =
            tokio::try_join!(Node::read(&self.source, name), Node::read(&self.cluster, name))?;
        // If ACLs have hidden entries of the source, they must not be taken for deleted ones. This then fails, or
        // clears `sees_whole_source`, which `copy_instance` reads.
        self.check_visibility()?;
        Ok(NodeCopy { import: self, name, in_source, in_cluster }.run().await?)
    }
}

impl NodeCopy<'_> {
    /// Copies the node's record and then its instances. Deletes a node that only the cluster has, unless it is in use.
    async fn run(&self) -> Result<(), ApiError> {
        let Self { import, name, in_source, in_cluster } = self;
        let mut record = RecordCopy::Skipped;
        if in_source.has_failed_agent {
            import.leave_out("node", name, "its agent has failed");
        } else if in_source.is_server && in_source.services.is_empty() {
            import.leave_out("node", name, "it only runs a Consul server");
        } else if !in_source.record.is_null() {
            record = self.copy_record().await?;
            if record == RecordCopy::Refused {
                // Without the node's checks, its instances could seem healthy.
                for id in in_source.services.keys() {
                    import.record(Item::Instance, &self.label(id), Outcome::Failed("its node was refused".to_owned()));
                }
                return Ok(());
            }
        }

        for id in in_source.services.keys().chain(in_cluster.services.keys()).collect::<BTreeSet<_>>() {
            self.copy_instance(id, record).await?;
        }
        if in_source.record.is_null() && !self.is_in_use().await? {
            import.apply_if_allowed(Item::Node, name, Change::Delete, self.deregister("Node", name)).await?;
        }
        Ok(())
    }

    /// Whether a member or a running program has this node. Deregistering it would also end its sessions.
    async fn is_in_use(&self) -> Result<bool, ApiError> {
        if self.in_cluster.is_server || self.in_cluster.checks.iter().any(is_running) {
            return Ok(true);
        }
        let sessions: Vec<Value> = self.import.cluster.get(&format!("session/node/{}", encoded(self.name))).await?;
        Ok(!sessions.is_empty())
    }

    /// Copies the node's own fields and checks.
    async fn copy_record(&self) -> Result<RecordCopy, ApiError> {
        let Self { import, name, in_source, in_cluster } = self;
        let wanted = nonempty_fields(&in_source.record, &NODE_FIELDS);
        let present = nonempty_fields(&in_cluster.record, &NODE_FIELDS);
        // A member fills in some fields that the source leaves empty.
        let is_equal = NODE_FIELDS.iter().all(|field| wanted[field].is_null() || wanted[field] == present[field]);
        let exists = !in_cluster.record.is_null();
        self.report_uncopied_definitions(NODE_ITSELF);
        let change = match self.plan_change(NODE_ITSELF, exists, is_equal) {
            // The cluster lists a member's machine as a node even if no one registered it. Replacing that record does
            // not need `--overwrite`.
            Change::Replace if in_cluster.is_server => Change::Copy,
            change => change,
        };

        // `apply_if_allowed` records a refusal of this entry and returns `Ok`, so the write notes its own result. If
        // the change is skipped, `write` is never polled.
        let is_skipped = matches!(change, Change::Replace) && !import.args.overwrite;
        let mut record = if is_skipped { RecordCopy::Skipped } else { RecordCopy::UpToDate };
        let write = async { self.register(NODE_ITSELF, json!({})).await.inspect_err(|_| record = RecordCopy::Refused) };
        import.apply_if_allowed(Item::Node, name, change, write).await?;
        Ok(record)
    }

    /// Handles an instance that at least one side has. The first case that applies decides:
    ///
    /// 1. Only the cluster has it: delete it, unless its checks run there.
    /// 2. It has registered itself in the cluster: leave it alone.
    /// 3. It has a `Kind`, so it is a proxy or gateway of the service mesh: leave it out.
    /// 4. Its agent has failed: leave it out, and withdraw an earlier copy.
    /// 5. Its node was skipped, and it would seem healthier without the node's checks: report a failure.
    /// 6. Otherwise create or update its copy.
    async fn copy_instance(&self, id: &str, node_record: RecordCopy) -> Result<(), ApiError> {
        let Self { import, in_source, in_cluster, .. } = self;
        let label = self.label(id);
        let present = in_cluster.services.get(id).map(|service| nonempty_fields(service, &SERVICE_FIELDS));
        let Some(service) = in_source.services.get(id) else {
            if in_cluster.runs_checks_of(id) {
                // It has registered itself, so it is not an outdated copy.
                import.record(Item::Instance, &label, Outcome::Extra);
                return Ok(());
            }
            // `--overwrite` is enough to remove an earlier copy, which would otherwise keep its last health and go on
            // receiving traffic. With a limited token, however, the source may only be hiding the instance.
            let is_withdrawn =
                in_cluster.has_imported_copy(id) && import.args.overwrite && import.sees_whole_source.get();
            let change = if is_withdrawn { Change::Withdraw } else { Change::Delete };
            return import.apply_if_allowed(Item::Instance, &label, change, self.deregister("ServiceID", id)).await;
        };

        let reason = if present.is_some() && !in_cluster.has_imported_copy(id) {
            "it has registered itself in the cluster"
        } else if !text(service, "Kind").is_empty() {
            NO_MESH
        } else if in_source.has_failed_agent {
            if present.is_some() {
                import
                    .apply_if_allowed(Item::Instance, &label, Change::Withdraw, self.deregister("ServiceID", id))
                    .await?;
            }
            "its agent has failed"
        } else if node_record == RecordCopy::Skipped && self.would_hide_node_failure(id) {
            let reason = "its node fails a check and was not copied; --overwrite copies both";
            import.record(Item::Instance, &label, Outcome::Failed(reason.to_owned()));
            return Ok(());
        } else {
            let mut wanted = nonempty_fields(service, &SERVICE_FIELDS);
            self.report_uncopied_definitions(id);
            let change = self.plan_change(id, present.is_some(), present.as_ref() == Some(&wanted));
            // These two fields are written, but not compared.
            wanted[IMPORTED] = true.into();
            wanted["Locality"] = service["Locality"].clone();
            let body = json!({ "SkipNodeUpdate": true, "Service": wanted });
            return import.apply_if_allowed(Item::Instance, &label, change, self.register(id, body)).await;
        };
        import.leave_out("instance", &label, reason);
        Ok(())
    }

    /// Whether the source's node is in a worse state than both the instance and the cluster's node.
    fn would_hide_node_failure(&self, id: &str) -> bool {
        self.in_source.severity(NODE_ITSELF) > self.in_source.severity(id).max(self.in_cluster.severity(NODE_ITSELF))
    }

    /// Chooses the change for an instance, or for `NODE_ITSELF`. `exists` says whether the cluster has the entry, and
    /// `is_equal` whether its fields match the source's. If only the statuses of its checks differ, it is copied again.
    fn plan_change(&self, id: &str, exists: bool, is_equal: bool) -> Change {
        let copies_health = !self.in_cluster.runs_checks_of(id);
        // Both `Replace` and `Copy` write the entry, but only `Replace` needs `--overwrite`.
        if exists && !is_equal {
            Change::Replace
        } else if !exists || (copies_health && self.in_source.statuses(id) != self.in_cluster.statuses(id)) {
            Change::Copy
        } else {
            Change::None
        }
    }

    /// Reports each check that will be copied as a fixed status, although the source has a definition for it.
    fn report_uncopied_definitions(&self, id: &str) {
        if self.in_cluster.runs_checks_of(id) {
            return;
        }
        let is_defined = |check: &&Value| is_running(check) || !is_empty(&check["Definition"]);
        for check in self.in_source.checks_of(id).filter(is_defined) {
            let reason = "only its current status is copied; register the check again";
            self.import.leave_out("definition of check", &self.label(text(check, "CheckID")), reason);
        }
    }

    /// Registers an instance or the node with the source's checks, and then removes the checks that the source lacks.
    /// If any of the entry's checks runs in the cluster, all of its checks are left alone.
    ///
    /// Returns true, which tells `Import::apply_if_allowed` that no race was lost.
    async fn register(&self, id: &str, mut body: Value) -> Result<bool, ApiError> {
        let copies_health = !self.in_cluster.runs_checks_of(id);
        body["Node"] = self.name.into();
        // An instance's request describes the node too, because the cluster may list a node that it has not stored.
        for field in NODE_FIELDS {
            body[if field == "Meta" { "NodeMeta" } else { field }] = self.in_source.record[field].clone();
        }
        body["Checks"] = if copies_health {
            self.in_source.checks_of(id).map(|check| nonempty_fields(check, &CHECK_FIELDS)).collect()
        } else {
            json!([])
        };
        self.import.cluster.put("catalog/register", &body).await?;

        if copies_health {
            let wanted = self.in_source.statuses(id);
            for check_id in self.in_cluster.statuses(id).into_keys().filter(|check_id| !wanted.contains_key(check_id)) {
                self.deregister("CheckID", check_id).await?;
            }
        }
        Ok(true)
    }

    /// Removes the node, an instance or a check: `field` is `Node`, `ServiceID` or `CheckID`. Returns true, as
    /// [`Self::register`] does.
    async fn deregister(&self, field: &str, id: &str) -> Result<bool, ApiError> {
        self.import.cluster.put("catalog/deregister", &json!({ "Node": self.name, field: id })).await.map(|()| true)
    }

    fn label(&self, id: &str) -> String {
        format!("{}/{id}", self.name)
    }
}

/// Spells an address as a member does, so that a copy equals its original.
fn normalize_address(entry: &mut Value) {
    if let Some(Value::String(address)) = entry.get_mut("Address") {
        *address = match address.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(ip) => ip.to_string(),
            Err(_) => address.trim_end_matches('.').to_owned(),
        };
    }
}

/// Whether something runs the check. A copied status has no type, and maintenance is only listed as a check.
fn is_running(check: &Value) -> bool {
    !["", "maintenance"].contains(&text(check, "Type"))
}

/// Returns the given fields, except for empty ones, which servers spell in different ways.
fn nonempty_fields(object: &Value, fields: &[&str]) -> Value {
    fields.iter().filter(|field| !is_empty(&object[**field])).map(|field| (*field, object[*field].clone())).collect()
}

fn is_empty(value: &Value) -> bool {
    value.is_null() || [json!(""), json!([]), json!({})].contains(value)
}
