//! `service`: registers, lists and watches the instances of services.
//!
//! An instance has one of two lifetimes:
//!
//! - It exists while this process runs (`listing`), optionally with a program (`serving`). It is then a *plain record*: a
//!   key with its address. While the program cannot serve, the record is missing, and `absence` reports why.
//! - It stays until it is deregistered. With any flag of `ManagedOptions` or `Probing`, it is a *managed* instance, which
//!   goes through the Registry API (`managed`). With only `--check`, it is a plain record that the cluster probes.

mod absence;
mod discovered;
mod expose;
mod listing;
mod managed;
mod serving;

use std::time::Duration;

use conclave_client::{Client, DiscoveredInstance, Error, Record};
use conclave_supervisor::Stop;
use conclave_wire::etcdserverpb as pb;
use serde_json::json;

use crate::{
    cli::{Globals, Service, ServiceInstance},
    client::{Config, Fault},
    failure::{Failure, code},
    holding::{program_check::ProgramCheck, readiness::InstanceReadiness},
    invocation::Invocation,
    print::{Format, emit, escaped, escaped_json, library_log, notice, warn},
    znodes,
};

const DEFAULT_WITHDRAW_AFTER: Duration = Duration::from_secs(10);

pub(super) async fn run(globals: &Globals, command: Service) -> Result<(), Failure> {
    let mut invocation = Invocation::new(globals)?;
    invocation.config.is_long_running = matches!(command, Service::Watch { .. });
    let is_json = match invocation.printer.format {
        Format::Simple => false,
        Format::Json => true,
        format => return Err(format.not_supported()),
    };
    let has_program = matches!(&command, Service::Register(instance) if instance.has_program());
    let mut stop = Stop::for_command(has_program)?;
    let client = invocation.config.connect().await.map_err(Fault::from)?;

    match command {
        Service::Register(instance) => register(&invocation.config, &client, *instance, stop, is_json).await?,
        Service::Deregister(instance) => {
            let outcome = managed::deregister(&client, &instance).await;
            managed::explain_if_plain(&client, &instance, outcome).await?;
        }
        Service::Health { service } => {
            if !managed::show_health(&client, &service, is_json).await? {
                explain_empty(&invocation, &format!("The catalog has no instance of {service}.")).await;
            }
        }
        Service::Heartbeat { instance, status, note, check_id } => {
            let check = check_id.unwrap_or_default();
            let note = note.unwrap_or_default();
            let outcome = managed::instance(&client, &instance).set_check(&check, status.into(), &note).await;
            managed::explain_if_plain(&client, &instance, outcome).await?;
        }
        Service::Maintenance { instance, reason, disable } => {
            // `None` ends the maintenance.
            let reason = if disable { None } else { Some(reason.unwrap_or_default()) };
            let outcome = managed::instance(&client, &instance).set_maintenance(reason.as_deref()).await;
            managed::explain_if_plain(&client, &instance, outcome).await?;
            if disable {
                managed::warn_of_node_maintenance(&client, &instance).await;
            }
        }
        Service::Expose { service, remove: true, .. } => client.registry().unexpose(&service).await?,
        Service::Expose { service, prefix, format, .. } => {
            expose::run(&invocation, &client, &service, prefix.as_ref().unwrap_or(&service), format, is_json).await?;
        }
        Service::List { service: None } => {
            if !managed::list_services(&client, is_json).await? {
                explain_empty(&invocation, "The catalog has no service.").await;
            }
        }
        Service::List { service: Some(service) } => {
            if !discovered::list(&client, &service, is_json).await? {
                explain_empty(&invocation, &format!("Clients discover no instance of {service}.")).await;
            }
        }
        Service::Watch { service } => discovered::watch(&client, &service, &mut stop, is_json).await?,
    }
    Ok(())
}

/// Says on the standard error that a list is empty, and what it does not cover.
async fn explain_empty(invocation: &Invocation, statement: &str) {
    notice(escaped(statement));
    let omitted = "The catalog does not list the instances that register in ZooKeeper.";
    znodes::note_if_present(&invocation.client(), omitted).await;
}

/// Returns the instance that the arguments describe, and a warning if they are valid but unusual.
fn validate(args: &ServiceInstance) -> Result<(DiscoveredInstance, Option<String>), Failure> {
    // A record has no field for tags, so the server reads them from this label.
    let tags = (!args.tags.is_empty()).then(|| ("tags".to_owned(), args.tags.join(",")));
    let labels = args.labels.iter().cloned().chain(tags).collect();
    let record = Record { weight: args.weight, zone: args.zone.clone(), labels, ..Record::new(&args.address) };
    let instance = DiscoveredInstance { id: args.managed.id.clone().unwrap_or_else(|| args.address.clone()), record };
    let warning = match instance.record.validate(&args.service) {
        // As in Consul, a managed instance may have no port. The member checks the rest of its address.
        Err(_) if args.is_managed() && args.address.ends_with(":0") => None,
        validated => validated.map_err(|error| Failure::bad_args(error.to_string()))?,
    };
    validate_lifetime(args)?;
    if !args.is_managed() && args.tags.iter().any(|tag| tag.contains(',')) {
        return Err(Failure::new(code::BAD_ARGS, "only a managed instance can have a tag with a comma; add --detach"));
    }
    Ok((instance, warning))
}

