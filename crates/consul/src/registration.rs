//! Translates the bodies of Consul's agent routes into instances and checks. The registry validates the values.
//!
//! [`Fields`] is a JSON object that is consumed: `take` removes a field or returns its type's default, and `finish`
//! rejects any remaining field that is set.

use std::{collections::BTreeMap, net::Ipv4Addr, ops::RangeInclusive};

use conclave_api::Status;
use conclave_registry::{
    Check, CheckKind, ConsulFields, Health, Host, Instance, MAX_CHECKS, NODES, PROBE_TIMES_MS, TTL_MS, TaggedAddress,
    probe::Tls,
};
use conclave_wire::conclave::v1::{self as pb, InstanceCheck, ServiceInstance};
use serde_json::Value;

use crate::{
    caller::Caller,
    fields::{Fields, is_blank},
    reply::Error,
};

/// Consul's default, which is longer than the registry's.
const DEFAULT_TIMEOUT_MS: u64 = 10_000;

/// Consul raises a shorter `DeregisterCriticalServiceAfter` to this.
const CONSUL_MIN_DEREGISTER_MS: u64 = 60_000;
/// Replaces an interval that is too short for the registry.
const CONSUL_MIN_INTERVAL_MS: u64 = 1_000;

/// Parses the body of `agent/service/register`.
pub(crate) fn agent_service(body: &[u8], caller: &Caller) -> Result<Instance, Error> {
    let mut fields = Fields::parse(body)?;
    let checks = take_checks(&mut fields)?;
    // Each check copies the service's name and ID, so the number is limited before any check is built.
    if checks.len() > MAX_CHECKS {
        return Err(Error::invalid(format!("an instance may have at most {MAX_CHECKS} checks")));
    }
    let name = fields.required("Name", Error::invalid("Missing service name"))?;
    let mut instance = service(fields, name, caller.node(), &caller.address)?;
    if let Some(consul) = &mut instance.consul {
        // Like an agent, also list an address that was given as a plain host under `TaggedAddresses`.
        // `consul.address` is empty in that case, because it keeps only an address that is more than a host.
        consul.tags_own_address = !consul.uses_node_address && consul.address.is_empty();
    }

    // A check without an ID is named `service:ID`, or `service:ID:NUMBER` if there are several.
    let numbered = checks.len() > 1;
    let mut built: Vec<Check> = Vec::new();
    for (number, fields) in (1..).zip(checks) {
        let suffix = if numbered { format!(":{number}") } else { String::new() };
        let default_id = format!("service:{}{suffix}", instance.id);
        let check = AgentCheck::in_service(fields, &default_id, &instance.service)?;
        // Of two checks with one ID, the later counts.
        built.retain(|other| *other.id != check.common.id);
        built.push(check.build(caller, &instance.host)?);
    }
    instance.checks = built.into();
    Ok(instance)
}

/// Parses the body of `agent/check/register` into a service ID, which is empty for the node, and a check.
pub(crate) fn agent_check(body: &[u8]) -> Result<(String, AgentCheck), Error> {
    let mut fields = Fields::parse(body)?;
    let service = fields.take("ServiceID")?;
    let name = fields.required("Name", Error::invalid("Missing check name"))?;
    let id = check_id(&mut fields, &name)?;
    Ok((service, AgentCheck::parse(fields, id, name, "Bad check status")?))
}

/// Parses the body of `agent/check/update` into a status and an output.
pub(crate) fn check_update(body: &[u8]) -> Result<(Health, String), Error> {
    let mut fields = Fields::parse(body)?;
    let given: String = fields.take("Status")?;
    let status = status(&given).ok_or_else(|| Error::invalid(format!("Invalid check status: '{given}'")))?;
    let output = fields.take("Output")?;
    fields.finish("a check update").map(|()| (status, output))
}

/// Takes the checks out of the fields `Check` and `Checks`, skipping blank ones.
pub(crate) fn take_checks(fields: &mut Fields) -> Result<Vec<Fields>, Error> {
    let mut checks = vec![fields.take::<Fields>("Check")?];
    checks.extend(fields.take::<Vec<Option<Fields>>>("Checks")?.into_iter().flatten());
    checks.retain(|check| !check.is_blank());
    Ok(checks)
}

