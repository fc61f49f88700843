//! Prints changes as unified diffs, as a list of keys, or as JSON.

use std::{fmt::Write, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use conclave_wire::mvccpb::KeyValue;
use similar::TextDiff;

use super::Change;
use crate::{
    failure::Failure,
    invocation::Invocation,
    print::{Format, Paint, Palette, WRITE_BYTES, display, emit, humanize},
};

/// Time limit for finding a minimal diff, after which an approximation is used.
const DIFF_TIMEOUT: Duration = Duration::from_millis(500);

/// How changes are printed.
pub(in crate::commands) struct Style {
    pub(in crate::commands) is_json: bool,
    pub(in crate::commands) hex: bool,
    keys_only: bool,
    palette: Palette,
}

impl Style {
    pub(in crate::commands) fn new(invocation: &Invocation, keys_only: bool) -> Result<Self, Failure> {
        let format = invocation.printer.format;
        if !matches!(format, Format::Simple | Format::Json) {
            return Err(format.not_supported());
        }
        Ok(Self { is_json: format == Format::Json, hex: invocation.printer.hex, keys_only, palette: Palette::new() })
    }

    pub(in crate::commands) fn print<'a>(&self, changes: impl Iterator<Item = &'a Change>) -> Result<(), Failure> {
        let mut out = String::new();
        let mut changes = changes.peekable();
        while let Some(change) = changes.next() {
            if self.is_json {
                write_json(change, &mut out);
            } else if self.keys_only {
                let (_, sign, paint) = kind(change);
                self.palette.write_line(paint, format_args!("{sign} {}", display(change.key(), self.hex)), &mut out);
            } else {
                self.write_unified(change, &mut out);
            }

            if out.len() >= WRITE_BYTES || changes.peek().is_none() {
                emit(out.as_bytes())?;
                out.clear();
            }
        }
        Ok(())
    }

    /// Formats the change of the value like `diff -u`.
    fn write_unified(&self, change: &Change, out: &mut String) {
        let name = display(change.key(), self.hex);
        for (marker, side) in [("---", &change.old), ("+++", &change.new)] {
            let Some(KeyValue { mod_revision, version, .. }) = side else {
                self.palette.write_line(Paint::Strong, format_args!("{marker} /dev/null"), out);
                continue;
            };
            let head = format_args!("{marker} {name}\trevision {mod_revision}, version {version}");
            self.palette.write_line(Paint::Strong, head, out);
        }

        let values = [&change.old, &change.new].map(|side| side.as_ref().map_or(&[][..], |kv| &kv.value));
        match values.map(str::from_utf8) {
            [Ok(old), Ok(new)] if is_one_line(old) && is_one_line(new) => self.write_replaced_line(old, new, out),
            [Ok(old), Ok(new)] if is_text(old) && is_text(new) => self.write_hunks(old, new, out),
            _ => {
                let [before, after] = values.map(|value| humanize(value.len() as u64));
                out.extend(["Binary values: ", &before, " before, ", &after, " after\n"]);
            }
        }
    }

    /// Writes the same as [`Self::write_hunks`], whose search would take longer than reading the values.
    fn write_replaced_line(&self, old: &str, new: &str, out: &mut String) {
        if old == new {
            return;
        }
        let [old_lines, new_lines] = [old, new].map(|line| if line.is_empty() { "0,0" } else { "1" });
        self.palette.write_line(Paint::Cyan, format_args!("@@ -{old_lines} +{new_lines} @@"), out);
        for (paint, sign, line) in [(Paint::Red, "-", old), (Paint::Green, "+", new)] {
            if !line.is_empty() {
                self.palette.write_line(paint, format_args!("{sign}{line}"), out);
            }
        }
    }

    fn write_hunks(&self, old: &str, new: &str, out: &mut String) {
        // Most values have no final newline, so mention it only if that changed.
        let hint = !old.is_empty() && !new.is_empty() && old.ends_with('\n') != new.ends_with('\n');
        let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(old, new);
        for line in diff.unified_diff().missing_newline_hint(hint).to_string().lines() {
            match line.as_bytes().first() {
                Some(b'+') => self.palette.write_line(Paint::Green, format_args!("{line}"), out),
                Some(b'-') => self.palette.write_line(Paint::Red, format_args!("{line}"), out),
                Some(b'@') => self.palette.write_line(Paint::Cyan, format_args!("{line}"), out),
                _ => out.extend([line, "\n"]),
            }
        }
    }
}

