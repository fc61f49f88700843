//! Prints what a revert does, and the command that undoes it.
//!
//! The output of a preview is only that of `diff`, so its other messages go to the standard error.

use std::{collections::BTreeMap, path::Path};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use super::{
    Commands,
    plan::{Reason, Step},
    state::is_stored,
};
use crate::{
    cli::Revert,
    commands::diff::Style,
    failure::{Failure, code},
    invocation::Invocation,
    moments::exact,
    print::{Progress, display, emit},
};

const INEXACT_UNDO: &str = "Other clients may have written while it ran. Undoing it would also undo their writes to any key \
                            in its range.\nTo undo it, check what this command shows, and then add --yes:";

/// Returns the reason's name in JSON, and its explanation in text.
fn describe(reason: Reason) -> (&'static str, &'static str) {
    match reason {
        Reason::ChangedSince => ("changed", "changed after the revert began"),
        Reason::Lease => ("lease", "has or had a lease"),
        Reason::ConsulHolder => ("consul_holder", "is or was held by a Consul session"),
        Reason::ConsulFlags => ("consul_flags", "had other Consul flags, which only root may write"),
        Reason::ServiceRecord => ("service_record", "is or was a service record"),
        Reason::Recipe => ("recipe", "belongs to a recipe"),
        Reason::TooLarge => ("too_large", "is too large for a transaction"),
        Reason::Internal => ("internal", "belongs to Conclave"),
    }
}

#[derive(Default)]
struct Counts {
    restored: u64,
    changed: u64,
    deleted: u64,
    /// The keys that an earlier run, or an attempt without a response, has reverted.
    already_reverted: u64,
    left: BTreeMap<Reason, u64>,
    transactions: i64,
}

pub(super) struct Report {
    style: Style,
    is_preview: bool,
    /// Whether `--undo` or `--resume` gives the revision at which it counts as begun.
    began_earlier: bool,
    commands: Commands,
    began: i64,
    /// The revert has written nothing up to this revision.
    unwritten_until: i64,
    /// The flag that selects the same target again, after a space. It is empty if the arguments already do.
    target_flag: String,
    /// The command that continues from the saved plan, once that has a file.
    resume: Option<String>,
    has_lasting_file: bool,
    expected_steps: u64,
    counts: Counts,
    /// The revision before the first write, and that of the last one.
    written: Option<(i64, i64)>,
    progress: Progress,
}

impl Report {
    pub(super) fn new(invocation: &Invocation, args: &Revert, commands: Commands) -> Result<Self, Failure> {
        Ok(Self {
            style: Style::new(invocation, args.keys_only)?,
            is_preview: !args.yes,
            began_earlier: args.undo.is_some() || args.resume.is_some(),
            commands,
            began: 0,
            unwritten_until: 0,
            // A time such as `10m` means another moment in the next run.
            target_flag: args.point.to_time.map(|time| format!(" --to-time={}", exact(time))).unwrap_or_default(),
            resume: None,
            has_lasting_file: false,
            expected_steps: 0,
            counts: Counts::default(),
            written: None,
            progress: Progress::new(),
        })
    }

    fn print(&self, text: &str, json: &Value) -> Result<(), Failure> {
        if self.is_preview {
            self.progress.end();
            eprintln!("{text}");
            return Ok(());
        }
        emit(if self.style.is_json { format!("{json}\n") } else { format!("{text}\n") }.as_bytes())
    }

    pub(super) fn begin(&mut self, began: i64, unwritten_until: i64) -> Result<(), Failure> {
        self.began = began;
        self.unwritten_until = unwritten_until;
        if self.is_preview || self.began_earlier {
            return Ok(());
        }
        self.print(&format!("Began at revision {began}."), &json!({ "began_at": began }))
    }

    pub(super) fn name_file(&mut self, path: &Path, is_lasting: bool) {
        let command = self.commands.resume(path);
        self.progress.end();
        eprintln!(
            "A file holds the values until the revert has succeeded. To resume after an interruption:\n  {command}"
        );
        self.resume = Some(command);
        self.has_lasting_file = is_lasting;
    }

    pub(super) fn has_lasting_file(&self) -> bool {
        self.has_lasting_file
    }

    pub(super) fn pin(&mut self, revision: i64) {
        self.target_flag = format!(" --rev={revision}");
        eprintln!(
            "That is the newest stored state, so it may include the mistake. To use it again, add --rev={revision}."
        );
    }

    pub(super) fn expect(&mut self, steps: u64) {
        self.expected_steps = steps;
    }

    pub(super) fn leave(&mut self, key: &[u8], reason: Reason) -> Result<(), Failure> {
        *self.counts.left.entry(reason).or_default() += 1;
        let (name, explanation) = describe(reason);
        let key_text = display(key, self.style.hex);
        let text = if self.began_earlier && reason == Reason::ChangedSince {
            format!("Left {key_text}: it changed again after revision {}", self.began)
        } else {
            format!("Left {key_text}: it {explanation}")
        };
        self.print(&text, &json!({ "key": STANDARD.encode(key), "left": name }))
    }

