//! The `service` commands that use the Registry API.
//!
//! A *managed* instance is one that was registered through that API. Any other instance is a *plain record*: a key
//! with the instance's address, which a client defined directly.

use std::time::Duration;

use conclave_client::{
    Client, Code, Error,
    registry::{self, Absence, Health, InstanceCheck, ManagedInstance, ServiceSummary},
};
use conclave_registry::NODE_MAINTENANCE_CHECK;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::print_lines;
use crate::{
    cli::{CheckStatus, InstanceName, ServiceInstance, millis},
    failure::{Failure, code},
    print::{escaped, warn},
    server_error::ServerError,
};

/// Limits how long a member that is still loading its catalog delays `service list SERVICE`.
const ABSENT_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn instance(client: &Client, name: &InstanceName) -> ManagedInstance {
    client.registry().instance(&name.service, &name.id).on_node(name.node.as_deref().unwrap_or_default())
}

/// Returns the checks that the flags ask for: a probe for `--check`, and a TTL check for `--ttl`.
fn checks(args: &ServiceInstance) -> Vec<InstanceCheck> {
    // An explicit 0 means "never remove the instance". `None` would select the server's default of 72 hours.
    let deregister_after_ms = Some(args.remove_after.filter(|after| !after.is_zero()).map_or(0, millis));
    let probe = args.network_check().map(|target| InstanceCheck { deregister_after_ms, ..args.probing.define(target) });
    let ttl = args.managed.ttl.map(|ttl| InstanceCheck {
        ttl_ms: millis(ttl),
        status: Health::Passing.into(),
        deregister_after_ms,
        ..Default::default()
    });
    probe.into_iter().chain(ttl).collect()
}

/// Splits `HOST:PORT`. The host may contain colons only if it is an IPv6 address in brackets.
fn split_address(address: &str) -> Option<(String, u32)> {
    let (host, port) = address.rsplit_once(':')?;
    if host.contains(':') && !host.starts_with('[') {
        return None;
    }
    Some((host.to_owned(), port.parse().ok()?))
}

pub(super) async fn register(client: &Client, args: ServiceInstance) -> Result<(), Failure> {
    if args.withdraw_after.is_some() {
        return Err(Failure::new(code::BAD_ARGS, "--withdraw-after does not apply to a managed instance")
            .hint("Use --interval and --failures-before-critical."));
    }

    let Some((host, port)) = split_address(&args.address) else {
        return Err(Failure::new(code::BAD_ARGS, "the address must be HOST:PORT, with an IPv6 address in brackets"));
    };

    let instance = registry::ServiceInstance {
        checks: checks(&args),
        service: args.service,
        id: args.managed.id.unwrap_or(args.address),
        host,
        port,
        tags: args.tags,
        meta: args.labels.into_iter().collect(),
        zone: args.zone,
        weight: Some(args.weight),
        ..Default::default()
    };
    client.registry().register(instance).await?;
    Ok(())
}

/// Fails if the cluster will never run the check of a plain record.
///
/// Such a check is an ordinary key, which no member validates. So this offers the same check for an instance that does
/// not exist: the Registry API tests the target first, and then stores nothing.
pub(super) async fn check_target(client: &Client, args: &ServiceInstance) -> Result<(), Error> {
    let Some(check) = checks(args).pop() else { return Ok(()) };
    let absent = client.registry().instance(&args.service, &format!("absent-{:016x}", rand::random::<u64>()));
    match absent.add_check(check).await {
        Err(error) if error.is_forbidden_check_target() => Err(error),
        // The API's other rules do not apply to a plain record.
        _ => Ok(()),
    }
}

/// Replaces "not found" with the real reason if the instance exists as a plain record.
pub(super) async fn explain_if_plain(
    client: &Client,
    name: &InstanceName,
    outcome: Result<(), Error>,
) -> Result<(), Failure> {
    if matches!(outcome, Err(Error::Refused { code: Code::NotFound, .. } | Error::NoSuch(_))) {
        let listed = client.registry().instances(&name.service).await.unwrap_or_default();
        if let Some(instance) = listed.iter().find(|instance| !instance.managed && instance.id == name.id) {
            if !instance.record_format.is_empty() {
                let text = format!("{:?} of service {:?} is a framework's own record", name.id, name.service);
                return Err(Failure::new(code::ERROR, text)
                    .hint("Conclave only reads such a key. Stop its process to take it out of service."));
            }
            let text = format!("{:?} of service {:?} is a plain record, not a managed instance", name.id, name.service);
            return Err(Failure::new(code::ERROR, text).hint(
                "Stop its process to take it out of service, or register it with --detach or --ttl to manage it. \
                 A supervised program can be put in maintenance only while it is starting or failing.",
            ));
        }
    }
    Ok(outcome?)
}

/// Removes a managed instance, or else a plain record that has a health check, together with that check.
///
/// The arguments do not say which kind it is, so this tries the Registry API first. If that does not have the instance,
/// rejects its name or the user, or is missing on this server, it tries the plain record. Only a managed instance has a
/// node, so there is no second attempt with `--node`.
pub(super) async fn deregister(client: &Client, name: &InstanceName) -> Result<(), Error> {
    use Code::{InvalidArgument, NotFound, PermissionDenied, Unimplemented};
    let Err(registry_error) = instance(client, name).deregister().await else { return Ok(()) };
    let may_be_plain_record = matches!(
        registry_error,
        Error::Refused { code: NotFound | InvalidArgument | PermissionDenied | Unimplemented, .. }
    );
    if !may_be_plain_record || name.node.is_some() {
        return Err(registry_error);
    }

    let was_not_found = matches!(registry_error, Error::Refused { code: NotFound, .. });
    match client.deregister(&name.service, &name.id).await {
        // "Not found" is the more useful of the two errors.
        Err(Error::Refused { code: PermissionDenied, .. }) if was_not_found => Err(registry_error),
        Err(Error::NoSuch(_)) if was_not_found => {
            Err(Error::NoSuch(format!("managed instance with the ID {:?} in service {:?}", name.id, name.service)))
        }
        outcome => outcome,
    }
}