/// Returns the change's name in JSON, and its sign and colour in text.
fn kind(change: &Change) -> (&'static str, &'static str, Paint) {
    match (&change.old, &change.new) {
        (None, _) => ("added", "+", Paint::Green),
        (_, None) => ("removed", "-", Paint::Red),
        _ => ("changed", "~", Paint::Cyan),
    }
}

/// All strings are in base64 or fixed, so none needs an escape.
fn write_json(change: &Change, out: &mut String) {
    let (name, _, _) = kind(change);
    out.extend([r#"{"change":""#, name, r#"","key":""#]);
    STANDARD.encode_string(change.key(), out);
    out.push('"');

    for (field, side) in [(r#","new":"#, &change.new), (r#","old":"#, &change.old)] {
        out.push_str(field);
        let Some(KeyValue { create_revision, lease, mod_revision, value, version, .. }) = side else {
            out.push_str("null");
            continue;
        };
        let value = STANDARD.encode(value);
        write!(
            out,
            r#"{{"create_revision":{create_revision},"lease":{lease},"mod_revision":{mod_revision},"value":"{value}","version":{version}}}"#
        )
        .expect("writing to a String cannot fail");
    }
    out.push_str("}\n");
}

fn is_one_line(value: &str) -> bool {
    !value.contains(char::is_control)
}

fn is_text(value: &str) -> bool {
    !value.contains(|c: char| c.is_control() && !matches!(c, '\n' | '\t' | '\r'))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn written(write: impl FnOnce(&Style, &mut String)) -> String {
        let mut out = String::new();
        write(&Style { is_json: false, hex: false, keys_only: false, palette: Palette::none() }, &mut out);
        out
    }

    fn change(old: Option<&'static str>, new: Option<&'static str>) -> Change {
        let kv = |value: &'static str| KeyValue {
            key: "k".into(),
            create_revision: 3,
            mod_revision: 7,
            version: 1,
            value: value.into(),
            lease: -9,
        };
        Change { old: old.map(kv), new: new.map(kv) }
    }

    fn lines(old: Option<&'static str>, new: Option<&'static str>) -> String {
        written(|style, out| style.write_unified(&change(old, new), out))
    }

    #[test]
    fn text_is_compared_line_by_line() {
        let both = "--- k\trevision 7, version 1\n+++ k\trevision 7, version 1\n";
        assert_eq!(lines(Some("a\nb\nc"), Some("a\nB\nc")), format!("{both}@@ -1,3 +1,3 @@\n a\n-b\n+B\n c\n"));
        assert_eq!(lines(None, Some("a")), "--- /dev/null\n+++ k\trevision 7, version 1\n@@ -0,0 +1 @@\n+a\n");
        let newline = "@@ -1 +1 @@\n-a\n\\ No newline at end of file\n+a\n";
        assert_eq!(lines(Some("a"), Some("a\n")), format!("{both}{newline}"));
        assert_eq!(lines(Some("\0"), Some("a")), format!("{both}Binary values: 1 B before, 1 B after\n"));
    }

    #[test]
    fn single_lines_print_like_other_text() {
        let values = ["", "a", "-é "];
        for (old, new) in values.into_iter().flat_map(|old| values.map(|new| (old, new))) {
            let expected = written(|style, out| style.write_hunks(old, new, out));
            assert_eq!(written(|style, out| style.write_replaced_line(old, new, out)), expected);
        }
    }

    #[test]
    fn json_has_both_sides() {
        let new = json!({ "create_revision": 3, "lease": -9, "mod_revision": 7, "value": "Ig==", "version": 1 });
        let expected = json!({ "change": "added", "key": "aw==", "new": new, "old": null });
        assert_eq!(written(|_, out| write_json(&change(None, Some("\"")), out)), format!("{expected}\n"));
    }
}
