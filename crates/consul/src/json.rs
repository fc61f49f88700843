//! Consul's JSON objects, as views of the registry's instances. Lists and maps are never null.

use std::{borrow::Cow, net::IpAddr};

use conclave_registry::{Health, Instance};
use serde::{Serialize, Serializer};
use twox_hash::XxHash3_128;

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

#[derive(Default)]
struct Labels<'a>(&'a [(Box<str>, Box<str>)]);

impl Serialize for Labels<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

/// An instance that was registered without a node is on the node named after its host.
pub(crate) fn node_name(instance: &Instance) -> Cow<'_, str> {
    if instance.node.is_empty() { instance.host.to_string().into() } else { Cow::Borrowed(&instance.node) }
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
    address: Cow<'a, str>,
    datacenter: &'a str,
    tagged_addresses: Labels<'a>,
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
    pub(crate) fn of(instance: &'a Instance, datacenter: &'a str) -> Self {
        let node = node_name(instance);
        let location = Location {
            id: node_id(&node),
            address: if node.parse::<IpAddr>().is_ok() { node.clone() } else { instance.host.to_string().into() },
            node,
            datacenter,
            tagged_addresses: Labels::default(),
            indexes: Indexes::of(instance),
        };
        Self { location, meta: Labels::default() }
    }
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
    id: &'a str,
    #[serde(rename = "Service")]
    name: &'a str,
    tags: &'a [Box<str>],
    address: String,
    meta: Labels<'a>,
    port: u16,
    weights: Weights,
    enable_tag_override: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    locality: Option<Locality<'a>>,
    #[serde(flatten)]
    indexes: Indexes,
}

impl<'a> Service<'a> {
    pub(crate) fn of(instance: &'a Instance) -> Self {
        Self {
            id: &instance.id,
            name: &instance.service,
            tags: &instance.tags,
            address: instance.host.to_string(),
            meta: Labels(&instance.meta),
            port: instance.port,
            weights: Weights { passing: instance.weight, warning: instance.warning_weight },
            enable_tag_override: false,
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
    definition: Labels<'a>,
    #[serde(flatten)]
    indexes: Indexes,
}

impl<'a> Check<'a> {
    fn new(instance: &'a Instance, id: Cow<'a, str>, name: &'a str, status: Health) -> Self {
        Self {
            node: node_name(instance),
            id,
            name,
            status: status.as_str(),
            notes: "",
            output: "",
            service_id: &instance.id,
            service_name: &instance.service,
            service_tags: &instance.tags,
            kind: "",
            definition: Labels::default(),
            indexes: Indexes::of(instance),
        }
    }

    /// Returns an instance's checks. Clients recognize maintenance by the ID or name of an extra check.
    pub(crate) fn all(instance: &'a Instance) -> impl Iterator<Item = Self> + Clone {
        let maintenance = instance.maintenance.iter().map(|reason| {
            let id = format!("_service_maintenance:{}", instance.id).into();
            Self {
                notes: reason,
                kind: "maintenance",
                ..Self::new(instance, id, "Service Maintenance Mode", Health::Critical)
            }
        });
        maintenance.chain(instance.checks.iter().map(|check| Self {
            notes: &check.notes,
            output: &check.output,
            kind: check.kind.as_str(),
            ..Self::new(instance, Cow::Borrowed(&check.id), &check.name, check.status)
        }))
    }

    /// Like [`Self::all`], with a passing check for an instance that has none. Traefik's watch mode reloads only when the list
    /// of all checks differs, and would miss such instances.
    pub(crate) fn at_least_one(instance: &'a Instance) -> impl Iterator<Item = Self> + Clone {
        let unchecked = instance.checks.is_empty().then_some(instance).into_iter();
        Self::all(instance).chain(unchecked.map(|instance| {
            Self::new(
                instance,
                format!("_registered:{}", instance.id).into(),
                "Instance is registered",
                Health::Passing,
            )
        }))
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
            service: Service::of(instance),
            checks: Check::all(instance).collect(),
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
        let checks = Check::all(instance).collect();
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
}

impl<'a> CatalogEntry<'a> {
    pub(crate) fn of(instance: &'a Instance, datacenter: &'a str) -> Self {
        let (node, service) = (Node::of(instance, datacenter), Service::of(instance));
        Self {
            location: node.location,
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
