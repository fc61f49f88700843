//! Translates Consul's request bodies into the registry's messages. The registry validates the values.

use std::collections::BTreeMap;

use conclave_registry::MAX_CHECKS;
use conclave_wire::conclave::v1::{Health, InstanceCheck, ServiceInstance};

use crate::{caller::Caller, fields::Fields, params::check_datacenter, reply::Error};

/// Consul's default, which is longer than the registry's.
const DEFAULT_TIMEOUT_MS: u64 = 10_000;

/// Consul raises a shorter `DeregisterCriticalServiceAfter` to this.
const CONSUL_MIN_DEREGISTER_MS: u64 = 60_000;

/// Parses the body of `agent/service/register`.
pub(crate) fn agent_service(body: &[u8], caller: &Caller) -> Result<ServiceInstance, Error> {
    let mut fields = Fields::parse(body)?;
    let mut checks = vec![fields.take::<Fields>("Check")?];
    checks.extend(fields.take::<Vec<Option<Fields>>>("Checks")?.into_iter().flatten());
    checks.retain(|check| !check.is_blank());
    // Each check copies the service's name and ID, so the number is limited before any check is built.
    if checks.len() > MAX_CHECKS {
        return Err(Error::invalid(format!("an instance may have at most {MAX_CHECKS} checks")));
    }
    let mut instance = service(fields, "Name", caller.node(), &caller.host)?;
    let numbered = checks.len() > 1;
    for (number, mut fields) in (1..).zip(checks) {
        let suffix = if numbered { format!(":{number}") } else { String::new() };
        let id = check_id(&mut fields, &format!("service:{}{suffix}", instance.id))?;
        let name = fields.text_or("Name", &format!("Service '{}' check", instance.service))?;
        fields.ignore(&["ServiceID"]);
        instance.checks.push(for_caller(check(fields, id, name)?, caller, &instance.host));
    }
    Ok(instance)
}

/// Parses the body of `agent/check/register` into a service ID and a check.
pub(crate) fn agent_check(body: &[u8]) -> Result<(String, InstanceCheck), Error> {
    let mut fields = Fields::parse(body)?;
    let service: String = fields.take("ServiceID")?;
    if service.is_empty() {
        return Err(Error::invalid("ServiceID is required: Conclave does not support node checks"));
    }
    let name = fields.required("Name")?;
    let id = check_id(&mut fields, &name)?;
    Ok((service, check(fields, id, name)?))
}

/// Parses the body of `agent/check/update` into a status and an output.
pub(crate) fn check_update(body: &[u8]) -> Result<(Health, String), Error> {
    let mut fields = Fields::parse(body)?;
    let update = (status(&fields.required("Status")?)?, fields.take("Output")?);
    fields.finish("a check update").map(|()| update)
}

/// Parses the body of `catalog/register`.
pub(crate) fn catalog_service(body: &[u8], datacenter: &str) -> Result<ServiceInstance, Error> {
    let mut fields = Fields::parse(body)?;
    check_datacenter(&fields.take::<String>("Datacenter")?, datacenter)?;
    let (node, address) = (fields.required("Node")?, fields.take::<String>("Address")?);
    // On this route, the Go client sends zeros if no weights are set.
    let instance = service(fields.take::<Fields>("Service")?.without_blank("Weights"), "Service", &node, &address)?;
    fields.ignore(&["ID", "SkipNodeUpdate", "WriteRequest"]);
    fields.finish("a catalog registration").map(|()| instance)
}

/// The body of `catalog/deregister`. Without either ID, it removes all instances of the node.
pub(crate) struct Deregistration {
    pub(crate) node: String,
    pub(crate) service_id: String,
    pub(crate) check_id: String,
}

pub(crate) fn catalog_deregistration(body: &[u8], datacenter: &str) -> Result<Deregistration, Error> {
    let mut fields = Fields::parse(body)?;
    check_datacenter(&fields.take::<String>("Datacenter")?, datacenter)?;
    let (node, service_id, check_id) = (fields.required("Node")?, fields.take("ServiceID")?, fields.take("CheckID")?);
    fields.ignore(&["Address", "WriteRequest"]);
    fields.finish("a catalog deregistration").map(|()| Deregistration { node, service_id, check_id })
}

