//! `service list SERVICE` and `service watch`: the instances that clients discover.
//!
//! Both read the keys under `SERVICE/`, as client libraries do, so they also work on etcd and in a namespace. Only the
//! members' catalog has the instances from an *exposed* prefix, which `service expose` has added to the service.

use std::collections::BTreeMap;

use conclave_client::{
    BadRecord, Client, Code, DiscoveredInstance, Discovery, Error, Record, RejectedRecord,
    registry::{self, Health},
};
use conclave_registry::Exposure;
use conclave_supervisor::Stop;

use super::{describe, managed, print_lines, show};
use crate::{
    client::Fault,
    failure::Failure,
    print::{library_log, notice, warn},
};

/// Instances by ID.
type Instances = BTreeMap<String, DiscoveredInstance>;

/// Prints the instances, and returns whether there are any.
pub(super) async fn list(client: &Client, service: &str, is_json: bool) -> Result<bool, Failure> {
    let (mut instances, mut rejected) = read(&Discovery::begin(client, service).await.map_err(Fault::from)?);
    let exposed = exposed_instances(client, service, &instances).await;
    // A framework's records may be under `SERVICE/` itself.
    rejected.retain(|record| !exposed.contains_key(&record.id));
    instances.extend(exposed);

    warn_of_rejected(&rejected);
    print_lines(instances.values().map(|instance| describe("", instance, is_json)), is_json)?;
    managed::warn_of_absent(client, service).await;
    Ok(!instances.is_empty())
}

/// Prints the instances, and then each change, until a signal arrives.
pub(super) async fn watch(client: &Client, service: &str, stop: &mut Stop, is_json: bool) -> Result<(), Failure> {
    let discovery = Discovery::begin(client, service).await.map_err(Fault::from)?;
    library_log::show()?;
    if !exposed_instances(client, service, &read(&discovery).0).await.is_empty() {
        warn("this command omits the instances from the service's exposed prefix; `service list` shows them");
    }

    let mut changes = discovery.subscribe();
    let mut known = Instances::new();
    loop {
        let (current, rejected) = read(&discovery);
        warn_of_rejected(&rejected);
        for (_, removed) in known.iter().filter(|(id, _)| !current.contains_key(*id)) {
            show("-", removed, is_json)?;
        }
        for new in current.values().filter(|instance| known.get(&instance.id) != Some(*instance)) {
            show(if known.contains_key(&new.id) { "~" } else { "+" }, new, is_json)?;
        }
        known = current;

        tokio::select! {
            changed = changes.next() => changed.map_err(Fault::from)?,
            () = stop.requested() => return Ok(()),
        }
    }
}

/// Returns the instances under `SERVICE/`, and the keys there that clients skip.
fn read(discovery: &Discovery) -> (Instances, Vec<RejectedRecord>) {
    let (found, rejected) = discovery.instances();
    (found.into_iter().map(|found| (found.id.clone(), found)).collect(), rejected)
}

/// Returns the passing instances of the catalog that `own`, the records under `SERVICE/`, lacks.
async fn exposed_instances(client: &Client, service: &str, own: &Instances) -> Instances {
    let Some(key) = Exposure::key(service) else { return Instances::new() };
    // This spares most listings the catalog, which a member may first have to load. A user who may not read the key
    // cannot rule out a prefix.
    if matches!(client.get(key).await, Ok(None)) {
        return Instances::new();
    }

    let listed = match client.registry().instances(service).await {
        Ok(listed) => listed,
        // etcd and a proxy with a namespace have no catalog.
        Err(Error::Refused { code: Code::Unimplemented, .. }) => Vec::new(),
        Err(error) => {
            warn(format_args!("instances from an exposed prefix are missing, if the service has one: {error}"));
            Vec::new()
        }
    };
    let exposed = listed.into_iter().filter(|instance| {
        !instance.managed && instance.health() == Health::Passing && !own.contains_key(&instance.id)
    });
    exposed.map(|instance| (instance.id.clone(), as_discovered(instance))).collect()
}

fn as_discovered(instance: registry::ServiceInstance) -> DiscoveredInstance {
    let record = Record {
        address: registry::address(&instance),
        weight: instance.weight.unwrap_or(1),
        zone: instance.zone,
        healthy: true,
        labels: instance.meta.into_iter().collect(),
    };
    DiscoveredInstance { id: instance.id, record }
}

fn warn_of_rejected(rejected: &[RejectedRecord]) {
    // The parser's message misleads for a value that was never meant as JSON, such as a bare address.
    let is_foreign = |record: &RejectedRecord| matches!(record.why, BadRecord::Json(_));
    for record in rejected {
        if is_foreign(record) {
            warn(format_args!("instance {} is ignored: its value is not a service record in JSON", record.id));
        } else {
            warn(record);
        }
    }
    if rejected.iter().any(is_foreign) {
        notice("The catalog serves a framework's records once root names their --format with `service expose`.");
    }
}
