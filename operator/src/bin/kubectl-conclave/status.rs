//! Formats a cluster's status for the terminal, without I/O.

use std::collections::BTreeSet;

use conclave_operator::{
    control::Observation,
    manifest::{Names, serial_of},
    observe::node_of,
    plan::{ListedMember, MemberId, Reason, Serial},
    resource::ConclaveOperation,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;

/// Formats the output of `kubectl conclave status`.
pub(crate) fn screen(observation: &Observation) -> String {
    let cluster = &observation.objects.cluster;
    let status = cluster.status.clone().unwrap_or_default();
    let mut out = format!(
        "{} in {}: {} members serve, version {}\n\n{}",
        cluster.name_any(),
        cluster.namespace().unwrap_or_default(),
        status.ready.as_deref().unwrap_or("0"),
        cluster.spec.version,
        members(observation),
    );

    let mut rows = vec![["CONDITION", "STATUS", "REASON", "MESSAGE"].map(str::to_owned).to_vec()];
    // Each `Reason` names a state in which the planner is blocked until a user acts.
    let needs_manual_action =
        |condition: &&Condition| Reason::ALL.iter().any(|reason| format!("{reason:?}") == condition.reason);
    rows.extend(status.conditions.iter().map(|condition| {
        let message = if needs_manual_action(&condition) { "see below" } else { condition.message.as_str() };
        [condition.type_.as_str(), &condition.status, &condition.reason, message].map(str::to_owned).to_vec()
    }));
    out += &format!("\n{}", columns(&rows));

    let open: Vec<_> = observation.objects.operations.iter().filter_map(in_progress).collect();
    if !open.is_empty() {
        out += &format!("\nIn progress:\n{}", open.concat());
    }
    // Several conditions carry the same reason.
    if let Some(condition) = status.conditions.iter().rfind(needs_manual_action) {
        out += &format!("\nManual action needed: {}: {}\n", condition.reason, condition.message);
    }
    out
}

fn in_progress(operation: &ConclaveOperation) -> Option<String> {
    let status = operation.status.clone().unwrap_or_default();
    let message = if status.message.is_empty() { "not yet processed by an operator" } else { status.message.as_str() };
    (!status.phase.is_finished()).then(|| format!("  {}: {message}\n", operation.name_any()))
}

/// Formats one row for each member that is in the membership, or has a Pod or a disk.
pub(crate) fn members(observation: &Observation) -> String {
    let observed = &observation.observed;
    // There is a member list only if a leader responded.
    let listed = observed.member_list().into_iter().flat_map(|member_list| member_list.members.values());
    // A retained disk is only kept for its data. No member runs on it, so it gets no row.
    let disks = observed.disks.iter().filter(|(_, disk)| !disk.retained).map(|(serial, _)| *serial);
    let all: BTreeSet<_> =
        listed.filter_map(|member| member.serial).chain(observed.pods.keys().copied()).chain(disks).collect();

    let header = ["MEMBER", "ROLE", "LAG", "VERSION", "DB SIZE", "DISK", "NODE", "ZONE"];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    rows.extend(all.into_iter().map(|serial| row(observation, serial)));
    let mut out = columns(&rows);
    if observation.responses.clusters.is_empty() {
        out += "No member responds, so roles and lag are unknown.\n";
    }
    out
}

fn row(observation: &Observation, serial: Serial) -> Vec<String> {
    let Observation { objects, observed, .. } = observation;
    let member = observed.member_list().and_then(|member_list| member_list.find(serial));
    let info = member.and_then(|(id, _)| observation.responses.infos.get(&id));
    let lag = member.filter(|(_, member)| member.is_reachable()).map(|(_, member)| member.lag.to_string());
    let pod = objects.pods.iter().find(|pod| serial_of(&pod.metadata) == Some(serial));
    let zone = observed.pods.get(&serial).and_then(|pod| pod.location.as_ref()?.zone.clone());

    let cells = [
        Some(Names::of(&objects.cluster).member(serial)),
        observed.member_list().map(|member_list| role(member, member_list.leader).to_owned()),
        lag,
        info.map(|info| info.version.clone()),
        info.map(|info| size(info.db_size.unsigned_abs())),
        observed.disks.get(&serial).map(|disk| size(disk.bytes)),
        pod.and_then(node_of).map(str::to_owned),
        zone,
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).to_vec()
}

fn role(member: Option<(MemberId, &ListedMember)>, leader: MemberId) -> &'static str {
    match member {
        None => "not listed",
        Some((id, _)) if id == leader => "leader",
        Some((_, member)) if !member.is_reachable() => "silent",
        Some((_, member)) if member.voter => "voter",
        Some((_, member)) if member.read_replica => "read replica",
        Some(_) => "learner",
    }
}

pub(crate) fn size(bytes: u64) -> String {
    let units = [("GiB", 1_u64 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    let fitting = units.into_iter().find(|(_, unit)| bytes >= *unit);
    fitting.map_or_else(|| format!("{bytes} B"), |(name, unit)| format!("{} {name}", bytes / unit))
}

/// Formats a table, making each column as wide as its widest cell.
fn columns(rows: &[Vec<String>]) -> String {
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or_default();
    let line = |row: &Vec<String>| {
        let cells = row.iter().enumerate().map(|(column, cell)| format!("{cell:<0$}  ", width(column)));
        format!("{}\n", cells.collect::<String>().trim_end())
    };
    rows.iter().map(line).collect()
}
