//! Gives the destination's counters the totals that they have at the source.
//!
//! A counter's total is in key versions: each write of `NAME/plus/P` adds 2^P, and each write of `NAME/minus/P`
//! subtracts it. After six additions of 1, `plus/00` has version 6, but its copy has version 1. The mirror adds the
//! missing 5 as a client would, with one write each of `plus/00` and `plus/02`.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_client::Error;
use conclave_state::state::prefix_end;
use conclave_wire::{etcdserverpb::RangeRequest, mvccpb::KeyValue};

use super::{
    copy::{first_page, next_page_start},
    destination::{Changes, Destination, Put},
    error::MirrorError,
};
use crate::recipe_keys::{MARKER, contribution};

/// One correction is enough, unless a write was repeated or the difference exceeds 64 bits.
const MAX_CORRECTIONS: usize = 32;

#[derive(Default)]
pub(super) struct Counters {
    /// By `NAME/`.
    totals: BTreeMap<Bytes, i128>,
    name_bytes: usize,
}

/// Returns the writes that add `amount`, or as much of it as fits in 64 bits.
fn addition(prefix: &[u8], amount: i128) -> Changes {
    let sign = if amount < 0 { "minus" } else { "plus" };
    let size = u64::try_from(amount.unsigned_abs()).unwrap_or(u64::MAX);
    let powers = (0..u64::BITS).filter(|power| size >> power & 1 == 1);
    let keys = powers.map(|power| [prefix, format!("{sign}/{power:02}").as_bytes()].concat().into());
    keys.map(|key| (key, Some(Put { value: MARKER.into(), lease: 0 }))).collect()
}

impl Counters {
    /// Counts `kv` if it belongs to a counter that lies wholly under `dest_prefix`.
    pub(super) fn add(&mut self, kv: &KeyValue, dest_prefix: &[u8]) {
        let Some((prefix, amount)) = contribution(kv).filter(|(prefix, _)| prefix.starts_with(dest_prefix)) else {
            return;
        };
        let total = self.totals.entry(Bytes::copy_from_slice(prefix)).or_insert_with(|| {
            self.name_bytes += prefix.len();
            0
        });
        *total = total.saturating_add(amount);
    }

    pub(super) fn bytes(&self) -> usize {
        self.name_bytes
    }

    /// Adds to the destination's counters until a read finds the right totals.
    pub(super) async fn correct(&self, destination: &mut Destination) -> Result<(), MirrorError> {
        let mut corrections = 0;
        loop {
            let differences = self.differences(destination).await.map_err(MirrorError::Destination)?;
            let Some(wrong_counter) = differences.keys().next() else { return Ok(()) };
            if corrections == MAX_CORRECTIONS {
                return Err(MirrorError::WrongTotal(wrong_counter.clone()));
            }

            let additions = differences.iter().map(|(prefix, amount)| addition(prefix, *amount));
            destination.write_in_order(additions).await.map_err(MirrorError::Destination)?;
            corrections += 1;
        }
    }

    /// Returns the missing amount of each counter that has a wrong total at the destination.
    async fn differences(&self, destination: &Destination) -> Result<BTreeMap<Bytes, i128>, Error> {
        let mut differences = self.totals.clone();
        let Some(first) = self.totals.keys().next() else { return Ok(differences) };
        // The last name need not have the last key, because `a/plus/00` follows all keys of the counter `a/b`.
        let range_end = self.totals.keys().map(|prefix| prefix_end(prefix)).max().unwrap_or_default();

        let mut range = RangeRequest { range_end, ..first_page(first) };
        loop {
            let page = destination.client.range(range.clone()).await?;
            for (prefix, amount) in page.kvs.iter().filter_map(contribution) {
                if let Some(difference) = differences.get_mut(prefix) {
                    *difference = difference.saturating_sub(amount);
                }
            }
            let Some(next) = next_page_start(&page) else { break };
            range.key = next;
        }

        differences.retain(|_, difference| *difference != 0);
        Ok(differences)
    }
}
