//! Validates the messages of `conclave.v1.Registry`, and converts between them and the model.
//!
//! Throughout, `given` is a message as the client sent it. A *probe* is a check that a member runs over the network.

use std::{collections::BTreeMap, ops::RangeInclusive};

use conclave_wire::conclave::v1 as pb;

use crate::{
    Absence, Alias, Change, Check, CheckKind, Health, Host, Instance, InstanceKey, NODES, ProbeSpec, RegistryError,
    change::{MAX_CHECKS, MAX_TEXT_BYTES},
    error::invalid,
    keys::{self, MAX_SERVICE_BYTES},
    model::Pairs,
    probe::{Probe, ProbeOptions, Tls},
};

/// The ID under which a listed instance has the maintenance of its node among its node's checks.
pub const NODE_MAINTENANCE_CHECK: &str = "node:_maintenance";
const MAX_NAME_BYTES: usize = 320;
const MAX_NEW_CHECK_ID_BYTES: usize = 2 * MAX_NAME_BYTES;
const MAX_VALUE_BYTES: usize = 4_096;
const MAX_OUTPUT_BYTES: usize = 1_024;
const HOUR_MS: u64 = 3_600_000;
/// The allowed intervals and timeouts of a probe.
pub const PROBE_TIMES_MS: RangeInclusive<u64> = 100..=24 * HOUR_MS;
pub const TTL_MS: RangeInclusive<u64> = 100..=365 * 24 * HOUR_MS;
const DEFAULT_INTERVAL_MS: u64 = 10_000;
const DEFAULT_TIMEOUT_MS: u64 = 2_000;
const DEFAULT_DEREGISTER_AFTER_MS: u64 = 72 * HOUR_MS;

type Result<T> = std::result::Result<T, RegistryError>;

/// A validated request to change an instance.
#[derive(Clone, Debug)]
pub struct Write {
    pub key: InstanceKey,
    pub change: Change,
}

impl TryFrom<pb::RegisterRequest> for Write {
    type Error = RegistryError;

    fn try_from(request: pb::RegisterRequest) -> Result<Self> {
        let given = request.instance.ok_or_else(|| invalid("instance is required"))?;
        // This is stricter than `check_service_name`. The client libraries watch the key prefix `SERVICE/`, so a name
        // that is registered through this API must need no escaping in a key.
        if !keys::is_plain_record_name(&given.service) {
            return Err(invalid(format!(
                "a service name must be 1 to {MAX_SERVICE_BYTES} letters, digits, '-', '_' or '.', and start with a letter or digit"
            )));
        }
        let instance = Box::new(Instance::try_from(given)?);
        let keep_other_checks = request.keep_other_checks;
        Ok(Self { key: instance.key(), change: Change::Register { instance, keep_other_checks } })
    }
}

impl TryFrom<pb::DeregisterRequest> for Write {
    type Error = RegistryError;

    fn try_from(request: pb::DeregisterRequest) -> Result<Self> {
        Ok(Self { key: InstanceKey::parse(&request.service, &request.id, &request.node)?, change: Change::Deregister })
    }
}

impl TryFrom<pb::SetCheckRequest> for Write {
    type Error = RegistryError;

    fn try_from(request: pb::SetCheckRequest) -> Result<Self> {
        let change = Change::Heartbeat {
            check: valid_line("the check ID", &request.check_id, MAX_VALUE_BYTES)?,
            status: parse_status(request.status, Health::Passing)?,
            output: truncated(&request.output),
        };
        Ok(Self { key: InstanceKey::parse(&request.service, &request.id, &request.node)?, change })
    }
}

impl TryFrom<pb::SetMaintenanceRequest> for Write {
    type Error = RegistryError;

    fn try_from(request: pb::SetMaintenanceRequest) -> Result<Self> {
        let change = Change::Maintenance(request.enable.then(|| truncated(&request.reason)));
        Ok(Self { key: InstanceKey::parse(&request.service, &request.id, &request.node)?, change })
    }
}

