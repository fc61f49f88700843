//! *Absent* instances: supervised programs that have no endpoint record, because they are starting or failing.
//!
//! Callers take every key under `SERVICE/` for an address, and the supervisor may have no permission outside that prefix.
//! So the server stores the supervisor's report under its own prefix, on a lease that each report renews.
//! In maintenance, that lease lasts for days, so that the next supervisor finds the maintenance.
//!
//! The catalog never has these instances. Only the Registry API and the metrics add them, for operators.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use conclave_node::handle::Handle;
use conclave_state::{
    error::Error,
    mvcc::{self, ReadView},
};
use conclave_storage::types::Revision;
use conclave_wire::conclave::v1 as pb;

use crate::{
    Absence, Catalog, Check, CheckKind, Instance, InstanceKey, Registry, RegistryError, Service,
    keys::ABSENT,
    record, service_prefix,
    store::{self, Sources},
    transaction::Transaction,
    truncated,
    writer::retry_conflicts,
};

/// A listing decodes all its reports, so their number and size are limited.
const MAX_INSTANCES: usize = 10_000;
/// A larger instance is stored without its zone, tags and labels.
const MAX_TEXT_BYTES: usize = 2 << 10;

/// The absent instances by service.
pub struct AbsentInstances(BTreeMap<Box<str>, Vec<Arc<Instance>>>);

impl AbsentInstances {
    #[must_use]
    pub fn of_all(view: &ReadView, catalog: &Catalog) -> Self {
        Self::under(view, catalog, ABSENT)
    }

    #[must_use]
    pub fn of(view: &ReadView, catalog: &Catalog, service: &str) -> Self {
        Self::under(view, catalog, &reports_of(service))
    }

    /// Whether [`Self::of`] may find any. This needs no catalog, which a member may first have to load.
    #[must_use]
    pub fn are_reported(view: &ReadView, service: &str) -> bool {
        let mut is_found = false;
        store::scan(view, store::prefix_range(&reports_of(service)), 1, &mut |_| is_found = true);
        is_found
    }

    fn under(view: &ReadView, catalog: &Catalog, prefix: &[u8]) -> Self {
        let mut found: BTreeMap<_, Vec<_>> = BTreeMap::new();
        store::scan(view, store::prefix_range(prefix), MAX_INSTANCES, &mut |kv| {
            // The instance has just been registered, or another process serves its address.
            let absent = decode(kv.key, kv.value).filter(|instance| catalog.instance(&instance.key()).is_none());
            if let Some(instance) = absent {
                found.entry(instance.service.clone()).or_default().push(Arc::new(instance));
            }
        });
        Self(found)
    }

    /// Adds these instances to services of the catalog. Returns all services, sorted by name.
    #[must_use]
    pub fn join(self, services: impl IntoIterator<Item = Arc<Service>>) -> Vec<Arc<Service>> {
        let mut all: Vec<_> = services.into_iter().collect();
        for (name, mut instances) in self.0 {
            let place = match all.binary_search_by(|service| service.name().cmp(&name)) {
                Ok(at) => at..at + 1,
                Err(at) => at..at,
            };
            instances.extend(all[place.clone()].iter().flat_map(|service| service.instances()).cloned());
            instances.sort_by(|one, other| one.suffix.cmp(&other.suffix));
            all.splice(place, [Arc::new(Service::new(name, /* index */ 0, instances))]);
        }
        all
    }
}

/// Returns the prefix of a service's reports.
fn reports_of(service: &str) -> Vec<u8> {
    [ABSENT, &service_prefix(service)].concat()
}

/// The key of a report is escaped like that of a managed instance, so that requests find both by their ID. The instance
/// keeps the suffix of its record, which is its ID.
fn decode(stored_key: &[u8], value: &[u8]) -> Option<Instance> {
    let key = InstanceKey::from_endpoint(stored_key.strip_prefix(ABSENT)?)?;
    let instance = store::decode(&key, value).ok().filter(|instance| instance.absence.is_some())?;
    Some(Instance { suffix: instance.id.clone(), managed: false, ..instance })
}

