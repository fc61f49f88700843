//! `doctor`: reports a cluster's problems, each with its evidence, consequence and remedy.

use serde::Serialize;

use super::{
    Session,
    examine::{Asked, Finding, Picture, Weight, findings, look, look_closer, places},
};
use crate::{
    cli::{Doctor, Globals},
    failure::{Failure, code},
    print::{Format, emit, escaped},
};

pub(super) async fn run(globals: &Globals, args: &Doctor) -> Result<(), Failure> {
    let session = Session::new(globals)?;
    if !matches!(session.printer.format, Format::Simple | Format::Json) {
        return Err(session.printer.format.not_supported());
    }
    let places = places(&args.metrics.metrics_urls)?;
    let looked = look(&session).await;
    let (mut picture, failure) = match looked {
        Ok(picture) => (picture, None),
        // Authentication failed.
        Err(failure) if failure.code == code::BAD_CONNECTION => return Err(failure),
        // Only the endpoints themselves can be diagnosed.
        Err(failure) => (Picture::default(), Some(failure)),
    };
    look_closer(&session, globals, &places, &mut picture).await;
    // A member that rejects the request is reachable, but needs credentials.
    let answers = |asked: &Asked| asked.answer.as_ref().map_or_else(|why| why.starts_with("etcdserver: "), |_| true);
    if let Some(failure) = failure.filter(|_| picture.closer.asked.iter().any(answers)) {
        return Err(failure);
    }
    let findings = findings(&picture);
    let text =
        if session.printer.format == Format::Json { json(&picture, &findings) } else { report(&picture, &findings) };
    emit(text.as_bytes())?;
    if is_well(&findings) { Ok(()) } else { Err(Failure::silent(code::ERROR)) }
}

/// Returns whether no finding requires action.
fn is_well(findings: &[Finding]) -> bool {
    findings.iter().all(|finding| finding.weight == Weight::Note)
}

fn report(picture: &Picture, findings: &[Finding]) -> String {
    let mut out = if picture.members.is_empty() { "No member responds.\n".to_owned() } else { picture.headline() };
    for finding in findings {
        let word = match finding.weight {
            Weight::Wrong => "ERROR",
            Weight::Soon => "WARN",
            Weight::Note => "NOTE",
        };
        let (what, consequence, todo) = (escaped(&finding.what), escaped(&finding.consequence), escaped(&finding.todo));
        out += &format!("\n{word:5}  {what}\n       {consequence}\n     → {todo}\n");
    }
    if !picture.closer.unseen.is_empty() {
        out += "\nNot checked:\n";
    }
    for unseen in &picture.closer.unseen {
        out += &format!("  - {}\n", escaped(unseen));
    }
    let count = |weight| findings.iter().filter(|finding| finding.weight == weight).count();
    out += &match (count(Weight::Wrong), count(Weight::Soon), count(Weight::Note)) {
        (0, 0, 0) => "\nNo problems found.\n".to_owned(),
        (0, 0, notes) => format!("\nNo action needed. Notes: {notes}.\n"),
        (wrong, soon, notes) => format!("\nErrors: {wrong}, warnings: {soon}, notes: {notes}.\n"),
    };
    out
}

#[derive(Serialize)]
struct Report<'a> {
    well: bool,
    /// In hexadecimal, as everywhere else.
    cluster: String,
    members: usize,
    answer: usize,
    findings: &'a [Finding],
    not_looked_at: &'a [String],
}

fn json(picture: &Picture, findings: &[Finding]) -> String {
    let report = Report {
        well: is_well(findings),
        cluster: format!("{:x}", picture.cluster),
        members: picture.members.len(),
        answer: picture.answered().count(),
        findings,
        not_looked_at: &picture.closer.unseen,
    };
    serde_json::to_string(&report).expect("strings and numbers serialize to JSON") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::examine::tests::{picture, seen, status};

    #[test]
    fn a_report_names_evidence_consequence_and_remedy() {
        let mut picture = picture((1..=3).map(|id| seen(id, status(id, 2, 100))).collect());
        assert!(report(&picture, &[]).ends_with("\nNo problems found.\n"));
        picture.members[0].status = Err("connection refused".to_owned());
        picture.closer.unseen.push("users: permission denied".to_owned());
        let findings = findings(&picture);
        let shown = report(&picture, &findings);
        let lines: Vec<_> = shown.lines().collect();
        assert_eq!(lines[2], "ERROR  m1 does not respond at http://m1:2379: connection refused");
        assert_eq!(lines[3], "       the loss of one more voter stops all writes");
        assert!(lines[4].starts_with("     → check its log"), "{shown}");
        assert_eq!(
            lines[6..],
            ["Not checked:", "  - users: permission denied", "", "Errors: 1, warnings: 0, notes: 0."]
        );
    }

    #[test]
    fn json_output_includes_the_findings() {
        let mut picture = picture((1..=2).map(|id| seen(id, status(id, 2, 100))).collect());
        let findings = findings(&picture);
        assert!(is_well(&findings), "an even number of voters is no more than a note: {findings:?}");
        picture.closer.unseen.push("x".to_owned());
        let shown: serde_json::Value = serde_json::from_str(&json(&picture, &findings)).expect("JSON");
        assert_eq!((&shown["well"], &shown["cluster"], &shown["answer"]), (&true.into(), &"c1".into(), &2.into()));
        assert_eq!(
            (&shown["findings"][0]["rule"], &shown["findings"][0]["weight"]),
            (&"voters".into(), &"note".into())
        );
    }
}
