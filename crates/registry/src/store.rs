//! Reads instances from a view of the store.
//!
//! An *endpoint record* is the key `SERVICE/SUFFIX`, from which etcd clients learn an instance's address. A *managed*
//! instance was registered through the registry, which writes that record. A *plain* record was defined by a client
//! directly. The module `keys` describes all keys.
//!
//! A service may also have one *exposed* prefix. If `web` exposes `/apps/web/`, then a record at `/apps/web/1`
//! describes the same instance as one at `web/1` would. If the prefix is exposed with a format, it holds a framework's
//! records instead (`framework`).

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use conclave_state::{
    mvcc::{self, KeyRange, Query, ReadView, VersionRef},
    state::{is_endpoint_record, prefix_end},
};
use conclave_wire::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};

use crate::{
    Check, CheckKind, Exposure, Health, Instance, InstanceKey, RecordFormat,
    keys::{self, ABSENT, CHECKS_PREFIX, EXPOSED, REGISTRATIONS},
    probe::Definition,
    record, truncated,
};

/// The most exposed prefixes that are read. They are limited because each changed key is compared with all of them.
const MAX_EXPOSED: usize = 10_000;
/// The most spare records that are read for one instance.
const MAX_SPARES: usize = 256;

/// The stored form of a registration.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Versioned<T> {
    V1(T),
}

pub(crate) fn encode(instance: &Instance) -> Bytes {
    serde_json::to_vec(&Versioned::V1(instance)).expect("an instance contains no maps").into()
}

pub(crate) fn decode(key: &InstanceKey, value: &[u8]) -> serde_json::Result<Instance> {
    let Versioned::<Instance>::V1(instance) = serde_json::from_slice(value)?;
    Ok(Instance { service: key.service.clone(), suffix: key.suffix.clone(), managed: true, ..instance })
}

fn with_revisions(instance: Instance, kv: &KeyValue) -> Instance {
    Instance { create_revision: kv.create_revision, mod_revision: kv.mod_revision, ..instance }
}

/// Reads a managed instance.
pub(crate) fn registration(view: &ReadView, key: &InstanceKey) -> Option<Instance> {
    let kv = mvcc::get(&view.view, &key.registration())?;
    let mut instance = decode(key, &kv.value)
        .inspect_err(|error| tracing::warn!(instance = %key, %error, "ignoring invalid service registration"))
        .ok()?;

    // A heartbeat key is on the check's lease, so it disappears when the TTL runs out.
    for check in instance.checks.iter_mut().filter(|check| check.ttl_ms_if_healthy().is_some()) {
        check.overdue = mvcc::get(&view.view, &key.heartbeat(&check.id)).is_none();
    }

    detect_missing_record(view, key, &mut instance);
    instance.node_record = node_of(view, &instance);
    Some(with_revisions(instance, &kv))
}

/// Marks an instance that is stored as healthy, on a healthy node, but has no endpoint record.
///
/// Below feature level 4, a store that is out of space cannot record that a check has failed, and only the endpoint
/// record is deleted. It is then unknown which check failed, so all of them count as critical.
///
/// Call this before setting `node_record`. The endpoint record reflects the node's health at the instance's last write
/// (`published_node_health`), which may differ from its current health.
fn detect_missing_record(view: &ReadView, key: &InstanceKey, instance: &mut Instance) {
    let should_have_record = keys::is_plain_record_name(&key.service)
        && instance.health().is_healthy()
        && instance.published_node_health.is_none_or(Health::is_healthy);
    let is_record_missing = should_have_record && mvcc::get(&view.view, &key.endpoint()).is_none();
    if instance.checks.is_empty() {
        // No check can have failed, so a client has deleted the record, or has put it on a lease that ended.
        instance.lacks_record = is_record_missing;
    } else if is_record_missing {
        instance.withdrawn = true;
        for check in &mut instance.checks {
            check.set_status(Health::Critical, "the endpoint record was withdrawn");
            check.overdue = false;
        }
    }
}

