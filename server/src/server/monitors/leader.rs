//! Tells the services whether this member has yet to find a leader, or has lost it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use conclave_api::Signals;
use conclave_node::handle::Handle;
use tokio::sync::watch;

/// Election timeouts without a leader before streams that require one are canceled (etcd's `maxNoLeaderCnt`).
const LEADER_LOST_ELECTIONS: u32 = 3;

const FIRST_LEADER_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) fn track(handle: &Handle, election_timeout: Duration, signals: &Signals, lost: watch::Sender<bool>) {
    tokio::task::spawn_local(await_first_leader(handle.clone(), Arc::clone(&signals.awaits_first_leader)));
    tokio::task::spawn_local(watch_leader(handle.clone(), election_timeout, lost));
}

async fn await_first_leader(handle: Handle, is_awaited: Arc<AtomicBool>) {
    while handle.status().leader.is_none() {
        tokio::time::sleep(FIRST_LEADER_POLL_INTERVAL).await;
    }
    is_awaited.store(false, Ordering::Relaxed);
}

/// Notifies streams that require a leader when there has been none for too long.
async fn watch_leader(handle: Handle, election_timeout: Duration, lost: watch::Sender<bool>) {
    let mut timeouts_without_leader = 0;
    loop {
        tokio::time::sleep(election_timeout).await;
        timeouts_without_leader = if handle.status().leader.is_none() { timeouts_without_leader + 1 } else { 0 };
        let is_lost = timeouts_without_leader >= LEADER_LOST_ELECTIONS;
        lost.send_if_modified(|lost| {
            let has_changed = *lost != is_lost;
            *lost = is_lost;
            has_changed
        });
    }
}
