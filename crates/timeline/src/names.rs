//! Lists the locks and services that have lost a holder or an instance.

use std::{cmp::Reverse, collections::BTreeMap};

use conclave_registry::consul_records::Table;
use conclave_wire::conclave::admin::v1::{ListTimelinesResponse, TimelineName};
use prost::Message;

use crate::{
    cause,
    hold::{Hold, Shape},
    recorder::Readers,
    ring::Found,
    spans::is_since,
};

const MAX_LISTED: usize = 500;
/// Bounds the memory of a call.
const MAX_COUNTED: usize = 10_000;

#[derive(Default)]
struct Count {
    endings: u64,
    abnormal: u64,
    last: Hold,
}

/// Counts the major holds that ended since `since_ms`, for the names that pass `may_read`.
pub(crate) fn list(
    readers: Readers,
    since_ms: i64,
    is_root: bool,
    mut may_read: impl FnMut(&Hold) -> bool,
) -> ListTimelinesResponse {
    let mut counts = BTreeMap::<_, Count>::new();
    let mut truncated = false;
    let mut add = |hold: Hold| {
        if !is_since(hold.end, since_ms) || !may_read(&hold) {
            return;
        }
        if counts.len() >= MAX_COUNTED {
            truncated |= keep_latest(&mut counts, MAX_COUNTED / 2);
        }
        let count = counts.entry((shown_name(&hold).to_vec(), hold.shape() == Shape::Instance)).or_default();
        let endings = hold.changes.max(1);
        count.endings += endings;
        count.abnormal += if hold.ending.as_ref().is_some_and(cause::is_abnormal) { endings } else { 0 };
        if count.last.end.is_none_or(|end| end.revision <= hold.end_revision()) {
            count.last = hold;
        }
    };
    readers.major.scan(|found| {
        if let Found::Record(record) = found {
            Hold::decode(record).into_iter().for_each(&mut add);
        }
    });
    readers.summaries.into_iter().filter(|(_, is_minor)| !is_minor).for_each(|(hold, _)| add(hold));

    truncated |= keep_latest(&mut counts, MAX_LISTED);
    let entry = |((name, service), count): ((Vec<u8>, bool), Count)| TimelineName {
        name: name.into(),
        service,
        endings: count.endings,
        abnormal_endings: count.abnormal,
        last_end: count.last.end,
        last_ending: count.last.ending.map(|ending| cause::for_reader(ending, is_root)),
    };
    ListTimelinesResponse { names: counts.into_iter().map(entry).collect(), truncated, ..Default::default() }
}

fn shown_name(hold: &Hold) -> &[u8] {
    match hold.name.strip_prefix(Table::Values.prefix()).filter(|_| hold.shape() == Shape::Consul) {
        Some(key) => key.strip_suffix(b"/.lock").unwrap_or(key),
        None => &hold.name,
    }
}

/// Returns whether any name was dropped.
fn keep_latest<K: Ord>(counts: &mut BTreeMap<K, Count>, max: usize) -> bool {
    let mut all: Vec<_> = std::mem::take(counts).into_iter().collect();
    all.sort_by_key(|(_, count)| Reverse(count.last.end_revision()));
    let has_more = all.len() > max;
    counts.extend(all.into_iter().take(max));
    has_more
}
