//! `service`: instances, with the records that client libraries read.

use std::collections::BTreeMap;

use conclave_client::{DiscoveredInstance, Discovery, Error, Record, Registration};
use serde_json::json;

use super::{Session, session::Stop};
use crate::{
    cli::{Globals, Service, ServiceInstance},
    client::Fault,
    failure::{Failure, code},
    print::{Format, emit, escaped, escaped_json, warn},
};

pub(super) async fn run(globals: &Globals, command: Service) -> Result<(), Failure> {
    let session = Session::new(globals)?;
    let is_json = match session.printer.format {
        Format::Simple => false,
        Format::Json => true,
        format => return Err(format.not_supported()),
    };
    let mut stop = Stop::new()?;
    let client = session.config.options().connect().await.map_err(Fault::from)?;
    match command {
        Service::Register(ServiceInstance {
            service,
            address,
            weight,
            zone,
            labels,
            check,
            withdraw_after,
            remove_after,
        }) => {
            let labels = labels.into_iter().collect();
            let record = Record { weight, zone, labels, ..Record::new(address) };
            if let Some(check) = check {
                let registered =
                    client.register_checked_with(&service, &record, &check, withdraw_after, remove_after).await;
                if matches!(registered, Err(Error::SessionLost)) {
                    return Err(Failure::new(code::ERROR, "no health check passed in time, so it is not registered")
                        .hint(
                            "The leader's log says why. Members probe only addresses within --health-checks-targets.",
                        ));
                }
                registered.map_err(Fault::from)?;
                return show("+", &DiscoveredInstance { id: record.address.clone(), record }, is_json);
            }
            let registration = Registration::begin(&client, &service, record).await.map_err(Fault::from)?;
            show("+", &own_record(&registration), is_json)?;
            stop.requested().await;
            registration.leave().await;
        }
        Service::Deregister { service, address } => client.deregister(&service, &address).await?,
        Service::List { service } => {
            let service = Discovery::begin(&client, &service).await.map_err(Fault::from)?;
            for found in instances(&service).values() {
                show("", found, is_json)?;
            }
        }
        Service::Watch { service } => {
            let service = Discovery::begin(&client, &service).await.map_err(Fault::from)?;
            let (mut changes, mut known) = (service.subscribe(), BTreeMap::new());
            loop {
                let now = instances(&service);
                for gone in known.iter().filter(|(id, _)| !now.contains_key(*id)).map(|(_, found)| found) {
                    show("-", gone, is_json)?;
                }
                for new in now.values().filter(|found| known.get(&found.id) != Some(*found)) {
                    show(if known.contains_key(&new.id) { "~" } else { "+" }, new, is_json)?;
                }
                known = now;
                tokio::select! {
                    reported = changes.next() => reported.map_err(Fault::from)?,
                    () = stop.requested() => break,
                }
            }
        }
    }
    Ok(())
}

fn own_record(registration: &Registration) -> DiscoveredInstance {
    let record = registration.record().unwrap_or_else(|| Record::new(""));
    DiscoveredInstance { id: record.address.clone(), record }
}

/// Returns the instances. Invalid records are skipped, as clients do, with a warning.
fn instances(service: &Discovery) -> BTreeMap<String, DiscoveredInstance> {
    let (found, rejected) = service.instances();
    rejected.iter().for_each(warn);
    found.into_iter().map(|found| (found.id.clone(), found)).collect()
}

fn show(sign: &str, found: &DiscoveredInstance, is_json: bool) -> Result<(), Failure> {
    let DiscoveredInstance { id, record } = found;
    let Record { address, weight, zone, healthy, labels } = record;
    let line = if is_json {
        let change = match sign {
            "+" => "added",
            "-" => "removed",
            "~" => "changed",
            _ => "listed",
        };
        let (id, address, zone) = (id.as_str(), address.as_str(), zone.as_str());
        json!({ "change": change, "id": id, "address": address, "weight": weight, "zone": zone, "healthy": healthy, "labels": labels })
            .to_string()
    } else {
        let mut words = vec![address.clone(), format!("weight={weight}")];
        words.extend((id != address).then(|| format!("id={id}")));
        words.extend((!zone.is_empty()).then(|| format!("zone={zone}")));
        words.extend((!healthy).then(|| "unhealthy".to_owned()));
        words.extend(labels.iter().map(|(name, value)| format!("{name}={value}")));
        format!("{sign}{}{}", if sign.is_empty() { "" } else { " " }, words.join(" "))
    };
    let line = if is_json { escaped_json(&line) } else { escaped(&line) };
    emit(format!("{line}\n").as_bytes())
}
