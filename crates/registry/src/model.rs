//! Instances and their checks. The JSON form of these types is the stored registration.
//!
//! An *endpoint record* is the key from which etcd clients learn an instance's address. A *managed* instance was
//! registered through the registry, which writes that record. A *plain* record was defined by a client directly.
//!
//! A *node* is a machine that instances run on, as in Consul. Its *record* holds its own address and checks, and is
//! stored like an instance.

use std::{borrow::Cow, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::{
    Alias, Host, InstanceKey, NODES, RecordFormat,
    probe::{Probe, ProbeOptions},
};

/// The length of a node's ID.
pub const UUID_BYTES: usize = 36;

/// Ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    Passing,
    Warning,
    Critical,
    /// Applies to instances, not to checks.
    Maintenance,
}

impl Health {
    pub const ALL: [Self; 4] = [Self::Passing, Self::Warning, Self::Critical, Self::Maintenance];

    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
            Self::Maintenance => "maintenance",
        }
    }

    /// Whether an instance in this state receives traffic.
    #[must_use]
    pub fn is_healthy(self) -> bool {
        self <= Self::Warning
    }
}

/// Why a supervised program has no endpoint record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Absence {
    Starting,
    Failing,
}

/// Names and values, sorted by name.
pub(crate) type Pairs = Box<[(Box<str>, Box<str>)]>;

/// A further address of an instance or a node. It is stored and returned, and need not be a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaggedAddress {
    pub tag: Box<str>,
    pub address: Box<str>,
    pub port: u16,
}

/// The fields of a registration that only the Consul API returns.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsulFields {
    /// The address as it was registered, if that is not a host. It may be a URL.
    #[serde(default, skip_serializing_if = "is_default")]
    pub address: Box<str>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub tagged_addresses: Box<[TaggedAddress]>,
    /// No address was registered, so the instance moves with its node.
    #[serde(default, skip_serializing_if = "is_default")]
    pub uses_node_address: bool,
    /// The instance's own address is also listed under the tags that a Consul agent adds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tags_own_address: bool,
    /// Consul's `EnableTagOverride`. It is stored and returned, and has no other effect.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tag_override: bool,
    /// An import from Consul made this copy, and no registration has replaced it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub imported: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub node_id: Box<str>,
}

impl ConsulFields {
    fn text_bytes(&self) -> usize {
        let tagged = self.tagged_addresses.iter().map(|one| size_of_val(one) + one.tag.len() + one.address.len());
        self.address.len() + self.node_id.len() + tagged.sum::<usize>()
    }
}

/// One instance of a service, or the record of a node, which is an instance of [`NODES`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    #[serde(skip)]
    pub service: Box<str>,
    /// The end of the instance's keys, which is unique within its service.
    #[serde(skip)]
    pub suffix: Box<str>,
    pub id: Box<str>,
    /// The machine that scopes `id`, or empty.
    #[serde(default, skip_serializing_if = "is_default")]
    pub node: Box<str>,
    pub host: Host,
    pub port: u16,
    #[serde(default, skip_serializing_if = "is_default")]
    pub zone: Box<str>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub tags: Box<[Box<str>]>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub meta: Pairs,
    pub weight: u32,
    /// Replaces `weight` while the instance's health is [`Health::Warning`].
    pub warning_weight: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    pub checks: Box<[Check]>,
    /// The reason, if the instance is in maintenance.
    #[serde(default, skip_serializing_if = "is_default")]
    pub maintenance: Option<Box<str>>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub consul: Option<Box<ConsulFields>>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub absence: Option<Absence>,
    /// The record of the instance's node, whose checks and maintenance apply to the instance too.
    #[serde(skip)]
    pub node_record: Option<Arc<Instance>>,
    /// The [`Instance::node_health`] that the endpoint record reflects.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) published_node_health: Option<Health>,
    /// A check failed when the store had no space to record which, so only the endpoint record was deleted.
    #[serde(skip)]
    pub(crate) withdrawn: bool,
    /// The instance is healthy and has no checks, but a client has deleted its endpoint record. The leader restores it.
    #[serde(skip)]
    pub(crate) lacks_record: bool,
    /// False for a plain endpoint record, which its client maintains.
    #[serde(skip)]
    pub managed: bool,
    /// Set for a framework's own record, which only that framework may change.
    #[serde(skip)]
    pub record_format: Option<RecordFormat>,
    #[serde(skip)]
    pub create_revision: i64,
    #[serde(skip)]
    pub mod_revision: i64,
}

