//! Limits each connection's share of in-flight writes.
//!
//! A connection may hold a multiple of the remaining capacity (Choudhury and Hahne, "Dynamic queue length thresholds
//! for shared-memory packet switches", 1998). A single connection can use four fifths, several heavy ones converge on
//! equal shares, and light ones are still admitted.

use std::{cell::Cell, net::SocketAddr, rc::Rc};

use conclave_node::handle::mailbox::Load;
use conclave_state::{error::Error, memory::Backlog};

use super::renewal_history::RenewalHistory;

/// A connection may hold up to this many times the member's free capacity. With room for 1,000 writes, a lone
/// connection stops at 800, when 200 are free.
const TIMES_FREE: usize = 4;

/// The state that all calls of one connection share: its in-flight writes, its renewals, its client's address, and its
/// *backlog*, the memory that only the client can free by reading responses or finishing requests.
#[derive(Clone, Debug, Default)]
pub struct ConnectionState(Rc<Usage>);

#[derive(Debug, Default)]
struct Usage {
    writes: Cell<Load>,
    backlog: Backlog,
    origin: Option<SocketAddr>,
    renewals: RenewalHistory,
}

/// Counts one in-flight write until dropped.
pub(crate) struct Portion {
    connection: ConnectionState,
    bytes: usize,
}

impl ConnectionState {
    #[must_use]
    pub fn new(backlog: Backlog) -> Self {
        Self(Rc::new(Usage { backlog, ..Usage::default() }))
    }

    #[must_use]
    pub fn for_client(origin: Option<SocketAddr>) -> Self {
        Self(Rc::new(Usage { origin, ..Usage::default() }))
    }

    #[must_use]
    pub fn origin(&self) -> Option<SocketAddr> {
        self.0.origin
    }

    #[must_use]
    pub fn backlog(&self) -> &Backlog {
        &self.0.backlog
    }

    pub(crate) fn renewals(&self) -> &RenewalHistory {
        &self.0.renewals
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Rc::ptr_eq(&self.0, &other.0)
    }

    /// Admits a write, or returns `RequestTooManyRequests` if the connection has used its share.
    pub(crate) fn take(&self, bytes: usize, free: Load) -> Result<Portion, Error> {
        let held = self.0.writes.get();
        if held.writes / TIMES_FREE >= free.writes || held.bytes / TIMES_FREE >= free.bytes {
            return Err(Error::RequestTooManyRequests);
        }
        self.0.writes.set(Load { writes: held.writes + 1, bytes: held.bytes + bytes });
        Ok(Portion { connection: self.clone(), bytes })
    }
}

impl Drop for Portion {
    fn drop(&mut self) {
        self.connection.0.writes.update(|held| Load { writes: held.writes - 1, bytes: held.bytes - self.bytes });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flooding_connections_leave_capacity_for_others() {
        for (floods, bytes, each) in [(1, 1, 80), (6, 1, 16), (1, 100, 8)] {
            let (all, mut held) = (Vec::from_iter((0..floods).map(|_| ConnectionState::default())), Vec::new());
            let free = |held: usize| Load { writes: 100 - held, bytes: 1_000 - held * bytes };
            for one in all.iter().cycle().take(1_000) {
                held.extend(one.take(bytes, free(held.len())));
            }
            assert!(all.iter().all(|one| one.0.writes.get().writes == each), "{all:?}");
            assert!(ConnectionState::default().take(bytes, free(held.len())).is_ok());
            held.clear();
            assert_eq!(all[0].0.writes.get(), Load::default());
        }
    }
}