/// Fails if an option does not apply to the way in which the instance ends.
fn validate_lifetime(args: &ServiceInstance) -> Result<(), Failure> {
    if !args.has_program() {
        let outlives_command = args.is_managed() || args.check.is_some();
        if outlives_command && args.session_ttl.is_some() {
            return Err(Failure::bad_args("--session-ttl applies only to an instance that ends with this command"));
        }
        return Ok(());
    }

    if args.is_managed() {
        return Err(Failure::bad_args("a program cannot be combined with --detach, --id or --ttl").hint(
            "Those register an instance that outlives this command. For a program's instance, see --session-ttl.",
        ));
    }
    if args.withdraw_after.is_some() || args.remove_after.is_some() {
        return Err(Failure::bad_args("a program cannot be combined with --withdraw-after or --remove-after")
            .hint("Use --interval and --failures-before-critical."));
    }
    Ok(())
}

/// Returns the check that this command runs itself, if it has both `--check` and a program.
fn program_check(args: &ServiceInstance) -> Result<Option<ProgramCheck>, Failure> {
    let target = args.check.as_ref().filter(|_| args.has_program());
    target.map(|target| ProgramCheck::new(target, &args.probing)).transpose()
}

/// Fails if the arguments are invalid, or the user may not write the plain record. Registers nothing.
pub(super) async fn check_registration(config: &Config, args: &ServiceInstance) -> Result<(), Failure> {
    validate(args)?;
    program_check(args)?;
    if args.is_managed() {
        return Ok(());
    }

    // A member checks the permissions for both branches. Without a condition, this branch never runs.
    let put = pb::PutRequest { key: format!("{}/{}", args.service, args.address).into(), ..Default::default() };
    let failure = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }];
    let outcome = config.connect().await?.txn(pb::TxnRequest { failure, ..Default::default() }).await;
    let explain = |text| format!("cannot register an instance of {}: {text}", args.service);
    outcome.map(drop).map_err(|error| Failure::from(error).within(code::ERROR, explain))
}

async fn register(
    config: &Config,
    client: &Client,
    args: ServiceInstance,
    mut stop: Stop,
    is_json: bool,
) -> Result<(), Failure> {
    let (instance, warning) = validate(&args)?;
    if args.is_managed() {
        managed::register(client, args).await?;
        return show("+", &instance, is_json);
    }

    warning.iter().for_each(warn);
    if args.has_program() {
        let absence = absence::Reporter::new(client, &args, &instance.record);
        let listing = listing::Listing::new(config, client, &args, &instance.record, &absence);
        let outcome = serving::run(client, &args, listing, program_check(&args)?, stop).await;
        absence.end().await;
        return outcome;
    }
    if let Some(check) = args.network_check() {
        managed::check_target(client, &args).await?;
        let withdraw_after = args.withdraw_after.unwrap_or(DEFAULT_WITHDRAW_AFTER);
        let registered = client
            .register_checked_with(&args.service, &instance.record, check, withdraw_after, args.remove_after)
            .await;
        if matches!(registered, Err(Error::SessionLost)) {
            return Err(Failure::new(code::ERROR, "no health check passed in time, so it is not registered")
                .hint("The leader's log says why. Members probe only addresses within --health-checks-targets."));
        }
        registered.map_err(Fault::from)?;
        return show("+", &instance, is_json);
    }

    // Without a check, the instance stays registered only while this process runs.
    let readiness = InstanceReadiness::new(args.ready_url.as_ref()).await?;
    let registration = listing::begin(client, &args, &instance.record).await.map_err(Fault::from)?;
    readiness.pass();
    show("+", &instance, is_json)?;
    library_log::show()?;
    stop.requested().await;
    readiness.fail();
    registration.leave().await;
    Ok(())
}

fn show(sign: &str, instance: &DiscoveredInstance, is_json: bool) -> Result<(), Failure> {
    print_lines([describe(sign, instance, is_json)], is_json)
}

/// Returns an instance's line. `sign` is `+`, `-` or `~` for a change, and empty in a listing.
fn describe(sign: &str, instance: &DiscoveredInstance, is_json: bool) -> String {
    let DiscoveredInstance { id, record } = instance;
    let Record { address, weight, zone, healthy, labels } = record;
    if is_json {
        let change = match sign {
            "+" => "added",
            "-" => "removed",
            "~" => "changed",
            _ => "listed",
        };
        json!({
            "change": change, "id": id, "address": address, "weight": weight, "zone": zone, "healthy": healthy,
            "labels": labels,
        })
        .to_string()
    } else {
        let mut words = vec![address.clone(), format!("weight={weight}")];
        words.extend((id != address).then(|| format!("id={id}")));
        words.extend((!zone.is_empty()).then(|| format!("zone={zone}")));
        words.extend((!healthy).then(|| "unhealthy".to_owned()));
        words.extend(labels.iter().map(|(name, value)| format!("{name}={value}")));
        format!("{sign}{}{}", if sign.is_empty() { "" } else { " " }, words.join(" "))
    }
}

/// Prints all lines in one write, because a write for each would take most of a large listing's time.
fn print_lines(lines: impl IntoIterator<Item = String>, is_json: bool) -> Result<(), Failure> {
    let escape = if is_json { escaped_json } else { escaped };
    emit(lines.into_iter().map(|line| escape(&line) + "\n").collect::<String>().as_bytes())
}
