//! Keeps a machine's node, services and checks registered, for `consul agent` and `consul register`.
//!
//! The machine's *entries* come from its files and, in an agent, from programs. `round` makes the cluster agree with
//! them, `node` shows that the machine is alive, and `saved` carries them over a restart.
//!
//! # Invariants
//!
//! - A program's entry is adopted only after a member has accepted it, and is always registered with that program's token.
//! - Entries are added and removed only by the holder of [`Machine::turn`], so a round never undoes a program's change.

mod check;
mod entry;
mod link;
mod node;
mod queries;
mod round;
mod saved;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::PathBuf,
    rc::Rc,
    time::Duration,
};

use serde_json::Value;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{Mutex, Notify, watch},
    time::timeout,
};

pub(crate) use check::{Check, Report};
pub(crate) use entry::{Entry, Key};
pub(crate) use link::{Link, Token};
pub(crate) use node::{LIVENESS_CHECK, host_name};
pub(crate) use saved::{Maintenance, default_data_dir};
use saved::{Registration, Saved};

use super::{
    Definition, Definitions, Kind,
    local_check::{Runnable, is_script},
};
use crate::{
    failure::{Failure, code},
    print::warn,
    supervisor::Stop,
};

/// The ID of the check that shows a node's maintenance.
pub(crate) const NODE_MAINTENANCE: &str = "_node_maintenance";
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// The ID of the check that shows a service's maintenance.
pub(crate) fn maintenance_id(service: &str) -> String {
    format!("_service_maintenance:{service}")
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Agent,
    Register,
    /// `consul register --once`
    Once,
}

pub(crate) struct Options {
    pub(crate) mode: Mode,
    pub(crate) paths: Vec<PathBuf>,
    pub(crate) allows_scripts: bool,
    /// The time between two rounds.
    pub(crate) interval: Duration,
    pub(crate) data_dir: Option<PathBuf>,
    pub(crate) address: Option<IpAddr>,
}

impl Options {
    /// Validates the files' definitions as far as this machine can.
    pub(crate) fn entries_of(&self, files: &Definitions) -> Result<Vec<Entry>, Failure> {
        let scripts = self.allows_scripts || files.allows_scripts;
        let runnable = match self.mode {
            Mode::Agent => Runnable::All { scripts },
            Mode::Register => Runnable::Basic { scripts },
            Mode::Once => Runnable::None,
        };
        let entry = |definition: &Definition| {
            let token = definition.token.clone().filter(|_| self.mode == Mode::Agent).map_or(Token::Own, Token::Given);
            Entry::new(definition.clone(), token, runnable)
                .map_err(|reason| Failure::new(code::INVALID_INPUT, format!("{}: {reason}", definition.label())))
        };
        files.entries.values().map(entry).collect()
    }
}

pub(crate) struct Machine {
    pub(crate) link: Rc<Link>,
    options: Options,
    node: node::Node,
    entries: RefCell<BTreeMap<Key, Rc<Entry>>>,
    /// The entries that the cluster may have from this machine. Those that are gone here stay until they are deregistered.
    known: RefCell<BTreeSet<Key>>,
    /// By the ID of the check that shows it.
    pub(crate) maintenance: RefCell<BTreeMap<String, Maintenance>>,
    pub(crate) turn: Mutex<()>,
    pub(crate) round_due: Notify,
    /// Ends [`Self::run`].
    pub(crate) has_left: Notify,
    /// Whether the first attempt to register the node has ended.
    pub(crate) has_tried_node: watch::Sender<bool>,
}

