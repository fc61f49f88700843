//! Builds the `ClusterReport` that `status`, `doctor` and `top` start from.
//!
//! The member list and the alarms come from any of `--endpoints`. Each listed member is then asked for its status at
//! its own client URLs. So is each of `--endpoints`, because those may be the only addresses that work from here. A
//! member that does not respond stays in the report, with the error in place of its status.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use conclave_wire::{
    conclave::admin::v1::{InfoRequest, InfoResponse, admin_client::AdminClient},
    etcdserverpb as pb,
};
use futures::future::join_all;

use super::{ClusterReport, DeepInspection, MemberReport, ProbeError, Reach, hidden};
use crate::{
    client::{Client, Config, Endpoint, Repeat, rpc},
    commands::{endpoint, member, upgrade},
    failure::Failure,
    invocation::Invocation,
};

/// In a later response, an entry could be due that was not even committed when the other members responded.
const MAX_DUE_DELAY: Duration = Duration::from_secs(2);

/// Polls the cluster once.
///
/// # Errors
/// Fails if no endpoint returns the member list.
pub(in crate::commands) async fn collect(invocation: &Invocation) -> Result<ClusterReport, Failure> {
    ClusterPoller::new(invocation.config.clone()).collect().await
}

/// Polls the cluster, reusing connections.
pub(in crate::commands) struct ClusterPoller {
    config: Config,
    pub(in crate::commands) client: Client,
    /// The last poll's request to each address.
    probes: BTreeMap<Address, Probe>,
}

/// A member's client URLs, or one of `--endpoints`.
type Address = Vec<String>;

/// The result of asking one address for its status.
struct Probe {
    client: Client,
    status: Result<pb::StatusResponse, ProbeError>,
    /// etcd has none.
    info: Option<InfoResponse>,
}

impl ClusterPoller {
    pub(in crate::commands) fn new(config: Config) -> Self {
        Self { client: Client::new(config.clone()), config, probes: BTreeMap::new() }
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

        let probing = self.member_clients(&list.members).into_iter();
        let probing = join_all(probing.map(|(address, client)| async move { (address, Probe::send(client).await) }));
        let deadline = self.client.deadline();
        let (probes, alarms) = tokio::join!(probing, endpoint::alarms(&mut self.client, deadline));
        self.probes = probes.into_iter().collect();
        let members = list.members.into_iter().map(|member| self.member_report(member)).collect();
        let alarms = alarms.map(|response| response.alarms).unwrap_or_default();

        let cluster = list.header.unwrap_or_default().cluster_id;
        let [level, finalizable_level] = upgrade::levels(&mut self.client).await;
        let mut report = ClusterReport {
            cluster,
            members,
            read_replicas,
            alarms,
            is_linearizable,
            level,
            finalizable_level,
            inspection: DeepInspection::default(),
        };
        let other_witness = if is_linearizable { None } else { self.client_with_quorum(&report).await };
        report.is_linearizable |= other_witness.is_some();
        hidden::look_through(other_witness.unwrap_or_else(|| self.client.clone()), &mut report).await;
        Ok(report)
    }

    /// Returns a client for each address to ask. Connections to former members are dropped.
    fn member_clients(&mut self, members: &[pb::Member]) -> BTreeMap<Address, Client> {
        let mut addresses: BTreeMap<Address, Vec<Endpoint>> =
            members.iter().filter_map(|member| Some((member.client_ur_ls.clone(), targets(member).ok()?))).collect();
        for given in &self.config.targets {
            if !addresses.values().flatten().any(|listed| listed.place == given.place) {
                addresses.insert(vec![given.text.clone()], vec![given.clone()]);
            }
        }

        let mut previous = std::mem::take(&mut self.probes);
        let mut clients = BTreeMap::new();
        for (address, targets) in addresses {
            let known = previous.remove(&address).map(|probe| probe.client);
            clients.insert(address, known.unwrap_or_else(|| Client::new(self.config.with_targets(targets))));
        }
        clients
    }

    fn member_report(&self, member: pb::Member) -> MemberReport {
        if let Err(reason) = targets(&member) {
            return MemberReport::new(member, Err(reason));
        }
        let own = &self.probes[&member.client_ur_ls];
        let reason = match &own.status {
            Ok(_) if own.has_reached(&member) => return own.report(member, Reach::Direct),
            Ok(_) => ProbeError::new("another member responds there"),
            Err(reason) => reason.clone(),
        };
        match self.probes.values().find(|probe| probe.has_reached(&member)) {
            Some(other) => other.report(member, Reach::Indirect(reason)),
            None => MemberReport::new(member, Err(reason)),
        }
    }

    /// Asks the leader, or else one of its followers, because the endpoint that failed may be the only member that is
    /// cut off.
    async fn client_with_quorum(&mut self, report: &ClusterReport) -> Option<Client> {
        let leader = report.leader()?;
        let following = report.responding().filter(|(_, status)| status.leader == leader);
        let (closest, _) = following.max_by_key(|(member, _)| (member.id == leader, !member.is_learner))?;
        let mut client = self.client_of(closest)?.clone();
        let deadline = client.deadline();
        member::list(&mut client, deadline, /* linearizable */ true).await.ok()?;
        Some(client)
    }

    /// Returns the connection on which a member responded to the last poll.
    pub(in crate::commands) fn client_of(&mut self, member: &pb::Member) -> Option<&mut Client> {
        self.probes.values_mut().find(|probe| probe.has_reached(member)).map(|probe| &mut probe.client)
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

impl Probe {
    async fn send(mut client: Client) -> Self {
        let started = Instant::now();
        let deadline = client.deadline();
        let status = endpoint::status(&mut client, deadline).await.map_err(|fault| ProbeError::new(fault.reason()));
        if status.is_err() {
            return Self { client, status, info: None };
        }

        let mut info = rpc!(client, Repeat::Yes, AdminClient.info, InfoRequest {}).ok();
        if let Some(info) = &mut info
            && started.elapsed() > MAX_DUE_DELAY
        {
            info.due_index = 0;
        }
        Self { client, status, info }
    }

    fn has_reached(&self, member: &pb::Member) -> bool {
        self.status.as_ref().is_ok_and(|status| status.header.unwrap_or_default().member_id == member.id)
    }

    fn report(&self, member: pb::Member, reach: Reach) -> MemberReport {
        let report = MemberReport { reach, ..MemberReport::new(member, self.status.clone()) };
        let Some(info) = self.info.clone() else { return report };
        MemberReport {
            due_index: info.due_index,
            is_draining: info.draining,
            expired_certificates: info.expired_certificates,
            release: Some(info.version),
            anonymous_access: Some(info.anonymous_access.unwrap_or_default()),
            refused_registrations: info.refused_registrations,
            ..report
        }
    }
}
