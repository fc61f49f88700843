//! `diff`: shows the changes between two revisions.
//!
//! Merges keys-only listings of both revisions. Values are read, one key at a time, only where the modification
//! revisions differ.

use std::{mem, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use conclave_wire::{
    etcdserverpb::{self as pb, kv_client::KvClient},
    mvccpb::KeyValue,
};
use serde_json::{Value, json};
use similar::TextDiff;

use super::{Invocation, Span, pages::Pages, rpc};
use crate::{
    cli::{Diff, Globals, int64_in},
    client::{Client, Repeat},
    failure::Failure,
    print::{Format, Paint, Palette, display, emit, humanize},
};

/// Time limit for finding a minimal diff, after which an approximation is used.
const DIFF_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) async fn run(globals: &Globals, args: Diff) -> Result<(), Failure> {
    let (old, new) = revisions(&args.args)?;
    let invocation = Invocation::new(globals)?;
    let style = Style::new(&invocation, args.keys_only)?;

    let span = Span::Prefix.range(args.prefix, None)?;
    let keys_only = true;
    let side = |revision| Pages::new(invocation.client(), span.clone(), revision, keys_only);
    let mut sides = Sides::new(side(old), side(new)).await?;
    let mut client = invocation.client();
    while let Some(mut change) = sides.next().await? {
        if !args.keys_only {
            load_value(&mut client, sides.old.revision(), &mut change.old).await?;
            load_value(&mut client, sides.new.revision(), &mut change.new).await?;
        }
        style.print(&change)?;
    }
    Ok(())
}

/// How changes are printed.
pub(super) struct Style {
    pub(super) is_json: bool,
    pub(super) hex: bool,
    keys_only: bool,
    palette: Palette,
}

impl Style {
    pub(super) fn new(invocation: &Invocation, keys_only: bool) -> Result<Self, Failure> {
        let format = invocation.printer.format;
        if !matches!(format, Format::Simple | Format::Json) {
            return Err(format.not_supported());
        }
        Ok(Self { is_json: format == Format::Json, hex: invocation.printer.hex, keys_only, palette: Palette::new() })
    }

    pub(super) fn print(&self, change: &Change) -> Result<(), Failure> {
        let text = if self.is_json {
            format!("{}\n", change.json())
        } else if self.keys_only {
            change.summary_line(self.hex, self.palette)
        } else {
            change.lines(self.hex, self.palette)
        };
        emit(text.as_bytes())
    }
}

/// Returns the old and the new revision. The new one defaults to 0, which means the current revision.
fn revisions(words: &[String]) -> Result<(i64, i64), Failure> {
    let revision = |text: &String| match int64_in(text, 10) {
        Ok(revision) if revision > 0 => Ok(revision),
        Ok(_) => Err(Failure::bad_args("revisions begin with 1")),
        Err(reason) => Err(Failure::bad_args(format!("bad revision ({reason})"))),
    };
    match words {
        [old] => Ok((revision(old)?, 0)),
        [old, new] => Ok((revision(old)?, revision(new)?)),
        _ => Err(Failure::bad_args("diff takes one revision, to compare with now, or two")),
    }
}

/// Loads the value of a key from a keys-only listing.
async fn load_value(client: &mut Client, revision: i64, kv: &mut Option<KeyValue>) -> Result<(), Failure> {
    let Some(kv) = kv else { return Ok(()) };
    let request = pb::RangeRequest { key: kv.key.clone(), revision, ..Default::default() };
    let response = rpc!(client, by client.deadline(), Repeat::Yes, KvClient.range, request)?;
    kv.value = response.kvs.into_iter().next().map(|kv| kv.value).unwrap_or_default();
    Ok(())
}

/// A source of keys in ascending order, such as `Pages`, which reads them from the cluster.
pub(super) trait Keys {
    async fn next(&mut self) -> Result<Option<KeyValue>, Failure>;
}

impl Keys for Pages {
    async fn next(&mut self) -> Result<Option<KeyValue>, Failure> {
        Self::next(self).await
    }
}

/// Two states of the same range, side by side, with the next key of each.
pub(super) struct Sides<K> {
    old: K,
    new: K,
    next_old: Option<KeyValue>,
    next_new: Option<KeyValue>,
}

impl<K: Keys> Sides<K> {
    pub(super) async fn new(mut old: K, mut new: K) -> Result<Self, Failure> {
        let next_old = old.next().await?;
        let next_new = new.next().await?;
        Ok(Self { old, new, next_old, next_new })
    }

    /// Returns the old and new state of the next changed key.
    async fn next(&mut self) -> Result<Option<Change>, Failure> {
        while let Some(change) = self.next_key().await? {
            if change.old.as_ref().map(|kv| kv.mod_revision) != change.new.as_ref().map(|kv| kv.mod_revision) {
                return Ok(Some(change));
            }
        }
        Ok(None)
    }

    /// Returns the old and new state of the next key, even if they are equal.
    pub(super) async fn next_key(&mut self) -> Result<Option<Change>, Failure> {
        // Advance the side with the smaller key, or both if the keys are equal.
        let (advance_old, advance_new) = match (&self.next_old, &self.next_new) {
            (None, None) => return Ok(None),
            (Some(old), Some(new)) => (old.key <= new.key, new.key <= old.key),
            (old, new) => (old.is_some(), new.is_some()),
        };
        let old = if advance_old { mem::replace(&mut self.next_old, self.old.next().await?) } else { None };
        let new = if advance_new { mem::replace(&mut self.next_new, self.new.next().await?) } else { None };
        Ok(Some(Change { old, new }))
    }
}

