//! `history`: shows a key's past values, back to the last compaction. `prefix` does the same for many keys.
//!
//! For one key, it works in two phases. Take a key that was put at revision 2, deleted at 4, and put at 6 and 9:
//!
//! 1. Reads walk back to the key's latest creation. The current value is that of revision 9. A read at 8 finds that of
//!    revision 6, which has version 1.
//! 2. A read at 5 would find nothing, and not say when the key last existed. So a watch replays revisions 1 to 5.

mod prefix;
mod replay;

use std::{collections::VecDeque, mem};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use conclave_wire::{
    conclave::admin::v1::Moment,
    etcdserverpb::{self as pb, kv_client::KvClient},
    mvccpb::{KeyValue, event::EventType},
};
use serde_json::{Value, json};

pub(super) use self::replay::replay;
use crate::{
    arguments::{Span, bytes},
    cli::{Globals, History},
    client::{Client, Fault, Repeat, rpc},
    failure::Failure,
    invocation::Invocation,
    moments::{self, both_times, local},
    pages::allow_long_reads,
    print::{Format, Paint, Palette, display, emit, humanize},
    server_error::{Kind, ServerError},
    znodes,
};

/// Maximum bytes of a value in text output.
const MAX_DISPLAY_BYTES: usize = 100;
/// How many versions wait in memory, so that one call reads all their times.
const BATCH_ENTRIES: usize = 32;

pub(super) async fn run(globals: &Globals, args: History) -> Result<(), Failure> {
    let name = match (args.args.as_slice(), &args.prefix) {
        ([name], None | Some(None)) | ([], Some(Some(name))) => bytes(name.clone()),
        _ => return Err(Failure::bad_args("history takes either one key or --prefix=PREFIX")),
    };
    if args.limit == 0 {
        return Err(Failure::bad_args("--limit must be at least 1"));
    }
    let invocation = Invocation::new(globals)?;
    let format = invocation.printer.format;
    if !matches!(format, Format::Simple | Format::Json) {
        return Err(format.not_supported());
    }

    let style = Style { is_json: format == Format::Json, hex: invocation.printer.hex, palette: Palette::new() };
    let key = if args.prefix.is_some() { Span::prefix_range(name.clone()).0 } else { name.clone() };
    let mut reader = HistoryReader { client: invocation.client(), key, remaining: args.limit };
    let Printed { end, is_empty } = if args.prefix.is_some() {
        let (_, newest) = reader.read_at(0).await?;
        allow_long_reads(globals, &mut reader.client);
        prefix::print(&mut reader.client, name.clone(), newest, args.limit, &style).await?
    } else {
        reader.print(&style).await?
    };

    match end {
        End::Limit => eprintln!("There may be more versions; raise --limit to see them."),
        End::Compacted => {
            eprintln!("Earlier history is compacted. For the keys that begin with this name, add --prefix.")
        }
        End::CompactedAt(revision) => {
            eprintln!("Earlier history is compacted. Only revisions after {revision} can be undone without a backup.");
        }
        End::Complete if is_empty && args.prefix.is_some() => {
            eprintln!("No key has ever had this prefix. Consul's keys are under /consul/kv/.");
        }
        End::Complete if is_empty => {
            eprintln!("The key has never existed. For the keys that begin with this name, add --prefix.");
        }
        End::Complete if args.prefix.is_some() => eprintln!("This is the prefix's complete history."),
        End::Complete => eprintln!("This is the key's complete history."),
    }
    if is_empty && znodes::could_be_meant_by(&name) {
        znodes::note_if_present(&reader.client, "ZooKeeper's znodes are not keys, and have no history.").await;
    }
    Ok(())
}

/// One entry in a key's history.
#[derive(Debug, PartialEq)]
enum HistoryEntry {
    Put(KeyValue),
    Deleted { revision: i64 },
}

impl HistoryEntry {
    fn revision(&self) -> i64 {
        match self {
            Self::Put(kv) => kv.mod_revision,
            Self::Deleted { revision } => *revision,
        }
    }
}

/// Why nothing older is shown.
#[derive(Debug, PartialEq, Eq)]
enum End {
    Limit,
    Compacted,
    /// The history of a prefix begins at this revision.
    CompactedAt(i64),
    Complete,
}

