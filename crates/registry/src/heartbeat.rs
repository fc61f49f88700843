//! Keeps a TTL check alive while apply is too busy to give its heartbeat a current view.
//!
//! The leader knows its leases without waiting for apply, so the lease tells the check's status. A check that turns
//! critical or is removed loses its lease. One that changes between passing and warning moves to the [`paired_lease`],
//! which is granted before the change, while the former is revoked after it. So if exactly one lease of the pair exists,
//! the check has that lease's status, however old this member's view is. That holds from feature level 4 on: older members
//! change a status without changing its lease.

use std::time::Duration;

use conclave_node::handle::Handle;
use conclave_state::{
    error::Error,
    mvcc::{self, ReadView},
};
use conclave_storage::types::{LeaseId, Revision};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::{Change, NODES_LEVEL, Registry, Write, store, transaction::running_ttls};

/// How long a heartbeat waits for a current view before it relies on this member's. Twice this is less than the time
/// that the leader adds to every lease by default.
pub const HEARTBEAT_VIEW_TIMEOUT: Duration = Duration::from_millis(200);

/// The lease that a check has in its other healthy status.
pub(crate) fn paired_lease(lease: LeaseId) -> LeaseId {
    LeaseId(lease.0 ^ 1)
}

impl Registry {
    /// Renews the lease of a heartbeat's check for as long as the caller waits.
    ///
    /// Returns a revision if the check already has the reported status, and `None` if this member's view cannot help. A new
    /// note is then stored with a later heartbeat.
    pub(crate) async fn renew_while_waiting(
        &self,
        handle: &Handle,
        write: &Write,
        authorize: &dyn Fn(&ReadView) -> Result<(), Error>,
    ) -> Option<Revision> {
        let Write { key, change: change @ Change::Heartbeat { status, output, .. } } = write else { return None };
        sleep(HEARTBEAT_VIEW_TIMEOUT).await;

        loop {
            let view = handle.read_view();
            authorize(&view).ok()?;
            let current = store::registration(&view, key)?;
            let next = change.apply(key, Some(&current)).ok()??;
            let (id, ttl_ms) = running_ttls(Some(&next)).find(|(id, _)| change.renews(id))?;
            let check = current.check(id)?;
            let known = LeaseId(mvcc::get(&view.view, &key.heartbeat(id))?.lease);
            let revision = view.position.revision;
            drop(view);

            // The query of a lease waits for its grant or revocation, and must not hold up the renewal of the other.
            let next_round =
                Instant::now() + Duration::from_millis(ttl_ms.unsigned_abs() / 3).max(HEARTBEAT_VIEW_TIMEOUT);
            let renew = |lease| timeout_at(next_round, handle.lease_renew(lease));
            let reported = if check.status == *status { known } else { paired_lease(known) };
            if let (Ok(Ok(Some(_))), Ok(Ok(None))) = tokio::join!(renew(reported), renew(paired_lease(reported)))
                && handle.agreed_versions().level >= NODES_LEVEL
            {
                if check.status == *status {
                    self.notes.remember(&current, check, output, Instant::now().into_std());
                }
                return Some(revision);
            }
            sleep_until(next_round).await;
        }
    }
}