    pub(super) fn preview(&mut self, batch: &[Step]) -> Result<(), Failure> {
        self.count(batch);
        self.style.print(batch.iter().map(|step| &step.change))
    }

    pub(super) fn committed(&mut self, batch: &[Step], revision: i64) {
        self.count(batch);
        self.counts.transactions += 1;
        self.written = Some((self.written.map_or(revision - 1, |(before, _)| before), revision));
    }

    /// Counts a key that has its target value at `revision`.
    pub(super) fn found_reverted(&mut self, revision: i64, may_have_written: bool) {
        self.counts.already_reverted += 1;
        self.show_progress();
        if may_have_written {
            self.written = Some((self.unwritten_until, revision));
        }
    }

    /// Corrects the counts for a key that was restored and then deleted again.
    pub(super) fn took_back(&mut self, key: &[u8]) -> Result<(), Failure> {
        self.counts.restored -= 1;
        self.leave(key, Reason::ChangedSince)
    }

    fn count(&mut self, batch: &[Step]) {
        for step in batch {
            match (&step.change.old, &step.change.new) {
                (None, _) => self.counts.restored += 1,
                (_, None) => self.counts.deleted += 1,
                _ => self.counts.changed += 1,
            }
        }
        self.show_progress();
    }

    fn show_progress(&mut self) {
        let Counts { restored, changed, deleted, already_reverted, left, .. } = &self.counts;
        let done = restored + changed + deleted + already_reverted + left.get(&Reason::ChangedSince).unwrap_or(&0);
        self.progress.report(|| format!("{done} of {} keys", self.expected_steps));
    }

    /// Fails if a complete `--undo` only left keys. Also says how to include the keys that changed again.
    pub(super) fn check_undone(&self, args: &Revert) -> Result<(), Failure> {
        let Some((first, _)) = args.undo else { return Ok(()) };
        let Counts { restored, changed, deleted, already_reverted, left, .. } = &self.counts;
        let advice = left.contains_key(&Reason::ChangedSince).then(|| {
            let newest = self.written.map_or(self.unwritten_until, |(_, last)| last);
            let preview = if is_stored(args) || args.only_deleted {
                format!("this command without --yes, and with the range {first}..{newest} in --undo")
            } else {
                format!("`{}`", self.commands.undo(first, newest, /* is_exact */ false))
            };
            format!("To undo all the later writes there too, check the preview of {preview}.")
        });

        if restored + changed + deleted + already_reverted == 0 {
            let failure = Failure::new(code::ERROR, "nothing can be undone: every key that differs is left as it is");
            return Err(advice.into_iter().fold(failure, Failure::hint));
        }
        if let Some(advice) = advice {
            eprintln!("{advice}");
        }
        Ok(())
    }

    pub(super) fn end(&self, is_complete: bool) -> Result<(), Failure> {
        self.progress.end();
        let Counts { restored, changed, deleted, already_reverted, left, transactions } = &self.counts;
        if !is_complete && (self.is_preview || (self.written.is_none() && self.resume.is_none())) {
            return Ok(());
        }

        let began = self.began;
        let repeat_flags = format!("--began-at={began}{}", self.target_flag);
        let left_total: u64 = left.values().sum();

        let mut text = format!("{restored} restored, {changed} changed, {deleted} deleted, {left_total} left");
        if *already_reverted > 0 {
            text += &format!(", {already_reverted} already reverted");
        }
        if self.is_preview {
            let advice = if self.began_earlier {
                "To apply this, add --yes".to_owned()
            } else {
                format!("To apply exactly this, add --yes {repeat_flags}")
            };
            return self.print(&format!("Preview: {text}. Nothing was written. {advice}"), &Value::Null);
        }

        text = format!("Keys: {text}. Transactions: {transactions}.");
        let resume = self.resume.as_ref().filter(|_| !is_complete);
        if let Some(command) = resume {
            text += &format!("\nThe revert is incomplete. To resume it:\n  {command}");
        } else if !is_complete && self.began_earlier {
            text += "\nThe revert is incomplete. To resume it, run the same command again.";
        } else if !is_complete {
            text += &format!("\nThe revert is incomplete. To resume it, add {repeat_flags}.");
        }
        let is_undo_exact = self.written.is_none_or(|(before, last)| last - before == *transactions);
        let undo = self.written.map(|(before, last)| self.commands.undo(before + 1, last, is_undo_exact));
        if let Some(undo) = &undo {
            let heading = if is_undo_exact { "To undo it:" } else { INEXACT_UNDO };
            text += &format!("\n{heading}\n  {undo}");
        }

        let left_by_reason: BTreeMap<_, _> = left.iter().map(|(reason, count)| (describe(*reason).0, count)).collect();
        let summary = json!({
            "began_at": began,
            "complete": is_complete,
            "restored": restored,
            "changed": changed,
            "deleted": deleted,
            "already_reverted": already_reverted,
            "left_by_reason": left_by_reason,
            "transactions": transactions,
            "resume": resume,
            "undo": undo,
            "undo_is_exact": is_undo_exact,
        });
        self.print(&text, &summary)
    }
}
