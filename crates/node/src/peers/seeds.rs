//! Times the search of a member that was down while all the peers that it knows moved, left or failed.
//!
//! Its *seeds* are the addresses in `--initial-cluster` and `--join`. `trust` decides which of them to ask and to
//! trust. The caller of [`SeedSearch::step`] asks them, and the usual dialers then connect.

use std::{sync::Arc, time::Instant};

use conclave_state::members;

use super::{guard::Guard, transport::Transport};
use crate::handle::Handle;

/// Lasts from the start of Raft until the guard has no seeds, which means that this member has caught up.
pub struct SeedSearch {
    guard: Arc<Guard>,
    handle: Handle,
    transport: Transport,
    leader_reached: Instant,
}

impl SeedSearch {
    #[must_use]
    pub fn new(guard: Arc<Guard>, handle: Handle, transport: Transport, urls: &[String]) -> Self {
        guard.set_seeds(urls, &members::initial_members(&handle.read_view().view));
        Self { guard, leader_reached: handle.shared.host.now(), handle, transport }
    }

    /// Returns the seeds to ask now. Call it about once a second, and pass their answers to [`Guard::identify_seed`].
    pub async fn step(&mut self) -> Vec<String> {
        if !self.reaches_leader() {
            return self.guard.seeds_to_ask(self.handle.shared.host.now() - self.leader_reached);
        }

        if self.handle.linearizable().await.is_ok() {
            self.guard.forget_seeds();
        }
        self.leader_reached = self.handle.shared.host.now();
        Vec::new()
    }

    /// Hearing a leader is not enough. A member that has missed the start of authentication admits a leader that it
    /// does not know, but sends no pass to that address, and so is refused there.
    fn reaches_leader(&self) -> bool {
        let status = self.handle.status();
        status.leader.is_some_and(|leader| leader == status.member || self.transport.is_connected_to(leader))
    }
}