/// Finds the host in an address. Consul takes any text, and programs register URLs and `HOST:PORT`.
fn host_in(address: &str) -> Option<Host> {
    let address = address.trim();
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    let authority = rest.split(['/', '?', '#']).next()?;
    let without_user = authority.rsplit('@').next()?;
    // The zone of an IPv6 address, as in `[fe80::1%eth0]:80`, names an interface of the machine that registers it.
    if let Some((ip, _zone)) = without_user.split_once('%') {
        return Host::parse(&format!("[{}]", ip.trim_start_matches('[')));
    }

    // Try the whole text first, because the last colon of a bare IPv6 address does not start a port.
    Host::parse(without_user).or_else(|| match without_user.rsplit_once(':')? {
        // Go's way to write `0.0.0.0:PORT`.
        ("", port) => port.parse::<u16>().ok().map(|_| Host::Ip(Ipv4Addr::UNSPECIFIED.into())),
        (host, _port) => Host::parse(host),
    })
}

fn is_wildcard(host: &Host) -> bool {
    host.ip().is_some_and(|ip| ip.is_unspecified())
}

/// Whether only the node's address can tell where a service with this address runs.
fn names_no_machine(address: &str) -> bool {
    let is_socket_path = address.starts_with('/') || address.contains(":///");
    // Programs register what they listen on, such as `0.0.0.0:9100`. Consul refuses only the bare wildcard.
    let is_listen_address = Host::parse(address).is_none() && host_in(address).as_ref().is_some_and(is_wildcard);
    address.is_empty() || is_socket_path || is_listen_address
}

/// Returns an address that is more than a host, such as a URL, so that replies can repeat it. Empty for a plain host.
pub(crate) fn address_unless_host(address: &str) -> Box<str> {
    let address = address.trim();
    if Host::parse(address).is_some() { Box::default() } else { address.into() }
}

/// Builds the record of a node.
pub(crate) fn node(name: &str, address: &str, meta: BTreeMap<String, String>) -> Result<Instance, Error> {
    let host = host_in(address).map(String::from).unwrap_or_default();
    let given = ServiceInstance {
        service: NODES.to_owned(),
        id: name.to_owned(),
        node: name.to_owned(),
        host,
        meta,
        ..Default::default()
    };
    Ok(Instance::try_from(given).map_err(Status::from)?)
}

/// Builds an instance without checks. If it has no address of its own, it gets `node_address`.
pub(crate) fn service(mut fields: Fields, service: String, node: &str, node_address: &str) -> Result<Instance, Error> {
    conclave_registry::check_service_name(&service).map_err(Status::from)?;
    reject_mesh(&mut fields)?;

    let mut weights: Fields = fields.take("Weights")?;
    let (weight, warning_weight) = match (weights.take("Passing")?, weights.take("Warning")?) {
        // No weights are given, so Consul's defaults apply.
        (None, 0) => (1, 1),
        (None | Some(0), _) => return Err(Error::invalid("Invalid Weights: Passing must be greater than 0")),
        (Some(passing), warning) => (passing, warning),
    };
    weights.finish("Weights")?;

    let address: String = fields.take("Address")?;
    // `hostname -I` prints a trailing space.
    let address = address.trim();
    let uses_node_address = names_no_machine(address);
    let effective = if uses_node_address { node_address } else { address };
    let host = host_in(effective).filter(|host| !is_wildcard(host)).ok_or_else(|| {
        Error::invalid(format!("Invalid service address {effective:?}: it must name one host that clients can reach"))
    })?;
    let given = ServiceInstance {
        id: fields.text_or("ID", &service)?,
        service,
        node: node.to_owned(),
        host: host.into(),
        port: fields.take::<u16>("Port")?.into(),
        tags: fields.take::<Vec<Option<String>>>("Tags")?.into_iter().map(Option::unwrap_or_default).collect(),
        meta: fields.take_map("Meta")?,
        zone: fields.take::<Fields>("Locality")?.take("Zone")?,
        weight: Some(weight),
        warning_weight: Some(warning_weight),
        ..ServiceInstance::default()
    };

    let tagged = fields.take::<BTreeMap<Box<str>, Fields>>("TaggedAddresses")?.into_iter();
    let tagged =
        tagged.map(|(tag, mut one)| Ok(TaggedAddress { tag, address: one.take("Address")?, port: one.take("Port")? }));
    let consul = ConsulFields {
        address: address_unless_host(address),
        tagged_addresses: tagged.collect::<Result<_, Error>>()?,
        uses_node_address,
        tag_override: fields.take("EnableTagOverride")?,
        imported: fields.take("Imported")?,
        ..ConsulFields::default()
    };
    fields.ignore(&["Token", "Datacenter", "CreateIndex", "ModifyIndex", "ContentHash"]);
    fields.finish("a service")?;

    let mut instance = Instance::try_from(given).map_err(Status::from)?;
    instance.consul = Some(consul.into());
    Ok(instance)
}

