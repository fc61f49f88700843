//! Counts traffic for `/metrics` and the four-letter words. Each thread has its own counters.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use conclave_node::metrics::{Counter, Durations, Kind, Text};

use crate::{close::Category, codec::Opcode, lock, watches::Counts};

/// Packet counts and request latencies, as ZooKeeper reports them for a server or a connection.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) received: u64,
    pub(crate) replies: u64,
    pub(crate) events: u64,
    pub(crate) total_latency_ms: u64,
    pub(crate) min_latency_ms: u64,
    pub(crate) max_latency_ms: u64,
}

impl Traffic {
    pub(crate) fn add(&mut self, other: Self) {
        if other.replies > 0 && (self.replies == 0 || other.min_latency_ms < self.min_latency_ms) {
            self.min_latency_ms = other.min_latency_ms;
        }
        self.max_latency_ms = self.max_latency_ms.max(other.max_latency_ms);
        self.total_latency_ms += other.total_latency_ms;
        self.received += other.received;
        self.replies += other.replies;
        self.events += other.events;
    }

    pub(crate) fn add_reply(&mut self, ms: u64) {
        self.add(Self { replies: 1, total_latency_ms: ms, min_latency_ms: ms, max_latency_ms: ms, ..Self::default() });
    }

    pub(crate) fn sent(self) -> u64 {
        self.replies + self.events
    }

    pub(crate) fn mean_latency_ms(self) -> f64 {
        self.total_latency_ms as f64 / self.replies.max(1) as f64
    }
}

/// A connection's traffic and its latest reply.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Activity {
    pub(crate) traffic: Traffic,
    pub(crate) last_opcode: Option<Opcode>,
    pub(crate) last_xid: i32,
    pub(crate) last_zxid: i64,
    pub(crate) last_reply_ms: u64,
    pub(crate) last_latency_ms: u64,
}

/// What other threads know about a connection's activity.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Statistics {
    /// The connection's latest reply, and its traffic since the last reset by the four-letter word `crst`.
    pub(crate) connection: Activity,
    /// The connection's part of the server's traffic, since the last reset by the four-letter word `srst`.
    pub(crate) server: Traffic,
    /// Requests that were received and not answered yet.
    pub(crate) outstanding: u64,
}

impl Statistics {
    /// Moves the traffic out of `latest`, and copies the rest.
    pub(crate) fn take_from(&mut self, latest: &mut Activity) {
        let added = std::mem::take(&mut latest.traffic);
        self.connection = Activity { traffic: self.connection.traffic, ..*latest };
        self.connection.traffic.add(added);
        self.server.add(added);
        self.outstanding = (self.outstanding + added.received).saturating_sub(added.replies);
    }
}

/// One thread's counters.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Indexed by [`Opcode`].
    pub(crate) requests: [Counter; Opcode::ALL.len()],
    /// 14 buckets, whose bounds start at 1 ms and double.
    pub(crate) write_durations: Durations<1_000, 14>,
    pub(crate) events: Counter,
    /// Indexed by [`Category`].
    pub(crate) closed: [Counter; Category::LABELS.len()],
}

/// The counters of all threads.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    threads: Mutex<Vec<Arc<Counters>>>,
    next_warning_ms: [AtomicU64; Category::LABELS.len()],
}

impl Metrics {
    pub(crate) fn add_thread(&self) -> Arc<Counters> {
        let counters = Arc::default();
        lock(&self.threads).push(Arc::clone(&counters));
        counters
    }

    /// Allows one warning per second and category, so that clients cannot flood the log.
    pub(crate) fn may_warn(&self, category: Category, now_ms: u64) -> bool {
        let next_ms = &self.next_warning_ms[category as usize];
        let due_ms = next_ms.load(Relaxed);
        now_ms >= due_ms && next_ms.compare_exchange(due_ms, now_ms + 1_000, Relaxed, Relaxed).is_ok()
    }

    /// Returns the number of connections that were closed for a reason in `category`.
    pub(crate) fn closed(&self, category: Category) -> u64 {
        lock(&self.threads).iter().map(|thread| thread.closed[category as usize].get()).sum()
    }

    pub(crate) fn write(&self, text: &mut Text, counts: Counts) {
        let threads = lock(&self.threads);
        let sum = |read: &dyn Fn(&Counters) -> u64| threads.iter().map(|thread| read(thread)).sum::<u64>();

        let help = "ZooKeeper sessions connected to this member.";
        text.single("conclave_zookeeper_connections", Kind::Gauge, help, counts.connections);
        text.single("conclave_zookeeper_watches", Kind::Gauge, "ZooKeeper watches on this member.", counts.watches);
        let help = "Watch events sent to ZooKeeper clients.";
        text.single("conclave_zookeeper_events_total", Kind::Counter, help, sum(&|thread| thread.events.get()));

        text.family("conclave_zookeeper_requests_total", Kind::Counter, "ZooKeeper requests answered, by operation.");
        for opcode in Opcode::ALL {
            text.sample(&[("operation", opcode.name())], sum(&|thread| thread.requests[*opcode as usize].get()));
        }

        let help = "ZooKeeper connections closed, by reason.";
        text.family("conclave_zookeeper_connections_closed_total", Kind::Counter, help);
        for (index, reason) in Category::LABELS.into_iter().enumerate() {
            text.sample(&[("reason", reason)], sum(&|thread| thread.closed[index].get()));
        }

        text.family("conclave_zookeeper_write_duration_seconds", Kind::Histogram, "Latency of ZooKeeper writes.");
        Durations::write(text, &[], threads.iter().map(|thread| &thread.write_durations));
    }
}
