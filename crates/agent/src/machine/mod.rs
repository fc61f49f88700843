//! Keeps a machine's node, services and checks registered, for `consul agent` and `consul register`.
//!
//! The machine's *entries* come from its `files` and, in an agent, from `programs`. Each `round` makes the cluster agree
//! with them. `node` registers the machine itself, `heartbeat` shows that it is alive, and `departure` removes it.
//! `saved` carries the entries over a restart. During an outage, programs' new definitions are kept in `waiting`.
//!
//! # Invariants
//!
//! - No edit, restart or rename publishes a failing instance as healthy, or withdraws a healthy one.
//! - A program's entry is adopted only if a member has accepted it, and is always registered with that program's token.
//! - Entries are added and removed only by the holder of [`Machine::turn`], so a round never undoes a program's change.

mod check;
mod departure;
mod entry;
mod files;
mod heartbeat;
mod link;
mod listing;
mod lost_checks;
mod node;
mod programs;
mod queries;
mod refusals;
mod registration;
mod round;
mod saved;
mod waiting;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::IpAddr,
    path::PathBuf,
    rc::Rc,
    time::Duration,
};

use conclave_consul::for_agents::SERVICE_MAINTENANCE;
use conclave_supervisor::Stop;
use futures::future::join;
use rustix::process::Signal;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{Mutex, Notify, watch},
    time::{Instant, timeout},
};

pub(crate) use check::{Check, Report};
use entry::Entry;
pub(crate) use entry::Key;
pub(crate) use link::Token;
pub use link::{Link, TokenFiles};
pub(crate) use listing::Services;
pub use node::host_name;
pub(crate) use queries::LocalHealth;
pub(crate) use refusals::refusal_of;
pub(crate) use saved::Maintenance;
pub use saved::default_data_dir;
use saved::{Identity, Registration, Saved, WaitingRegistration};
pub(crate) use waiting::Waiting;

use crate::{
    Definition, Definitions, Error, Kind,
    log::warn,
    settings::Settings,
    spec::{Runnable, Spec, is_script},
};

/// Why an agent refuses a session or service that only its node's failure would end.
pub(crate) const NO_LIVENESS: &str = "the agent has not registered its node, so this would outlive the machine; it needs \
    a working cluster, and a token in --token-file or acl.tokens.agent that may write the node";
/// The longest pause after a round that did not reach a member.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// The ID of the check that shows a service's maintenance.
pub(crate) fn maintenance_id(service: &str) -> String {
    format!("{SERVICE_MAINTENANCE}{service}")
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Agent,
    Register,
    /// `consul register --once`
    Once,
}

pub struct Options {
    pub mode: Mode,
    pub paths: Vec<PathBuf>,
    pub allows_scripts: bool,
    /// The time between two rounds.
    pub interval: Duration,
    pub data_dir: Option<PathBuf>,
    pub address: Option<IpAddr>,
}

pub struct Machine {
    pub link: Rc<Link>,
    options: Options,
    pub(crate) settings: RefCell<Settings>,
    started_at: Instant,
    node: node::Node,
    entries: RefCell<BTreeMap<Key, Rc<Entry>>>,
    edit: RefCell<files::Edit>,
    mistakes: RefCell<files::Mistakes>,
    lost_checks: RefCell<lost_checks::LostChecks>,
    /// Held during a reload, so that older files cannot replace newer ones.
    reloading: Mutex<()>,
    /// The definitions that programs have deregistered, the latest first.
    deregistered: RefCell<VecDeque<(Definition, Token)>>,
    /// The definitions about which no member has decided yet, the oldest first.
    waiting: RefCell<Vec<Waiting>>,
    pub(crate) refusals: refusals::Refusals,
    /// The entries that the cluster may have from this machine. Those that are gone here stay until they are deregistered.
    known: RefCell<BTreeSet<Key>>,
    /// By the ID of the check that shows it.
    pub(crate) maintenance: RefCell<BTreeMap<String, Maintenance>>,
    pub(crate) turn: Mutex<()>,
    pub(crate) round_due: Notify,
    /// Ends [`Self::run`].
    has_left: Notify,
    /// Whether the first attempt to register the node has ended.
    pub(crate) has_tried_node: watch::Sender<bool>,
}