impl TryFrom<pb::AddCheckRequest> for Write {
    type Error = RegistryError;

    fn try_from(request: pb::AddCheckRequest) -> Result<Self> {
        let change = Change::AddCheck(Check::try_from(&request.check.ok_or_else(|| invalid("check is required"))?)?);
        Ok(Self { key: InstanceKey::parse(&request.service, &request.id, &request.node)?, change })
    }
}

impl TryFrom<pb::RemoveCheckRequest> for Write {
    type Error = RegistryError;

    fn try_from(request: pb::RemoveCheckRequest) -> Result<Self> {
        let change = Change::RemoveCheck(valid_line("the check ID", &request.check_id, MAX_VALUE_BYTES)?);
        Ok(Self { key: InstanceKey::parse(&request.service, &request.id, &request.node)?, change })
    }
}

impl TryFrom<pb::ServiceInstance> for Instance {
    type Error = RegistryError;

    fn try_from(given: pb::ServiceInstance) -> Result<Self> {
        let host = Host::try_from(given.host).map_err(invalid)?;
        if host.ip().is_some_and(|ip| ip.is_unspecified()) {
            return Err(invalid(format!("clients cannot connect to {host}; give the instance's own address")));
        }
        let port = u16::try_from(given.port).map_err(|_| invalid("the port must be at most 65535"))?;
        let id = if given.id.is_empty() { host.with_port(port) } else { given.id };
        let InstanceKey { service, suffix } = InstanceKey::parse(&given.service, &id, &given.node)?;
        let weight = given.weight.unwrap_or(1);
        Ok(Self {
            service,
            suffix,
            id: id.into(),
            node: given.node.into(),
            host,
            port,
            zone: valid_line("the zone", &given.zone, MAX_NAME_BYTES)?,
            tags: given.tags.iter().map(|tag| valid_multiline("a tag", tag, MAX_TEXT_BYTES)).collect::<Result<_>>()?,
            meta: valid_pairs("metadata", &given.meta)?,
            weight,
            warning_weight: given.warning_weight.unwrap_or(weight),
            checks: build_checks(&given.checks)?,
            maintenance: None,
            consul: None,
            absence: None,
            node_record: None,
            published_node_health: None,
            withdrawn: false,
            lacks_record: false,
            managed: true,
            record_format: None,
            create_revision: 0,
            mod_revision: 0,
        })
    }
}

/// # Errors
/// Fails if no service can have this name.
pub fn check_service_name(service: &str) -> Result<()> {
    if service == NODES {
        return Err(invalid(format!("the service name {NODES} is reserved")));
    }
    if !keys::is_managed_name(service) {
        return Err(invalid(format!(
            "a service name must start with a letter, a digit, '_', '@' or '/', and have at most {MAX_SERVICE_BYTES} bytes and no control character"
        )));
    }
    Ok(())
}

impl InstanceKey {
    /// # Errors
    /// Fails if no instance can have these names.
    pub fn parse(service: &str, id: &str, node: &str) -> Result<Self> {
        // The record of a node is an instance of `NODES` whose ID is the node's name.
        if service == NODES && !id.is_empty() {
            return Ok(Self::of_node(&valid_line("the node", id, MAX_NAME_BYTES)?));
        }
        check_service_name(service)?;
        if id.is_empty() {
            return Err(invalid("the instance ID is required"));
        }
        let id = valid_line("the instance ID", id, MAX_NAME_BYTES)?;
        let node = valid_line("the node", node, MAX_NAME_BYTES)?;
        Ok(Self::new(service, &id, &node))
    }
}

/// Rejects a value that is too long or has a control character. `field` names it in the error.
fn valid_line(field: &str, value: &str, max_bytes: usize) -> Result<Box<str>> {
    if value.len() > max_bytes {
        return Err(invalid(format!("{field} is longer than {max_bytes} bytes")));
    }
    if value.contains(char::is_control) {
        return Err(invalid(format!("{field} contains a control character")));
    }
    Ok(value.into())
}

