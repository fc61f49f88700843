//! `history`: shows a key's past values, back to the last compaction.
//!
//! Reading one revision before each version gives the previous one, back to the key's creation. Earlier history, and
//! that of a deleted key, comes from a watch that starts in the past.

use std::{collections::VecDeque, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use conclave_proto::{
    etcdserverpb::{self as pb, kv_client::KvClient, watch_client::WatchClient, watch_request::RequestUnion},
    mvccpb::{KeyValue, event::EventType},
};
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{Session, ask, bytes, stub};
use crate::{
    cli::{Globals, History},
    client::{Client, Deadline, Fault, Repeat},
    failure::Failure,
    print::{Format, Paint, Palette, emit, humanize, shown},
};

/// Interval between watch progress requests.
const ASK: Duration = Duration::from_millis(20);
/// Maximum bytes of a value in text output.
const SHOWN: usize = 100;

pub(super) async fn run(globals: &Globals, args: History) -> Result<(), Failure> {
    let Ok([key]) = <[_; 1]>::try_from(args.args) else {
        return Err(Failure::bad_args("history takes one argument: the key"));
    };
    if args.limit == 0 {
        return Err(Failure::bad_args("--limit must be at least 1"));
    }
    let session = Session::new(globals)?;
    let format = session.printer.format;
    if !matches!(format, Format::Simple | Format::Json) {
        return Err(format.not_supported());
    }
    let look = Look { is_json: format == Format::Json, hex: session.printer.hex, palette: Palette::new() };
    let mut past = Past { client: session.client(), key: bytes(key), left: args.limit };
    let end = match past.since_it_was_made(&look).await? {
        Reached::End(end) => end,
        Reached::Beginning { until } => {
            let mut found = VecDeque::new();
            let end = past.before(until, &mut found).await?;
            found.iter().rev().try_for_each(|was| look.show(was))?;
            let is_nothing = found.is_empty() && past.left == args.limit;
            if is_nothing && end == End::Whole { End::Never } else { end }
        }
    };
    eprintln!(
        "{}",
        match end {
            End::Limit => "There may be more versions; raise --limit to see them.",
            End::Compacted => "Earlier history is compacted.",
            End::Never => "The key has never existed.",
            End::Whole => "This is the key's complete history.",
        }
    );
    Ok(())
}

/// One entry in a key's history.
#[derive(Debug, PartialEq)]
enum Was {
    Put(KeyValue),
    Deleted { revision: i64 },
}

/// Why nothing older is shown.
#[derive(Debug, PartialEq, Eq)]
enum End {
    Limit,
    Compacted,
    Whole,
    Never,
}

enum Reached {
    End(End),
    /// The key was not there at `until`.
    Beginning {
        until: i64,
    },
}

struct Past {
    client: Client,
    key: Bytes,
    /// How many may still be shown.
    left: usize,
}

fn is_compacted(fault: &Fault) -> bool {
    matches!(fault, Fault::Status(status) if status.message() == "etcdserver: mvcc: required revision has been compacted")
}

impl Past {
    /// The key at a revision, 0 for now; and the revision of the store.
    async fn at(&mut self, revision: i64) -> Result<(Option<KeyValue>, i64), Fault> {
        let request = pb::RangeRequest { key: self.key.clone(), revision, ..Default::default() };
        let response = ask!(self.client, Repeat::Yes, KvClient.range, request)?;
        Ok((response.kvs.into_iter().next(), response.header.unwrap_or_default().revision))
    }

    /// Prints versions from the latest back to the key's creation.
    async fn since_it_was_made(&mut self, look: &Look) -> Result<Reached, Failure> {
        let (mut now, newest) = self.at(0).await?;
        let mut until = newest;
        while let Some(kv) = now {
            let version = kv.version;
            until = kv.mod_revision - 1;
            look.show(&Was::Put(kv))?;
            self.left -= 1;
            if self.left == 0 {
                return Ok(Reached::End(End::Limit));
            }
            if version == 1 {
                break;
            }
            now = match self.at(until).await {
                Ok((before, _)) => before,
                Err(fault) if is_compacted(&fault) => return Ok(Reached::End(End::Compacted)),
                Err(fault) => return Err(fault.into()),
            };
        }
        Ok(Reached::Beginning { until })
    }

    /// Collects the latest entries up to `until`, oldest first.
    async fn before(&mut self, until: i64, found: &mut VecDeque<Was>) -> Result<End, Failure> {
        let mut end = End::Whole;
        let mut from = 1;
        while let Some(compacted) = self.watched(from, until, found).await? {
            end = End::Compacted;
            if compacted > until {
                return Ok(end);
            }
            // The value at the compaction revision is still readable, but not as an event.
            let (oldest, _) = self.at(compacted).await?;
            found.clear();
            found.extend(oldest.filter(|kv| kv.mod_revision < compacted).map(Was::Put));
            from = compacted;
        }
        if found.len() > self.left {
            found.drain(..found.len() - self.left);
            end = End::Limit;
        }
        Ok(end)
    }

    /// Collects past events. Returns the compaction revision if `from` was compacted.
    async fn watched(&mut self, from: i64, until: i64, found: &mut VecDeque<Was>) -> Result<Option<i64>, Failure> {
        let silence = Fault::Deadline { refused: None };
        let (asking, mut answers) = self.watch(from).await?;
        let mut asks = tokio::time::interval(ASK);
        let limit = self.client.config.command_timeout;
        let mut patience = Box::pin(tokio::time::sleep(limit));
        loop {
            let answer = tokio::select! {
                answer = answers.message() => answer.map_err(Fault::Status)?,
                _ = asks.tick() => {
                    // If the queue is full, the next tick retries.
                    let ask = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                    let _ = asking.try_send(pb::WatchRequest { request_union: Some(ask) });
                    continue;
                }
                () = &mut patience => return Err(silence.into()),
            };
            let Some(answer) = answer else { return Err(silence.into()) };
            patience.as_mut().reset(tokio::time::Instant::now() + limit);
            if answer.canceled {
                return match answer.compact_revision {
                    0 => Err(Fault::Refused(answer.cancel_reason).into()),
                    compacted => Ok(Some(compacted)),
                };
            }
            let reached = answer.header.unwrap_or_default().revision;
            if answer.events.is_empty() && !answer.created && reached >= until {
                return Ok(None);
            }
            for event in answer.events {
                let is_put = event.r#type == EventType::Put as i32;
                let kv = event.kv.unwrap_or_default();
                if kv.mod_revision > until {
                    return Ok(None);
                }
                // Keep one extra entry to detect truncation.
                if found.len() > self.left {
                    found.pop_front();
                }
                found.push_back(if is_put { Was::Put(kv) } else { Was::Deleted { revision: kv.mod_revision } });
            }
        }
    }

    async fn watch(
        &mut self,
        from: i64,
    ) -> Result<(mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>), Fault> {
        let deadline = self.client.deadline();
        let channel = self.client.connected(deadline).await?;
        let (asking, queue) = mpsc::channel(1);
        let create = pb::WatchCreateRequest { key: self.key.clone(), start_revision: from, ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        asking.try_send(create).expect("the queue is new");
        let request = self.client.request(ReceiverStream::new(queue), Deadline::NEVER);
        let mut stub = stub!(WatchClient, channel, self.client.config.max_recv);
        let opened = deadline.limit(stub.watch(request)).await.ok_or(Fault::Deadline { refused: None })?;
        Ok((asking, opened.map_err(Fault::Status)?.into_inner()))
    }
}

struct Look {
    is_json: bool,
    hex: bool,
    palette: Palette,
}

impl Look {
    fn show(&self, was: &Was) -> Result<(), Failure> {
        emit(format!("{}\n", if self.is_json { json(was).to_string() } else { self.line(was) }).as_bytes())
    }

    fn line(&self, was: &Was) -> String {
        let Self { palette, .. } = self;
        match was {
            Was::Deleted { revision } => format!("revision {revision}  {}", palette.paint(Paint::Red, "deleted")),
            Was::Put(kv) => {
                let lease = if kv.lease == 0 { String::new() } else { format!("  lease {:x}", kv.lease) };
                let head = palette.paint(Paint::Faint, &format!("version {}{lease}", kv.version));
                format!("revision {}  {head}  {}", kv.mod_revision, self.value(&kv.value))
            }
        }
    }

    fn value(&self, value: &[u8]) -> String {
        if value.len() <= SHOWN {
            return shown(value, self.hex);
        }
        // Not in the middle of a character.
        let cut = (SHOWN - 3..=SHOWN).rev().find(|at| value[*at] & 0xc0 != 0x80).unwrap_or(SHOWN);
        format!("{} … ({})", shown(&value[..cut], self.hex), humanize(value.len() as u64))
    }
}

fn json(was: &Was) -> serde_json::Value {
    match was {
        Was::Deleted { revision } => json!({ "mod_revision": revision, "deleted": true }),
        Was::Put(kv) => json!({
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
        let look = Look { is_json: false, hex: false, palette: Palette::none() };
        let kv = |value: &str| KeyValue {
            mod_revision: 7,
            version: 2,
            value: value.to_owned().into(),
            ..Default::default()
        };
        assert_eq!(look.line(&Was::Put(kv("hello"))), "revision 7  version 2  hello");
        assert_eq!(look.line(&Was::Put(KeyValue { lease: 0x7b, ..kv("") })), "revision 7  version 2  lease 7b  \"\"");
        assert_eq!(look.line(&Was::Deleted { revision: 9 }), "revision 9  deleted");
        let long = format!("a{}", "é".repeat(100));
        assert_eq!(look.value(long.as_bytes()), format!("a{} … (201 B)", "é".repeat(49)));
    }
}