/// Points a check of `localhost` at the caller's machine.
pub(crate) fn for_caller(mut check: InstanceCheck, caller: &Caller, instance_host: &str) -> InstanceCheck {
    for target in [&mut check.http, &mut check.tcp, &mut check.grpc] {
        caller.resolve_localhost(target, instance_host);
    }
    check
}

fn service(mut fields: Fields, name_field: &str, node: &str, default_host: &str) -> Result<ServiceInstance, Error> {
    let service = fields.required(name_field)?;
    let (mut weights, mut locality): (Fields, Fields) = (fields.take("Weights")?, fields.take("Locality")?);
    let (weight, warning_weight) = match (weights.take("Passing")?, weights.take("Warning")?) {
        (None, 0) => (1, 1),
        (None | Some(0), _) => return Err(Error::invalid("invalid Weights: Passing must be at least 1")),
        (Some(passing), warning) => (passing, warning),
    };
    let instance = ServiceInstance {
        id: fields.text_or("ID", &service)?,
        service,
        node: node.to_owned(),
        host: fields.text_or("Address", default_host)?,
        port: fields.take::<u16>("Port")?.into(),
        tags: fields.take("Tags")?,
        meta: fields.take("Meta")?,
        zone: locality.take("Zone")?,
        weight: Some(weight),
        warning_weight: Some(warning_weight),
        ..ServiceInstance::default()
    };
    weights.finish("Weights")?;
    fields.ignore(&["EnableTagOverride", "Token", "Datacenter", "CreateIndex", "ModifyIndex"]);
    fields.finish("a service").map(|()| instance)
}

fn check_id(fields: &mut Fields, default: &str) -> Result<String, Error> {
    let id = fields.text_or("CheckID", default)?;
    fields.text_or("ID", &id)
}

fn check(mut fields: Fields, id: String, name: String) -> Result<InstanceCheck, Error> {
    let headers: BTreeMap<String, Vec<String>> = fields.take("Header")?;
    let mut check = InstanceCheck {
        id,
        name,
        notes: fields.take("Notes")?,
        ttl_ms: fields.milliseconds("TTL")?,
        http: fields.take("HTTP")?,
        tcp: fields.take("TCP")?,
        grpc: fields.take("GRPC")?,
        method: fields.take("Method")?,
        headers: headers.into_iter().map(|(name, values)| (name, values.join(", "))).collect(),
        grpc_tls: fields.take("GRPCUseTLS")?,
        tls_skip_verify: fields.take("TLSSkipVerify")?,
        interval_ms: fields.milliseconds("Interval")?,
        timeout_ms: fields.milliseconds("Timeout")?,
        success_before_passing: fields.take("SuccessBeforePassing")?,
        failures_before_warning: fields.take("FailuresBeforeWarning")?,
        failures_before_critical: fields.take("FailuresBeforeCritical")?,
        status: status(&fields.text_or("Status", "critical")?)?.into(),
        ..InstanceCheck::default()
    };
    if check.ttl_ms == 0 && check.timeout_ms == 0 {
        check.timeout_ms = DEFAULT_TIMEOUT_MS;
    }
    check.deregister_after_ms = Some(match fields.milliseconds("DeregisterCriticalServiceAfter")? {
        0 => 0,
        // A new check is critical, so the instance must outlive the wait for its first probe.
        requested => requested.max(CONSUL_MIN_DEREGISTER_MS.min(2 * check.interval_ms)),
    });
    fields.ignore(&["Token", "DisableRedirects", "OutputMaxSize"]);
    fields.finish("a check").map(|()| check)
}

fn status(text: &str) -> Result<Health, Error> {
    match text {
        "passing" => Ok(Health::Passing),
        "warning" => Ok(Health::Warning),
        "critical" => Ok(Health::Critical),
        _ => Err(Error::invalid(format!("invalid Status {text:?}: expected passing, warning or critical"))),
    }
}
