//! Collects and diagnoses cluster state for `status`, `doctor`, `top` and `check`, which display it.
//!
//! [`findings`] is a pure function of a cluster report ([`ClusterReport`]), and rules ignore data that was not collected.
//! `status` collects member statuses; `doctor` adds a deep inspection ([`DeepInspection`]), so the same rules find more.
//!
//! *Invariants*
//!
//! - Requests run concurrently and are not repeated, so a hung member costs one `--command-timeout`.
//! - Collection is read-only, and bounded in keys, bytes and watch time (`collect`).
//! - Each finding has evidence, a consequence and a remedy (`tests`).

mod collect;
mod deep;
mod page;
mod pages;
mod rules;
mod traffic;

use std::collections::BTreeSet;

use conclave_proto::etcdserverpb as pb;
use serde::Serialize;

pub(super) use collect::{ClusterPoller, collect};
pub(super) use deep::inspect_deeply;
pub(super) use page::Page;
pub(super) use pages::{Pages, metrics_endpoints};
pub(super) use rules::findings;
pub(super) use traffic::{ALL_KEYS, Tally, Traffic};

use crate::client::Validity;

/// A report of the collected cluster state.
#[derive(Debug, Default)]
pub(super) struct ClusterReport {
    pub(super) cluster: u64,
    pub(super) members: Vec<MemberReport>,
    /// The IDs of the learners that are read replicas.
    pub(super) read_replicas: Vec<u64>,
    pub(super) alarms: Vec<pb::AlarmMember>,
    /// Whether the list of members comes from a majority.
    pub(super) is_linearizable: bool,
    pub(super) inspection: DeepInspection,
}

#[derive(Debug)]
pub(super) struct MemberReport {
    pub(super) member: pb::Member,
    /// The member's status, or the error.
    pub(super) status: Result<pb::StatusResponse, String>,
    pub(super) page: Option<Page>,
    /// Lower and upper bounds on how far its clock is ahead, in seconds.
    pub(super) clock_offset: Option<(f64, f64)>,
    pub(super) certificate: Option<Validity>,
}

/// Results of the deep inspection. Fields are empty if not collected.
#[derive(Debug, Default)]
pub(super) struct DeepInspection {
    /// Now, in seconds since 1970.
    pub(super) now: i64,
    pub(super) probes: Vec<EndpointProbe>,
    /// The user disabled certificate verification.
    pub(super) unchecked: bool,
    /// An old revision that can still be read.
    pub(super) old_revision: Option<i64>,
    pub(super) users: Option<Users>,
    pub(super) keys: Option<Keys>,
    pub(super) changes: Option<Tally>,
    /// Checks that could not run, with the reason.
    pub(super) unseen: Vec<String>,
}

/// One of `--endpoints`.
#[derive(Debug)]
pub(super) struct EndpointProbe {
    pub(super) endpoint: String,
    /// The responding cluster and member IDs, or the error.
    pub(super) response: Result<(u64, u64), String>,
    /// The scheme that the endpoint uses, if it differs from the configured one.
    pub(super) other_scheme: Option<&'static str>,
    /// The endpoint has `http://` although certificates were given.
    pub(super) bare: bool,
}

#[derive(Debug)]
pub(super) struct Users {
    /// Whether authentication is enabled.
    pub(super) enabled: bool,
    pub(super) names: Vec<String>,
}

/// Keys that were read to see how large they are.
#[derive(Debug, Default)]
pub(super) struct Keys {
    pub(super) read: u64,
    pub(super) all: u64,
    /// The largest, with the size of their values in bytes.
    pub(super) largest: Vec<(Vec<u8>, u64)>,
}

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Severity {
    /// Service is impaired now.
    Wrong,
    /// Service will be impaired without action.
    Soon,
    /// Informational.
    Note,
}

/// A diagnosed problem or note.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    /// Stable rule ID, for programs.
    pub(super) rule: &'static str,
    pub(super) weight: Severity,
    /// The evidence.
    pub(super) what: String,
    pub(super) consequence: String,
    /// The remedy.
    pub(super) todo: String,
}

pub(super) fn name(member: &pb::Member) -> String {
    if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() }
}

impl MemberReport {
    fn new(member: pb::Member, status: Result<pb::StatusResponse, String>) -> Self {
        Self { member, status, page: None, clock_offset: None, certificate: None }
    }
}

impl ClusterReport {
    pub(super) fn responding(&self) -> impl Iterator<Item = (&pb::Member, &pb::StatusResponse)> {
        self.members.iter().filter_map(|member| Some((&member.member, member.status.as_ref().ok()?)))
    }

    /// Returns the leader reported for the highest term.
    pub(super) fn leader(&self) -> Option<u64> {
        let term = self.responding().map(|(_, status)| status.raft_term).max()?;
        let leaders: BTreeSet<u64> =
            self.responding().filter(|(_, status)| status.raft_term == term).map(|(_, status)| status.leader).collect();
        leaders.into_iter().find(|leader| *leader != 0)
    }

    /// The newest entry that is known to be committed.
    pub(super) fn newest(&self) -> u64 {
        self.responding().map(|(_, status)| status.raft_index).max().unwrap_or_default()
    }

    pub(super) fn revision(&self) -> i64 {
        self.responding().filter_map(|(_, status)| Some(status.header?.revision)).max().unwrap_or_default()
    }

    pub(super) fn role(&self, member: &pb::Member) -> &'static str {
        match (member.is_learner, self.leader() == Some(member.id)) {
            (_, true) => "leader",
            (true, _) if self.read_replicas.contains(&member.id) => "read replica",
            (true, _) => "learner",
            (false, _) => "voter",
        }
    }

    fn voters(&self) -> impl Iterator<Item = &MemberReport> {
        self.members.iter().filter(|member| !member.member.is_learner)
    }

    /// The cluster in one line.
    pub(super) fn headline(&self) -> String {
        let leading = self.leader().and_then(|id| self.members.iter().find(|member| member.member.id == id));
        format!(
            "Cluster {:x}: {} members, {} responding. Leader: {}. Revision: {}.\n",
            self.cluster,
            self.members.len(),
            self.responding().count(),
            leading.map_or("none".to_owned(), |member| crate::print::escaped(&name(&member.member))),
            self.revision()
        )
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
pub(super) mod tests;
