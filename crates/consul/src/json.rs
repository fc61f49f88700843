//! Consul's JSON objects, as views of the registry's instances. Every field that Consul always sends is present, because some
//! clients reject a reply without it.
//!
//! A *node* is Consul's term for a machine. The registry stores a node as an [`Instance`] too, called its *record*, but
//! an instance may be on a node that has no record. `instance.consul` holds the fields that only Consul's API uses.

use std::{borrow::Cow, collections::BTreeMap, net::IpAddr};

use conclave_registry::{CheckKind, Health, Instance, MEMBERS_SERVICE, liveness};
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};
use twox_hash::XxHash3_128;

/// The ID of the extra check that shows a node to be in maintenance.
pub const NODE_MAINTENANCE: &str = "_node_maintenance";
/// Followed by an instance's ID, the ID of the extra check that shows the instance to be in maintenance.
pub const SERVICE_MAINTENANCE: &str = "_service_maintenance:";

/// Serializes an iterator as an array, without collecting it.
pub(crate) struct Array<I>(pub(crate) I);

impl<I: Iterator<Item: Serialize> + Clone> Serialize for Array<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.clone())
    }
}

/// Serializes an iterator of pairs as an object, without collecting it.
pub(crate) struct Object<I>(pub(crate) I);

impl<K: Serialize, V: Serialize, I: Iterator<Item = (K, V)> + Clone> Serialize for Object<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.clone())
    }
}

/// Serializes names and values as an object. The default also stands in for objects that are always empty.
#[derive(Default)]
struct Labels<'a>(&'a [(Box<str>, Box<str>)]);

impl Serialize for Labels<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

/// The tags under which a Consul agent lists an IP address.
fn address_tags(ip: Option<IpAddr>) -> &'static [&'static str] {
    match ip {
        Some(IpAddr::V4(_)) => &["lan_ipv4", "wan_ipv4"],
        Some(IpAddr::V6(_)) => &["lan_ipv6", "wan_ipv6"],
        None => &[],
    }
}

/// The address as it was registered.
fn address(instance: &Instance) -> String {
    let registered = instance.consul.as_ref().map(|fields| &fields.address).filter(|address| !address.is_empty());
    registered.map_or_else(|| instance.host.to_string(), ToString::to_string)
}

/// As in Consul, an address that was omitted in a registration with an agent stays empty.
fn service_address(instance: &Instance) -> String {
    let is_omitted =
        instance.consul.as_ref().is_some_and(|fields| fields.uses_node_address && fields.address.is_empty());
    if is_omitted && instance.node_record.as_deref().is_some_and(Instance::has_agent) {
        String::new()
    } else {
        address(instance)
    }
}

/// Derives a UUID from a node's name. Traefik tells instances apart by node ID and service ID.
pub(crate) fn node_id(name: &str) -> String {
    let hex = format!("{:032x}", XxHash3_128::oneshot(name.as_bytes()));
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Indexes {
    create_index: i64,
    modify_index: i64,
}

impl Indexes {
    fn of(instance: &Instance) -> Self {
        Self { create_index: instance.create_revision, modify_index: instance.mod_revision }
    }
}

/// The fields that [`Node`] and [`CatalogEntry`] share.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Location<'a> {
    #[serde(rename = "ID")]
    id: String,
    node: Cow<'a, str>,
    address: String,
    datacenter: &'a str,
    /// Null if there are none. A Java client requires `wan` in an object.
    tagged_addresses: Option<BTreeMap<&'a str, String>>,
    #[serde(flatten)]
    indexes: Indexes,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Node<'a> {
    #[serde(flatten)]
    location: Location<'a>,
    meta: Labels<'a>,
}

