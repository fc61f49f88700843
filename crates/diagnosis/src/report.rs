//! The input and output of a diagnosis.
//!
//! `conclavectl` or the server queries the members and fills in a [`ClusterReport`]. The rules turn that into
//! [`Finding`]s, each of which describes one problem and its remedy.

use std::{collections::BTreeSet, fmt};

use conclave_wire::{
    conclave::admin::v1::{AnonymousAccess, BlockedLocks, RefusedRegistrations},
    etcdserverpb as pb,
};
use serde::Serialize;

use crate::{Page, Tally};

/// A history of this many revisions is unlikely to be intentional.
pub const LONG_HISTORY: i64 = 1_000_000;

/// A certificate's validity period, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub not_before: i64,
    pub not_after: i64,
}

/// A report of the collected cluster state.
#[derive(Debug, Default)]
pub struct ClusterReport {
    pub cluster: u64,
    pub members: Vec<MemberReport>,
    /// The IDs of the learners that are read replicas.
    pub read_replicas: Vec<u64>,
    pub alarms: Vec<pb::AlarmMember>,
    /// Whether a linearizable read succeeded.
    pub is_linearizable: bool,
    /// The cluster's feature level. etcd has none.
    pub level: Option<u32>,
    /// The feature level that awaits the finalization of an upgrade.
    pub finalizable_level: Option<u32>,
    pub inspection: DeepInspection,
}

/// Why a member or endpoint did not report its status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeError(String);

impl ProbeError {
    pub fn new(reason: impl Into<String>) -> Self {
        Self(reason.into())
    }

    /// Returns whether a server answered with an error, and is therefore reachable.
    pub fn is_rejection(&self) -> bool {
        self.0.starts_with("etcdserver: ")
    }

    pub fn is_about_certificate(&self) -> bool {
        self.0.contains("certificate")
    }
}

impl fmt::Display for ProbeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ProbeError {}

/// How a member's state is known. A forwarded port, a load balancer or a firewall can hide a member that runs.
#[derive(Debug, PartialEq, Eq)]
pub enum Reach {
    /// The member was asked at its own address. If it did not respond, it is down.
    Direct,
    /// Its own address failed with this error, but it responds at another one, or to another member.
    Indirect(ProbeError),
    /// It did not respond, but may only be unreachable from here.
    Unknown,
}

#[derive(Debug)]
pub struct MemberReport {
    pub member: pb::Member,
    /// The member's status, or the error.
    pub status: Result<pb::StatusResponse, ProbeError>,
    pub reach: Reach,
    /// Its metrics, if they were collected.
    pub page: Option<Page>,
    /// Lower and upper bounds on how far its clock is ahead, in seconds.
    pub clock_offset: Option<(f64, f64)>,
    pub certificate: Option<Validity>,
    /// The ports on which it reports an expired certificate.
    pub expired_certificates: Vec<String>,
    /// The last entry that, by its judgement, every healthy member has. 0 if it is unknown.
    pub due_index: u64,
    pub is_draining: bool,
    /// Its version of Conclave. A status has only the version of etcd's API.
    pub release: Option<String>,
    /// How it serves calls without credentials, if that is known.
    pub anonymous_access: Option<AnonymousAccess>,
    /// Only root learns of them.
    pub refused_registrations: Option<RefusedRegistrations>,
}

/// The results of the checks that go beyond each member's status, such as sampling keys. A field is empty if its check
/// did not run.
#[derive(Debug, Default)]
pub struct DeepInspection {
    /// Now, in seconds since 1970.
    pub now: i64,
    pub probes: Vec<EndpointProbe>,
    /// The user disabled certificate verification.
    pub skips_tls_verification: bool,
    /// An old revision that can still be read.
    pub old_revision: Option<i64>,
    pub users: Option<Users>,
    pub keys: Option<Keys>,
    /// The changes to keys that a short watch saw.
    pub changes: Option<Tally>,
    pub blocked_locks: Option<BlockedLocks>,
    /// Checks that could not run, with the reason.
    pub unseen: Vec<String>,
}

/// One of `--endpoints`.
#[derive(Debug)]
pub struct EndpointProbe {
    pub endpoint: String,
    /// The responding cluster and member IDs, or the error.
    pub response: Result<(u64, u64), ProbeError>,
    /// The scheme that the endpoint uses, if it differs from the configured one.
    pub other_scheme: Option<&'static str>,
    /// The endpoint has `http://` although certificates were given.
    pub ignores_certificates: bool,
}

#[derive(Debug)]
pub struct Users {
    /// Whether authentication is enabled.
    pub enabled: bool,
    pub names: Vec<String>,
}

