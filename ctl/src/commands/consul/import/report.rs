//! Counts the entries that an import copied, and names those that it left out.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::json;

use crate::{
    failure::Failure,
    print::{Format, emit, escaped, escaped_json},
};

#[derive(Clone, Copy)]
pub(super) enum Item {
    Key,
    Node,
    Instance,
}

pub(super) enum Outcome {
    Copied,
    Unchanged,
    Deleted,
    /// Only the cluster has the entry.
    Extra,
    Failed(String),
}

#[derive(Default, Serialize)]
struct Counts {
    copied: u64,
    unchanged: u64,
    deleted: u64,
    extra: u64,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Note {
    kind: &'static str,
    name: String,
    reason: String,
}

#[derive(Default, Serialize)]
pub(super) struct Report {
    keys: Counts,
    nodes: Counts,
    instances: Counts,
    deleted: BTreeSet<Note>,
    left_out: BTreeSet<Note>,
    failed: BTreeSet<Note>,
}

impl Report {
    pub(super) fn record(&mut self, item: Item, name: &str, outcome: Outcome) {
        let (kind, counts) = match item {
            Item::Key => ("key", &mut self.keys),
            Item::Node => ("node", &mut self.nodes),
            Item::Instance => ("instance", &mut self.instances),
        };
        let note = |reason: &str| Note { kind, name: name.to_owned(), reason: reason.to_owned() };
        match outcome {
            Outcome::Copied => counts.copied += 1,
            Outcome::Unchanged => counts.unchanged += 1,
            Outcome::Extra => counts.extra += 1,
            Outcome::Deleted => {
                counts.deleted += 1;
                self.deleted.insert(note("the source does not serve it"));
            }
            Outcome::Failed(reason) => {
                self.failed.insert(note(&reason));
            }
        }
    }

    /// Notes something that the import skips on purpose, such as a session. It does not count as a failure.
    pub(super) fn leave_out(&mut self, kind: &'static str, name: &str, reason: &str) {
        self.left_out.insert(Note { kind, name: name.to_owned(), reason: reason.to_owned() });
    }

    pub(super) fn failures(&self) -> usize {
        self.failed.len()
    }

    pub(super) fn print(&self, format: Format, is_dry_run: bool) -> Result<(), Failure> {
        if matches!(format, Format::Json) {
            let mut report = json!(self);
            report["dry_run"] = is_dry_run.into();
            return emit((escaped_json(&report.to_string()) + "\n").as_bytes());
        }

        let print_line = |line: &str| emit(format!("{}\n", escaped(line)).as_bytes());
        for (heading, notes) in [("Left out", &self.left_out), ("Deleted", &self.deleted), ("Failed", &self.failed)] {
            for Note { kind, name, reason } in notes {
                print_line(&format!("{heading}: {kind} {name:?}: {reason}"))?;
            }
        }
        for (heading, counts) in [("Keys", &self.keys), ("Nodes", &self.nodes), ("Instances", &self.instances)] {
            let Counts { copied, unchanged, deleted, extra } = counts;
            print_line(&format!(
                "{heading}: {copied} copied, {unchanged} unchanged, {deleted} deleted, {extra} only in the cluster"
            ))?;
        }
        if is_dry_run { print_line("This was a dry run. Nothing was changed.") } else { Ok(()) }
    }
}