fn stored(view: &ReadView, key: &InstanceKey) -> Option<Instance> {
    let kv = mvcc::get(&view.view, &key.under(ABSENT))?;
    decode(&kv.key, &kv.value)
}

/// Reads an absent instance, unless a record or a registration has taken its place.
pub(crate) fn without_record(view: &ReadView, key: &InstanceKey) -> Option<Instance> {
    stored(view, key).filter(|instance| Sources::read(view).instance(view, &instance.key()).is_none())
}

/// Returns the instance that the catalog would have if the record were written.
fn described(view: &ReadView, report: &pb::ReportAbsenceRequest) -> Result<Instance, RegistryError> {
    let candidates = Sources::read(view).instances_of(&report.key, &report.record);
    let instance = candidates.iter().filter(|key| !key.is_node()).find_map(|key| record::decode(key, &report.record));
    let instance = instance
        .ok_or_else(|| RegistryError::NotFound("the key and record describe no instance of a service".to_owned()))?;

    if instance.text_bytes() <= MAX_TEXT_BYTES {
        return Ok(instance);
    }
    Ok(Instance { zone: Box::default(), tags: Box::default(), meta: Box::default(), ..instance })
}

fn program_check(reason: &str) -> Box<[Check]> {
    [Check { id: "program".into(), output: truncated(reason), ..Check::new(CheckKind::Record) }].into()
}

impl Registry {
    /// Stores, renews or removes a report. Returns a revision that includes it, and the reason for the instance's
    /// maintenance.
    ///
    /// # Errors
    /// Fails if the record belongs to no service, too many instances are absent, or the write cannot be committed.
    pub async fn report_absence(
        &self,
        handle: &Handle,
        report: &pb::ReportAbsenceRequest,
        authorize: &dyn Fn(&ReadView) -> Result<(), Error>,
    ) -> Result<(Revision, Option<Box<str>>), RegistryError> {
        let started = Instant::now();
        let absence = match report.absence() {
            pb::Absence::Unspecified => None,
            pb::Absence::Starting => Some(Absence::Starting),
            pb::Absence::Failing => Some(Absence::Failing),
        };

        retry_conflicts(handle, authorize, async |view| {
            let instance = described(view, report)?;
            let key = InstanceKey::parse(&instance.service, &instance.id, "")?;
            if absence.is_none() {
                let kept = without_record(view, &key).filter(|current| current.maintenance.is_some());
                let kept = kept.map(|current| Instance { checks: program_check("not running"), ..current });
                let revision = self.store_absent(handle, view, &key, kept.as_ref(), started).await?;
                return Ok((revision, kept.and_then(|kept| kept.maintenance)));
            }

            let maintenance = if let Some(current) = stored(view, &key) {
                current.maintenance
            } else {
                self.check_absent_count(view)?;
                report.maintenance_reason.as_deref().map(truncated)
            };
            let next = Instance { absence, maintenance, checks: program_check(&report.reason), ..instance };
            Ok((self.store_absent(handle, view, &key, Some(&next), started).await?, next.maintenance))
        })
        .await
    }

    fn check_absent_count(&self, view: &ReadView) -> Result<(), RegistryError> {
        let limit = MAX_INSTANCES.min(self.options.max_instances);
        let mut count = 0;
        store::scan(view, store::prefix_range(ABSENT), MAX_INSTANCES, &mut |_| count += 1);
        if count >= limit {
            return Err(RegistryError::Rejected(format!("at most {limit} programs are shown as starting or failing")));
        }
        Ok(())
    }

    pub(crate) async fn store_absent(
        &self,
        handle: &Handle,
        view: &ReadView,
        key: &InstanceKey,
        next: Option<&Instance>,
        started: Instant,
    ) -> Result<Revision, RegistryError> {
        // Like the result of any check, a failure must be visible in a full store.
        let is_essential = !handle.alarms().is_empty() && self.has_allowance();
        let transaction = Transaction::new(handle, view, key, self.options.max_leases, is_essential, started);
        let revision = transaction.store_absent(next).await?;

        if revision != view.position.revision {
            self.charge_or_reset_allowance(handle, next.map_or(0, Instance::text_bytes));
        }
        Ok(revision)
    }
}
