//! Remembers the registrations that were refused, for `conclavectl doctor`, and logs them. Some frameworks ignore the
//! error, so nobody else would learn of it.
//!
//! # Invariants
//!
//! - The table and the log's rate are bounded, because a caller needs no credentials to be refused.
//! - A refusal is no longer reported once the registration has succeeded, on whichever member.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Mutex,
    time::{Duration, Instant},
};

use conclave_registry::{Catalog, Host, Instance};
use conclave_state::error::Code;
use conclave_storage::sync::lock;
use conclave_wire::conclave::admin::v1 as pb;
use serde::{Deserialize, Serialize};

use super::refusal_reason::without_values;
use crate::Api;

const MAX_REMEMBERED: usize = 64;
const MAX_AGE: Duration = Duration::from_secs(24 * 3600);
/// Each refusal is logged once in a [`LOG_PERIOD`], and only this many different ones.
const MAX_LOGGED: usize = 20;
const LOG_PERIOD: Duration = Duration::from_secs(60);
const MAX_NAME_BYTES: usize = 256;
const MAX_REASON_BYTES: usize = 400;

/// The instance, check or node of a request. A name is empty if the request lacks it, or is malformed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Registration {
    pub kind: RegistrationKind,
    /// For a check in Consul's API, the ID of its instance.
    pub service: String,
    pub id: String,
    /// The node that scopes `id`.
    pub node: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RegistrationKind {
    Instance,
    Check,
    Node,
}

/// The kind of a refusal, which decides its remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RefusalCause {
    Denied,
    Limit,
    /// The cluster could not decide. The registration may have succeeded all the same.
    Outage,
    Other,
}

/// A refused registration. An agent sends this to a member in JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Refusal {
    pub registration: Registration,
    pub cause: RefusalCause,
    /// The error that the caller got.
    pub reason: String,
}

impl From<Code> for RefusalCause {
    fn from(code: Code) -> Self {
        match code {
            Code::PermissionDenied | Code::Unauthenticated => Self::Denied,
            Code::ResourceExhausted => Self::Limit,
            Code::Unavailable | Code::DeadlineExceeded | Code::Unknown => Self::Outage,
            _ => Self::Other,
        }
    }
}

impl Registration {
    /// Cuts the names to the length with which a [`Refusal`] keeps them.
    #[must_use]
    pub fn shortened(self) -> Self {
        let [service, id, node] = [&self.service, &self.id, &self.node].map(|name| shorten(name, MAX_NAME_BYTES));
        Self { kind: self.kind, service, id, node }
    }

    /// Names the instance, check or node within its service.
    #[must_use]
    pub fn label(&self) -> String {
        match self.kind {
            RegistrationKind::Instance => self.id.clone(),
            RegistrationKind::Check => format!("check {}", self.id),
            RegistrationKind::Node => format!("node {}", self.node),
        }
    }

    /// A caller that is known by its address may belong to a named node.
    fn possible_nodes(&self, catalog: &Catalog) -> Vec<String> {
        let at_address = Host::parse(&self.node).map(|host| catalog.nodes_at(&host)).unwrap_or_default();
        at_address.iter().map(|record| record.node.to_string()).chain([self.node.clone()]).collect()
    }

    /// Returns the revision at which the catalog's copy of this instance, check or node last changed.
    fn stored_revision(&self, catalog: &Catalog) -> Option<i64> {
        let nodes = self.possible_nodes(catalog);
        let stored = nodes.iter().flat_map(|node| match self.kind {
            RegistrationKind::Instance => catalog.find_instances(node, &self.id),
            RegistrationKind::Check => catalog.find_by_check(node, &self.id),
            RegistrationKind::Node => Vec::from_iter(catalog.node_record(node)),
        });
        let is_meant = |found: &Instance| self.kind != RegistrationKind::Instance || *found.service == *self.service;
        stored.filter(|found| is_meant(found)).map(|found| found.mod_revision).max()
    }
}