/// The outcome of printing a history.
struct Printed {
    end: End,
    /// No entry was found.
    is_empty: bool,
}

/// Where the walk back through a key's versions stopped.
enum Reached {
    End(End),
    /// The key did not exist at revision `until`. It may have existed and been deleted before.
    Absent {
        until: i64,
    },
}

struct HistoryReader {
    client: Client,
    key: Bytes,
    /// `--limit` minus the entries that phase 1 has printed. Phase 2 only reads it, so `print` can tell from it whether
    /// phase 1 found the key.
    remaining: usize,
}

impl HistoryReader {
    async fn print(&mut self, style: &Style) -> Result<Printed, Failure> {
        let limit = self.remaining;
        let until = match self.print_since_creation(style).await? {
            Reached::End(end) => return Ok(Printed { end, is_empty: false }),
            Reached::Absent { until } => until,
        };
        let mut entries = VecDeque::new();
        let end = self.collect_earlier(until, &mut entries).await?;
        let is_empty = entries.is_empty() && self.remaining == limit;
        self.show(entries.into_iter().rev().collect(), style).await?;
        Ok(Printed { end, is_empty })
    }

    /// Reads the key at `revision`, where 0 means the latest. Returns the key if it existed then, and the store's
    /// current revision.
    async fn read_at(&mut self, revision: i64) -> Result<(Option<KeyValue>, i64), Fault> {
        let request = pb::RangeRequest { key: self.key.clone(), revision, ..Default::default() };
        let response = rpc!(self.client, Repeat::Yes, KvClient.range, request)?;
        Ok((response.kvs.into_iter().next(), response.header.unwrap_or_default().revision))
    }

    /// Phase 1: prints the versions from the latest back to the key's creation.
    async fn print_since_creation(&mut self, style: &Style) -> Result<Reached, Failure> {
        let (mut current, newest) = self.read_at(0).await?;
        let mut until = newest;
        let mut end = None;
        let mut entries = Vec::new();
        while let Some(kv) = current {
            let version = kv.version;
            until = kv.mod_revision - 1;
            entries.push(HistoryEntry::Put(kv));
            if entries.len() == BATCH_ENTRIES {
                self.show(mem::take(&mut entries), style).await?;
            }
            self.remaining -= 1;
            if self.remaining == 0 {
                end = Some(End::Limit);
                break;
            }
            // This put created the key.
            if version == 1 {
                break;
            }
            current = match self.read_at(until).await {
                Ok((before, _)) => before,
                Err(fault) if fault.is(Kind::Compacted) => {
                    end = Some(End::Compacted);
                    break;
                }
                Err(fault) => return Err(fault.into()),
            };
        }
        self.show(entries, style).await?;
        Ok(end.map_or(Reached::Absent { until }, Reached::End))
    }

    async fn show(&mut self, entries: Vec<HistoryEntry>, style: &Style) -> Result<(), Failure> {
        let revisions: Vec<_> = entries.iter().map(HistoryEntry::revision).collect();
        let moments = moments::of_revisions(&mut self.client, &revisions).await;
        entries.iter().zip(&moments).try_for_each(|(entry, moment)| style.show(entry, moment))
    }

    /// Phase 2: fills `entries` with the key's last `self.remaining` changes up to the revision `until`, oldest first.
    async fn collect_earlier(&mut self, until: i64, entries: &mut VecDeque<HistoryEntry>) -> Result<End, Failure> {
        let mut end = End::Complete;
        let mut from = 1;
        // A watch from a compacted revision is cancelled. Start again at the compaction revision that it reports.
        while let Some(compacted) = self.collect_events(from, until, entries).await? {
            end = End::Compacted;
            if compacted > until {
                return Ok(end);
            }
            // A value that was put before the compaction revision may still be readable there, but has no event.
            let (oldest, _) = self.read_at(compacted).await?;
            entries.clear();
            entries.extend(oldest.filter(|kv| kv.mod_revision < compacted).map(HistoryEntry::Put));
            from = compacted;
        }
        if entries.len() > self.remaining {
            entries.drain(..entries.len() - self.remaining);
            end = End::Limit;
        }
        Ok(end)
    }

