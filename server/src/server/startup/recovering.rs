//! Waits while a member recovers lost data from its peers.
//!
//! Start-up calls [`recover`] just before it starts Raft. If the member's log or store is damaged, the member first
//! fetches the state from the leader. That work blocks, so it runs on another thread, while this module waits for a
//! signal or for a peer's report that the member no longer belongs to the cluster.

use std::sync::{
    Arc,
    atomic::{
        AtomicBool,
        Ordering::{Acquire, Release},
    },
};

use conclave_node::startup::Prepared;
use conclave_storage::failure::Failure;

use super::starting::Probes;
use crate::{peer::Peers, server::StopSignals};

/// Recovers the member if needed. Returns `None` if a signal arrives first.
pub(crate) async fn recover(
    prepared: Prepared,
    probes: &Probes,
    peers: &Peers,
    stop_signals: &mut StopSignals,
) -> Result<Option<Prepared>, Failure> {
    let Some(recovery) = prepared.recovery() else { return Ok(Some(prepared)) };
    probes.set_recovering(recovery);

    let stop = Arc::new(AtomicBool::new(false));
    let stopping = Arc::clone(&stop);
    let mut work = tokio::task::spawn_blocking(move || prepared.recover(&stopping));
    let outcome = loop {
        tokio::select! {
            outcome = &mut work => break outcome.map_err(|_| "the recovery task panicked".to_owned())?,
            failure = crate::server::members::wait_until_expelled(peers) => {
                // The runtime waits for the task before the process can exit.
                stop.store(true, Release);
                return Err(failure);
            }
            signal = stop_signals.next() => {
                tracing::info!(signal, "stopping before the member has recovered");
                stop.store(true, Release);
            }
        }
    };

    // A signal arrived during the install. The next start finds the recovered state.
    if stop.load(Acquire) {
        return Ok(None);
    }
    Ok(outcome?)
}
