//! Rules about the user's connection settings.

use std::collections::BTreeSet;

use super::{
    super::{Asked, Finding, Picture, Weight, name},
    finding,
};
use crate::client::Endpoint;

fn authority(url: &str) -> Option<String> {
    Endpoint::parse(url).ok().map(|endpoint| endpoint.authority())
}

pub(super) fn clusters(picture: &Picture) -> Vec<Finding> {
    let answered = picture.closer.asked.iter().filter_map(|asked| Some((asked, asked.answer.as_ref().ok()?.0)));
    let clusters: BTreeSet<u64> = answered.clone().map(|(_, cluster)| cluster).collect();
    if clusters.len() < 2 {
        return Vec::new();
    }
    let each: Vec<_> = answered.map(|(asked, cluster)| format!("{} {cluster:x}", asked.endpoint)).collect();
    vec![finding(
        "clusters",
        Weight::Wrong,
        format!("--endpoints names members of different clusters: {}", each.join(", ")),
        "each command may reach either cluster, and they hold different data",
        "name the members of one cluster only; `conclavectl member list` at each endpoint shows its members",
    )]
}

/// Reports unreachable endpoints, except those of members already reported.
pub(super) fn unreached(picture: &Picture) -> Vec<Finding> {
    let told: BTreeSet<String> = picture
        .members
        .iter()
        .filter(|seen| seen.status.is_err())
        .flat_map(|seen| seen.member.client_ur_ls.iter().filter_map(|url| authority(url)))
        .collect();
    let of = |asked: &Asked| {
        let why = asked.answer.as_ref().err()?;
        let place = authority(&asked.endpoint)?;
        if let Some(scheme) = asked.speaks {
            let certificates = if scheme == "https" { " --cacert=FILE" } else { " without --cacert, --cert and --key" };
            let other = if scheme == "https" { "http" } else { "https" };
            return Some(finding(
                "scheme",
                Weight::Wrong,
                format!("{} uses {scheme}, but was contacted over {other}: {why}", asked.endpoint),
                "the endpoint is unreachable with these settings",
                format!("--endpoints={scheme}://{place}{certificates}"),
            ));
        }
        (!told.contains(&place)).then(|| {
            let (weight, consequence) = if picture.members.is_empty() {
                (Weight::Wrong, "commands sent to this endpoint fail")
            } else {
                (Weight::Soon, "commands that try it first are delayed, and have one endpoint fewer for failover")
            };
            finding(
                "endpoint",
                weight,
                format!("no response from {}, which is listed in --endpoints: {why}", asked.endpoint),
                consequence,
                "correct --endpoints, or start the member there",
            )
        })
    };
    picture.closer.asked.iter().filter_map(of).collect()
}

pub(super) fn bare(picture: &Picture) -> Vec<Finding> {
    let bare: Vec<_> = picture.closer.asked.iter().filter(|asked| asked.bare).map(|a| a.endpoint.as_str()).collect();
    if bare.is_empty() {
        return Vec::new();
    }
    vec![finding(
        "certificates-unused",
        Weight::Note,
        format!("certificates are given, but {} is reached without TLS", bare.join(", ")),
        "passwords and data are sent unencrypted",
        format!("--endpoints={}", bare.join(",").replace("http://", "https://")),
    )]
}

/// Reports a single endpoint that names one of several members. An address shared by all members is fine.
pub(super) fn alone(picture: &Picture) -> Vec<Finding> {
    let [asked] = picture.closer.asked.as_slice() else { return Vec::new() };
    let urls = picture.members.iter().flat_map(|seen| seen.member.client_ur_ls.first());
    let named = picture.members.iter().find(|seen| {
        seen.member
            .client_ur_ls
            .iter()
            .any(|url| authority(url).is_some_and(|at| Some(at) == authority(&asked.endpoint)))
    });
    let Some(named) = named.filter(|_| picture.members.len() > 1) else { return Vec::new() };
    vec![finding(
        "one-endpoint",
        Weight::Note,
        format!("--endpoints names one of {} members", picture.members.len()),
        format!("if {} stops, commands fail even though the cluster is available", name(&named.member)),
        format!("--endpoints={}", urls.cloned().collect::<Vec<_>>().join(",")),
    )]
}

pub(super) fn unchecked(picture: &Picture) -> Vec<Finding> {
    if !picture.closer.unchecked {
        return Vec::new();
    }
    vec![finding(
        "unchecked",
        Weight::Note,
        "--insecure-skip-tls-verify: member certificates are not verified",
        "an attacker on the network can read and modify all traffic",
        "use --cacert=FILE with the CA that signed the members' certificates instead",
    )]
}