impl<'a> Node<'a> {
    /// Whether both have the same ID, addresses and metadata.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        let Location { id, address, tagged_addresses, .. } = &other.location;
        self.has_id(id)
            && (&self.location.address, &self.location.tagged_addresses, self.meta.0)
                == (address, tagged_addresses, other.meta.0)
    }

    pub(crate) fn has_id(&self, id: &str) -> bool {
        self.location.id.eq_ignore_ascii_case(id)
    }

    pub(crate) fn of(instance: &'a Instance, datacenter: &'a str) -> Self {
        // `record` is `instance` itself if that is a node, and otherwise the record of the node that it is on. Without
        // a record, the node's fields are derived from `instance`.
        let record = instance.described_node();
        let described = record.unwrap_or(instance);
        let fields = record.and_then(|record| record.consul.as_deref());
        let host = instance.node_host();
        let tagged: BTreeMap<_, _> = match fields {
            Some(fields) => {
                fields.tagged_addresses.iter().map(|entry| (&*entry.tag, entry.address.to_string())).collect()
            }
            None => ["lan", "wan"].iter().chain(address_tags(host.ip())).map(|tag| (*tag, host.to_string())).collect(),
        };

        let node = described.node_name();
        let location = Location {
            id: fields
                .filter(|fields| !fields.node_id.is_empty())
                .map_or_else(|| node_id(&node), |fields| fields.node_id.to_string()),
            address: record.map_or_else(|| host.to_string(), address),
            node,
            datacenter,
            tagged_addresses: Some(tagged).filter(|tagged| !tagged.is_empty()),
            indexes: Indexes::of(described),
        };
        Self { location, meta: record.map(|record| Labels(&record.meta)).unwrap_or_default() }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Endpoint {
    address: String,
    port: u16,
}

/// Returns an instance's `TaggedAddresses`: those that an agent would add, overridden by those that were registered.
fn tagged_endpoints(instance: &Instance) -> BTreeMap<&str, Endpoint> {
    let Some(fields) = &instance.consul else { return BTreeMap::new() };
    let agent_tags = if fields.tags_own_address { address_tags(instance.host.ip()) } else { &[] };
    let added = agent_tags.iter().map(|tag| (*tag, Endpoint { address: address(instance), port: instance.port }));
    let given = fields.tagged_addresses.iter();
    added
        .chain(given.map(|entry| (&*entry.tag, Endpoint { address: entry.address.to_string(), port: entry.port })))
        .collect()
}

/// Empty proxy settings, which Consul sends even for a service that is not part of its service mesh.
#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct NoProxy {
    mesh_gateway: Labels<'static>,
    expose: Labels<'static>,
}

/// The fields of a service that the agent routes omit.
#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct NoMesh {
    proxy: NoProxy,
    connect: Labels<'static>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Weights {
    passing: u32,
    warning: u32,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Locality<'a> {
    zone: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Service<'a> {
    #[serde(rename = "ID")]
    pub(crate) id: &'a str,
    #[serde(rename = "Service")]
    name: &'a str,
    tags: &'a [Box<str>],
    address: String,
    meta: Labels<'a>,
    port: u16,
    weights: Weights,
    enable_tag_override: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    imported: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    locality: Option<Locality<'a>>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    tagged_addresses: BTreeMap<&'a str, Endpoint>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) content_hash: Option<String>,
    #[serde(flatten)]
    mesh: Option<NoMesh>,
    #[serde(flatten)]
    indexes: Indexes,
}

impl<'a> Service<'a> {
    pub(crate) fn in_catalog(instance: &'a Instance) -> Self {
        Self { mesh: Some(NoMesh::default()), ..Self::of(instance) }
    }

    /// For the routes that list a node's services. Adds `Imported`, by which an import from Consul recognizes the
    /// instances that it has copied. Consul has no such field, so the other routes omit it.
    pub(crate) fn on_node(instance: &'a Instance) -> Self {
        Self { imported: instance.consul.as_ref().is_some_and(|fields| fields.imported), ..Self::in_catalog(instance) }
    }

    /// Adds a hash that changes with the registration, but not with health.
    pub(crate) fn hashed(instance: &'a Instance) -> Self {
        let content = Self { indexes: Indexes { create_index: 0, modify_index: 0 }, ..Self::of(instance) };
        let hash = XxHash3_128::oneshot(serde_json::json!(content).to_string().as_bytes());
        Self { content_hash: Some(format!("{:016x}", hash >> 64)), ..Self::of(instance) }
    }

