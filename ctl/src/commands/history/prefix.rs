//! `history --prefix`: prints one line for each revision that wrote under a prefix, newest first.
//!
//! A watch can only go forward. So this replays ever longer windows of revisions, each before the last, until it has
//! enough lines. It keeps only counts, so memory does not grow with the history.

use std::collections::VecDeque;

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use conclave_wire::{
    conclave::admin::v1::Moment,
    mvccpb::{KeyValue, event::EventType},
};
use serde_json::json;

use super::{End, Printed, Style, replay, time_column, with_times};
use crate::{
    arguments::Span,
    client::Client,
    failure::Failure,
    moments,
    print::{Paint, display, emit},
};

const FIRST_WINDOW_REVISIONS: i64 = 1_000;
const WINDOW_GROWTH: i64 = 8;

/// The writes of one revision under the prefix.
#[derive(Default)]
struct Summary {
    revision: i64,
    first_key: Vec<u8>,
    created: u64,
    changed: u64,
    deleted: u64,
}

/// Prints at most `limit` revisions up to `newest`.
pub(super) async fn print(
    client: &mut Client,
    prefix: Bytes,
    newest: i64,
    limit: usize,
    style: &Style,
) -> Result<Printed, Failure> {
    let range = Span::prefix_range(prefix);
    let mut remaining = limit;
    let mut compacted = None;
    let mut until = newest;
    let mut window = FIRST_WINDOW_REVISIONS;

    while until >= compacted.unwrap_or(1) {
        let from = (until - window + 1).max(compacted.unwrap_or(1));
        let mut summaries = VecDeque::new();
        let count = |kind, kv: KeyValue| add(&mut summaries, remaining, kind, &kv);
        if let Some(revision) = replay(client, range.clone(), from..=until, count).await? {
            compacted = Some(revision.max(from + 1));
            continue;
        }

        let revisions: Vec<_> = summaries.iter().map(|summary| summary.revision).collect();
        let moments = moments::of_revisions(client, &revisions).await;
        for (summary, moment) in summaries.iter().zip(&moments).rev() {
            if remaining == 0 {
                return Ok(Printed { end: End::Limit, is_empty: false });
            }
            emit(format!("{}\n", summary.line(style, moment)).as_bytes())?;
            remaining -= 1;
        }
        until = from - 1;
        window = window.saturating_mul(WINDOW_GROWTH);
    }

    Ok(Printed { end: compacted.map_or(End::Complete, End::CompactedAt), is_empty: remaining == limit })
}

/// Counts an event. It keeps the `wanted` newest revisions, and one more to detect truncation.
fn add(summaries: &mut VecDeque<Summary>, wanted: usize, kind: EventType, kv: &KeyValue) {
    if summaries.back().is_none_or(|last| last.revision != kv.mod_revision) {
        if summaries.len() > wanted {
            summaries.pop_front();
        }
        summaries.push_back(Summary { revision: kv.mod_revision, first_key: kv.key.to_vec(), ..Summary::default() });
    }
    let summary = summaries.back_mut().expect("the event's revision has a summary");
    match kind {
        EventType::Delete => summary.deleted += 1,
        EventType::Put if kv.version == 1 => summary.created += 1,
        EventType::Put => summary.changed += 1,
    }
}

impl Summary {
    fn line(&self, style: &Style, moment: &Moment) -> String {
        let Self { revision, first_key, created, changed, deleted } = self;
        if style.is_json {
            let key = STANDARD.encode(first_key);
            let object = json!({
                "revision": revision, "created": created, "changed": changed, "deleted": deleted, "first_key": key,
            });
            return with_times(object, moment);
        }

        let kinds =
            [(created, "created", Paint::Green), (changed, "changed", Paint::Cyan), (deleted, "deleted", Paint::Red)];
        let counts: Vec<_> = kinds
            .into_iter()
            .filter(|(count, ..)| **count > 0)
            .map(|(count, word, paint)| style.palette.paint(paint, &format!("{} {word}", with_commas(*count))))
            .collect();
        let more = if created + changed + deleted > 1 { ", ..." } else { "" };
        format!("{revision}: {}{}  {}{more}", time_column(moment), counts.join(", "), display(first_key, style.hex))
    }
}

fn with_commas(number: u64) -> String {
    if number < 1_000 { number.to_string() } else { format!("{},{:03}", with_commas(number / 1_000), number % 1_000) }
}