/// Like [`valid_line`], for a value that may have several lines.
fn valid_multiline(field: &str, value: &str, max_bytes: usize) -> Result<Box<str>> {
    valid_line(field, &value.replace(['\t', '\r', '\n'], " "), max_bytes).map(|_| value.into())
}

/// Shortens the output of a check, or the reason for maintenance, to the length that is stored.
#[must_use]
pub fn truncated(text: &str) -> Box<str> {
    text[..text.floor_char_boundary(MAX_OUTPUT_BYTES)].into()
}

fn valid_pairs(field: &str, map: &BTreeMap<String, String>) -> Result<Pairs> {
    let pair = |(name, value): (&String, &String)| {
        if name.is_empty() {
            return Err(invalid(format!("a {field} name is empty")));
        }
        let name = valid_line(&format!("a {field} name"), name, MAX_NAME_BYTES)?;
        let value = valid_multiline(&format!("{field} {name:?}"), value, MAX_VALUE_BYTES)?;
        Ok((name, value))
    };
    map.iter().map(pair).collect()
}

fn parse_status(status: i32, default: Health) -> Result<Health> {
    match pb::Health::try_from(status) {
        Ok(pb::Health::Unspecified) => Ok(default),
        Ok(pb::Health::Passing) => Ok(Health::Passing),
        Ok(pb::Health::Warning) => Ok(Health::Warning),
        Ok(pb::Health::Critical) => Ok(Health::Critical),
        Ok(pb::Health::Maintenance) | Err(_) => Err(invalid("a check's status must be passing, warning or critical")),
    }
}

fn build_checks(given: &[pb::InstanceCheck]) -> Result<Box<[Check]>> {
    if given.len() > MAX_CHECKS {
        return Err(invalid(format!("an instance may have at most {MAX_CHECKS} checks")));
    }
    let mut checks: Vec<Check> = Vec::new();
    for given in given {
        let check = Check::try_from(given)?;
        if checks.iter().any(|other| other.id == check.id) {
            return Err(invalid(format!("two checks have the ID {:?}; give each its own", check.id)));
        }
        checks.push(check);
    }
    Ok(checks.into())
}

impl TryFrom<&pb::InstanceCheck> for Check {
    type Error = RegistryError;

    fn try_from(given: &pb::InstanceCheck) -> Result<Self> {
        build_check(given, parse_kind(given)?)
    }
}

impl Check {
    /// Builds a check that mirrors the health of another instance or node.
    ///
    /// # Errors
    /// Fails if a field is invalid.
    pub fn alias(given: &pb::InstanceCheck, node: &str, instance_id: &str) -> Result<Self> {
        let alias = Alias {
            node: valid_line("the aliased node", node, MAX_NAME_BYTES)?,
            instance_id: valid_line("the aliased instance's ID", instance_id, MAX_NAME_BYTES)?,
            service: None,
        };
        build_check(given, CheckKind::Alias(Box::new(alias)))
    }

    /// Builds a check that sends an HTTP/2 PING to `address`.
    ///
    /// # Errors
    /// Fails if a field is invalid.
    pub fn h2ping(given: &pb::InstanceCheck, address: &str, tls: Option<Tls>) -> Result<Self> {
        let address = valid_line("the check's target", address, MAX_VALUE_BYTES)?;
        build_check(given, probe_kind(given, Probe::H2Ping { address, tls })?)
    }

    /// Builds a check whose status another program sets.
    ///
    /// # Errors
    /// Fails if a field is invalid.
    pub fn reported(given: &pb::InstanceCheck, definition: &str) -> Result<Self> {
        let check = build_check(given, CheckKind::Reported { definition: definition.into() })?;
        Ok(Self { output: truncated(&given.output), deregister_after_ms: 0, ..check })
    }
}