fn reject_mesh(service: &mut Fields) -> Result<(), Error> {
    for name in ["Kind", "Connect", "Proxy"] {
        let value: Value = service.take(name)?;
        // `typical` is the kind of an ordinary service.
        if !is_blank(&value) && value != "typical" {
            return Err(Error::invalid(format!("Conclave does not support {name}. The service mesh is out of scope")));
        }
    }
    Ok(())
}

fn reject_script(check: &mut Fields) -> Result<(), Error> {
    if is_blank(&check.take::<Value>("Args")?) && is_blank(&check.take::<Value>("ScriptArgs")?) {
        return Ok(());
    }
    Err(Error::internal(
        "Scripts are disabled on this agent from remote calls; run Args on the instance's machine, and report to a TTL check",
    ))
}

/// A UDP check passes if it gets no answer. The leader probes from another machine, so an instance whose machine is
/// down would look healthy.
fn reject_udp(check: &mut Fields) -> Result<(), Error> {
    if is_blank(&check.take::<Value>("UDP")?) {
        return Ok(());
    }
    Err(Error::invalid(
        "Invalid check: a UDP check must run on the instance's machine; define it in a service file, or report to a TTL check",
    ))
}

/// Corrects what Consul accepts but the registry would reject.
fn normalize(check: &mut InstanceCheck) {
    // 0 means that a time is not set.
    let clamped =
        |ms: u64, range: RangeInclusive<u64>| if ms == 0 { 0 } else { ms.clamp(*range.start(), *range.end()) };
    if check.ttl_ms == 0 && check.timeout_ms == 0 {
        check.timeout_ms = DEFAULT_TIMEOUT_MS;
    }
    if (1..*PROBE_TIMES_MS.start()).contains(&check.interval_ms) {
        check.interval_ms = CONSUL_MIN_INTERVAL_MS;
    }
    check.interval_ms = clamped(check.interval_ms, PROBE_TIMES_MS);
    check.timeout_ms = clamped(check.timeout_ms, PROBE_TIMES_MS);
    check.ttl_ms = clamped(check.ttl_ms, TTL_MS);

    // Consul probes only the first of these that is set.
    let targets = [&mut check.http, &mut check.tcp, &mut check.grpc];
    targets.into_iter().filter(|target| !target.is_empty()).skip(1).for_each(String::clear);
    check.headers.retain(|name, _| !name.eq_ignore_ascii_case("content-length"));
}

/// Takes a check's ID from `ID`, or else from `CheckID`, or else uses `default`.
pub(crate) fn check_id(fields: &mut Fields, default: &str) -> Result<String, Error> {
    let id = fields.text_or("CheckID", default)?;
    fields.text_or("ID", &id)
}

/// A parsed check whose target may still name `localhost`. [`AgentCheck::build`] resolves that once the instance is known.
pub(crate) struct AgentCheck {
    /// The settings that the Registry API has too. The other fields exist only in Consul's API.
    common: InstanceCheck,
    body: Box<str>,
    server_name: Box<str>,
    disable_redirects: bool,
    tcp_tls: bool,
    h2ping: String,
    h2ping_tls: bool,
    alias_node: String,
    alias_service: String,
}

impl AgentCheck {
    pub(crate) fn in_service(mut fields: Fields, default_id: &str, service: &str) -> Result<Self, Error> {
        let id = check_id(&mut fields, default_id)?;
        let name = fields.text_or("Name", &format!("Service '{service}' check"))?;
        fields.ignore(&["ServiceID"]);
        Self::parse(fields, id, name, "Status for checks must 'passing', 'warning', 'critical'")
    }

