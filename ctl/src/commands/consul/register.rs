//! `consul register`: keeps the definitions of a machine's Consul files registered, and reports their checks.
//!
//! Each round compares the definitions with what the cluster lists for this machine, and registers those that are
//! missing or differ. Each check that runs locally has its own task, which ends when a reload drops its definition.
//!
//! Conclave has no agents, so the `agent/*` routes identify the caller's node by its source address. The node is named
//! after that address, unless a node with that address and an ID was registered in the catalog first.

use std::{
    collections::BTreeSet,
    rc::{Rc, Weak},
    time::Duration,
};

use serde_json::{Map, Value, json};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::Notify,
    time::{sleep, timeout},
};

use super::Session;
use crate::{
    cli::consul::ConsulRegister,
    consul::{Api, ApiError, Definition, Definitions, Kind, LocalCheck, encoded, text},
    failure::{Failure, code},
    print::{emit, escaped, escaped_json, warn},
    supervisor::Stop,
};

const MIN_INTERVAL: Duration = Duration::from_millis(100);
const NO_DEFINITIONS: &str = "the files define no service or check";

pub(super) async fn run(session: &Session, args: &ConsulRegister) -> Result<(), Failure> {
    if args.dry_run {
        return print_definitions(args);
    }
    let api = Rc::new(Api::cluster(&args.to, &session.config)?);
    let mut machine = Machine::load(args, &api)?;
    if args.once {
        return match machine.synchronize(&api).await? {
            0 if machine.entries.is_empty() => Err(Failure::new(code::INVALID_INPUT, NO_DEFINITIONS)),
            0 => Ok(()),
            refused => Err(Failure::new(code::ERROR, format!("the cluster refused {refused} of the definitions"))),
        };
    }

    let mut stop = Stop::new()?;
    // Listen for SIGHUP separately. `Stop` leaves it out if it is ignored at start, as it is under `nohup`.
    let mut reload = signal(SignalKind::hangup())
        .map_err(|error| Failure::new(code::ERROR, format!("cannot listen for signals: {error}")))?;
    loop {
        let round = async {
            if let Err(error) = machine.synchronize(&api).await {
                warn(format_args!("{error}; trying again"));
            }
            sleep(args.interval.max(MIN_INTERVAL)).await;
        };
        tokio::select! {
            () = round => {}
            _ = reload.recv() => match Machine::load(args, &api) {
                Ok(next) => machine.replace_with(next),
                Err(failure) => warn(format_args!("{}; keeping the previous definitions", failure.text())),
            },
            // `Stop` may also receive SIGHUP, which only means a reload here.
            signal = stop.next() => if signal != rustix::process::Signal::HUP {
                return Ok(());
            },
        }
    }
}

fn print_definitions(args: &ConsulRegister) -> Result<(), Failure> {
    let definitions = Definitions::read(&args.paths)?;
    definitions.warnings.iter().for_each(warn);
    if definitions.entries.is_empty() {
        warn(NO_DEFINITIONS);
    }
    for definition in definitions.entries.into_values() {
        let line = json!({ definition.kind.name(): definition.body }).to_string();
        // This only validates the definition.
        Entry::new(definition, args, definitions.allows_scripts)?;
        emit((escaped_json(&line) + "\n").as_bytes())?;
    }
    Ok(())
}

/// This machine's node and definitions.
struct Machine {
    node_name: Option<String>,
    node_meta: Map<String, Value>,
    entries: Vec<Entry>,
    /// Definitions that a reload has dropped, until they are deregistered.
    removed: BTreeSet<(Kind, String)>,
}

impl Machine {
    /// Reads the files, and starts a task for each check that runs locally.
    fn load(args: &ConsulRegister, api: &Rc<Api>) -> Result<Self, Failure> {
        let Definitions { entries, node_name, node_meta, allows_scripts, warnings } = Definitions::read(&args.paths)?;
        warnings.iter().for_each(warn);
        if entries.is_empty() && !args.once {
            warn(NO_DEFINITIONS);
        }
        let entries = entries.into_values().map(|definition| Entry::new(definition, args, allows_scripts));
        let entries = entries.collect::<Result<Vec<_>, _>>()?;
        for entry in &entries {
            for (check, wake) in &entry.local_checks {
                tokio::task::spawn_local(run_and_report(Rc::clone(api), Rc::downgrade(check), Rc::clone(wake)));
            }
        }
        Ok(Self { node_name, node_meta, entries, removed: BTreeSet::new() })
    }

