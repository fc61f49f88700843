//! The rules of `doctor` that find mistakes in the user's own connection flags, such as `--endpoints` and `--cacert`.
//!
//! Most rules read the report's *probes*: the results of one status request to each of `--endpoints`. The arguments of
//! `finding` are the rule's ID, the severity, the problem, its consequence and the remedy. `doctor` prints
//! `Severity::Error` as an error, and `Severity::Warning` as a warning.

use std::collections::BTreeSet;

use conclave_diagnosis::{ClusterReport, EndpointProbe, Finding, Severity, finding, name};

use crate::client::Endpoint;

pub(super) fn findings(report: &ClusterReport) -> Vec<Finding> {
    [clusters, unreached, unused_certificates, single_endpoint, unverified_certificates]
        .iter()
        .flat_map(|rule| rule(report))
        .collect()
}

/// Returns a URL's `HOST:PORT`, so that addresses can be compared regardless of their scheme.
fn authority(url: &str) -> Option<String> {
    Endpoint::parse(url).ok().map(|endpoint| endpoint.authority())
}

/// Reports endpoints that belong to different clusters.
fn clusters(report: &ClusterReport) -> Vec<Finding> {
    let responded = report.inspection.probes.iter().filter_map(|probe| {
        let (cluster, _member) = probe.response.as_ref().ok()?;
        Some((probe, *cluster))
    });
    let clusters: BTreeSet<u64> = responded.clone().map(|(_, cluster)| cluster).collect();
    if clusters.len() < 2 {
        return Vec::new();
    }
    let descriptions: Vec<_> = responded.map(|(probe, cluster)| format!("{} {cluster:x}", probe.endpoint)).collect();
    vec![finding(
        "clusters",
        Severity::Error,
        format!("--endpoints names members of different clusters: {}", descriptions.join(", ")),
        "each command may reach either cluster, and they hold different data",
        "name the members of one cluster only; `conclavectl member list` at each endpoint shows its members",
    )]
}

/// Reports unreachable endpoints. It skips the endpoints of unresponsive members, which the rule `silent` reports,
/// unless the cause is a wrong scheme.
fn unreached(report: &ClusterReport) -> Vec<Finding> {
    let reported: BTreeSet<String> = report
        .members
        .iter()
        .filter(|member| member.status.is_err())
        .flat_map(|member| member.member.client_ur_ls.iter().filter_map(|url| authority(url)))
        .collect();

    let diagnose = |probe: &EndpointProbe| {
        let reason = probe.response.as_ref().err()?;
        let endpoint = authority(&probe.endpoint)?;
        if let Some(scheme) = probe.other_scheme {
            let certificates = if scheme == "https" { " --cacert=FILE" } else { " without --cacert, --cert and --key" };
            let other = if scheme == "https" { "http" } else { "https" };
            return Some(finding(
                "scheme",
                Severity::Error,
                format!("{} uses {scheme}, but was contacted over {other}: {reason}", probe.endpoint),
                "the endpoint is unreachable with these settings",
                format!("--endpoints={scheme}://{endpoint}{certificates}"),
            ));
        }

        if reported.contains(&endpoint) {
            return None;
        }
        let (severity, consequence) = if report.members.is_empty() {
            (Severity::Error, "commands sent to this endpoint fail")
        } else {
            (Severity::Warning, "commands that try it first are delayed, and have one endpoint fewer for failover")
        };
        Some(finding(
            "endpoint",
            severity,
            format!("no response from {}, which is listed in --endpoints: {reason}", probe.endpoint),
            consequence,
            "correct --endpoints, or start the member there",
        ))
    };
    report.inspection.probes.iter().filter_map(diagnose).collect()
}

/// Reports the endpoints that have `http://`, although certificates were given.
fn unused_certificates(report: &ClusterReport) -> Vec<Finding> {
    let plaintext: Vec<_> = report
        .inspection
        .probes
        .iter()
        .filter(|probe| probe.ignores_certificates)
        .map(|probe| probe.endpoint.as_str())
        .collect();
    if plaintext.is_empty() {
        return Vec::new();
    }
    vec![finding(
        "certificates-unused",
        Severity::Note,
        format!("certificates are given, but {} is reached without TLS", plaintext.join(", ")),
        "passwords and data are sent unencrypted",
        format!("--endpoints={}", plaintext.join(",").replace("http://", "https://")),
    )]
}

/// Reports a single endpoint that names one of several members. An address shared by all members is fine.
fn single_endpoint(report: &ClusterReport) -> Vec<Finding> {
    let [probe] = report.inspection.probes.as_slice() else { return Vec::new() };
    if report.members.len() < 2 {
        return Vec::new();
    }

    let urls = report.members.iter().flat_map(|member| member.member.client_ur_ls.first());
    let is_given_endpoint =
        |url: &String| authority(url).is_some_and(|address| Some(address) == authority(&probe.endpoint));
    let named = report.members.iter().find(|member| member.member.client_ur_ls.iter().any(is_given_endpoint));
    let Some(named) = named else { return Vec::new() };
    vec![finding(
        "one-endpoint",
        Severity::Note,
        format!("--endpoints names one of {} members", report.members.len()),
        format!("if {} stops, commands fail even though the cluster is available", name(&named.member)),
        format!("--endpoints={}", urls.cloned().collect::<Vec<_>>().join(",")),
    )]
}

fn unverified_certificates(report: &ClusterReport) -> Vec<Finding> {
    if !report.inspection.skips_tls_verification {
        return Vec::new();
    }
    vec![finding(
        "unchecked",
        Severity::Note,
        "--insecure-skip-tls-verify: member certificates are not verified",
        "an attacker on the network can read and modify all traffic",
        "use --cacert=FILE with the CA that signed the members' certificates instead",
    )]
}
