//! Tells a member that is down from one that is only unreachable from this machine, by asking another member.

use conclave_wire::conclave::admin::v1::{OverviewRequest, OverviewResponse, inspect_client::InspectClient};

use super::{ClusterReport, Reach};
use crate::client::{Client, Repeat, rpc};

/// Completes the reports of the members that did not respond with what the member behind `witness` sees.
pub(super) async fn look_through(mut witness: Client, report: &mut ClusterReport) {
    if report.members.iter().all(|member| member.is_running()) {
        return;
    }

    // etcd lacks this method.
    let overview = rpc!(witness, Repeat::Yes, InspectClient.overview, OverviewRequest::default()).unwrap_or_default();
    // A witness without a quorum may itself be the member that is cut off.
    let has_quorum = overview.leader != 0;
    report.is_linearizable |= has_quorum;
    add_running_members(report, overview);

    if report.has_hidden_voters() || (report.is_from_outside() && !has_quorum) {
        // A member without a name has never started.
        for silent in report.members.iter_mut().filter(|seen| !seen.is_running() && !seen.member.name.is_empty()) {
            silent.reach = Reach::Unknown;
        }
    }
}

fn add_running_members(report: &mut ClusterReport, overview: OverviewResponse) {
    for running in overview.members.into_iter().filter(|member| member.error.is_empty()) {
        let id = running.member.unwrap_or_default().id;
        let Some(known) = report.members.iter_mut().find(|known| known.member.id == id) else { continue };
        if let Err(reason) = &known.status {
            known.reach = Reach::Indirect(reason.clone());
        }
        // This also replaces a status that is known. It is seconds older, so its member would seem to lag.
        if let Some(details) = running.details
            && let Some(status) = details.status
        {
            known.status = Ok(status);
            known.release = Some(details.version);
            known.refused_registrations = details.refused_registrations.or(known.refused_registrations.take());
        }
    }
}
