//! Builds the `ClusterReport` that `status`, `doctor` and `top` start from.
//!
//! The member list and the alarms come from any of `--endpoints`. Each listed member is then asked for its status at
//! its own client URLs. A member that does not respond stays in the report, with the error in place of its status.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use conclave_wire::{
    conclave::admin::v1::{InfoRequest, admin_client::AdminClient},
    etcdserverpb as pb,
};

use super::{ClusterReport, DeepInspection, MemberReport, ProbeError};
use crate::{
    client::{Client, Config, Endpoint, Repeat},
    commands::{Session, endpoint, member, rpc, upgrade},
    failure::Failure,
};

/// In a later response, an entry could be due that was not even committed when the other members responded.
const MAX_DUE_DELAY: Duration = Duration::from_secs(2);

/// Polls the cluster once.
///
/// # Errors
/// Fails if no endpoint returns the member list.
pub(in crate::commands) async fn collect(session: &Session) -> Result<ClusterReport, Failure> {
    ClusterPoller::new(session.config.clone()).collect().await
}

/// Polls the cluster, reusing connections.
pub(in crate::commands) struct ClusterPoller {
    config: Config,
    pub(in crate::commands) client: Client,
    /// Clients keyed by each member's client URLs.
    member_clients: BTreeMap<Vec<String>, Client>,
}

impl ClusterPoller {
    pub(in crate::commands) fn new(config: Config) -> Self {
        Self { client: Client::new(config.clone()), config, member_clients: BTreeMap::new() }
    }

    /// # Errors
    /// Fails if no endpoint returns the member list.
    pub(in crate::commands) async fn collect(&mut self) -> Result<ClusterReport, Failure> {
        // Ask for a linearizable member list first. That needs a quorum, so fall back to one member's local list.
        let deadline = self.client.deadline();
        let mut is_linearizable = true;
        let list = match member::list(&mut self.client, deadline, is_linearizable).await {
            Ok(list) => list,
            Err(_) => {
                is_linearizable = false;
                // Start over without the connection and token of the failed attempt.
                self.client = Client::new(self.config.clone());
                let deadline = self.client.deadline();
                member::list(&mut self.client, deadline, is_linearizable).await?
            }
        };

        // The member list shows a read replica as a learner.
        let has_learners = list.members.iter().any(|member| member.is_learner);
        let read_replicas =
            if has_learners { member::read_replicas(&mut self.client).await.unwrap_or_default() } else { Vec::new() };

        // Query the members concurrently. Connections to former members are dropped.
        let mut tasks = Vec::new();
        let mut known_clients = std::mem::take(&mut self.member_clients);
        for member in list.members {
            let known = known_clients.remove(&member.client_ur_ls);
            let client = match known {
                Some(client) => Ok(client),
                None => targets(&member).map(|targets| Client::new(self.config.with_targets(targets))),
            };
            tasks.push(tokio::task::spawn_local(async move {
                match client {
                    Ok(mut client) => (query_member(member, &mut client).await, Some(client)),
                    Err(reason) => (MemberReport::new(member, Err(reason)), None),
                }
            }));
        }

        let deadline = self.client.deadline();
        let alarms =
            endpoint::alarms(&mut self.client, deadline).await.map(|response| response.alarms).unwrap_or_default();
        let mut members = Vec::new();
        for task in tasks {
            let (member_report, client) = task.await.expect("the task neither panics nor is aborted");
            if let Some(client) = client {
                self.member_clients.insert(member_report.member.client_ur_ls.clone(), client);
            }
            members.push(member_report);
        }

        let cluster = list.header.unwrap_or_default().cluster_id;
        let mut report = ClusterReport {
            cluster,
            members,
            read_replicas,
            alarms,
            is_linearizable,
            finalizable_level: upgrade::finalizable_level(&mut self.client).await,
            inspection: DeepInspection::default(),
        };
        report.is_linearizable = is_linearizable || self.leader_has_quorum(&report).await;
        Ok(report)
    }

    /// Asks the leader itself, because the endpoint that failed may be the only member that is cut off.
    async fn leader_has_quorum(&mut self, report: &ClusterReport) -> bool {
        let leader = report.responding().find(|(member, _)| report.leader() == Some(member.id));
        let Some(client) = leader.and_then(|(member, _)| self.client_of(member)) else { return false };
        let deadline = client.deadline();
        member::list(client, deadline, /* linearizable */ true).await.is_ok()
    }

    /// Returns the connection to a member of the last report.
    pub(in crate::commands) fn client_of(&mut self, member: &pb::Member) -> Option<&mut Client> {
        self.member_clients.get_mut(&member.client_ur_ls)
    }
}

fn targets(member: &pb::Member) -> Result<Vec<Endpoint>, ProbeError> {
    if member.client_ur_ls.is_empty() {
        return Err(ProbeError::new("it has not published its client URLs"));
    }
    member.client_ur_ls.iter().map(|url| Endpoint::parse(url).map_err(ProbeError::new)).collect()
}

/// Returns the member's first client URL.
pub(super) fn target(member: &pb::Member) -> Option<Endpoint> {
    targets(member).ok()?.into_iter().next()
}

async fn query_member(member: pb::Member, client: &mut Client) -> MemberReport {
    let started = Instant::now();
    let report = MemberReport::new(member, fetch_status(client).await);
    if report.status.is_err() {
        return report;
    }

    // etcd lacks this method.
    let info = rpc!(*client, Repeat::Yes, AdminClient.info, InfoRequest {});
    let Ok(info) = info else { return report };
    MemberReport {
        due_index: if started.elapsed() <= MAX_DUE_DELAY { info.due_index } else { 0 },
        is_draining: info.draining,
        expired_certificates: info.expired_certificates,
        release: Some(info.version),
        ..report
    }
}

async fn fetch_status(client: &mut Client) -> Result<pb::StatusResponse, ProbeError> {
    let deadline = client.deadline();
    endpoint::status(client, deadline).await.map_err(|fault| ProbeError::new(fault.reason()))
}
