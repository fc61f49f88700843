//! Parses a [`Definition`] into types, once, with the members' own validation.
//!
//! A check that runs on this machine is registered in the cluster as a *TTL check*: one that the cluster does not run,
//! but marks as critical unless a result is reported in time. It therefore also fails if this process or its machine dies.

use std::{ffi::OsString, rc::Rc, time::Duration};

use conclave_consul::for_agents::{NODE_MAINTENANCE, SERVICE_MAINTENANCE, parse_check, validate_service};
use conclave_net::value;
use conclave_registry::{CheckKind, Health, ProbeSpec, liveness};
use serde_json::Value;

use crate::{
    Definition, Kind,
    definitions::{is_blank, remove},
    local_check::{LocalCheck, Target},
    text,
};

// The next three values are the same as in Consul's agent.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const NETWORK_TIMEOUT: Duration = Duration::from_secs(10);
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Added to a TTL, so that a report can move on from a member that does not respond.
const REPORT_ALLOWANCE: Duration = Duration::from_secs(15);
/// An agent times a program's TTL itself if it is shorter than this. A longer one is left to the leader.
const LONG_TTL: Duration = Duration::from_secs(3600);

/// The fields that say what a check runs. Only the first that is set counts.
const TARGETS: [&str; 6] = ["args", "http", "tcp", "udp", "grpc", "h2ping"];
/// The fields that the members need of a check that runs here.
const DESCRIPTIVE_FIELDS: [&str; 5] = ["id", "name", "notes", "serviceid", "deregistercriticalserviceafter"];

/// The checks that run on this machine. The leader runs the others, except for scripts.
#[derive(Clone, Copy)]
pub(crate) enum Runnable {
    None,
    /// HTTP, TCP and UDP checks without special TLS settings.
    Basic {
        scripts: bool,
    },
    All {
        scripts: bool,
    },
}

impl Runnable {
    pub(crate) const FOR_PROGRAMS: Self = Self::All { scripts: false };