/// A key in two states. At least one side is present.
pub(super) struct Change {
    pub(super) old: Option<KeyValue>,
    pub(super) new: Option<KeyValue>,
}

impl Change {
    pub(super) fn key(&self) -> &Bytes {
        &self.old.as_ref().or(self.new.as_ref()).expect("the key exists at one of the revisions").key
    }

    /// Returns the change's name in JSON, and its sign and colour in text.
    fn kind(&self) -> (&'static str, &'static str, Paint) {
        match (&self.old, &self.new) {
            (None, _) => ("added", "+", Paint::Green),
            (_, None) => ("removed", "-", Paint::Red),
            _ => ("changed", "~", Paint::Cyan),
        }
    }

    fn json(&self) -> Value {
        let (kind, _, _) = self.kind();
        let side = |kv: &KeyValue| {
            json!({
                "create_revision": kv.create_revision,
                "mod_revision": kv.mod_revision,
                "version": kv.version,
                "lease": kv.lease,
                "value": STANDARD.encode(&kv.value),
            })
        };
        json!({
            "key": STANDARD.encode(self.key()),
            "change": kind,
            "old": self.old.as_ref().map(side),
            "new": self.new.as_ref().map(side),
        })
    }

    /// Formats the change for `--keys-only`, such as `+ KEY`.
    fn summary_line(&self, hex: bool, palette: Palette) -> String {
        let (_, sign, paint) = self.kind();
        palette.paint(paint, &format!("{sign} {}", display(self.key(), hex))) + "\n"
    }

    /// Formats the change of the value as a unified diff, like `diff -u`.
    fn lines(&self, hex: bool, palette: Palette) -> String {
        let name = display(self.key(), hex);
        let head = |kv: &Option<KeyValue>| match kv {
            None => "/dev/null".to_owned(),
            Some(kv) => format!("{name}\trevision {}, version {}", kv.mod_revision, kv.version),
        };
        let heads = format!("--- {}\n+++ {}\n", head(&self.old), head(&self.new));
        let mut out: String = heads.lines().map(|line| palette.paint(Paint::Strong, line) + "\n").collect();

        let value = |kv: &Option<KeyValue>| kv.as_ref().map(|kv| kv.value.clone()).unwrap_or_default();
        let old = value(&self.old);
        let new = value(&self.new);
        let (Some(old_text), Some(new_text)) = (text(&old), text(&new)) else {
            let sizes = [&old, &new].map(|value| humanize(value.len() as u64));
            return out + &format!("Binary values: {} before, {} after\n", sizes[0], sizes[1]);
        };

        // Most values have no final newline, so mention it only if that changed.
        let hint = !old.is_empty() && !new.is_empty() && old.ends_with(b"\n") != new.ends_with(b"\n");
        let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(old_text, new_text);
        for line in diff.unified_diff().missing_newline_hint(hint).to_string().lines() {
            let paint = match line.as_bytes().first() {
                Some(b'+') => Some(Paint::Green),
                Some(b'-') => Some(Paint::Red),
                Some(b'@') => Some(Paint::Cyan),
                _ => None,
            };
            out += &paint.map_or_else(|| line.to_owned(), |paint| palette.paint(paint, line));
            out.push('\n');
        }
        out
    }
}

/// Returns the value if it is printable text.
fn text(value: &[u8]) -> Option<&str> {
    std::str::from_utf8(value).ok().filter(|text| !text.contains(|c: char| c.is_control() && !"\n\t\r".contains(c)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    fn kv(key: &str, mod_revision: i64, value: &str) -> KeyValue {
        let value = value.to_owned().into();
        KeyValue { key: key.to_owned().into(), mod_revision, version: 1, value, ..Default::default() }
    }

    struct Listed(std::vec::IntoIter<KeyValue>);

    impl Keys for Listed {
        async fn next(&mut self) -> Result<Option<KeyValue>, Failure> {
            Ok(self.0.next())
        }
    }

    #[tokio::test]
    async fn only_differences_are_reported() {
        let old = vec![kv("a", 2, ""), kv("b", 3, ""), kv("d", 4, ""), kv("e", 5, "")];
        let new = vec![kv("b", 3, ""), kv("c", 7, ""), kv("d", 8, ""), kv("e", 5, ""), kv("f", 9, "")];
        let mut sides = Sides::new(Listed(old.into_iter()), Listed(new.into_iter())).await.unwrap();
        let mut found = String::new();
        while let Some(change) = sides.next().await.unwrap() {
            found += &change.summary_line(false, Palette::none());
        }
        assert_eq!(found, "- a\n+ c\n~ d\n+ f\n");
    }

    fn lines(old: Option<&str>, new: Option<&str>) -> String {
        let side = |value: Option<&str>| value.map(|value| kv("k", 7, value));
        Change { old: side(old), new: side(new) }.lines(false, Palette::none())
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
    fn the_second_revision_defaults_to_current() {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(revisions(&words("7")).unwrap(), (7, 0));
        assert_eq!(revisions(&words("7 9")).unwrap(), (7, 9));
        for line in ["0", "x", "7 0", "1 2 3"] {
            assert!(revisions(&words(line)).is_err(), "{line}");
        }
    }
}