impl Refusal {
    /// Shortens the texts, and removes the caller's values from `reason`.
    #[must_use]
    pub fn new(registration: Registration, cause: RefusalCause, reason: &str) -> Self {
        let reason = shorten(&without_values(reason), MAX_REASON_BYTES);
        Self { registration: registration.shortened(), cause, reason }
    }

    /// Never contains text of the caller.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self.cause {
            _ if self.reason.contains("--health-checks-targets") => {
                "add the instance's network to --health-checks-targets on every member, or give it a TTL check or an agent"
            }
            RefusalCause::Denied => "give the program a valid token, and let its user write the service",
            RefusalCause::Limit => "free space, or raise the quota or limit that the error names",
            RefusalCause::Outage => "wait until the cluster serves",
            RefusalCause::Other => "correct the cause that the error names",
        }
    }
}

fn shorten(text: &str, max_bytes: usize) -> String {
    text[..text.floor_char_boundary(max_bytes)].to_owned()
}

/// Decides which refusals a member or an agent logs.
#[derive(Default)]
pub struct RefusalLogLimit {
    period_began: Option<Instant>,
    logged: BTreeSet<(Registration, RefusalCause)>,
}

impl RefusalLogLimit {
    pub fn admits(&mut self, refusal: &Refusal, now: Instant) -> bool {
        if self.period_began.is_none_or(|began| now.saturating_duration_since(began) >= LOG_PERIOD) {
            *self = Self { period_began: Some(now), logged: BTreeSet::new() };
        }
        self.logged.len() < MAX_LOGGED && self.logged.insert((refusal.registration.clone(), refusal.cause))
    }
}

struct Remembered {
    refusal: Refusal,
    source: String,
    at: Instant,
    /// The store's revision at the refusal.
    revision: i64,
}

impl Remembered {
    fn has_succeeded(&self, catalog: &Catalog) -> bool {
        // Repeating an unchanged registration writes nothing, so after an outage it is enough that the instance exists.
        let stored = self.refusal.registration.stored_revision(catalog);
        stored.is_some_and(|revision| revision > self.revision || self.refusal.cause == RefusalCause::Outage)
    }

    /// Whether the program may have been corrected, and have registered under another ID.
    fn has_successor(&self, catalog: &Catalog) -> bool {
        let registration = &self.refusal.registration;
        let service =
            catalog.service(&registration.service).filter(|_| registration.kind == RegistrationKind::Instance);
        let Some(service) = service else { return false };

        let nodes = registration.possible_nodes(catalog);
        let is_on_node = |instance: &Instance| nodes.iter().any(|node| **node == *instance.node);
        service.instances().iter().any(|instance| instance.create_revision > self.revision && is_on_node(instance))
    }
}

#[derive(Default)]
struct Table {
    /// The oldest first.
    remembered: Vec<Remembered>,
    /// When a refusal was last dropped because the table was full.
    overflowed_at: Option<Instant>,
    log_limit: RefusalLogLimit,
}

impl Table {
    fn insert(&mut self, new: Remembered) {
        let now = new.at;
        self.remembered.retain(|old| old.refusal.registration != new.refusal.registration);
        self.remembered.push(new);
        if self.remembered.len() <= MAX_REMEMBERED {
            return;
        }

        // The service with the most refusals gives way, so that one with random IDs does not hide the others.
        let mut counts = BTreeMap::<&str, usize>::new();
        for old in &self.remembered {
            *counts.entry(&old.refusal.registration.service).or_default() += 1;
        }
        let most = counts.values().max();
        let oldest = self.remembered.iter().position(|old| counts.get(&*old.refusal.registration.service) == most);
        self.remembered.remove(oldest.unwrap_or_default());
        self.overflowed_at = Some(now);
    }