    /// Returns the field that holds the check's target, if the check runs here.
    fn local_target(self, check: &Value) -> Result<Option<&'static str>, SpecError> {
        let is_set = |field: &&str| !is_blank(&check[*field]);
        let Some(target) = TARGETS.into_iter().find(is_set) else { return Ok(None) };
        let is_basic = !matches!(target, "grpc" | "h2ping") && !["tlsservername", "tcpusetls"].iter().any(is_set);
        match (target, self) {
            ("args", Self::None) => Err(SpecError::CannotRun("a script check cannot run with --once".to_owned())),
            ("args", Self::Basic { scripts: false } | Self::All { scripts: false }) => {
                Err(SpecError::CannotRun("a script check needs --enable-script-checks".to_owned()))
            }
            (_, Self::None) => Ok(None),
            ("args" | "udp", _) | (_, Self::All { .. }) => Ok(Some(target)),
            (_, Self::Basic { .. }) => Ok(is_basic.then_some(target)),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SpecError {
    /// This machine cannot run a check. In a file, that keeps the command from starting.
    #[error("{0}")]
    CannotRun(String),
    /// A member would reject the definition with this text.
    #[error("{0}")]
    Rejected(String),
}

/// A valid service, or a valid check that was defined apart from its service.
pub struct Spec {
    pub(crate) definition: Definition,
    pub(crate) name: String,
    /// The ID of the service that the checks belong to, or `None` for the node.
    pub(crate) subject: Option<String>,
    /// Whether other clients may change the service's tags.
    pub(crate) has_tag_override: bool,
    pub(crate) checks: Vec<Rc<CheckSpec>>,
}

impl Spec {
    pub(crate) fn parse(definition: Definition, runnable: Runnable) -> Result<Self, SpecError> {
        let Definition { kind, id, body, .. } = &definition;
        let checks = definition.checks().iter().map(|given| CheckSpec::parse(given, *kind, runnable).map(Rc::new));
        let subject = if *kind == Kind::Service { id } else { text(body, "serviceid") };
        let spec = Self {
            name: text(body, "name").to_owned(),
            subject: (!subject.is_empty()).then(|| subject.to_owned()),
            has_tag_override: body["enabletagoverride"] == true,
            checks: checks.collect::<Result<_, _>>()?,
            definition,
        };

        if spec.definition.kind == Kind::Service {
            validate_service(&spec.first_body()).map_err(SpecError::Rejected)?;
        }
        Ok(spec)
    }

    pub(crate) fn key(&self) -> (Kind, String) {
        (self.definition.kind, self.definition.id.clone())
    }

    /// The ID of the service that a separate check belongs to.
    pub(crate) fn owner(&self) -> Option<&str> {
        self.subject.as_deref().filter(|_| self.definition.kind == Kind::Check)
    }

    /// The body for the members, with the initial statuses.
    pub(crate) fn first_body(&self) -> Value {
        self.body_with(self.checks.iter().map(|check| check.body(check.initial_health)).collect())
    }

    pub(crate) fn body_with(&self, mut checks: Vec<Value>) -> Value {
        if self.definition.kind == Kind::Check {
            return checks.pop().unwrap_or_default();
        }
        let mut body = self.definition.body.clone();
        body["checks"] = checks.into();
        body
    }
}

/// Where a check's status comes from.
pub(crate) enum Source {
    Local(LocalCheck),
    /// A program reports within `ttl`. If that is timed here, the members get a longer TTL, because a report that is
    /// in time here is late there if its member has died.
    Program {
        ttl: Duration,
        is_timed_here: bool,
    },
    Leader,
}

pub(crate) struct CheckSpec {
    pub(crate) id: String,
    pub(crate) source: Source,
    pub(crate) initial_health: Health,
    pub(crate) deregister_after: Option<Duration>,
    pub(crate) given: Value,
}

impl CheckSpec {
    fn parse(given: &Value, parent: Kind, runnable: Runnable) -> Result<Self, SpecError> {
        let local_target = runnable.local_target(given)?;
        let body = local_target.map_or_else(|| given.clone(), |target| as_network_probe(given, target));
        let check = parse_check(&body, parent == Kind::Service).map_err(SpecError::Rejected)?;
        let id = String::from(check.id);
        let is_reserved = [liveness::CHECK_ID, NODE_MAINTENANCE].contains(&&*id) || id.starts_with(SERVICE_MAINTENANCE);
        let is_agent = matches!(runnable, Runnable::All { .. });
        if is_reserved && is_agent {
            return Err(SpecError::Rejected(format!("Invalid check: the ID {id:?} is reserved")));
        }

        let source = match (check.kind, local_target) {
            (CheckKind::Probe(probe), Some(target)) => {
                Source::Local(local_check(given, target, probe).map_err(SpecError::CannotRun)?)
            }
            (CheckKind::Ttl { ms }, _) => {
                let ttl = Duration::from_millis(ms);
                Source::Program { ttl, is_timed_here: is_agent && ttl < LONG_TTL }
            }
            _ => Source::Leader,
        };
        let deregister_after =
            (check.deregister_after_ms > 0).then(|| Duration::from_millis(check.deregister_after_ms));
        Ok(Self { id, source, initial_health: check.status, deregister_after, given: given.clone() })
    }

    pub(crate) fn local(&self) -> Option<&LocalCheck> {
        if let Source::Local(local) = &self.source { Some(local) } else { None }
    }

    /// How long a report is valid on this machine, or `None` if the check takes no reports.
    pub(crate) fn ttl(&self) -> Option<Duration> {
        match &self.source {
            Source::Program { ttl, .. } => Some(*ttl),
            Source::Local(_) | Source::Leader => self.ttl_in_cluster(),
        }
    }

    pub(crate) fn ttl_in_cluster(&self) -> Option<Duration> {
        match &self.source {
            Source::Local(local) => Some(local.time_to_pass.saturating_add(REPORT_ALLOWANCE)),
            Source::Program { ttl, is_timed_here: true } => Some(*ttl + REPORT_ALLOWANCE),
            Source::Program { ttl, .. } => Some(*ttl),
            Source::Leader => None,
        }
    }

    /// The definition for the members. With a critical `health`, a check that they already have keeps its status.
    pub(crate) fn body(&self, health: Health) -> Value {
        let mut body = match self.source {
            Source::Local(_) => {
                DESCRIPTIVE_FIELDS.into_iter().map(|field| (field, self.given[field].clone())).collect()
            }
            _ => self.given.clone(),
        };
        if let Some(ttl) = self.ttl_in_cluster() {
            body["ttl"] = format!("{}ms", ttl.as_millis()).into();
        }
        body["status"] = health.as_str().into();
        body
    }
}

pub(crate) fn is_script(check: &Value) -> bool {
    !is_blank(&check["args"])
}

/// Returns the check in a form that the members' parser accepts. That knows neither UDP nor scripts, whose other fields
/// are those of a TCP check.
fn as_network_probe(given: &Value, target: &str) -> Value {
    let mut check = given.clone();
    for field in TARGETS {
        remove(&mut check, field);
    }
    let field = if matches!(target, "args" | "udp") { "tcp" } else { target };
    // Go dials this machine for an address without a host.
    check[field] = match given[target].as_str() {
        _ if target == "args" => "localhost:1".into(),
        Some(address) if address.starts_with(':') => format!("localhost{address}").into(),
        Some(url) => url.replacen("://:", "://localhost:", 1).into(),
        None => given[target].clone(),
    };
    check
}

fn local_check(given: &Value, target: &str, probe: Box<ProbeSpec>) -> Result<LocalCheck, String> {
    // The times in `probe` have the members' defaults and limits.
    let interval = duration(&given["interval"]).ok_or("interval is required")?.max(MIN_INTERVAL);
    let timeout =
        duration(&given["timeout"]).unwrap_or(if target == "args" { SCRIPT_TIMEOUT } else { NETWORK_TIMEOUT });
    let time_to_pass = interval.saturating_mul(probe.success_before_passing).saturating_add(timeout);
    let thresholds = probe.thresholds();

    let target = match target {
        "args" => {
            let words = serde_json::from_value::<Vec<String>>(given["args"].clone());
            let words = words.map_err(|error| format!("invalid args: {error}"))?;
            Target::Script(words.into_iter().map(OsString::from).collect())
        }
        "udp" => Target::Udp(probe.probe.address().map_err(|error| error.to_string())?),
        _ => Target::Network(probe),
    };
    Ok(LocalCheck { target, interval, timeout, thresholds, time_to_pass })
}

/// Reads a duration in Go's syntax or in nanoseconds. Returns `None` unless it is positive.
fn duration(given: &Value) -> Option<Duration> {
    let duration = given.as_str().map_or_else(|| given.as_u64().map(Duration::from_nanos), value::duration);
    duration.filter(|duration| !duration.is_zero())
}