fn parse_kind(given: &pb::InstanceCheck) -> Result<CheckKind> {
    let tls = if given.tls_skip_verify { Tls::SkipVerify } else { Tls::Verify };
    let target = |target| valid_line("the check's target", target, MAX_VALUE_BYTES);
    Ok(match (given.ttl_ms, given.http.as_str(), given.tcp.as_str(), given.grpc.as_str()) {
        (0, "", "", "") => return Err(invalid("a check needs a TTL, or an HTTP, TCP or gRPC target")),
        (ms, "", "", "") => CheckKind::Ttl { ms: valid_time_ms("TTL", ms, &TTL_MS)? },
        (0, url, "", "") => {
            let head = given.method.eq_ignore_ascii_case("HEAD");
            probe_kind(given, Probe::http(&target(url)?, head, valid_pairs("header", &given.headers)?, tls))?
        }
        (0, "", address, "") => probe_kind(given, Probe::Tcp { address: target(address)? })?,
        (0, "", "", address) => {
            probe_kind(given, Probe::Grpc { target: target(address)?, tls: given.grpc_tls.then_some(tls) })?
        }
        _ => return Err(invalid("a check must have only one of a TTL and an HTTP, TCP or gRPC target")),
    })
}

fn build_check(given: &pb::InstanceCheck, kind: CheckKind) -> Result<Check> {
    let id = if given.id.is_empty() { kind.as_str() } else { given.id.as_str() };
    Ok(Check {
        id: valid_line("the check ID", id, MAX_NEW_CHECK_ID_BYTES)?,
        name: valid_line("the check's name", &given.name, MAX_NAME_BYTES)?,
        notes: given.notes.as_str().into(),
        deregister_after_ms: given.deregister_after_ms.unwrap_or(DEFAULT_DEREGISTER_AFTER_MS),
        status: parse_status(given.status, Health::Critical)?,
        ..Check::new(kind)
    })
}

fn probe_kind(given: &pb::InstanceCheck, probe: Probe) -> Result<CheckKind> {
    probe.validate().map_err(|error| invalid(error.to_string()))?;
    // `Probe::Http` itself distinguishes GET from HEAD, so the options hold only other methods.
    let method = match given.method.to_ascii_uppercase().as_str() {
        "" | "GET" | "HEAD" => Box::default(),
        _ if given.http.is_empty() => Box::default(),
        other => valid_line("the check's method", other, MAX_NAME_BYTES)?,
    };
    let time_or_default =
        |field, ms, default| if ms == 0 { Ok(default) } else { valid_time_ms(field, ms, &PROBE_TIMES_MS) };
    let failures_before_critical = given.failures_before_critical.max(1);
    let failures_before_warning = match given.failures_before_warning {
        0 => failures_before_critical,
        failures if failures <= failures_before_critical => failures,
        _ => return Err(invalid("failures_before_warning must not exceed failures_before_critical")),
    };
    Ok(CheckKind::Probe(Box::new(ProbeSpec {
        probe,
        interval_ms: time_or_default("interval", given.interval_ms, DEFAULT_INTERVAL_MS)?,
        timeout_ms: time_or_default("timeout", given.timeout_ms, DEFAULT_TIMEOUT_MS)?,
        success_before_passing: given.success_before_passing.max(1),
        failures_before_warning,
        failures_before_critical,
        options: ProbeOptions { method, ..ProbeOptions::default() },
    })))
}

fn valid_time_ms(field: &str, ms: u64, range: &RangeInclusive<u64>) -> Result<u64> {
    if range.contains(&ms) {
        return Ok(ms);
    }
    Err(invalid(format!("a check's {field} must be from {} ms to {} h", range.start(), range.end() / HOUR_MS)))
}

impl From<Health> for pb::Health {
    fn from(health: Health) -> Self {
        match health {
            Health::Passing => Self::Passing,
            Health::Warning => Self::Warning,
            Health::Critical => Self::Critical,
            Health::Maintenance => Self::Maintenance,
        }
    }
}