    /// Switches to reloaded definitions, and marks those that `next` lacks for deregistration.
    fn replace_with(&mut self, mut next: Self) {
        self.removed.extend(self.entries.iter().map(Entry::key));
        next.removed = &self.removed - &next.entries.iter().map(Entry::key).collect();
        *self = next;
    }

    /// Runs one round, and returns the number of registrations that the cluster refused.
    async fn synchronize(&mut self, api: &Api) -> Result<usize, ApiError> {
        // First deregister the definitions that a reload dropped. After a transient error, the next round continues.
        while let Some((kind, id)) = self.removed.first() {
            let outcome = api.put(&format!("agent/{}/deregister/{}", kind.name(), encoded(id)), &json!({})).await;
            let should_repeat = outcome.as_ref().is_err_and(ApiError::is_transient);
            warn_if_refused(outcome, id)?;
            if should_repeat {
                break;
            }
            self.removed.pop_first();
        }

        // Read the node before its registrations, because the cluster may lose both between two requests. In the
        // opposite order, this could see the old services and then a node without a name. `register_node` would
        // conclude that the unnamed node is in use, and would ignore `node_name` from then on.
        let caller: Value = api.get("agent/self").await?;
        let services: Value = api.get("agent/services").await?;
        let checks: Value = api.get("agent/checks").await?;
        let has_no_registrations = services == json!({}) && checks == json!({});

        let outcome = self.register_node(api, &caller, has_no_registrations).await;
        let mut refused = usize::from(warn_if_refused(outcome, "node_name and node_meta")?);
        for entry in &mut self.entries {
            if !entry.is_registered(&services, &checks) {
                let outcome = entry.register(api, &checks).await;
                refused += usize::from(warn_if_refused(outcome, &entry.label())?);
            }
        }
        Ok(refused)
    }

    /// Registers this machine's node with `node_name` and `node_meta`, unless it already has them. `caller` is the
    /// reply to `agent/self`.
    ///
    /// Only a new node gets the name, because existing registrations would stay behind under the previous name.
    async fn register_node(&mut self, api: &Api, caller: &Value, has_no_registrations: bool) -> Result<(), ApiError> {
        let address = text(&caller["Member"], "Addr");
        let current = text(&caller["Config"], "NodeName");
        // A node that has not been named is listed under its address.
        let is_new = has_no_registrations && current == address;
        // Forget a name that cannot be applied, so that the warning appears once.
        if !is_new && let Some(wanted) = self.node_name.take_if(|wanted| wanted != current) {
            warn(format_args!("ignoring node_name {wanted:?}: this machine is already the node {current:?}"));
        }
        if self.node_name.is_none() && self.node_meta.is_empty() {
            return Ok(());
        }

        let name = self.node_name.as_deref().unwrap_or(current);
        let listing: Value = api.get(&format!("catalog/node/{}", encoded(name))).await?;
        let node = &listing["Node"];
        let has_meta = self.node_meta.iter().all(|(key, value)| node["Meta"][key] == *value);
        if name == current && node["Address"] == address && has_meta {
            return Ok(());
        }

        // Without an ID, the cluster would not assign requests from this address to the node.
        let id = match text(node, "ID") {
            "" => random_node_id(),
            known => known.to_owned(),
        };
        let node = json!({ "ID": id, "Node": name, "Address": address, "NodeMeta": self.node_meta });
        api.put("catalog/register", &node).await
    }
}

