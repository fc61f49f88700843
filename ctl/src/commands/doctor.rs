//! `doctor`: reports a cluster's problems, each with its evidence, consequence and remedy.

use conclave_wire::grpc::health::v1::{HealthCheckRequest, health_client::HealthClient};
use futures::future::join_all;
use serde::Serialize;

use super::diagnose::{
    ClusterReport, EndpointProbe, Finding, Severity, collect, findings, inspect_deeply, metrics_endpoints,
};
use crate::{
    cli::{Doctor, Globals},
    client::{Client, Config, Endpoint},
    contexts,
    failure::{Failure, code},
    invocation::Invocation,
    print::{Format, emit, escaped},
};

pub(super) async fn run(globals: &Globals, args: &Doctor) -> Result<(), Failure> {
    let invocation = Invocation::new(globals)?;
    if !matches!(invocation.printer.format, Format::Simple | Format::Json) {
        return Err(invocation.printer.format.not_supported());
    }
    let metrics_urls = metrics_endpoints(&args.metrics.metrics_urls)?;

    let inspected = collect(&invocation).await;
    let (mut cluster_report, failure) = match inspected {
        Ok(cluster_report) => (cluster_report, None),
        // Authentication failed.
        Err(failure) if failure.code == code::BAD_CONNECTION => return Err(failure),
        // Only the endpoints themselves can be diagnosed.
        Err(failure) => (ClusterReport::default(), Some(failure)),
    };
    inspect_deeply(&invocation, &contexts::applied(globals)?, &metrics_urls, &mut cluster_report).await;

    // If the member list failed although an endpoint is reachable, a report of "No member responds" would be wrong, so
    // return that failure. A member that rejects the probe, for example for lack of credentials, counts as reachable.
    let is_reachable = |probe: &EndpointProbe| probe.response.as_ref().err().is_none_or(|error| error.is_rejection());
    if let Some(failure) = failure {
        if cluster_report.inspection.probes.iter().any(is_reachable) {
            return Err(failure);
        }
        if let Some(endpoint) = first_that_responds_without_login(&invocation.config).await {
            return Err(failure.replace_hints(format!(
                "A member runs at {endpoint}, but could not check the password. That needs a quorum, so start the other \
                 members. A client certificate works without a quorum."
            )));
        }
    }

    let findings = findings(&cluster_report);
    let text = if invocation.printer.format == Format::Json {
        json(&cluster_report, &findings)
    } else {
        report(&cluster_report, &findings)
    };
    emit(text.as_bytes())?;
    if is_healthy(&findings) { Ok(()) } else { Err(Failure::silent(code::ERROR)) }
}

/// Returns `None` at once if the command does not log in.
async fn first_that_responds_without_login(config: &Config) -> Option<String> {
    let config = config.without_login()?;
    let probe = async |target: &Endpoint| {
        let mut client = Client::new(config.with_targets(vec![target.clone()]));
        let deadline = client.deadline();
        let channel = client.connected(deadline).await.ok()?;
        deadline.limit(HealthClient::new(channel).check(HealthCheckRequest::default())).await?.ok()?;
        Some(target.text.clone())
    };
    join_all(config.targets.iter().map(probe)).await.into_iter().flatten().next()
}

/// Returns whether no finding requires action.
fn is_healthy(findings: &[Finding]) -> bool {
    findings.iter().all(|finding| finding.severity == Severity::Note)
}

fn report(report: &ClusterReport, findings: &[Finding]) -> String {
    let mut out = if report.members.is_empty() { "No member responds.\n".to_owned() } else { report.headline() };
    for finding in findings {
        let label = match finding.severity {
            Severity::Error => "ERROR",
            Severity::Warning => "WARN",
            Severity::Note => "NOTE",
        };
        let description = escaped(&finding.description);
        let consequence = escaped(&finding.consequence);
        let remedy = escaped(&finding.remedy);
        out += &format!("\n{label:5}  {description}\n       {consequence}\n     → {remedy}\n");
    }

    if !report.inspection.unseen.is_empty() {
        out += "\nNot checked:\n";
    }
    for unseen in &report.inspection.unseen {
        out += &format!("  - {}\n", escaped(unseen));
    }

    let count = |severity| findings.iter().filter(|finding| finding.severity == severity).count();
    out += &match (count(Severity::Error), count(Severity::Warning), count(Severity::Note)) {
        (0, 0, 0) => "\nNo problems found.\n".to_owned(),
        (0, 0, notes) => format!("\nNo action needed. Notes: {notes}.\n"),
        (errors, warnings, notes) => format!("\nErrors: {errors}, warnings: {warnings}, notes: {notes}.\n"),
    };
    out
}

#[derive(Serialize)]
struct Report<'a> {
    /// Whether no finding requires action.
    well: bool,
    /// In hexadecimal, as everywhere else.
    cluster: String,
    members: usize,
    /// The number of members that respond.
    answer: usize,
    findings: &'a [Finding],
    not_looked_at: &'a [String],
}

fn json(cluster_report: &ClusterReport, findings: &[Finding]) -> String {
    let report = Report {
        well: is_healthy(findings),
        cluster: format!("{:x}", cluster_report.cluster),
        members: cluster_report.members.len(),
        answer: cluster_report.members.iter().filter(|member| member.is_running()).count(),
        findings,
        not_looked_at: &cluster_report.inspection.unseen,
    };
    serde_json::to_string(&report).expect("strings and numbers serialize to JSON") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::diagnose::{
        ProbeError,
        tests::{member_report, report_of, status},
    };

    #[test]
    fn a_report_names_evidence_consequence_and_remedy() {
        let mut cluster_report = report_of((1..=3).map(|id| member_report(id, status(id, 2, 100))).collect());
        assert!(report(&cluster_report, &[]).ends_with("\nNo problems found.\n"));
        cluster_report.members[0].status = Err(ProbeError::new("connection refused"));
        cluster_report.inspection.unseen.push("users: permission denied".to_owned());
        let findings = findings(&cluster_report);
        let displayed = report(&cluster_report, &findings);
        let lines: Vec<_> = displayed.lines().collect();
        assert_eq!(lines[2], "ERROR  m1 does not respond at http://m1:2379: connection refused");
        assert_eq!(lines[3], "       the loss of one more voter stops all writes");
        assert!(lines[4].starts_with("     → check its log"), "{displayed}");
        assert_eq!(
            lines[6..],
            ["Not checked:", "  - users: permission denied", "", "Errors: 1, warnings: 0, notes: 0."]
        );
    }

    #[test]
    fn json_output_includes_the_findings() {
        let mut report = report_of((1..=2).map(|id| member_report(id, status(id, 2, 100))).collect());
        let findings = findings(&report);
        assert!(is_healthy(&findings), "an even number of voters is no more than a note: {findings:?}");
        report.inspection.unseen.push("x".to_owned());
        let displayed: serde_json::Value = serde_json::from_str(&json(&report, &findings)).expect("JSON");
        assert_eq!(
            (&displayed["well"], &displayed["cluster"], &displayed["answer"]),
            (&true.into(), &"c1".into(), &2.into())
        );
        assert_eq!(
            (&displayed["findings"][0]["rule"], &displayed["findings"][0]["weight"]),
            (&"voters".into(), &"note".into())
        );
    }
}