impl Instance {
    #[must_use]
    pub fn health(&self) -> Health {
        if self.maintenance.is_some() {
            return Health::Maintenance;
        }
        self.checks.iter().map(|check| check.status).chain(self.node_health()).max().unwrap_or(Health::Passing)
    }

    /// The health of the instance's node, unless it is passing.
    pub(crate) fn node_health(&self) -> Option<Health> {
        Some(self.node_record.as_ref()?.health()).filter(|health| *health != Health::Passing)
    }

    #[must_use]
    pub fn is_node(&self) -> bool {
        *self.service == *NODES
    }

    /// An instance that was registered without a node is on the node named after its host.
    #[must_use]
    pub fn node_name(&self) -> Cow<'_, str> {
        if self.node.is_empty() { self.host.to_string().into() } else { Cow::Borrowed(&self.node) }
    }

    /// The ID in the record of a node. Consul requires a UUID. Other IDs are stored, but identify nothing.
    #[must_use]
    pub fn node_uuid(&self) -> Option<&str> {
        Some(&*self.consul.as_ref()?.node_id).filter(|id| id.len() == UUID_BYTES)
    }

    /// The record of the node that this is, or is on.
    #[must_use]
    pub fn described_node(&self) -> Option<&Self> {
        if self.is_node() { Some(self) } else { self.node_record.as_deref() }
    }

    /// The address of the instance's node. Without a record, it is the node's name if that is an IP address, or else
    /// the instance's host.
    #[must_use]
    pub fn node_host(&self) -> Host {
        match self.described_node() {
            Some(node) => node.host.clone(),
            None => self.node.parse().map_or_else(|_| self.host.clone(), Host::Ip),
        }
    }

    /// Whether two states of an instance have the same node, address, zone, weights, tags, metadata and Consul fields. The
    /// catalog treats any other difference as a change of health.
    pub(crate) fn is_registered_like(&self, other: &Self) -> bool {
        (&self.host, self.port, &self.zone, self.weight) == (&other.host, other.port, &other.zone, other.weight)
            && (&self.node, self.warning_weight) == (&other.node, other.warning_weight)
            && (&self.tags, &self.meta, &self.consul) == (&other.tags, &other.meta, &other.consul)
    }

    /// The instance's share of traffic in its current state.
    #[must_use]
    pub fn effective_weight(&self) -> u32 {
        match self.health() {
            Health::Passing => self.weight,
            Health::Warning => self.warning_weight,
            Health::Critical | Health::Maintenance => 0,
        }
    }

    /// Returns `HOST:PORT`.
    #[must_use]
    pub fn address(&self) -> String {
        self.host.with_port(self.port)
    }

    /// Ignores ASCII case, as DNS does.
    #[must_use]
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own.eq_ignore_ascii_case(tag))
    }

    #[must_use]
    pub fn key(&self) -> InstanceKey {
        InstanceKey { service: self.service.clone(), suffix: self.suffix.clone() }
    }

    pub(crate) fn check(&self, id: &str) -> Option<&Check> {
        self.checks.iter().find(|check| *check.id == *id)
    }

    /// The number of checks that the leader runs periodically.
    pub(crate) fn probe_count(&self) -> usize {
        self.checks.iter().filter(|check| matches!(check.kind, CheckKind::Probe(_) | CheckKind::Alias(_))).count()
    }

    /// Estimates the memory of the parts whose size the client chooses. Check output has its own limit.
    pub(crate) fn text_bytes(&self) -> usize {
        let meta = self.meta.iter().flat_map(|(name, value)| [name, value]);
        let checks = self.checks.iter().flat_map(|check| [&check.id, &check.name, &check.notes]);
        let texts = [&self.id, &self.node, &self.zone].into_iter().chain(&self.tags).chain(meta).chain(checks);
        let definitions = self.checks.iter().map(|check| check.kind.text_bytes());
        let consul = self.consul.as_deref().map(ConsulFields::text_bytes);
        texts.map(|text| size_of::<Box<str>>() + text.len()).chain(definitions).chain(consul).sum()
    }
}