/// Reads the record at `stored_key`, which ends with the instance's suffix, and its spares. Returns the newest that
/// accepts calls, or else the newest, so that a worker that stops does not withdraw the others.
fn plain_record(view: &ReadView, key: &InstanceKey, stored_key: &[u8]) -> Option<Instance> {
    let suffix_start = stored_key.len().saturating_sub(key.suffix.len());
    let mut stored_keys = vec![stored_key.to_vec()];
    scan(view, prefix_range(&[stored_key, b"#"].concat()), MAX_SPARES, &mut |kv| {
        let suffix = String::from_utf8_lossy(&kv.key[suffix_start..]);
        if record::address_of_spare(&suffix, kv.value) == Some(&*key.suffix) {
            stored_keys.push(kv.key.to_vec());
        }
    });

    let stored = stored_keys.iter().filter_map(|stored_key| mvcc::get(&view.view, stored_key));
    let records = stored.filter_map(|kv| Some(with_revisions(record::decode(key, &kv.value)?, &kv)));
    records.max_by_key(|record| (record.health().is_healthy() && record.weight > 0, record.mod_revision))
}

/// Describes the check that publishes a plain record. Its results are not stored: the record exists while it passes.
fn defined_check(definition: &KeyValue, status: Health) -> Check {
    let verb = if status == Health::Passing { "passes" } else { "is not passing" };
    let output = match Definition::parse(&definition.value) {
        Ok(definition) => format!("the health check of {} {verb}", definition.target()),
        Err(_) => "the definition of the health check is invalid".to_owned(),
    };
    Check { status, output: truncated(&output), ..Check::new(CheckKind::Record) }
}

/// Reads the record of the node that an instance is on.
pub(crate) fn node_of(view: &ReadView, instance: &Instance) -> Option<Arc<Instance>> {
    if instance.is_node() {
        return None;
    }
    registration(view, &InstanceKey::of_node(&instance.node_name())).map(Arc::new)
}

/// Whether the store has a managed or an absent instance.
pub(crate) fn is_registry_in_use(view: &ReadView) -> bool {
    let mut found = false;
    for prefix in [REGISTRATIONS, ABSENT] {
        scan(view, prefix_range(prefix), /* limit */ 1, &mut |_| found = true);
    }
    found
}

pub(crate) fn prefix_range(prefix: &[u8]) -> KeyRange {
    KeyRange::parse(&Bytes::copy_from_slice(prefix), &prefix_end(prefix))
}