    /// `bad_status` is the error text for an invalid status, which differs between Consul's routes.
    fn parse(mut fields: Fields, id: String, name: String, bad_status: &str) -> Result<Self, Error> {
        reject_script(&mut fields)?;
        reject_udp(&mut fields)?;

        let mut headers = fields.take_map::<Vec<String>>("Header")?;
        headers.retain(|_, values| !values.is_empty());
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
            status: pb::Health::from(
                status(&fields.text_or("Status", "critical")?).ok_or_else(|| Error::invalid(bad_status))?,
            )
            .into(),
            ..InstanceCheck::default()
        };
        normalize(&mut check);
        check.deregister_after_ms = Some(match fields.milliseconds("DeregisterCriticalServiceAfter")? {
            0 => 0,
            requested => requested.max(CONSUL_MIN_DEREGISTER_MS),
        });

        let parsed = Self {
            common: check,
            body: fields.take("Body")?,
            server_name: fields.take("TLSServerName")?,
            disable_redirects: fields.take("DisableRedirects")?,
            tcp_tls: fields.take("TCPUseTLS")?,
            h2ping: fields.take("H2PING")?,
            h2ping_tls: fields.take::<Option<bool>>("H2PingUseTLS")?.unwrap_or(true),
            alias_node: fields.take("AliasNode")?,
            alias_service: fields.take("AliasService")?,
        };
        fields.ignore(&["Token", "OutputMaxSize", "Shell"]);
        fields.finish("a check")?;
        parsed.validate_kind().map_err(|reason| Error::invalid(format!("Invalid check: {reason}")))?;
        Ok(parsed)
    }

    /// Whether the check has a target that the Registry API knows too.
    fn has_common_target(&self) -> bool {
        [&self.common.http, &self.common.tcp, &self.common.grpc].iter().any(|target| !target.is_empty())
    }

    fn is_alias(&self) -> bool {
        !self.alias_node.is_empty() || !self.alias_service.is_empty()
    }

    /// Requires exactly one of a probe target, a TTL and an alias.
    fn validate_kind(&self) -> Result<(), &'static str> {
        let has_target = self.has_common_target() || !self.h2ping.is_empty();
        let has_ttl = self.common.ttl_ms > 0;
        if has_target && has_ttl {
            Err("Interval and TTL cannot both be specified")
        } else if has_target && self.is_alias() {
            Err("Interval cannot be set for Alias checks")
        } else if has_ttl && self.is_alias() {
            Err("TTL must be not be set for Alias checks")
        } else if has_target || has_ttl || self.is_alias() {
            Ok(())
        } else {
            Err("TTL must be > 0 for TTL checks")
        }
    }

    /// Points a check of `localhost` at the caller's machine, and validates it.
    pub(crate) fn build(&self, caller: &Caller, instance_host: &Host) -> Result<Check, Error> {
        self.build_with(caller.node(), |target| caller.resolve_localhost(target, &instance_host.to_string()))
    }

    pub(crate) fn build_with(
        &self,
        own_node: &str,
        resolve_localhost: impl Fn(&mut String) -> Option<String>,
    ) -> Result<Check, Error> {
        let mut given = self.common.clone();
        // An HTTP, TCP or gRPC target takes precedence over `H2PING`.
        let mut h2ping = if self.has_common_target() { String::new() } else { self.h2ping.clone() };
        let targets = [&mut given.http, &mut given.tcp, &mut given.grpc, &mut h2ping];
        // At most one target is set. If it names the local host, it is rewritten in place, and that name is kept.
        let local_name = targets.into_iter().find_map(resolve_localhost);

        let tls = if given.tls_skip_verify { Tls::SkipVerify } else { Tls::Verify };
        let built = if self.is_alias() {
            let node = if self.alias_node.is_empty() { own_node } else { self.alias_node.as_str() };
            Check::alias(&given, node, &self.alias_service)
        } else if h2ping.is_empty() {
            Check::try_from(&given)
        } else {
            Check::h2ping(&given, &h2ping, self.h2ping_tls.then_some(tls))
        };

        let mut check = built.map_err(|error| Error::invalid(format!("Invalid check: {error}")))?;
        if let CheckKind::Probe(spec) = &mut check.kind {
            let options = &mut spec.options;
            options.local_name = local_name.unwrap_or_default().into();
            options.body.clone_from(&self.body);
            options.server_name.clone_from(&self.server_name);
            options.disable_redirects = self.disable_redirects;
            options.tcp_tls = self.tcp_tls.then_some(tls);
        }
        Ok(check)
    }
}

pub(crate) fn status(text: &str) -> Option<Health> {
    [Health::Passing, Health::Warning, Health::Critical].into_iter().find(|status| status.as_str() == text)
}
