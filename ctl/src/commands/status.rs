//! `status`: the whole cluster on one screen, what is wrong with it, and what to do.

use super::{
    Session,
    examine::{Finding, Picture, Seen, Weight, findings, look, name},
};
use crate::{
    cli::Globals,
    failure::{Failure, code},
    print::{Format, draw, emit, escaped, humanize},
};

pub(super) async fn run(globals: &Globals) -> Result<(), Failure> {
    let session = Session::new(globals)?;
    if session.printer.format != Format::Simple {
        return Err(session
            .printer
            .format
            .not_supported()
            .hint("`conclavectl endpoint status --cluster` has all formats, `conclavectl doctor` has json."));
    }
    let picture = look(&session).await?;
    let findings = findings(&picture);
    emit(screen(&picture, &findings).as_bytes())?;
    let wrong = findings.iter().any(|finding| finding.weight == Weight::Wrong);
    if wrong { Err(Failure::silent(code::ERROR)) } else { Ok(()) }
}

fn screen(picture: &Picture, findings: &[Finding]) -> String {
    let mut out = picture.headline() + "\n";
    let rows: Vec<_> = picture.members.iter().map(|seen| row(picture, seen)).collect();
    let header = ["NAME", "ID", "ROLE", "VERSION", "TERM", "APPLIED", "LAG", "SIZE", "IN USE", "CLIENT URLS"];
    out += &draw(&header, &rows);
    for (weight, title) in [(Weight::Wrong, "Errors"), (Weight::Soon, "Warnings"), (Weight::Note, "Notes")] {
        let mut findings = findings.iter().filter(|finding| finding.weight == weight).peekable();
        if findings.peek().is_some() {
            out += &format!("\n{title}:\n");
        }
        for finding in findings {
            out += &format!("  - {}\n    → {}\n", escaped(&finding.what), escaped(&finding.todo));
        }
    }
    if findings.is_empty() {
        out += "\nNo problems found.\n";
    }
    out
}

fn row(picture: &Picture, seen: &Seen) -> Vec<String> {
    let member = &seen.member;
    let size = |bytes: i64| humanize(u64::try_from(bytes).unwrap_or_default());
    let figures = match &seen.status {
        Ok(status) => [
            status.version.clone(),
            status.raft_term.to_string(),
            status.raft_applied_index.to_string(),
            picture.newest().saturating_sub(status.raft_applied_index).to_string(),
            size(status.db_size),
            size(status.db_size_in_use),
        ],
        Err(_) => ["no response", "", "", "", "", ""].map(str::to_owned),
    };
    let head = [name(member), format!("{:x}", member.id), picture.role(member).to_owned()];
    head.into_iter().chain(figures).chain([member.client_ur_ls.join(",")]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::examine::tests::{picture, seen, status};

    #[test]
    fn a_healthy_cluster_is_summarized() {
        let picture = picture((1..=3).map(|id| seen(id, status(id, 2, 100))).collect());
        let screen = screen(&picture, &findings(&picture));
        assert!(screen.starts_with("Cluster c1: 3 members, 3 responding. Leader: m2. Revision: 7."), "{screen}");
        assert!(screen.ends_with("No problems found.\n"), "{screen}");
    }

    #[test]
    fn errors_are_listed_before_notes() {
        let mut picture = picture((1..=4).map(|id| seen(id, status(id, 2, 100))).collect());
        picture.members[0].status = Err("connection refused".to_owned());
        let screen = screen(&picture, &findings(&picture));
        let place = |text: &str| screen.find(text).unwrap_or_else(|| panic!("{text}: {screen}"));
        assert!(place("Errors:\n  - m1 does not respond") < place("Notes:\n  - 4 voters"));
    }
}