    /// Appends the key's events in the revisions `from..=until` to `entries`. Returns `None` once it has them all, or
    /// the compaction revision if `from` was compacted.
    async fn collect_events(
        &mut self,
        from: i64,
        until: i64,
        entries: &mut VecDeque<HistoryEntry>,
    ) -> Result<Option<i64>, Failure> {
        let remaining = self.remaining;
        let collect = |kind, kv: KeyValue| {
            // Keep one extra entry to detect truncation.
            if entries.len() > remaining {
                entries.pop_front();
            }
            entries.push_back(match kind {
                EventType::Put => HistoryEntry::Put(kv),
                EventType::Delete => HistoryEntry::Deleted { revision: kv.mod_revision },
            });
        };
        Ok(replay(&mut self.client, (self.key.clone(), Bytes::new()), from..=until, collect).await?)
    }
}

struct Style {
    is_json: bool,
    hex: bool,
    palette: Palette,
}

impl Style {
    fn show(&self, entry: &HistoryEntry, moment: &Moment) -> Result<(), Failure> {
        let line = if self.is_json { with_times(json(entry), moment) } else { self.line(entry, moment) };
        emit(format!("{line}\n").as_bytes())
    }

    fn line(&self, entry: &HistoryEntry, moment: &Moment) -> String {
        let Self { palette, .. } = self;
        let time = time_column(moment);
        match entry {
            HistoryEntry::Deleted { revision } => {
                format!("revision {revision}  {time}{}", palette.paint(Paint::Red, "deleted"))
            }
            HistoryEntry::Put(kv) => {
                let lease = if kv.lease == 0 { String::new() } else { format!("  lease {:x}", kv.lease) };
                let head = palette.paint(Paint::Faint, &format!("version {}{lease}", kv.version));
                format!("revision {}  {time}{head}  {}", kv.mod_revision, self.value(&kv.value))
            }
        }
    }

    fn value(&self, value: &[u8]) -> String {
        if value.len() <= MAX_DISPLAY_BYTES {
            return display(value, self.hex);
        }
        // Do not cut inside a UTF-8 character, which has up to three continuation bytes.
        let is_continuation = |byte: u8| byte & 0xc0 == 0x80;
        let cut = (MAX_DISPLAY_BYTES - 3..=MAX_DISPLAY_BYTES)
            .rev()
            .find(|at| !is_continuation(value[*at]))
            .unwrap_or(MAX_DISPLAY_BYTES);
        format!("{} … ({})", display(&value[..cut], self.hex), humanize(value.len() as u64))
    }
}

/// Returns the time and the space after it, or nothing if it is unknown.
fn time_column(moment: &Moment) -> String {
    both_times(moment, local).map(|time| time + "  ").unwrap_or_default()
}

fn with_times(mut object: Value, moment: &Moment) -> String {
    let mut times = moments::to_json(moment);
    for field in ["time", "member_time"] {
        object[field] = times[field].take();
    }
    object.to_string()
}

fn json(entry: &HistoryEntry) -> Value {
    match entry {
        HistoryEntry::Deleted { revision } => json!({ "mod_revision": revision, "deleted": true }),
        HistoryEntry::Put(kv) => json!({
            "mod_revision": kv.mod_revision,
            "deleted": false,
            "create_revision": kv.create_revision,
            "version": kv.version,
            "lease": kv.lease,
            "value": STANDARD.encode(&kv.value),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_lines_abbreviate_long_values() {
        let style = Style { is_json: false, hex: false, palette: Palette::none() };
        let kv = |value: &str| KeyValue {
            mod_revision: 7,
            version: 2,
            value: value.to_owned().into(),
            ..Default::default()
        };
        let line = |entry| style.line(&entry, &Moment::default());
        assert_eq!(line(HistoryEntry::Put(kv("hello"))), "revision 7  version 2  hello");
        assert_eq!(
            line(HistoryEntry::Put(KeyValue { lease: 0x7b, ..kv("") })),
            "revision 7  version 2  lease 7b  \"\""
        );
        assert_eq!(line(HistoryEntry::Deleted { revision: 9 }), "revision 9  deleted");
        let long = format!("a{}", "é".repeat(100));
        assert_eq!(style.value(long.as_bytes()), format!("a{} … (201 B)", "é".repeat(49)));
    }
}