/// Returns a random ID in the form of a UUID.
fn random_node_id() -> String {
    let hex = format!("{:032x}", rand::random::<u128>());
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

/// Turns a refused request into a warning, so that one bad definition does not keep the others out of service. Returns
/// whether the request was refused.
fn warn_if_refused(outcome: Result<(), ApiError>, label: &str) -> Result<bool, ApiError> {
    match outcome {
        Ok(()) => Ok(false),
        Err(ApiError::Refused { body, .. }) => {
            warn(format_args!("{label}: {body}"));
            Ok(true)
        }
        Err(error) => Err(error),
    }
}

/// Whether the cluster lists this check as an active one. `consul import` copies only the last status of a check, and
/// such a copy has no `Type`.
fn is_active(check: &Value) -> bool {
    !text(check, "Type").is_empty()
}

/// A service or a separate check, with the state of its registration.
struct Entry {
    definition: Definition,
    check_ids: Vec<String>,
    /// The checks that run in this process, each with the signal that makes its task run it at once. Between runs, the
    /// task holds only a weak reference to its check, so dropping the entry ends the task.
    local_checks: Vec<(Rc<LocalCheck>, Rc<Notify>)>,
    /// The result of `listing` right after the last registration, or `None` if there was none or it was not listed.
    registered: Option<Value>,
}

impl Entry {
    fn new(definition: Definition, args: &ConsulRegister, allows_scripts: bool) -> Result<Self, Failure> {
        let mut entry = Self { definition, check_ids: Vec::new(), local_checks: Vec::new(), registered: None };
        let label = entry.label();
        let invalid = |reason: &str| Failure::new(code::INVALID_INPUT, format!("{label}: {reason}"));
        for check in entry.definition.checks_mut() {
            entry.check_ids.push(text(check, "id").to_owned());
            let is_script = !check["args"][0].is_null();
            if !args.once {
                // If the check can run here, `extract` rewrites its definition into a TTL check, which `run_and_report`
                // then updates with the results.
                let local = LocalCheck::extract(check, allows_scripts || args.enable_script_checks);
                let local = local.map_err(|reason| invalid(&reason))?;
                entry.local_checks.extend(local.map(|check| (Rc::new(check), Rc::default())));
            } else if is_script {
                return Err(invalid("a script check cannot run with --once"));
            }
        }
        Ok(entry)
    }

    fn key(&self) -> (Kind, String) {
        (self.definition.kind, self.definition.id.clone())
    }

    fn label(&self) -> String {
        let Definition { kind, id, file, .. } = &self.definition;
        format!("{}: {} {id:?}", file.display(), kind.name())
    }

    /// Whether the cluster still lists the entry as it was registered.
    ///
    /// The entry must then not be registered again. A registration restarts the timer of a TTL check, so registering in
    /// every round would keep an instance healthy after it has stopped sending heartbeats.
    fn is_registered(&self, services: &Value, checks: &Value) -> bool {
        self.registered == Some(self.listing(services)) && self.check_ids.iter().all(|id| is_active(&checks[id]))
    }

    /// Returns this service's main fields from the reply to `agent/services`, or null for a separate check. They change
    /// if the cluster loses the registration, or is restored from a backup with an older one.
    fn listing(&self, services: &Value) -> Value {
        if self.definition.kind == Kind::Check {
            return Value::Null;
        }
        let service = &services[&self.definition.id];
        // With tag override, other clients may change the tags.
        let tags = (self.definition.body["enabletagoverride"] != true).then_some("Tags");
        let fields = ["Service", "Address", "Port", "Meta", "Weights"].into_iter().chain(tags);
        fields.map(|field| service[field].clone()).collect()
    }

    async fn register(&mut self, api: &Api, listed_checks: &Value) -> Result<(), ApiError> {
        // After a reload or restart, the initial status must not replace the current one.
        for check in self.definition.checks_mut() {
            if is_active(&listed_checks[text(check, "id")]) {
                check["status"] = Value::Null;
            }
        }

        let path = format!("agent/{}/register?replace-existing-checks=true", self.definition.kind.name());
        api.put(&path, &self.definition.body).await?;
        // Send the initial status only once. If the cluster later removes the instance because its checks fail, the
        // next round registers it again, and must not make it pass.
        for check in self.definition.checks_mut() {
            check["status"] = Value::Null;
        }
        self.local_checks.iter().for_each(|(_, wake)| wake.notify_one());

        let services: Value = api.get("agent/services").await?;
        let is_listed = self.definition.kind == Kind::Check || !services[&self.definition.id].is_null();
        self.registered = is_listed.then(|| self.listing(&services));
        // A closed output is no reason to stop the checks.
        let _ = emit(format!("{} registered\n", escaped(&self.label())).as_bytes());
        Ok(())
    }
}

/// Runs a check and reports its results, until its definition is dropped.
async fn run_and_report(api: Rc<Api>, check: Weak<LocalCheck>, wake: Rc<Notify>) {
    while let Some(interval) = check.upgrade().map(|check| check.interval) {
        // A registration ends the wait early.
        let _ = timeout(interval, wake.notified()).await;
        let Some(check) = check.upgrade() else { return };
        let Some((status, output)) = check.run().await else { continue };

        // The `Entry` holds the other reference, unless a reload dropped it during the run.
        let is_still_defined = Rc::strong_count(&check) > 1;
        if is_still_defined {
            let path = format!("agent/check/update/{}", encoded(&check.id));
            if let Err(error) = api.put(&path, &json!({ "Status": status, "Output": output })).await {
                warn(format_args!("cannot report check {:?}: {error}", check.id));
            }
        }
    }
}