impl Machine {
    /// Loads the files' entries and the saved ones, and starts their checks.
    ///
    /// This thread will send the heartbeats and serve the agent's port, so from now on the log must not block.
    pub async fn start(link: Link, options: Options, files: Definitions) -> Result<Self, Error> {
        let machine = Self {
            link: Rc::new(link),
            options,
            settings: RefCell::default(),
            started_at: Instant::now(),
            node: node::Node::default(),
            entries: RefCell::default(),
            edit: RefCell::default(),
            mistakes: RefCell::default(),
            lost_checks: RefCell::default(),
            reloading: Mutex::default(),
            deregistered: RefCell::default(),
            waiting: RefCell::default(),
            refusals: refusals::Refusals::default(),
            known: RefCell::default(),
            maintenance: RefCell::default(),
            turn: Mutex::default(),
            round_due: Notify::new(),
            has_left: Notify::new(),
            has_tried_node: watch::Sender::new(false),
        };
        machine.node.address.replace(machine.options.address.map(|ip| ip.to_canonical().to_string()));
        let restored = machine.restore();
        machine.load(files)?;

        let outcome = if restored.is_ok() { machine.save().await } else { restored };
        match outcome {
            Err(reason) if machine.options.mode == Mode::Agent => return Err(Error::DataDir(reason)),
            outcome => outcome.unwrap_or_else(warn),
        }
        Ok(machine)
    }

    /// Runs until a signal stops the process. Unless that signal makes an agent leave, the registrations stay, so that
    /// a restart interrupts no traffic.
    pub async fn run(&self) -> Result<(), Error> {
        let mut stop = Stop::new()?;
        // Listen for SIGHUP separately. `Stop` leaves it out if it is ignored at start, as it is under `nohup`.
        let mut hangup = signal(SignalKind::hangup()).map_err(conclave_supervisor::Error::Signals)?;
        let reloads = async {
            while hangup.recv().await.is_some() {
                self.reload().await.unwrap_or_else(warn);
            }
        };
        let stopping = async {
            let mut signal = stop.next().await;
            while signal == Signal::HUP {
                signal = stop.next().await;
            }
            if self.options.mode == Mode::Agent && self.settings.borrow().leave_on(signal) {
                self.leave().await;
            }
        };
        tokio::select! {
            () = stopping => {}
            () = reloads => {}
            () = self.repeat_rounds() => {}
            () = self.report_refusals() => {}
            _ = join(self.stay_alive(), self.keep_former_name_alive()) => {}
            // The pause lets the reply to `consul leave` go out.
            () = self.has_left.notified() => tokio::time::sleep(MIN_INTERVAL).await,
        }
        if self.options.mode == Mode::Register {
            self.suspend_liveness().await;
        }
        Ok(())
    }

    async fn repeat_rounds(&self) {
        loop {
            let mut pause = self.options.interval;
            if let Err(error) = self.synchronize().await {
                warn(format_args!("{error}; trying again"));
                pause = pause.min(RETRY_INTERVAL);
            }
            tokio::time::sleep(MIN_INTERVAL).await;
            let _ = timeout(pause.saturating_sub(MIN_INTERVAL), self.round_due.notified()).await;
        }
    }

    fn restore(&self) -> Result<(), String> {
        let Some(dir) = &self.options.data_dir else { return Ok(()) };
        let saved = Saved::read(dir)?;
        self.known.replace(saved.known);
        self.lost_checks.borrow_mut().owners = saved.check_owners;
        self.maintenance.replace(saved.maintenance);
        self.node.identity.replace(self.link.node.as_ref().map(|name| Identity::for_node(name, saved.identity)));
        for registration in saved.from_programs {
            if let Some((spec, token)) = parse_saved(registration)? {
                self.insert(&Entry::start(spec, token, &self.link));
            }
        }
        for WaitingRegistration { registration, replaces_checks } in saved.waiting {
            if let Some((spec, token)) = parse_saved(registration)? {
                self.waiting.borrow_mut().push(Waiting::new(spec, token, replaces_checks, /* since */ None));
            }
        }
        Ok(())
    }

