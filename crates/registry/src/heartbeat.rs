//! Keeps a TTL check alive while apply is too busy to give its heartbeat a current view.
//!
//! A TTL check stays healthy while heartbeats renew its lease. A heartbeat normally starts with a linearizable read,
//! which waits until this member has applied all committed entries. If that takes longer than the TTL, a healthy
//! instance would expire. So `Registry::write` runs [`Registry::renew_while_waiting`] at the same time.
//!
//! A heartbeat that repeats the check's status only has to renew the lease. This member's outdated view cannot prove
//! that the status is still the same. The leader can, because it answers renewals without waiting for apply, and the ID
//! of the existing lease tells the status.
//!
//! A check has a pair of lease IDs ([`paired_lease`]), one for passing and one for warning. A change between the two
//! grants the new lease first, and revokes the old one last. So the heartbeat tries to renew both:
//!
//! - Only the lease of the reported status exists. The check has that status, and the heartbeat is complete.
//! - Only the other lease exists. The status must change, which needs a write.
//! - Both exist. A change is in progress.
//! - Neither exists. The check may be critical or removed.
//!
//! This holds from feature level 4 ([`NODES_LEVEL`]) on. In data of a lower level, a check can have either lease.

use std::time::Duration;

use conclave_node::handle::Handle;
use conclave_state::{
    error::Error,
    mvcc::{self, ReadView},
};
use conclave_storage::types::{LeaseId, Revision};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::{Change, NODES_LEVEL, Registry, Write, store, transaction::healthy_ttl_checks};

/// How long a heartbeat waits for a current view before it relies on this member's own view.
///
/// A Consul heartbeat can wait twice: once to find its check, and once here. Both waits together must be shorter than
/// the grace period that the leader adds to every lease (`grace_ms` in `replica::lease`), or a heartbeat that arrived
/// just in time would renew its lease too late. That holds with the default election timeout.
pub const HEARTBEAT_VIEW_TIMEOUT: Duration = Duration::from_millis(200);

/// Maps the lease ID that a check has while passing to the ID that it has while warning, and the reverse.
pub(crate) fn paired_lease(lease: LeaseId) -> LeaseId {
    LeaseId(lease.0 ^ 1)
}

impl Registry {
    /// Renews the lease of a heartbeat's check for as long as the caller waits. The caller must run the ordinary write
    /// at the same time, because this may never complete.
    ///
    /// Returns the local view's revision if the check already has the reported status. The heartbeat's output text is
    /// then not written to the store, which is left to a later heartbeat (`outputs`).
    ///
    /// Returns `None` if the write is no heartbeat, or if the local view denies the caller or lacks the check.
    pub(crate) async fn renew_while_waiting(
        &self,
        handle: &Handle,
        write: &Write,
        authorize: &dyn Fn(&ReadView) -> Result<(), Error>,
    ) -> Option<Revision> {
        let Write { key, change: change @ Change::Heartbeat { status, output, .. } } = write else { return None };
        sleep(HEARTBEAT_VIEW_TIMEOUT).await;

        loop {
            // Find the check and its lease in the local view, which may be outdated.
            let view = handle.read_view();
            authorize(&view).ok()?;
            let current = store::registration(&view, key)?;
            // Apply the heartbeat to a copy of the instance, only to learn which check it renews and with which TTL.
            let Ok(Some(next)) = change.apply(key, Some(&current)) else { return None };
            let (id, ttl_ms) = healthy_ttl_checks(Some(&next)).find(|(id, _)| change.renews(id))?;
            let check = current.check(id)?;
            let stored_lease = LeaseId(mvcc::get(&view.view, &key.heartbeat(id))?.lease);
            let revision = view.position.revision;
            drop(view);

            // The leader delays a renewal while that lease is being granted or revoked. So the two renewals run
            // concurrently, and both time out when the next attempt is due, after about a third of the TTL.
            let next_attempt_at =
                Instant::now() + Duration::from_millis(ttl_ms.unsigned_abs() / 3).max(HEARTBEAT_VIEW_TIMEOUT);
            let renew = |lease| timeout_at(next_attempt_at, handle.lease_renew(lease));
            let reported_lease = if check.status == *status { stored_lease } else { paired_lease(stored_lease) };
            let (reported, other) = tokio::join!(renew(reported_lease), renew(paired_lease(reported_lease)));

            // A renewal that neither times out nor fails returns the TTL, or `None` if the lease does not exist.
            let reported_exists = matches!(reported, Ok(Ok(Some(_))));
            let other_is_absent = matches!(other, Ok(Ok(None)));
            if reported_exists && other_is_absent && handle.agreed_versions().level >= NODES_LEVEL {
                // This member keeps the output in memory, filed under the check's latest change of status. If the local
                // view still has the old status, the output would be shown with that status, so it is dropped.
                if check.status == *status {
                    self.deferred_outputs.remember(&current, check, output, Instant::now().into_std());
                }
                return Some(revision);
            }
            sleep_until(next_attempt_at).await;
        }
    }
}