/// Keys that were read to see how large they are.
#[derive(Debug, Default)]
pub struct Keys {
    /// The number of keys in the sample.
    pub read: u64,
    /// The number of keys in the store.
    pub all: u64,
    /// The largest, with the size of their values in bytes.
    pub largest: Vec<(Vec<u8>, u64)>,
}

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Service is impaired now.
    #[serde(rename = "wrong")]
    Error,
    /// Service will be impaired without action.
    #[serde(rename = "soon")]
    Warning,
    /// Informational.
    Note,
}

/// A diagnosed problem or note. The serialized names are part of the JSON output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Stable rule ID, for programs.
    pub rule: &'static str,
    #[serde(rename = "weight")]
    pub severity: Severity,
    /// The evidence.
    #[serde(rename = "what")]
    pub description: String,
    pub consequence: String,
    #[serde(rename = "todo")]
    pub remedy: String,
}

/// Returns the member's name, or its ID if it has never started.
pub fn name(member: &pb::Member) -> String {
    if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() }
}

impl MemberReport {
    pub fn new(member: pb::Member, status: Result<pb::StatusResponse, ProbeError>) -> Self {
        Self {
            member,
            status,
            reach: Reach::Direct,
            page: None,
            clock_offset: None,
            certificate: None,
            expired_certificates: Vec::new(),
            due_index: 0,
            is_draining: false,
            release: None,
            anonymous_access: None,
            refused_registrations: None,
        }
    }

    /// Whether the member is known to run, even if its status is not known.
    pub fn is_running(&self) -> bool {
        self.status.is_ok() || matches!(self.reach, Reach::Indirect(_))
    }
}

impl ClusterReport {
    pub fn responding(&self) -> impl Iterator<Item = (&pb::Member, &pb::StatusResponse)> {
        self.members.iter().filter_map(|member| Some((&member.member, member.status.as_ref().ok()?)))
    }

    /// Returns the leader reported for the highest term.
    pub fn leader(&self) -> Option<u64> {
        let term = self.responding().map(|(_, status)| status.raft_term).max()?;
        let leaders: BTreeSet<u64> =
            self.responding().filter(|(_, status)| status.raft_term == term).map(|(_, status)| status.leader).collect();
        // A member that knows no leader reports 0.
        leaders.into_iter().find(|leader| *leader != 0)
    }

    /// The Raft index of the newest entry that is known to be committed.
    pub fn highest_commit_index(&self) -> u64 {
        self.responding().map(|(_, status)| status.raft_index).max().unwrap_or_default()
    }

    pub fn revision(&self) -> i64 {
        self.responding().filter_map(|(_, status)| Some(status.header?.revision)).max().unwrap_or_default()
    }

    pub fn role(&self, member: &pb::Member) -> &'static str {
        match (member.is_learner, self.leader() == Some(member.id)) {
            (_, true) => "leader",
            (true, _) if self.read_replicas.contains(&member.id) => "read replica",
            (true, _) => "learner",
            (false, _) => "voter",
        }
    }

    pub(crate) fn has_quorum(&self) -> bool {
        // etcd 3.4 lists its members without a quorum, so a status must confirm the leader, if there is any status.
        self.is_linearizable && (self.leader().is_some() || self.responding().next().is_none())
    }

    pub(crate) fn running_voters(&self) -> usize {
        self.voters().filter(|voter| voter.is_running()).count()
    }

    /// Whether the cluster's quorum proves that more voters run than are known to.
    pub fn has_hidden_voters(&self) -> bool {
        self.has_quorum() && self.running_voters() <= self.voters().count() / 2
    }

    /// Whether no member responds at an address that is its alone, as behind a forwarded port or a load balancer.
    pub fn is_from_outside(&self) -> bool {
        let has_own_address = |member: &pb::Member| {
            self.members.iter().filter(|other| other.member.client_ur_ls == member.client_ur_ls).count() == 1
        };
        let may_be_inside = |seen: &MemberReport| {
            // A member that has not published its address yet can only be reached at another.
            seen.member.client_ur_ls.is_empty() || (seen.reach == Reach::Direct && has_own_address(&seen.member))
        };
        !self.members.iter().any(|seen| seen.status.is_ok() && may_be_inside(seen))
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = &MemberReport> {
        self.members.iter().filter(|member| !member.member.is_learner)
    }

    /// The cluster in one line.
    pub fn headline(&self) -> String {
        let leading = self.leader().and_then(|id| self.members.iter().find(|member| member.member.id == id));
        let unnamed_leader = if self.has_quorum() { "unknown" } else { "none" };
        let noun = if self.members.len() == 1 { "member" } else { "members" };
        format!(
            "Cluster {:x}: {} {noun}, {} responding. Leader: {}. Revision: {}.\n",
            self.cluster,
            self.members.len(),
            self.members.iter().filter(|member| member.is_running()).count(),
            leading.map_or(unnamed_leader.to_owned(), |member| crate::text::escaped(&name(&member.member))),
            self.revision()
        )
    }
}
