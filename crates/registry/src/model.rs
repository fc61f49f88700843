//! Instances and their checks. The JSON form of these types is the stored registration.

use serde::{Deserialize, Serialize};

use crate::{Host, InstanceKey, probe::Probe};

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

/// Names and values, sorted by name.
pub(crate) type Pairs = Box<[(Box<str>, Box<str>)]>;

/// One instance of a service.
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
    pub warning_weight: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    pub checks: Box<[Check]>,
    /// The reason, if the instance is in maintenance.
    #[serde(default, skip_serializing_if = "is_default")]
    pub maintenance: Option<Box<str>>,
    /// False for a plain endpoint record, which its client maintains.
    #[serde(skip)]
    pub managed: bool,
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
        self.checks.iter().map(|check| check.status).max().unwrap_or(Health::Passing)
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

    pub(crate) fn key(&self) -> InstanceKey {
        InstanceKey { service: self.service.clone(), suffix: self.suffix.clone() }
    }

    pub(crate) fn check(&self, id: &str) -> Option<&Check> {
        self.checks.iter().find(|check| *check.id == *id)
    }

    pub(crate) fn probe_count(&self) -> usize {
        self.checks.iter().filter_map(Check::probe).count()
    }

    /// Estimates the memory of the parts whose size the client chooses. Check output has its own limit.
    pub(crate) fn text_bytes(&self) -> usize {
        let meta = self.meta.iter().flat_map(|(name, value)| [name, value]);
        let checks = self.checks.iter().flat_map(|check| [&check.id, &check.name, &check.notes]);
        let texts = [&self.id, &self.node, &self.zone].into_iter().chain(&self.tags).chain(meta).chain(checks);
        let probes = self.checks.iter().filter_map(Check::probe).map(Probe::text_bytes);
        texts.map(|text| size_of::<Box<str>>() + text.len()).chain(probes).sum()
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
        let (id, (name, notes, output)) = (kind.as_str().into(), Default::default());
        let status = Health::Critical;
        Self { id, name, notes, kind, deregister_after_ms: 0, status, output, transitions: 0, overdue: false }
    }

    pub(crate) fn probe(&self) -> Option<&Probe> {
        match &self.kind {
            CheckKind::Probe(spec) => Some(&spec.probe),
            CheckKind::Ttl { .. } | CheckKind::Record => None,
        }
    }

    /// The TTL, if this is a TTL check that needs heartbeats to keep its status.
    pub(crate) fn running_ttl_ms(&self) -> Option<u64> {
        match self.kind {
            CheckKind::Ttl { ms } if self.status.is_healthy() => Some(ms),
            _ => None,
        }
    }

    pub(crate) fn set_status(&mut self, status: Health, output: &str) {
        self.transitions = self.transitions.wrapping_add(u32::from(status != self.status));
        (self.status, self.output) = (status, output.into());
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckKind {
    /// The instance reports its own status at least this often.
    Ttl { ms: u64 },
    /// The leader probes the instance.
    Probe(Box<ProbeSpec>),
    /// Explains why a plain endpoint record is unhealthy.
    Record,
}

impl CheckKind {
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Ttl { .. } => "ttl",
            Self::Probe(spec) => spec.probe.protocol(),
            Self::Record => "record",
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
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