impl Machine {
    /// Loads the files' entries and the saved ones, and starts their checks.
    pub(crate) async fn start(link: Link, options: Options, files: Definitions) -> Result<Self, Failure> {
        let machine = Self {
            link: Rc::new(link),
            options,
            node: node::Node::default(),
            entries: RefCell::default(),
            known: RefCell::default(),
            maintenance: RefCell::default(),
            turn: Mutex::default(),
            round_due: Notify::new(),
            has_left: Notify::new(),
            has_tried_node: watch::Sender::new(false),
        };
        machine.node.address.replace(machine.options.address.map(|ip| ip.to_canonical().to_string()));
        let restored = machine.restore();
        machine.use_files(files)?;

        let outcome = if restored.is_ok() { machine.save().await } else { restored };
        match outcome {
            Err(reason) if machine.options.mode == Mode::Agent => {
                return Err(Failure::new(code::ERROR, reason).hint("--data-dir chooses another directory."));
            }
            outcome => outcome.unwrap_or_else(warn),
        }
        Ok(machine)
    }

    /// Runs until a signal stops the process. The registrations stay, so that a restart interrupts no traffic.
    pub(crate) async fn run(&self) -> Result<(), Failure> {
        let mut stop = Stop::new()?;
        // Listen for SIGHUP separately. `Stop` leaves it out if it is ignored at start, as it is under `nohup`.
        let mut hangup = signal(SignalKind::hangup())
            .map_err(|error| Failure::new(code::ERROR, format!("cannot listen for signals: {error}")))?;
        let reloads = async {
            while hangup.recv().await.is_some() {
                if let Err(failure) = self.reload().await {
                    warn(format_args!("{}; keeping the previous definitions", failure.text()));
                }
            }
        };
        tokio::select! {
            () = async { while stop.next().await == rustix::process::Signal::HUP {} } => {}
            () = reloads => {}
            () = self.repeat_rounds() => {}
            () = self.stay_alive() => {}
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
            if let Err(error) = self.synchronize().await {
                warn(format_args!("{error}; trying again"));
            }
            tokio::time::sleep(MIN_INTERVAL).await;
            let _ = timeout(self.options.interval.saturating_sub(MIN_INTERVAL), self.round_due.notified()).await;
        }
    }

    pub(crate) async fn reload(&self) -> Result<(), Failure> {
        let _turn = self.turn.lock().await;
        self.use_files(Definitions::read(&self.options.paths, self.options.mode)?)?;
        self.save().await.unwrap_or_else(warn);
        self.round_due.notify_one();
        Ok(())
    }

    fn use_files(&self, files: Definitions) -> Result<(), Failure> {
        files.warnings.iter().for_each(warn);
        for entry in self.options.entries_of(&files)? {
            // An unchanged entry keeps its results and timers.
            let is_unchanged = |former: Rc<Entry>| {
                former.definition == entry.definition && former.checks.borrow().len() == entry.checks.borrow().len()
            };
            if !self.entry(&entry.key()).is_some_and(is_unchanged) {
                self.insert(entry);
            }
        }

        let mut dropped = self.known.borrow().clone();
        dropped
            .retain(|key| !files.entries.contains_key(key) && self.entry(key).is_none_or(|entry| entry.is_from_file()));
        dropped.iter().for_each(|key| self.remove_entry(key));

        self.link.use_tokens_of(&files.settings);
        self.node.configured_name.replace(files.node_name);
        self.node.meta.replace(files.node_meta);
        Ok(())
    }

    fn restore(&self) -> Result<(), String> {
        let Some(dir) = &self.options.data_dir else { return Ok(()) };
        let saved = Saved::read(dir)?;
        self.known.replace(saved.known);
        self.maintenance.replace(saved.maintenance);
        for Registration { kind, body, token } in saved.from_programs {
            let entry = Entry::new(Definition::from_request(kind, body)?, token, Runnable::FOR_PROGRAMS)?;
            entry.is_new.set(false);
            self.insert(entry);
        }
        Ok(())
    }

    pub(crate) async fn save(&self) -> Result<(), String> {
        let Some(dir) = &self.options.data_dir else { return Ok(()) };
        let registration = |entry: &Rc<Entry>| {
            let mut checks: Vec<_> = entry.checks.borrow().iter().map(|check| check.given.clone()).collect();
            // A service can have kept a script from a file's definition. That file supplies it again, or nothing does.
            checks.retain(|check| !is_script(check));
            Registration {
                kind: entry.definition.kind,
                body: entry.body_with(checks),
                token: entry.token.borrow().clone(),
            }
        };
        let saved = Saved {
            known: self.known.borrow().clone(),
            from_programs: self
                .entries
                .borrow()
                .values()
                .filter(|entry| !entry.is_from_file())
                .map(registration)
                .collect(),
            maintenance: self.maintenance.borrow().clone(),
        };
        saved.write(dir).await
    }