    pub(crate) fn of(instance: &'a Instance) -> Self {
        Self {
            id: &instance.id,
            name: &instance.service,
            tags: &instance.tags,
            address: service_address(instance),
            tagged_addresses: tagged_endpoints(instance),
            content_hash: None,
            imported: false,
            mesh: None,
            meta: Labels(&instance.meta),
            port: instance.port,
            weights: Weights { passing: instance.weight, warning: instance.warning_weight },
            enable_tag_override: instance.consul.as_ref().is_some_and(|fields| fields.tag_override),
            locality: (!instance.zone.is_empty()).then_some(Locality { zone: &instance.zone }),
            indexes: Indexes::of(instance),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Check<'a> {
    node: Cow<'a, str>,
    #[serde(rename = "CheckID")]
    pub(crate) id: Cow<'a, str>,
    name: &'a str,
    pub(crate) status: &'static str,
    notes: &'a str,
    output: &'a str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: &'a [Box<str>],
    #[serde(rename = "Type")]
    kind: &'static str,
    definition: Map<String, Value>,
    #[serde(flatten)]
    indexes: Indexes,
}

impl<'a> Check<'a> {
    fn new(instance: &'a Instance, id: Cow<'a, str>, name: &'a str, status: Health) -> Self {
        Self {
            node: instance.described_node().unwrap_or(instance).node_name(),
            id,
            name,
            status: status.as_str(),
            notes: "",
            output: "",
            service_id: if instance.is_node() { "" } else { &instance.id },
            service_name: if instance.is_node() { "" } else { &instance.service },
            service_tags: &instance.tags,
            kind: "",
            definition: Map::new(),
            indexes: Indexes::of(instance),
        }
    }

    /// Returns the own checks of an instance or a node. Clients recognize maintenance by the ID or name of an extra check.
    pub(crate) fn all(instance: &'a Instance) -> impl Iterator<Item = Self> + Clone {
        let maintenance = instance.maintenance.iter().map(|reason| {
            let (id, name) = if instance.is_node() {
                (NODE_MAINTENANCE.into(), "Node Maintenance Mode")
            } else {
                (format!("{SERVICE_MAINTENANCE}{}", instance.id).into(), "Service Maintenance Mode")
            };
            Self { notes: reason, kind: "maintenance", ..Self::new(instance, id, name, Health::Critical) }
        });
        maintenance.chain(instance.checks.iter().map(|check| Self {
            // An agent's notes hold only the digest for `agent/alive`.
            notes: if *check.id == *liveness::CHECK_ID && instance.has_agent() { "" } else { &check.notes },
            output: &check.output,
            kind: check.kind.as_str(),
            definition: match &check.kind {
                CheckKind::Reported { definition } => serde_json::from_str(definition).unwrap_or_default(),
                _ => Map::new(),
            },
            ..Self::new(instance, Cow::Borrowed(&check.id), &check.name, check.status)
        }))
    }

    /// Returns the checks of the instance's node, followed by its own.
    fn with_node(instance: &'a Instance) -> Vec<Self> {
        instance.node_record.as_deref().into_iter().chain([instance]).flat_map(Self::all).collect()
    }

    /// Like [`Self::all`], with a passing check for an instance that has none. Traefik's watch mode reloads only when the list
    /// of all checks differs, and would miss such instances.
    pub(crate) fn all_or_placeholder(instance: &'a Instance) -> impl Iterator<Item = Self> + Clone {
        // `MEMBERS_SERVICE` is the built-in service `consul`, which lists the cluster's members.
        let needs_placeholder = instance.checks.is_empty() && *instance.service != *MEMBERS_SERVICE;
        let placeholder = needs_placeholder.then_some(instance).into_iter().map(|instance| {
            let id = format!("_registered:{}", instance.id);
            Self::new(instance, id.into(), "Instance is registered", Health::Passing)
        });
        Self::all(instance).chain(placeholder)
    }
}

/// An element of `health/service`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct HealthEntry<'a> {
    node: Node<'a>,
    service: Service<'a>,
    checks: Vec<Check<'a>>,
}

impl<'a> HealthEntry<'a> {
    pub(crate) fn of(instance: &'a Instance, datacenter: &'a str) -> Self {
        Self {
            node: Node::of(instance, datacenter),
            service: Service::in_catalog(instance),
            checks: Check::with_node(instance),
        }
    }
}

/// An element of `agent/health/service`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AgentHealth<'a> {
    aggregated_status: &'static str,
    service: Service<'a>,
    checks: Vec<Check<'a>>,
}

impl<'a> AgentHealth<'a> {
    pub(crate) fn of(instance: &'a Instance) -> Self {
        // Only on these routes, Consul lists the fields of an empty definition.
        let unset = serde_json::json!({
            "Interval": "0s", "Timeout": "0s", "DeregisterCriticalServiceAfter": "0s",
            "HTTP": "", "Header": null, "Method": "", "Body": "", "TLSSkipVerify": false, "TCP": "",
        });
        let mut checks = Check::with_node(instance);
        for check in checks.iter_mut().filter(|check| check.definition.is_empty()) {
            check.definition = unset.as_object().cloned().unwrap_or_default();
        }

        Self { aggregated_status: instance.health().as_str(), service: Service::of(instance), checks }
    }
}

/// An element of `catalog/service`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CatalogEntry<'a> {
    #[serde(flatten)]
    location: Location<'a>,
    node_meta: Labels<'a>,
    service_kind: &'static str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: &'a [Box<str>],
    service_address: String,
    service_weights: Weights,
    service_meta: Labels<'a>,
    service_port: u16,
    service_enable_tag_override: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    service_tagged_addresses: BTreeMap<&'a str, Endpoint>,
    service_proxy: NoProxy,
    service_connect: Labels<'a>,
}

impl<'a> CatalogEntry<'a> {
    pub(crate) fn of(instance: &'a Instance, datacenter: &'a str) -> Self {
        let node = Node::of(instance, datacenter);
        let service = Service::of(instance);
        Self {
            location: Location { indexes: service.indexes, ..node.location },
            node_meta: node.meta,
            service_kind: "",
            service_id: service.id,
            service_name: service.name,
            service_tags: service.tags,
            service_address: service.address,
            service_weights: service.weights,
            service_meta: service.meta,
            service_port: service.port,
            service_enable_tag_override: service.enable_tag_override,
            service_tagged_addresses: service.tagged_addresses,
            service_proxy: NoProxy::default(),
            service_connect: Labels::default(),
        }
    }
}

/// The reply of `catalog/node` and `catalog/node-services`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct NodeServices<'a, S> {
    pub(crate) node: Option<Node<'a>>,
    pub(crate) services: S,
}
