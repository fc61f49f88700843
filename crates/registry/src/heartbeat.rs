//! Keeps a TTL check alive while apply is too busy to give its heartbeat a current view.
//!
//! A check that turns critical or is removed loses its lease. So a successful renewal proves that the check is still
//! healthy, however old this member's view is.

use std::time::Duration;

use conclave_node::handle::Handle;
use conclave_state::{
    error::Error,
    mvcc::{self, ReadView},
};
use conclave_storage::types::{LeaseId, Revision};
use tokio::time::sleep;

use crate::{Change, Write, store, writer::running_ttls};

/// How long a heartbeat waits for a current view before it relies on this member's. Twice this is less than the time
/// that the leader adds to every lease by default.
pub const HEARTBEAT_VIEW_TIMEOUT: Duration = Duration::from_millis(200);

/// Renews the lease of a heartbeat's check for as long as the caller waits.
///
/// Returns a revision if the heartbeat needs nothing but a renewal, and `None` if this member's view cannot help.
pub(crate) async fn renew_while_waiting(
    handle: &Handle,
    write: &Write,
    authorize: &dyn Fn(&ReadView) -> Result<(), Error>,
) -> Option<Revision> {
    let Write { key, change: change @ Change::Heartbeat { .. } } = write else { return None };
    sleep(HEARTBEAT_VIEW_TIMEOUT).await;

    loop {
        let view = handle.read_view();
        authorize(&view).ok()?;
        let current = store::registration(&view, key)?;
        let next = change.apply(key, Some(&current)).ok()??;
        let (check, _) = running_ttls(Some(&next)).find(|(check, _)| change.renews(check))?;
        let lease = LeaseId(mvcc::get(&view.view, &key.heartbeat(check))?.lease);
        let revision = view.position.revision;
        drop(view);

        let ttl_ms = handle.lease_renew(lease).await.ok()??;
        if store::encode(&next) == store::encode(&current) {
            return Some(revision);
        }
        sleep(Duration::from_millis(ttl_ms.unsigned_abs() / 3)).await;
    }
}
