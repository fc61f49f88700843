//! Delays and reorders packets through NFQUEUE, which most kernels without `netem` support.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use nfq::{Queue, Verdict};

/// The queue number in iptables rules.
pub(super) const QUEUE: u16 = 1;
/// Up to a heartbeat and more.
const DELAY: std::ops::Range<Duration> = Duration::from_millis(5)..Duration::from_millis(80);
/// Poll interval while packets are held.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Runs as long as this process. The kernel holds 1,024 packets for it, and drops more.
#[derive(Debug)]
pub struct Shaper {
    reordered: Arc<AtomicUsize>,
}

impl Shaper {
    pub(super) fn start() -> Result<Self> {
        let mut queue = Queue::open().context("NFQUEUE")?;
        queue.bind(QUEUE)?;
        queue.set_copy_range(QUEUE, 0)?;
        let reordered = Arc::<AtomicUsize>::default();
        let counted = Arc::clone(&reordered);
        thread::spawn(move || shape(queue, &counted).expect("the kernel's queue stays"));
        Ok(Self { reordered })
    }

    /// Returns the number of packets reordered since the last call.
    pub(super) fn take_reordered(&self) -> usize {
        self.reordered.swap(0, SeqCst)
    }
}

fn shape(mut queue: Queue, reordered: &AtomicUsize) -> io::Result<()> {
    let (mut held, mut newest) = (BTreeMap::new(), 0);
    loop {
        queue.set_nonblocking(!held.is_empty());
        match queue.recv() {
            Ok(packet) => {
                drop(held.insert((Instant::now() + rand::random_range(DELAY), packet.get_packet_id()), packet))
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => thread::park_timeout(POLL_INTERVAL),
            // `NotFound`: a released packet was already dropped along with its rule.
            Err(error) if matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::NotFound) => {}
            Err(error) => return Err(error),
        }
        while let Some(first) = held.first_entry().filter(|first| first.key().0 <= Instant::now()) {
            let ((_, number), mut packet) = first.remove_entry();
            reordered.fetch_add(usize::from(number < newest), SeqCst);
            newest = newest.max(number);
            packet.set_verdict(Verdict::Accept);
            queue.verdict(packet)?;
        }
    }
}