impl From<CheckStatus> for Health {
    fn from(status: CheckStatus) -> Self {
        match status {
            CheckStatus::Passing => Self::Passing,
            CheckStatus::Warning => Self::Warning,
            CheckStatus::Critical => Self::Critical,
        }
    }
}

/// Prints the services, and returns whether there are any.
pub(super) async fn list_services(client: &Client, is_json: bool) -> Result<bool, Failure> {
    let describe = |ServiceSummary { name, passing, warning, critical, maintenance, starting }| {
        if is_json {
            json!({
                "name": name, "passing": passing, "warning": warning, "critical": critical, "maintenance": maintenance,
                "starting": starting,
            })
            .to_string()
        } else {
            let starting = if starting > 0 { format!(" starting={starting}") } else { String::new() };
            format!(
                "{name} passing={passing} warning={warning} critical={critical} maintenance={maintenance}{starting}"
            )
        }
    };
    let services = client.registry().services().await?;
    let has_any = !services.is_empty();
    print_lines(services.into_iter().map(describe), is_json).map(|()| has_any)
}

/// Prints the instances, and returns whether there are any.
pub(super) async fn show_health(client: &Client, service: &str, is_json: bool) -> Result<bool, Failure> {
    let instances = client.registry().instances(service).await?;
    let describe = |instance| if is_json { vec![as_json(instance).to_string()] } else { as_lines(instance) };
    print_lines(instances.iter().flat_map(describe), is_json).map(|()| !instances.is_empty())
}

/// Names the supervised programs that clients do not discover. Standard output has only instances that they do.
pub(super) async fn warn_of_absent(client: &Client, service: &str) {
    // etcd and a proxy with a namespace have no Registry API, and the listing has succeeded without it.
    let Ok(Ok(instances)) = timeout(ABSENT_TIMEOUT, client.registry().absent_instances(service)).await else { return };
    for instance in &instances {
        let state = state_name(instance, instance.health());
        let reason = instance.checks.first().map_or("", |check| &check.output);
        warn(escaped(&format!("{} gets no traffic ({state}): {reason}", instance.id)));
    }
}

/// Says so if an instance whose own maintenance has ended is still in that of its node.
pub(super) async fn warn_of_node_maintenance(client: &Client, name: &InstanceName) {
    // The change has succeeded, and the user may lack the permission to read.
    let Ok(instances) = client.registry().instances(&name.service).await else { return };
    let node = name.node.as_deref().unwrap_or_default();
    let changed = instances.iter().find(|instance| instance.id == name.id && instance.node == node);
    if changed.is_some_and(|instance| instance.node_checks.iter().any(|check| check.id == NODE_MAINTENANCE_CHECK)) {
        warn(escaped(&format!("{} still gets no traffic, because its node is in maintenance", name.id)));
    }
}

/// Returns the name of the health of `instance`, or of one of its checks. Starting is no failure.
fn state_name(instance: &registry::ServiceInstance, health: Health) -> String {
    let is_starting = health == Health::Critical && instance.absence() == Absence::Starting;
    if is_starting { "starting".to_owned() } else { health.as_str_name().to_lowercase() }
}

/// Whether only its weight keeps traffic away from the instance.
fn has_zero_weight(instance: &registry::ServiceInstance) -> bool {
    match instance.health() {
        Health::Passing => instance.weight == Some(0),
        Health::Warning => instance.warning_weight == Some(0),
        _ => false,
    }
}

fn as_json(instance: &registry::ServiceInstance) -> Value {
    let check = |check: &InstanceCheck| json!({ "id": check.id, "status": state_name(instance, check.status()), "output": check.output });
    json!({
        "id": instance.id,
        "node": instance.node,
        "address": registry::address(instance),
        "health": state_name(instance, instance.health()),
        "weight": instance.weight,
        "zone": instance.zone,
        "tags": instance.tags,
        "labels": instance.meta,
        "managed": instance.managed,
        "record_format": instance.record_format,
        "maintenance_reason": instance.maintenance_reason,
        "checks": instance.checks.iter().map(check).collect::<Vec<_>>(),
        "node_checks": instance.node_checks.iter().map(check).collect::<Vec<_>>(),
    })
}

fn as_lines(instance: &registry::ServiceInstance) -> Vec<String> {
    let address = registry::address(instance);
    let tags = instance.tags.join(",");
    let id = if instance.id == address { "" } else { &instance.id };
    let fields = [
        ("id", id),
        ("node", &instance.node),
        ("tags", &tags),
        ("weight", if has_zero_weight(instance) { "0 (no traffic)" } else { "" }),
        ("reason", &instance.maintenance_reason),
    ];
    let fields = fields.iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| format!("{name}={value}"));
    let words: Vec<_> = [address, state_name(instance, instance.health())].into_iter().chain(fields).collect();
    let checks = instance.checks.iter().chain(&instance.node_checks).map(|check| {
        let separator = if check.output.is_empty() { "" } else { ": " };
        format!("  {} {}{separator}{}", check.id, state_name(instance, check.status()), check.output)
    });
    [words.join(" ")].into_iter().chain(checks).collect()
}
