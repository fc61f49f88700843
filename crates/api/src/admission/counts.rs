//! Counts requests by protocol, for `/metrics`.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use conclave_node::metrics::{Kind, Text};

use super::request::{Outcome, Protocol};

/// Threads count in different shards, so that they do not compete for a cache line.
const SHARDS: usize = 32;

static NEXT_SHARD: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static SHARD: usize = NEXT_SHARD.fetch_add(1, Relaxed) % SHARDS;
}

#[derive(Default)]
pub(super) struct Counts([[ProtocolCounts; Protocol::ALL.len()]; SHARDS]);

#[derive(Default)]
#[repr(align(64))]
pub(super) struct ProtocolCounts {
    pub(super) outcomes: [AtomicU64; Outcome::ALL.len()],
    pub(super) slow: AtomicU64,
    pub(super) rate_limited: AtomicU64,
}

impl Counts {
    pub(super) fn of(&self, protocol: Protocol) -> &ProtocolCounts {
        &self.0[SHARD.with(|shard| *shard)][protocol as usize]
    }

    fn sum(&self, protocol: Protocol, counter: impl Fn(&ProtocolCounts) -> &AtomicU64) -> u64 {
        self.0.iter().map(|shard| counter(&shard[protocol as usize]).load(Relaxed)).sum()
    }

    pub(super) fn write(&self, text: &mut Text) {
        text.family("conclave_admission_requests_total", Kind::Counter, "Completed requests, by outcome and protocol.");
        for protocol in Protocol::ALL {
            for (outcome, name) in Outcome::ALL {
                let count = self.sum(protocol, |counts| &counts.outcomes[outcome as usize]);
                text.sample(&[("outcome", name), ("protocol", protocol.name())], count);
            }
        }

        let help = "Requests that took longer than --warning-unary-request-duration.";
        text.family("conclave_admission_slow_requests_total", Kind::Counter, help);
        for protocol in Protocol::ALL {
            text.sample(&[("protocol", protocol.name())], self.sum(protocol, |counts| &counts.slow));
        }

        let help = "Times that --max-requests-per-user rejected or delayed a request.";
        text.family("conclave_admission_rate_limited_total", Kind::Counter, help);
        for protocol in Protocol::ALL {
            text.sample(&[("protocol", protocol.name())], self.sum(protocol, |counts| &counts.rate_limited));
        }
    }
}
