//! Diagnosis rules. Each is a pure function of the cluster report and ignores missing data.

mod caller;
mod cluster;
mod data;
mod member;

use super::{Finding, Picture, Weight};

type Rule = fn(&Picture) -> Vec<Finding>;

const RULES: &[Rule] = &[
    cluster::leader,
    member::silent,
    member::lag,
    member::quota,
    member::complaints,
    cluster::alarms,
    cluster::versions,
    cluster::voters,
    cluster::clocks,
    member::disk_speed,
    member::disk_room,
    member::certificates,
    data::history,
    data::large,
    data::hot,
    data::users,
    caller::clusters,
    caller::unreached,
    caller::bare,
    caller::alone,
    caller::unchecked,
];

/// Returns all findings, most severe first.
pub(in crate::commands) fn findings(picture: &Picture) -> Vec<Finding> {
    let mut found: Vec<_> = RULES.iter().flat_map(|rule| rule(picture)).collect();
    found.sort_by_key(|finding| finding.weight);
    found
}

fn finding(
    rule: &'static str,
    weight: Weight,
    what: impl Into<String>,
    consequence: impl Into<String>,
    todo: impl Into<String>,
) -> Finding {
    Finding { rule, weight, what: what.into(), consequence: consequence.into(), todo: todo.into() }
}