impl From<&Instance> for pb::ServiceInstance {
    fn from(instance: &Instance) -> Self {
        let maintenance =
            instance.maintenance.as_deref().or_else(|| instance.node_record.as_ref()?.maintenance.as_deref());
        Self {
            service: instance.service.to_string(),
            id: instance.id.to_string(),
            node: instance.node.to_string(),
            host: instance.host.to_string(),
            port: instance.port.into(),
            tags: instance.tags.iter().map(ToString::to_string).collect(),
            meta: instance.meta.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect(),
            zone: instance.zone.to_string(),
            weight: Some(instance.weight),
            warning_weight: Some(instance.warning_weight),
            checks: instance.checks.iter().map(Into::into).collect(),
            node_checks: node_problems(instance),
            health: pb::Health::from(instance.health()).into(),
            maintenance_reason: maintenance.unwrap_or_default().to_owned(),
            managed: instance.managed,
            record_format: instance.record_format.map(|format| format.as_str().to_owned()).unwrap_or_default(),
            mod_revision: instance.mod_revision,
            absence: match instance.absence {
                None => pb::Absence::Unspecified.into(),
                Some(Absence::Starting) => pb::Absence::Starting.into(),
                Some(Absence::Failing) => pb::Absence::Failing.into(),
            },
        }
    }
}

/// Lists the problems of the instance's node, which lower the instance's health too. As in Consul, maintenance is a
/// critical check. The definitions of the checks are left out, because they are not part of the instance.
fn node_problems(instance: &Instance) -> Vec<pb::InstanceCheck> {
    let Some(node) = &instance.node_record else { return Vec::new() };
    let problem = |id: String, name: &str, status: Health, output: &str| pb::InstanceCheck {
        id,
        name: name.to_owned(),
        status: pb::Health::from(status).into(),
        output: output.to_owned(),
        ..Default::default()
    };

    let maintenance = node.maintenance.iter();
    let maintenance =
        maintenance.map(|reason| problem(NODE_MAINTENANCE_CHECK.to_owned(), "", Health::Critical, reason));
    let failing = node.checks.iter().filter(|check| check.status != Health::Passing);
    let failing = failing.map(|check| problem(format!("node:{}", check.id), &check.name, check.status, &check.output));
    maintenance.chain(failing).collect()
}

impl From<&Check> for pb::InstanceCheck {
    /// Omits HTTP headers, which may hold credentials.
    fn from(check: &Check) -> Self {
        let common = Self {
            id: check.id.to_string(),
            name: check.name.to_string(),
            notes: check.notes.to_string(),
            deregister_after_ms: Some(check.deregister_after_ms),
            status: pb::Health::from(check.status).into(),
            output: check.output.to_string(),
            ..Self::default()
        };
        let spec = match &check.kind {
            CheckKind::Record | CheckKind::Reported { .. } | CheckKind::Alias(_) => return common,
            CheckKind::Ttl { ms } => return Self { ttl_ms: *ms, ..common },
            CheckKind::Probe(spec) => spec,
        };
        let scheduled = Self {
            interval_ms: spec.interval_ms,
            timeout_ms: spec.timeout_ms,
            success_before_passing: spec.success_before_passing,
            failures_before_warning: spec.failures_before_warning,
            failures_before_critical: spec.failures_before_critical,
            ..common
        };
        match &spec.probe {
            Probe::Tcp { address } | Probe::H2Ping { address, .. } => Self { tcp: address.to_string(), ..scheduled },
            Probe::Http { url, head, tls, .. } => {
                let method = spec.options.method(*head).to_owned();
                Self { http: url.to_string(), method, tls_skip_verify: *tls == Tls::SkipVerify, ..scheduled }
            }
            Probe::Grpc { target, tls } => {
                let tls_skip_verify = *tls == Some(Tls::SkipVerify);
                Self { grpc: target.to_string(), grpc_tls: tls.is_some(), tls_skip_verify, ..scheduled }
            }
        }
    }
}