    fn report(&mut self, catalog: Option<&Catalog>, now: Instant) -> pb::RefusedRegistrations {
        let age = |at: Instant| now.saturating_duration_since(at);
        self.remembered.retain(|old| age(old.at) < MAX_AGE && !catalog.is_some_and(|known| old.has_succeeded(known)));

        let encode = |old @ Remembered { refusal, source, at, .. }: &Remembered| pb::RefusedRegistration {
            service: refusal.registration.service.clone(),
            id: refusal.registration.label(),
            source: source.clone(),
            reason: refusal.reason.clone(),
            remedy: refusal.remedy().to_owned(),
            age_seconds: age(*at).as_secs(),
            has_successor: catalog.is_some_and(|known| old.has_successor(known)),
        };
        pb::RefusedRegistrations {
            refused: self.remembered.iter().rev().map(encode).collect(),
            incomplete: !self.remembered.is_empty() && self.overflowed_at.is_some_and(|at| age(at) < MAX_AGE),
        }
    }
}

/// The refusals of all of a member's threads.
#[derive(Default)]
pub struct Refusals(Mutex<Table>);

impl Refusals {
    /// `catalog` is `None` while it is loading.
    #[must_use]
    pub fn report(&self, catalog: Option<&Catalog>) -> pb::RefusedRegistrations {
        lock(&self.0).report(catalog, Instant::now())
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        lock(&self.0).remembered.is_empty()
    }

    /// Forgets the refusal of a registration that has now been accepted.
    pub fn forget(&self, accepted: Registration) {
        let accepted = accepted.shortened();
        lock(&self.0).remembered.retain(|old| old.refusal.registration != accepted);
    }
}

impl Api {
    pub(crate) fn record_refusal(&self, given: Refusal, origin: Option<SocketAddr>) {
        // An agent's report has not been shortened here yet.
        let refusal = Refusal::new(given.registration, given.cause, &given.reason);
        let Registration { service, node, .. } = &refusal.registration;
        let address =
            origin.map_or_else(|| "a Unix socket".to_owned(), |origin| origin.ip().to_canonical().to_string());
        let source = if node.is_empty() || *node == address { address } else { format!("{address}, node {node}") };

        let at = Instant::now();
        let table = &self.admission.refusals.0;
        if lock(table).log_limit.admits(&refusal, at) {
            let (id, reason, remedy) = (refusal.registration.label(), &refusal.reason, refusal.remedy());
            tracing::warn!(target: "conclave", service, id, source, reason, remedy, "refused a registration");
        }
        let revision = self.handle.read_view().position.revision.0;
        lock(table).insert(Remembered { refusal, source, at, revision });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(service: &str, id: usize, reason: &str) -> Refusal {
        let kind = RegistrationKind::Instance;
        let registration = Registration { kind, service: service.into(), id: id.to_string(), node: String::new() };
        Refusal::new(registration, RefusalCause::Other, reason)
    }

    #[test]
    fn a_flood_hides_no_other_service_and_refusals_are_forgotten_after_a_day() {
        let at = Instant::now();
        let mut table = Table::default();
        let flood = (0..2 * MAX_REMEMBERED).map(|id| refusal("noisy", id, ""));
        for refusal in [refusal("quiet", 0, "")].into_iter().chain(flood) {
            table.insert(Remembered { refusal, source: String::new(), at, revision: 1 });
        }

        let report = table.report(None, at);
        assert!(report.incomplete && report.refused.len() == MAX_REMEMBERED);
        assert_eq!(report.refused[MAX_REMEMBERED - 1].service, "quiet");
        assert_eq!(table.report(None, at + MAX_AGE), pb::RefusedRegistrations::default());
    }

    #[test]
    fn the_log_gets_each_refusal_once_a_minute_and_only_a_few() {
        let start = Instant::now();
        let mut limit = RefusalLogLimit::default();
        let mut admitted = |ids: usize, now| (0..ids).filter(|id| limit.admits(&refusal("web", *id, ""), now)).count();
        assert_eq!([admitted(1, start), admitted(1, start), admitted(100, start)], [1, 0, MAX_LOGGED - 1]);
        assert_eq!(admitted(1, start + LOG_PERIOD), 1);
    }

    #[test]
    fn names_and_reasons_are_shortened() {
        let Refusal { registration, reason, .. } = refusal(&"€".repeat(1_000), 0, &"a".repeat(1_000));
        assert_eq!((registration.service, reason.len()), ("€".repeat(MAX_NAME_BYTES / 3), MAX_REASON_BYTES));
    }
}
