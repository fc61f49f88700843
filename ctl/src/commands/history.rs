//! `history`: shows a key's past values, back to the last compaction.
//!
//! It works in two phases. Take a key that was put at revision 2, deleted at 4, and put at 6 and 9:
//!
//! 1. Reads walk back to the key's latest creation. The current value is that of revision 9. A read at 8 finds that of
//!    revision 6, which has version 1.
//! 2. A read at 5 would find nothing, and not say when the key last existed. So a watch replays revisions 1 to 5.

use std::{collections::VecDeque, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use conclave_wire::{
    etcdserverpb::{self as pb, kv_client::KvClient, watch_client::WatchClient, watch_request::RequestUnion},
    mvccpb::{KeyValue, event::EventType},
};
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{Invocation, bytes, rpc, stub};
use crate::{
    cli::{Globals, History},
    client::{Client, Deadline, Fault, Repeat},
    failure::Failure,
    print::{Format, Paint, Palette, display, emit, humanize},
    server_error::{Kind, ServerError},
};

/// Interval between watch progress requests.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum bytes of a value in text output.
const MAX_DISPLAY_BYTES: usize = 100;

pub(super) async fn run(globals: &Globals, args: History) -> Result<(), Failure> {
    let Ok([key]) = <[_; 1]>::try_from(args.args) else {
        return Err(Failure::bad_args("history takes one argument: the key"));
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
    let mut reader = HistoryReader { client: invocation.client(), key: bytes(key), remaining: args.limit };
    let end = match reader.print_since_creation(&style).await? {
        Reached::End(end) => end,
        Reached::Absent { until } => {
            let mut entries = VecDeque::new();
            let end = reader.collect_earlier(until, &mut entries).await?;
            entries.iter().rev().try_for_each(|entry| style.show(entry))?;
            let is_empty = entries.is_empty() && reader.remaining == args.limit;
            if is_empty && end == End::Complete { End::NeverExisted } else { end }
        }
    };

    eprintln!(
        "{}",
        match end {
            End::Limit => "There may be more versions; raise --limit to see them.",
            End::Compacted => "Earlier history is compacted.",
            End::NeverExisted => "The key has never existed.",
            End::Complete => "This is the key's complete history.",
        }
    );
    Ok(())
}

/// One entry in a key's history.
#[derive(Debug, PartialEq)]
enum HistoryEntry {
    Put(KeyValue),
    Deleted { revision: i64 },
}

/// Why nothing older is shown.
#[derive(Debug, PartialEq, Eq)]
enum End {
    Limit,
    Compacted,
    Complete,
    NeverExisted,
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
    /// `--limit` minus the entries that phase 1 has printed. Phase 2 only reads it, so `run` can tell from it whether
    /// phase 1 found the key.
    remaining: usize,
}

impl HistoryReader {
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
        while let Some(kv) = current {
            let version = kv.version;
            until = kv.mod_revision - 1;
            style.show(&HistoryEntry::Put(kv))?;
            self.remaining -= 1;
            if self.remaining == 0 {
                return Ok(Reached::End(End::Limit));
            }
            // This put created the key.
            if version == 1 {
                break;
            }
            current = match self.read_at(until).await {
                Ok((before, _)) => before,
                Err(fault) if fault.is(Kind::Compacted) => return Ok(Reached::End(End::Compacted)),
                Err(fault) => return Err(fault.into()),
            };
        }
        Ok(Reached::Absent { until })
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
    ///
    /// A watch does not say when it has replayed the past. So this keeps requesting progress notifications, and ends
    /// with one that has reached `until`, or with an event after `until`.
    async fn collect_events(
        &mut self,
        from: i64,
        until: i64,
        entries: &mut VecDeque<HistoryEntry>,
    ) -> Result<Option<i64>, Failure> {
        let timed_out = Fault::Deadline { connect_error: None };
        let (requests, mut responses) = self.watch(from).await?;
        let mut ticker = tokio::time::interval(PROGRESS_INTERVAL);
        let limit = self.client.config.command_timeout;
        let mut timeout = Box::pin(tokio::time::sleep(limit));

        loop {
            let response = tokio::select! {
                response = responses.message() => response.map_err(Fault::Status)?,
                _ = ticker.tick() => {
                    // If the queue is full, the next tick retries.
                    let query = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                    let _ = requests.try_send(pb::WatchRequest { request_union: Some(query) });
                    continue;
                }
                () = &mut timeout => return Err(timed_out.into()),
            };
            let Some(response) = response else { return Err(timed_out.into()) };
            timeout.as_mut().reset(tokio::time::Instant::now() + limit);

            if response.canceled {
                return match response.compact_revision {
                    0 => Err(Fault::Rejected(response.cancel_reason).into()),
                    compacted => Ok(Some(compacted)),
                };
            }

            // A progress notification shows that all events up to its revision have arrived.
            let reached = response.header.unwrap_or_default().revision;
            if response.events.is_empty() && !response.created && reached >= until {
                return Ok(None);
            }

            for event in response.events {
                let is_put = event.r#type == EventType::Put as i32;
                let kv = event.kv.unwrap_or_default();
                if kv.mod_revision > until {
                    return Ok(None);
                }
                // Keep one extra entry to detect truncation.
                if entries.len() > self.remaining {
                    entries.pop_front();
                }
                entries.push_back(if is_put {
                    HistoryEntry::Put(kv)
                } else {
                    HistoryEntry::Deleted { revision: kv.mod_revision }
                });
            }
        }
    }

    async fn watch(
        &mut self,
        from: i64,
    ) -> Result<(mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>), Fault> {
        let deadline = self.client.deadline();
        let channel = self.client.connected(deadline).await?;
        let (requests, queue) = mpsc::channel(1);
        let create = pb::WatchCreateRequest { key: self.key.clone(), start_revision: from, ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.try_send(create).expect("the queue is new");
        let request = self.client.request(ReceiverStream::new(queue), Deadline::NEVER);
        let mut stub = stub!(WatchClient, channel, self.client.config.max_recv);
        let opened = deadline.limit(stub.watch(request)).await.ok_or(Fault::Deadline { connect_error: None })?;
        Ok((requests, opened.map_err(Fault::Status)?.into_inner()))
    }
}

struct Style {
    is_json: bool,
    hex: bool,
    palette: Palette,
}

impl Style {
    fn show(&self, entry: &HistoryEntry) -> Result<(), Failure> {
        emit(format!("{}\n", if self.is_json { json(entry).to_string() } else { self.line(entry) }).as_bytes())
    }

    fn line(&self, entry: &HistoryEntry) -> String {
        let Self { palette, .. } = self;
        match entry {
            HistoryEntry::Deleted { revision } => {
                format!("revision {revision}  {}", palette.paint(Paint::Red, "deleted"))
            }
            HistoryEntry::Put(kv) => {
                let lease = if kv.lease == 0 { String::new() } else { format!("  lease {:x}", kv.lease) };
                let head = palette.paint(Paint::Faint, &format!("version {}{lease}", kv.version));
                format!("revision {}  {head}  {}", kv.mod_revision, self.value(&kv.value))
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

fn json(entry: &HistoryEntry) -> serde_json::Value {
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
        assert_eq!(style.line(&HistoryEntry::Put(kv("hello"))), "revision 7  version 2  hello");
        assert_eq!(
            style.line(&HistoryEntry::Put(KeyValue { lease: 0x7b, ..kv("") })),
            "revision 7  version 2  lease 7b  \"\""
        );
        assert_eq!(style.line(&HistoryEntry::Deleted { revision: 9 }), "revision 9  deleted");
        let long = format!("a{}", "é".repeat(100));
        assert_eq!(style.value(long.as_bytes()), format!("a{} … (201 B)", "é".repeat(49)));
    }
}