/// A health check and its current status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    pub id: Box<str>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub name: Box<str>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub notes: Box<str>,
    pub kind: CheckKind,
    /// The instance is removed when the check has been critical for this long. 0 means never.
    #[serde(default, skip_serializing_if = "is_default")]
    pub deregister_after_ms: u64,
    pub status: Health,
    #[serde(default, skip_serializing_if = "is_default")]
    pub output: Box<str>,
    /// The number of status changes, which distinguishes one critical period from the next.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) transitions: u32,
    /// A TTL check's lease has expired, and the leader has not marked it critical yet.
    #[serde(skip)]
    pub(crate) overdue: bool,
}

impl Check {
    /// Returns a critical check that is named after its kind.
    pub(crate) fn new(kind: CheckKind) -> Self {
        Self {
            id: kind.as_str().into(),
            name: Box::default(),
            notes: Box::default(),
            kind,
            deregister_after_ms: 0,
            status: Health::Critical,
            output: Box::default(),
            transitions: 0,
            overdue: false,
        }
    }

    pub(crate) fn probe(&self) -> Option<&ProbeSpec> {
        match &self.kind {
            CheckKind::Probe(spec) => Some(spec),
            CheckKind::Ttl { .. } | CheckKind::Record | CheckKind::Reported { .. } | CheckKind::Alias(_) => None,
        }
    }

    pub(crate) fn target(&self) -> Option<&Probe> {
        self.probe().map(|spec| &spec.probe)
    }

    /// The TTL, if this is a TTL check that needs heartbeats to keep its status.
    pub(crate) fn ttl_ms_if_healthy(&self) -> Option<u64> {
        match self.kind {
            CheckKind::Ttl { ms } if self.status.is_healthy() => Some(ms),
            _ => None,
        }
    }

    pub(crate) fn set_status(&mut self, status: Health, output: &str) {
        self.transitions = self.transitions.wrapping_add(u32::from(status != self.status));
        self.status = status;
        self.output = output.into();
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckKind {
    /// The instance reports its own status at least this often.
    Ttl { ms: u64 },
    /// The leader probes the instance.
    Probe(Box<ProbeSpec>),
    /// The leader copies the status of another instance or of a node.
    Alias(Box<Alias>),
    /// Explains why a plain endpoint record is unhealthy.
    Record,
    /// Another program sets the status, which does not expire. `definition` is JSON for that program, or empty.
    Reported { definition: Box<str> },
}

impl CheckKind {
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Ttl { .. } => "ttl",
            Self::Probe(spec) => spec.probe.protocol(),
            Self::Alias(_) => "alias",
            Self::Record => "record",
            Self::Reported { .. } => "",
        }
    }

    fn text_bytes(&self) -> usize {
        match self {
            Self::Probe(spec) => spec.probe.text_bytes() + spec.options.text_bytes(),
            Self::Alias(alias) => alias.node.len() + alias.instance_id.len(),
            Self::Reported { definition } => definition.len(),
            Self::Ttl { .. } | Self::Record => 0,
        }
    }
}

/// A probe, its schedule, and the numbers of consecutive results that change the status.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ProbeSpec {
    pub probe: Probe,
    pub interval_ms: u64,
    pub timeout_ms: u64,
    pub success_before_passing: u32,
    pub failures_before_warning: u32,
    pub failures_before_critical: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    pub options: ProbeOptions,
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
