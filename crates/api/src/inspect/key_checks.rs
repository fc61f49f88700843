//! The checks of an overview that read keys, and therefore run only on request.

use std::{
    cmp::Reverse,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_diagnosis::{Keys, Tally};
use conclave_state::{
    error::Error,
    mvcc::{self, Browse, KeyRange, ReadView},
};

use super::Allowance;
use crate::Api;

const MAX_EXAMINED_KEYS: usize = 50_000;
const LARGEST_VALUES: usize = 3;
const OBSERVATION_PERIOD: Duration = Duration::from_secs(2);
const MAX_CHANGE_BYTES: usize = 4 << 20;

/// Finds the largest values among the first keys.
pub(super) fn largest_values(store: &ReadView) -> Keys {
    let mut keys = Keys { all: mvcc::count_all(&store.view), ..Keys::default() };
    let mut allowance = Allowance::of_keys(MAX_EXAMINED_KEYS);
    mvcc::browse(&store.view, &[KeyRange::From(Bytes::new())], &mut |info| {
        keys.read += 1;
        keys.largest.push((info.key.to_vec(), info.value_bytes as u64));
        keys.largest.sort_by_key(|(_, size)| Reverse(*size));
        keys.largest.truncate(LARGEST_VALUES);
        allowance.spend(1, info.key.len() + info.value_bytes);
        if allowance.is_spent() { Browse::Stop } else { Browse::Next }
    });
    keys
}

/// Waits briefly, and counts the changes that were made meanwhile.
pub(super) async fn changes(api: &Api) -> Result<Tally, Error> {
    let from = api.handle.read_view().position.revision.next();
    let started = Instant::now();
    tokio::time::sleep(OBSERVATION_PERIOD).await;

    let store = api.handle.read_view();
    let published = api.handle.published().clone();
    let elapsed = started.elapsed();
    let count = move || {
        let chunk = mvcc::read_unless_compacted(&published, &store, from, |store| {
            mvcc::feed_matching(&store.view, store.position, from, MAX_CHANGE_BYTES, MAX_CHANGE_BYTES, &|_| {
                mvcc::Needs::Metadata
            })
        })?;

        let mut tally = Tally::default();
        // The read stops at `MAX_CHANGE_BYTES`, so it may return only some of the period's revisions. If it returned
        // half of them, for example, they are taken to cover half of the time, which keeps the rates right.
        let revisions = (store.position.revision.next().0 - from.0).max(1);
        tally.seconds = elapsed.as_secs_f64() * chunk.changes.len() as f64 / revisions as f64;
        for change in chunk.changes.iter().flat_map(|(_, changes)| changes) {
            tally.add(Bytes::copy_from_slice(&change.kv.key));
        }
        Ok(tally)
    };
    api.readers.run(count).await?
}