/// Visits up to `limit` keys, and returns the rest of the range.
pub(crate) fn scan(
    view: &ReadView,
    range: KeyRange,
    limit: usize,
    visit: &mut dyn FnMut(VersionRef<'_>),
) -> Option<KeyRange> {
    let query = Query { limit, ..Query::all(range) };
    let next = mvcc::read_chunk(&view.view, view.position, &query, visit).expect("the current revision is readable");
    next.map(|next| query.range.at_or_above(next))
}

/// Maps keys to instances and back.
pub(crate) struct Sources {
    /// Service names and their exposed prefixes, sorted by name.
    exposed: Vec<(Box<str>, Exposure)>,
    /// For each prefix with a format, the services that expose it. Any value may be such a record, so every key of the
    /// store is looked up here.
    frameworks: HashMap<Bytes, Vec<(Box<str>, RecordFormat)>>,
}

impl Sources {
    pub(crate) fn read(view: &ReadView) -> Self {
        let mut exposed: Vec<(Box<str>, Exposure)> = Vec::new();
        let rest = scan(view, prefix_range(EXPOSED), MAX_EXPOSED, &mut |kv| {
            let service = String::from_utf8_lossy(&kv.key[EXPOSED.len()..]);
            match Exposure::decode(kv.value) {
                Some(exposure) if keys::is_plain_record_name(&service) => exposed.push((service.into(), exposure)),
                _ => tracing::warn!(key = %kv.key.escape_ascii(), "ignoring invalid exposed service"),
            }
        });
        if rest.is_some() {
            tracing::warn!(limit = MAX_EXPOSED, "too many exposed services; ignoring those above the limit");
        }

        let mut frameworks: HashMap<Bytes, Vec<_>> = HashMap::new();
        for (service, Exposure { prefix, format }) in &exposed {
            if let Some(format) = format {
                frameworks.entry(prefix.clone().into()).or_default().push((service.clone(), *format));
            }
        }
        Self { exposed, frameworks }
    }

    /// The ranges that can hold instances. A plain record's service name starts with a letter or digit, and so do the
    /// registry's own keys. The keys of Kubernetes, which start with a slash, are not read.
    pub(crate) fn ranges(&self) -> Vec<KeyRange> {
        let named = KeyRange::Between { from: Bytes::from_static(b"0"), to: prefix_end(b"z") };
        self.exposed.iter().map(|(_, exposure)| prefix_range(exposure.prefix.as_bytes())).chain([named]).collect()
    }

    /// Returns how much of a change to `key` must be read for [`Self::instances_of`]. An endpoint record is recognized
    /// by its value, so both the old and the new value are needed. For any other key, the name is enough.
    pub(crate) fn parts_to_read(&self, key: &[u8]) -> mvcc::Needs {
        let is_exposed = self.exposed.iter().any(|(_, exposure)| key.starts_with(exposure.prefix.as_bytes()));
        if is_exposed || InstanceKey::from_endpoint(key).is_some() {
            mvcc::Needs::BothValues
        } else {
            mvcc::Needs::Metadata
        }
    }

    /// Returns the instances that a key with this value may describe.
    pub(crate) fn instances_of(&self, key: &[u8], value: &[u8]) -> Vec<InstanceKey> {
        // The key of a registration, a heartbeat or a check definition names its instance.
        if let Some(instance) = InstanceKey::from_internal(key) {
            return vec![instance];
        }

        let mut instances = self.framework_instances_of(key, value);
        if is_endpoint_record(value) {
            let exposed = self.exposed.iter().filter(|(_, exposure)| exposure.format.is_none());
            let exposed = exposed.filter_map(|(service, exposure)| {
                InstanceKey::from_parts(service, key.strip_prefix(exposure.prefix.as_bytes())?)
            });
            instances.extend(exposed.chain(InstanceKey::from_endpoint(key)).map(|key| record::owner(key, value)));
        }
        instances
    }

    /// Returns the instances that a key describes as a framework's record. Such a key has no slash after its prefix.
    fn framework_instances_of(&self, key: &[u8], value: &[u8]) -> Vec<InstanceKey> {
        let (prefix, suffix) = key.split_at(key.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1));
        let described = |(service, format): &(Box<str>, RecordFormat)| {
            InstanceKey::from_parts(service, suffix).filter(|instance| format.decode(instance, value).is_ok())
        };
        self.frameworks.get(prefix).into_iter().flatten().filter_map(described).collect()
    }

    /// Reads an instance from the first of these keys that describes it:
    ///
    /// 1. `conclave/registry/SERVICE/SUFFIX`, the registration of a managed instance.
    /// 2. `SERVICE/SUFFIX`, a plain record, which a client wrote itself.
    /// 3. `SUFFIX` under the service's exposed prefix, also a plain record, or else a framework's record.
    /// 4. `conclave/checks/SERVICE/SUFFIX`, the definition of a check that contains a plain record.
    pub(crate) fn instance(&self, view: &ReadView, key: &InstanceKey) -> Option<Instance> {
        let record_at = |stored_key: &[u8]| plain_record(view, key, stored_key);
        let exposed = || {
            let at = self.exposed.binary_search_by(|(service, _)| service.cmp(&key.service)).ok()?;
            let (_, Exposure { prefix, format }) = &self.exposed[at];
            let stored_key = [prefix.as_bytes(), key.suffix.as_bytes()].concat();
            let Some(format) = format else { return record_at(&stored_key) };
            let kv = mvcc::get(&view.view, &stored_key)?;
            Some(with_revisions(format.decode(key, &kv.value).ok()?, &kv))
        };
        let definition = || {
            let kv = mvcc::get(&view.view, &key.under(CHECKS_PREFIX))?;
            Some((record::decode(key, &record::checked_record(&kv.value)?)?, kv))
        };
        let published = || {
            let mut instance = record_at(&key.endpoint())?;
            if instance.checks.is_empty()
                && let Some((_, kv)) = definition()
            {
                instance.checks = [defined_check(&kv, Health::Passing)].into();
            }
            Some(instance)
        };
        // While a plain record's check fails, the record exists only inside the check's definition.
        let withdrawn = || {
            let (instance, kv) = definition()?;
            Some(Instance { checks: [defined_check(&kv, Health::Critical)].into(), ..with_revisions(instance, &kv) })
        };

        if !keys::is_plain_record_name(&key.service) {
            return registration(view, key);
        }
        registration(view, key).or_else(published).or_else(exposed).or_else(withdrawn)
    }
}
