//! `status`: summarizes the cluster on one screen, with its problems and their remedies.

use super::diagnose::{ClusterReport, Finding, MemberReport, Severity, collect, findings, name};
use crate::{
    cli::Globals,
    failure::{Failure, code},
    invocation::Invocation,
    print::{Format, draw, emit, escaped, humanize},
};

pub(super) async fn run(globals: &Globals) -> Result<(), Failure> {
    let invocation = Invocation::new(globals)?;
    if invocation.printer.format != Format::Simple {
        return Err(invocation
            .printer
            .format
            .not_supported()
            .hint("`conclavectl endpoint status --cluster` has all formats, `conclavectl doctor` has json."));
    }
    let report = collect(&invocation).await?;

    let findings = findings(&report);
    emit(screen(&report, &findings).as_bytes())?;
    let has_errors = findings.iter().any(|finding| finding.severity == Severity::Error);
    if has_errors { Err(Failure::silent(code::ERROR)) } else { Ok(()) }
}

fn screen(report: &ClusterReport, findings: &[Finding]) -> String {
    let mut out = report.headline() + "\n";
    let rows: Vec<_> = report.members.iter().map(|member_report| row(report, member_report)).collect();
    let header = ["NAME", "ID", "ROLE", "VERSION", "TERM", "APPLIED", "LAG", "SIZE", "IN USE", "CLIENT URLS"];
    out += &draw(&header, &rows);

    for (severity, title) in [(Severity::Error, "Errors"), (Severity::Warning, "Warnings"), (Severity::Note, "Notes")] {
        let mut findings = findings.iter().filter(|finding| finding.severity == severity).peekable();
        if findings.peek().is_some() {
            out += &format!("\n{title}:\n");
        }
        for finding in findings {
            out += &format!("  - {}\n    → {}\n", escaped(&finding.description), escaped(&finding.remedy));
        }
    }
    if findings.is_empty() {
        out += "\nNo problems found.\n";
    }
    out
}

fn row(report: &ClusterReport, member_report: &MemberReport) -> Vec<String> {
    let member = &member_report.member;
    let size = |bytes: i64| humanize(u64::try_from(bytes).unwrap_or_default());
    let figures = match &member_report.status {
        Ok(status) => [
            member_report.release.clone().unwrap_or_else(|| format!("etcd API {}", status.version)),
            status.raft_term.to_string(),
            status.raft_applied_index.to_string(),
            // The lag is measured from the highest commit index that any member reports.
            report.highest_commit_index().saturating_sub(status.raft_applied_index).to_string(),
            size(status.db_size),
            size(status.db_size_in_use),
        ],
        Err(_) if member_report.is_running() => ["unknown", "", "", "", "", ""].map(str::to_owned),
        Err(_) => ["no response", "", "", "", "", ""].map(str::to_owned),
    };
    let head = [name(member), format!("{:x}", member.id), report.role(member).to_owned()];
    head.into_iter().chain(figures).chain([member.client_ur_ls.join(",")]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::diagnose::{
        ProbeError,
        tests::{member_report, report_of, status},
    };

    #[test]
    fn a_healthy_cluster_is_summarized() {
        let mut report = report_of((1..=3).map(|id| member_report(id, status(id, 2, 100))).collect());
        report.members[0].release = Some("0.2.7".to_owned());
        let screen = screen(&report, &findings(&report));
        assert_eq!((screen.matches("0.2.7").count(), screen.matches("etcd API").count()), (1, 2), "{screen}");
        assert!(screen.starts_with("Cluster c1: 3 members, 3 responding. Leader: m2. Revision: 7."), "{screen}");
        assert!(screen.ends_with("No problems found.\n"), "{screen}");
    }

    #[test]
    fn errors_are_listed_before_notes() {
        let mut report = report_of((1..=4).map(|id| member_report(id, status(id, 2, 100))).collect());
        report.members[0].status = Err(ProbeError::new("connection refused"));
        let screen = screen(&report, &findings(&report));
        let index = |text: &str| screen.find(text).unwrap_or_else(|| panic!("{text}: {screen}"));
        assert!(index("Errors:\n  - m1 does not respond") < index("Notes:\n  - 4 voters"));
    }
}