    pub(crate) async fn save(&self) -> Result<(), String> {
        let Some(dir) = &self.options.data_dir else { return Ok(()) };
        let registration = |entry: &Rc<Entry>| {
            let mut checks: Vec<_> = entry.checks().iter().map(|check| check.spec.given.clone()).collect();
            // A service can have kept a script from a file's definition. That file supplies it again, or nothing does.
            checks.retain(|check| !is_script(check));
            Registration { kind: entry.spec.definition.kind, body: entry.spec.body_with(checks), token: entry.token() }
        };
        let waiting = |Waiting { spec, token, replaces_checks, .. }: &Waiting| {
            let Definition { kind, body, .. } = spec.definition.clone();
            let registration = Registration { kind, body, token: token.clone() };
            WaitingRegistration { registration, replaces_checks: *replaces_checks }
        };
        let saved = Saved {
            waiting: self.waiting.borrow().iter().map(waiting).collect(),
            known: self.known.borrow().clone(),
            check_owners: self.lost_checks.borrow().owners.clone(),
            identity: self.node.identity.borrow().clone(),
            from_programs: self.all_entries().iter().filter(|entry| !entry.is_from_file()).map(registration).collect(),
            maintenance: self.maintenance.borrow().clone(),
        };
        saved.write(dir).await
    }

    fn entry(&self, key: &Key) -> Option<Rc<Entry>> {
        self.entries.borrow().get(key).cloned()
    }

    fn all_entries(&self) -> Vec<Rc<Entry>> {
        self.entries.borrow().values().cloned().collect()
    }

    fn all_checks(&self) -> Vec<Rc<Check>> {
        self.entries.borrow().values().flat_map(|entry| entry.checks()).collect()
    }

    /// Several services may have a check with one ID.
    pub(crate) fn checks_named(&self, id: &str) -> Vec<Rc<Check>> {
        self.all_checks().into_iter().filter(|check| check.id() == id).collect()
    }

    /// An entry's own checks, and the separate ones of a service, so that it is never registered without them.
    fn checks_of(&self, entry: &Entry) -> Vec<Rc<Check>> {
        let mut found = entry.checks();
        if entry.is_service() {
            for separate in self.entries.borrow().values().filter(|other| other.spec.owner() == Some(entry.id())) {
                found.extend(separate.checks());
            }
        }
        found
    }

    fn insert(&self, entry: &Rc<Entry>) {
        self.known.borrow_mut().insert(entry.spec.key());
        self.entries.borrow_mut().insert(entry.spec.key(), Rc::clone(entry));
    }

    /// Records that the cluster no longer has an entry.
    pub(crate) fn mark_deregistered(&self, key: &Key) {
        self.known.borrow_mut().remove(key);
    }

    fn remove_entry(&self, key: &Key) {
        self.entries.borrow_mut().remove(key);
        if let (Kind::Service, id) = key {
            self.entries.borrow_mut().retain(|_, entry| entry.is_from_file() || entry.spec.owner() != Some(id));
            self.maintenance.borrow_mut().remove(&maintenance_id(id));
        }
    }
}

/// Returns `None` for a definition that predates a check which it fails.
fn parse_saved(Registration { kind, body, token }: Registration) -> Result<Option<(Spec, Token)>, String> {
    let definition = Definition::from_request(kind, body)?;
    let label = definition.label();
    let spec = Spec::parse(definition, Runnable::FOR_PROGRAMS);
    Ok(spec.map_err(|error| warn(format_args!("dropping the saved {label}: {error}"))).ok().map(|spec| (spec, token)))
}
