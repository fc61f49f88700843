//! Health checks: `/health` for old probes, `/livez` and `/readyz` for Kubernetes.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use conclave_state::{
    alarm::{Alarm, Kind},
    error::Error,
};
use http::{Response, StatusCode};

use super::{Consistency, Http, plain, reply};

/// One check under `/livez` or `/readyz`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Probe {
    /// `livez` or `readyz`.
    pub(super) kind: &'static str,
    pub(super) name: &'static str,
    check: Check,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

pub(super) const PROBES: [Probe; 5] = [
    Probe { kind: "livez", name: "serializable_read", check: Check::SerializableRead },
    Probe { kind: "readyz", name: "data_corruption", check: Check::DataCorruption },
    Probe { kind: "readyz", name: "serializable_read", check: Check::SerializableRead },
    Probe { kind: "readyz", name: "linearizable_read", check: Check::LinearizableRead },
    Probe { kind: "readyz", name: "non_learner", check: Check::NonLearner },
];

/// A probe's success and failure counts, and its last result.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) success: AtomicU64,
    pub(super) error: AtomicU64,
    /// 1 if the last check passed, otherwise 0.
    pub(super) healthy: AtomicU64,
}

/// The probes that a path names: all of one kind, or one.
pub(super) struct Selection {
    pub(super) kind: &'static str,
    name: Option<&'static str>,
}

impl Selection {
    /// Parses `livez` or `readyz`, optionally followed by a slash and a check's name.
    pub(super) fn parse(path: &str) -> Option<Self> {
        let (kind, name) = path.split_once('/').map_or((path, None), |(kind, name)| (kind, Some(name)));
        let probe = PROBES.iter().find(|probe| probe.kind == kind && name.is_none_or(|name| name == probe.name))?;
        Some(Self { kind: probe.kind, name: if name.is_some() { Some(probe.name) } else { None } })
    }
}

impl Http {
    /// Serves `/livez` or `/readyz`. `?exclude=NAME` skips a check, unless the path names a single one.
    pub(super) async fn probe(&self, selection: Selection, query: &str) -> Response<Bytes> {
        let excluded: BTreeSet<&str> =
            if selection.name.is_none() { values(query, "exclude").collect() } else { BTreeSet::new() };
        let mut report = String::new();
        let mut failed = false;
        for (number, probe) in PROBES.iter().enumerate() {
            let selected = probe.kind == selection.kind && selection.name.is_none_or(|name| name == probe.name);
            if !selected || excluded.contains(probe.name) {
                continue;
            }

            let counts = &self.shared.health.probes[number];
            // A member may be turning clients away, for example while it replays its log. `obstacle` gives the reason.
            // A probe's own read is not turned away, so the read checks of `/readyz` are failed here.
            let obstacle = if probe.kind == "readyz" { self.read_obstacle(probe.check) } else { None };
            let checked = match (obstacle, probe.check) {
                (Some(reason), Check::SerializableRead | Check::LinearizableRead) => Err(reason.to_owned()),
                _ => self.check(probe.check).await,
            };
            match checked {
                Ok(()) => {
                    counts.success.fetch_add(1, Relaxed);
                    counts.healthy.store(1, Relaxed);
                    report.push_str(&format!("[+]{} ok\n", probe.name));
                }
                Err(reason) => {
                    counts.error.fetch_add(1, Relaxed);
                    counts.healthy.store(0, Relaxed);
                    failed = true;
                    report.push_str(&format!("[-]{} failed: {reason}\n", probe.name));
                }
            }
        }

        if failed {
            tracing::error!(path = selection.kind, reason = report, "Health check error");
            // Go's `http.Error` appends a newline.
            return plain(StatusCode::SERVICE_UNAVAILABLE, report + "\n");
        }
        let verbose = values(query, "verbose").next().is_some();
        plain(StatusCode::OK, if verbose { report + "ok\n" } else { "ok\n".to_owned() })
    }

