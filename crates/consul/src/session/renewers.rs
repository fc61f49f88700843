//! Remembers the renewals of each connection, so that the routine ones can share their exchanges with the leader.

use std::{cell::RefCell, collections::HashMap, net::SocketAddr, rc::Rc, time::Instant};

use conclave_api::RenewalHistory;
use conclave_node::handle::Handle;
use conclave_state::error::Error;
use conclave_storage::types::LeaseId;

/// Closed connections are forgotten only at this limit, with all others. Their next renewals then do not wait.
const MAX_CONNECTIONS: usize = 4_096;

/// The connections of one thread that have renewed a session, by their client's address.
#[derive(Default)]
pub(crate) struct Renewers(RefCell<HashMap<Option<SocketAddr>, Rc<RenewalHistory>>>);

impl Renewers {
    /// Renews a lease, and returns whether it exists.
    pub(super) async fn renew(&self, handle: &Handle, origin: Option<SocketAddr>, id: LeaseId) -> Result<bool, Error> {
        let history = self.history_of(origin);
        let arrived = Instant::now();
        let lease = handle.start_renewal(id, history.begin(id, arrived)).await?;
        history.finish(id, arrived, Instant::now(), lease.map(|lease| lease.granted_ms));
        Ok(lease.is_some())
    }

    fn history_of(&self, origin: Option<SocketAddr>) -> Rc<RenewalHistory> {
        let mut connections = self.0.borrow_mut();
        if connections.len() > MAX_CONNECTIONS {
            connections.clear();
        }
        Rc::clone(connections.entry(origin).or_default())
    }
}
