//! The simulated network. Each link direction independently delays, drops, duplicates and reorders messages, as decided
//! at send time. Cutting a link also drops messages in flight.

use std::collections::{BTreeMap, BTreeSet};

use conclave_replica::raft::message::Message;
use conclave_storage::types::MemberId;
use rand::{Rng, RngExt};

use super::{counts::Counts, options::Options};

/// Sender and receiver.
pub(super) type Link = (MemberId, MemberId);

/// Inverse probability of message loss, when enabled.
const LOST_ONE_IN: u32 = 50;
/// Inverse probability that a loss starts a burst.
const BURST_ONE_IN: u32 = 4;
const MAX_BURST: u32 = 8;
const DOUBLED_ONE_IN: u32 = 30;
/// Inverse probability of a long delay, when reordering is enabled.
const LATE_ONE_IN: u32 = 20;

#[derive(Debug, Default)]
pub(super) struct Network {
    /// Number of active faults that cut each link.
    cut: BTreeMap<Link, usize>,
    /// Each link's latest arrival time, used to preserve order.
    last: BTreeMap<Link, u64>,
    /// How many messages each link still loses.
    burst: BTreeMap<Link, u32>,
    /// Added to the random delay of every message.
    pub(super) added_delay_us: u64,
}

impl Network {
    pub(super) fn cut(&mut self, links: &BTreeSet<Link>) {
        for link in links {
            *self.cut.entry(*link).or_default() += 1;
        }
    }

    pub(super) fn heal(&mut self, links: &BTreeSet<Link>) {
        for link in links {
            let cuts = self.cut.get_mut(link).expect("it was cut");
            *cuts -= 1;
            if *cuts == 0 {
                self.cut.remove(link);
            }
        }
    }

    pub(super) fn is_cut(&self, message: &Message) -> bool {
        self.cuts((message.from, message.to))
    }

    pub(super) fn all_cut(&self) -> impl Iterator<Item = Link> + '_ {
        self.cut.keys().copied()
    }

    pub(super) fn cuts(&self, link: Link) -> bool {
        self.cut.contains_key(&link)
    }

    fn loses(&mut self, link: Link, rng: &mut impl Rng) -> bool {
        let remaining = self.burst.entry(link).or_default();
        if *remaining > 0 {
            *remaining -= 1;
            return true;
        }
        let lost = rng.random_ratio(1, LOST_ONE_IN);
        if lost && rng.random_ratio(1, BURST_ONE_IN) {
            *remaining = rng.random_range(1..=MAX_BURST);
        }
        lost
    }

    /// Returns the arrival time of each copy of the message.
    pub(super) fn send(
        &mut self,
        message: &Message,
        now_us: u64,
        options: &Options,
        rng: &mut impl Rng,
        counts: &mut Counts,
    ) -> Vec<u64> {
        if self.is_cut(message) || (options.loss && self.loses((message.from, message.to), rng)) {
            counts.messages_lost += 1;
            return Vec::new();
        }
        let doubled = options.duplicates && rng.random_ratio(1, DOUBLED_ONE_IN);
        counts.messages_doubled += u64::from(doubled);
        let link = (message.from, message.to);
        (0..=u32::from(doubled))
            .map(|_| {
                let default = options.network_us;
                let mut delay = self.added_delay_us + rng.random_range(default / 2..=default * 2);
                if options.reorder && rng.random_ratio(1, LATE_ONE_IN) {
                    delay += rng.random_range(0..default * 100);
                }
                let last = self.last.entry(link).or_default();
                let mut at = now_us + delay;
                if at < *last {
                    if options.reorder {
                        counts.messages_reordered += 1;
                    } else {
                        at = *last;
                    }
                }
                *last = at.max(*last);
                at
            })
            .collect()
    }
}