    fn read_obstacle(&self, check: Check) -> Option<&'static str> {
        let readiness = self.handle.readiness().get();
        // Without a leader there is nothing to catch up with. The checks then only report that.
        let lacks_leader = match check {
            Check::SerializableRead => readiness.is_cut_off,
            _ => self.handle.status().leader.is_none(),
        };
        if lacks_leader { readiness.obstacle() } else { readiness.probe_failure() }
    }

    async fn check(&self, check: Check) -> Result<(), String> {
        match check {
            Check::DataCorruption if self.handle.alarms().iter().any(|alarm| alarm.kind == Kind::CORRUPT) => {
                Err("alarm activated: CORRUPT".to_owned())
            }
            Check::DataCorruption => Ok(()),
            Check::SerializableRead => {
                self.test_read(Consistency::Serializable).await.map_err(|error| error.to_string())
            }
            // Without a leader, the read would outlast the probe's timeout.
            Check::LinearizableRead if self.handle.status().leader.is_none() => Err(Error::NoLeader.to_string()),
            // Load balancers that use this check must stop sending clients here.
            Check::LinearizableRead if self.handle.is_draining() => Err(Error::Stopped.to_string()),
            Check::LinearizableRead => {
                self.test_read(Consistency::Linearizable).await.map_err(|error| error.to_string())
            }
            // A read replica is a learner too, but it serves clients and so passes.
            Check::NonLearner if !self.handle.status().serves_clients() => Err("not supported for learner".to_owned()),
            Check::NonLearner => Ok(()),
        }
    }

    /// Returns the failure reason for the first alarm that `query` does not exclude.
    fn alarm(&self, query: &str) -> Option<String> {
        let excluded: BTreeSet<&str> = values(query, "exclude").collect();
        let is_included = |alarm: &Alarm| !alarm.kind.name().is_some_and(|name| excluded.contains(name));
        let alarm = self.handle.alarms().into_iter().find(is_included)?;
        Some(match alarm.kind {
            Kind::NO_SPACE => "ALARM NOSPACE".to_owned(),
            Kind::CORRUPT => "ALARM CORRUPT".to_owned(),
            _ => "ALARM UNKNOWN".to_owned(),
        })
    }

    /// Serves `/health`. `?exclude=ALARM` ignores an alarm, and with `?serializable=true` no leader is needed.
    pub(super) async fn health(&self, query: &str) -> Response<Bytes> {
        let serializable = values(query, "serializable").next() == Some("true");
        let reason = if let Some(alarm) = self.alarm(query) {
            Some(alarm)
        } else if !serializable && self.handle.status().leader.is_none() {
            Some("RAFT NO LEADER".to_owned())
        } else if !serializable && let Some(cause) = self.handle.readiness().get().probe_failure() {
            // The serializable form is used as a liveness probe, so it ignores whether clients are served.
            Some(cause.to_owned())
        } else {
            let consistency = if serializable { Consistency::Serializable } else { Consistency::Linearizable };
            self.test_read(consistency).await.err().map(|error| format!("RANGE ERROR:{error}"))
        };

        let Some(reason) = reason else {
            self.shared.health.success.fetch_add(1, Relaxed);
            return reply(StatusCode::OK, "text/plain; charset=utf-8", "{\"health\":\"true\",\"reason\":\"\"}");
        };
        self.shared.health.failures.fetch_add(1, Relaxed);
        let body = format!("{{\"health\":\"false\",\"reason\":{}}}\n", serde_json::Value::from(reason));
        tracing::warn!(output = body.trim_end(), "/health error");
        plain(StatusCode::SERVICE_UNAVAILABLE, body)
    }
}

/// The values of a query's parameter, empty ones too. The values that matter here need no decoding.
pub(super) fn values<'a>(query: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    query
        .split('&')
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
        .filter(move |(key, _)| *key == name)
        .map(|(_, value)| value)
}