    pub(crate) fn is_name_taken(&self) -> bool {
        self.node.is_taken.get()
    }

    pub(crate) fn entry(&self, key: &Key) -> Option<Rc<Entry>> {
        self.entries.borrow().get(key).cloned()
    }

    /// Several services may have a check with one ID.
    pub(crate) fn checks_named(&self, id: &str) -> Vec<Rc<Check>> {
        let mut found = Vec::new();
        for entry in self.entries.borrow().values() {
            found.extend(entry.checks.borrow().iter().filter(|check| check.id() == id).cloned());
        }
        found
    }

    /// An entry's own checks, and the separate ones of a service, so that it is never registered without them.
    fn checks_of(&self, entry: &Entry) -> Vec<Rc<Check>> {
        let mut found = entry.checks.borrow().clone();
        if entry.definition.kind == Kind::Service {
            for separate in self.entries.borrow().values().filter(|other| other.owner() == Some(&entry.definition.id)) {
                found.extend(separate.checks.borrow().iter().cloned());
            }
        }
        found
    }

    fn insert(&self, entry: Entry) -> Rc<Entry> {
        let entry = Rc::new(entry);
        entry.start(&self.link);
        self.known.borrow_mut().insert(entry.key());
        self.entries.borrow_mut().insert(entry.key(), Rc::clone(&entry));
        entry
    }

    /// Takes over a program's entry that a member has accepted. `services` is the reply to `agent/services` since.
    pub(crate) fn adopt(&self, entry: Entry, replaces_checks: bool, services: &Value) {
        let former = self.entry(&entry.key());
        let checks = entry.checks.borrow().clone();
        let is_redefined = |id: &str| checks.iter().any(|check| check.id() == id);
        for check in &checks {
            entry::record_initial_status(check);
            check.wake.notify_one();
        }
        entry.is_new.set(false);
        entry.registered.replace(entry.listing(services));
        let entry = self.insert(entry);

        if let Some(owner) = entry.owner().and_then(|id| self.entry(&(Kind::Service, id.to_owned()))) {
            owner.checks.borrow_mut().retain(|check| !is_redefined(check.id()));
        }
        if entry.definition.kind == Kind::Check {
            return;
        }

        let stays = |id: &str| !replaces_checks && !is_redefined(id);
        self.entries.borrow_mut().retain(|(_, id), other| other.owner() != Some(&entry.definition.id) || stays(id));
        if let Some(former) = former.filter(|former| former.definition.body["name"] == entry.definition.body["name"]) {
            for kept in former.checks.take().into_iter().filter(|check| stays(check.id())) {
                // The former token may be about to expire.
                kept.token.replace(entry.token.borrow().clone());
                entry.checks.borrow_mut().push(kept);
            }
        }
    }

    /// Drops a service, or every check with an ID. If the cluster still has it, the next round deregisters it.
    pub(crate) fn remove(&self, key: &Key) {
        self.remove_entry(key);
        if let (Kind::Check, id) = key {
            self.maintenance.borrow_mut().remove(id);
            for entry in self.entries.borrow().values() {
                entry.checks.borrow_mut().retain(|check| check.id() != id);
            }
        }
    }

    /// Records that the cluster no longer has an entry.
    pub(crate) fn mark_deregistered(&self, key: &Key) {
        self.known.borrow_mut().remove(key);
    }

    fn remove_entry(&self, key: &Key) {
        self.entries.borrow_mut().remove(key);
        if let (Kind::Service, id) = key {
            self.entries.borrow_mut().retain(|_, entry| entry.is_from_file() || entry.owner() != Some(id));
            self.maintenance.borrow_mut().remove(&maintenance_id(id));
        }
    }
}
