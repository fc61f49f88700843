//! The leader's work: it ends sessions that expired or failed a check, and removes old tombstones and failed nodes.
//!
//! An expired session still has its row in [`Table::Sessions`], but its row in [`Table::Alive`] has gone with its lease.
//! A tombstone records the revision of a deletion, so that blocking queries notice it.

use std::{cell::RefCell, collections::HashSet, rc::Rc, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_node::handle::Handle;
use conclave_registry::{
    Registry,
    consul_records::{Session, Table, decode},
};
use conclave_state::mvcc::{self, Browse, KeyRange, ReadView};
use conclave_wire::conclave::{
    admin::v1::ending::Cause,
    raft::v1::{Note, command::Kind},
};
use tokio::{
    sync::Semaphore,
    task::{spawn_local, yield_now},
    time::sleep,
};

use super::{checks, ending};
use crate::{
    failed_nodes::FailureTimes,
    kv::{
        batch::{Batch, Quotas, propose},
        commit::REQUIRED_LEVEL,
    },
};

/// The shortest pause between two passes over the sessions.
const TICK: Duration = Duration::from_millis(100);
/// The tick of a member that does not lead or has no sessions.
const IDLE_TICK: Duration = Duration::from_millis(500);
/// Lengthens the tick, so that scans of many sessions take a small share of a core.
const PAUSE_PER_SESSION: Duration = Duration::from_micros(20);
/// The least time between a failure to end a session and the next attempt.
const RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_CONCURRENT_ENDINGS: usize = 256;
/// A tombstone lasts between once and twice this long, which exceeds the longest blocking query.
const TOMBSTONE_AGE: Duration = Duration::from_secs(15 * 60);
/// The size of the keys to read before other tasks of the thread may run.
const CHUNK_BYTES: usize = 8 << 10;

/// Runs on every member, since the leader may have no Consul port. Needs a `LocalSet`, and never completes.
///
/// A node is removed once it has been failing for `reconnect_timeout`, unless that is zero.
pub async fn run_reaper(registry: &Registry, handle: &Handle, reconnect_timeout: Duration) {
    let reaper = Reaper {
        registry,
        handle,
        ending_ids: Rc::default(),
        ending_permits: Semaphore::new(MAX_CONCURRENT_ENDINGS).into(),
    };
    tokio::join!(reaper.end_sessions(), reaper.remove_tombstones(), reaper.remove_failed_nodes(reconnect_timeout));
}

struct Reaper<'a> {
    registry: &'a Registry,
    handle: &'a Handle,
    /// The IDs of the sessions that are being ended.
    ending_ids: Rc<RefCell<HashSet<String>>>,
    ending_permits: Arc<Semaphore>,
}

impl Reaper<'_> {
    async fn is_responsible(&self) -> bool {
        let status = self.handle.status();
        status.leader == Some(status.member)
            && self.handle.readiness().is_open()
            && self.handle.has_level(REQUIRED_LEVEL).await
    }

    /// Polls for sessions that have expired or fail a check. A pass is skipped if the previous one found none, and the
    /// store has not changed since.
    async fn end_sessions(&self) {
        // The last revision at which no session had to end.
        let mut settled_revision = None;
        let mut pause = IDLE_TICK;
        // Whether the previous pass found as many rows in `Alive` as in `Sessions`, and no expired session.
        let mut trusts_equal_counts = false;
        loop {
            sleep(pause).await;
            if !self.is_responsible().await {
                pause = IDLE_TICK;
                continue;
            }
            let view = self.handle.read_view();
            if settled_revision == Some(view.position.revision) {
                continue;
            }

            let count = |table: Table| mvcc::count_in(&view.view, &[table.range("")]);
            let sessions = count(Table::Sessions);
            let mut is_settled = true;
            pause = IDLE_TICK;
            if sessions > 0 {
                pause = TICK + PAUSE_PER_SESSION.mul_f64(sessions as f64);
                // A valid session has a row in both tables, so equal counts normally show that none has expired. But a
                // row in `Alive` without a session could hide an expired one. So when the counts become equal, scans
                // continue until one finds nothing, and are then skipped for as long as the counts stay equal.
                let counts_agree = sessions == count(Table::Alive);
                let needs_scan = !counts_agree || !trusts_equal_counts;
                let found_expired = if needs_scan { self.end_expired(&view).await } else { false };
                trusts_equal_counts = counts_agree && !found_expired;

                let may_have_unhealthy = self.end_unhealthy(&view).await;
                is_settled = !found_expired && !may_have_unhealthy;
            }
            settled_revision = is_settled.then_some(view.position.revision);
        }
    }

    /// Starts ending the expired sessions. Returns whether it found any.
    async fn end_expired(&self, view: &ReadView) -> bool {
        let mut found = false;
        let mut rows = Rows::of(Table::Sessions);
        while let Some(ids) = rows.next_names(view).await {
            for id in ids.iter().filter(|id| Table::Alive.get(view, id).is_none()) {
                if let Some(session) = Session::read(view, &String::from_utf8_lossy(id)) {
                    found = true;
                    // The expiry's own entry has said why.
                    self.start_ending(session, None).await;
                }
            }
        }
        found
    }

    /// Starts ending the sessions that fail a health check. Returns whether it found any, or could not tell.
    async fn end_unhealthy(&self, view: &ReadView) -> bool {
        let mut found = false;
        let mut rows = Rows::of(Table::Checked);
        while let Some(ids) = rows.next_names(view).await {
            for session in ids.iter().filter_map(|id| Session::read(view, &String::from_utf8_lossy(id))) {
                let Ok(catalog) = self.registry.catalog_at(view.position.revision).await else { return true };
                if let Some(reason) = checks::first_failure(catalog, &session) {
                    tracing::info!(session = session.id, reason, "Consul session failed a health check");
                    found = true;
                    self.start_ending(session, self.handle.ending_note(Cause::FailedCheck, &reason)).await;
                }
            }
        }
        found
    }

    /// Ends the session in a new task, unless one is already doing so.
    async fn start_ending(&self, session: Session, note: Option<Box<Note>>) {
        if !self.ending_ids.borrow_mut().insert(session.id.clone()) {
            return;
        }
        let permit = self.ending_permits.clone().acquire_owned().await;
        let handle = self.handle.clone();
        let ids = Rc::clone(&self.ending_ids);
        spawn_local(async move {
            if let Err(error) = ending::end(&handle, &session, note).await {
                tracing::warn!(session = session.id, %error, "cannot end Consul session; retrying");
                sleep(RETRY_DELAY).await;
            }
            ids.borrow_mut().remove(&session.id);
            drop(permit);
        });
    }

    async fn remove_failed_nodes(&self, reconnect_timeout: Duration) {
        if reconnect_timeout.is_zero() {
            return;
        }
        let mut times = FailureTimes::new(reconnect_timeout);
        loop {
            sleep(times.tick()).await;
            // Without a leader no machine can return, so that time does not count.
            if self.handle.status().leader.is_none() {
                continue;
            }
            let overdue = times.advance(self.registry.failed_nodes(self.handle));
            if overdue.is_empty() || !self.is_responsible().await {
                continue;
            }

            // Later sessions would be those of a machine that has returned.
            let view = self.handle.read_view();
            let mut removed = HashSet::new();
            for failed in overdue {
                match self.registry.remove_failed_node(self.handle, &failed).await {
                    Ok(()) => {
                        tracing::info!(node = &*failed.name, "removed failed node");
                        removed.insert(failed.name.to_ascii_lowercase());
                    }
                    Err(error) => {
                        tracing::warn!(node = &*failed.name, %error, "cannot remove failed node");
                        break;
                    }
                }
            }
            self.end_sessions_of(&removed, &view).await;
        }
    }

    /// Starts ending the sessions of `nodes`, whose names are in lower case.
    async fn end_sessions_of(&self, nodes: &HashSet<String>, view: &ReadView) {
        let mut rows = Rows::of(Table::Sessions);
        while let Some(ids) = rows.next_names(view).await {
            for session in ids.iter().filter_map(|id| Session::read(view, &String::from_utf8_lossy(id))) {
                if nodes.contains(&session.node.to_ascii_lowercase()) {
                    self.start_ending(session, self.handle.ending_note(Cause::FailedCheck, "its node has failed"))
                        .await;
                }
            }
        }
    }

    /// Repeatedly notes the revision, waits for [`TOMBSTONE_AGE`], and removes the tombstones up to that revision. Only
    /// the leader removes them, but every member runs the timer, so that a change of leader does not restart the wait.
    async fn remove_tombstones(&self) {
        loop {
            let cutoff = self.handle.read_view().position.revision.0;
            sleep(TOMBSTONE_AGE).await;
            for table in [Table::DeletedKeys, Table::DeletedTrees] {
                let mut rows = Rows::of(table);
                while self.is_responsible().await {
                    let view = self.handle.read_view();
                    let Some(names) = rows.next_names(&view).await else { break };
                    let request = removal(&view, table, &names, cutoff).into_request();
                    if !request.success.is_empty() {
                        // After a failure or conflict, the next pass removes them.
                        let _ = propose(self.handle, &view, None, Kind::Txn(request), Quotas::Waived).await;
                    }
                }
            }
        }
    }
}

/// Returns a batch that deletes those of the named tombstones that were written up to the revision `cutoff`.
fn removal(view: &ReadView, table: Table, names: &[Bytes], cutoff: i64) -> Batch {
    let mut batch = Batch::default();
    for row in names.iter().filter_map(|name| table.get(view, name)) {
        // A row that does not decode is no tombstone, and is left alone.
        if row.mod_revision <= cutoff && decode::<()>(&row.value).is_some() {
            batch.require_modified_at(&row.key, row.mod_revision);
            batch.delete(row.key);
        }
    }
    batch
}

/// Reads a table in chunks.
struct Rows {
    table: Table,
    unread: Option<KeyRange>,
}

impl Rows {
    fn of(table: Table) -> Self {
        Self { table, unread: Some(table.range("")) }
    }

    /// Returns the next chunk of row names, which are the keys without the table's prefix, or `None` at the end.
    async fn next_names(&mut self, view: &ReadView) -> Option<Vec<Bytes>> {
        let range = self.unread.take()?;
        yield_now().await;

        let mut names = Vec::new();
        let mut bytes = 0;
        mvcc::browse(&view.view, std::slice::from_ref(&range), &mut |row| {
            if bytes >= CHUNK_BYTES {
                self.unread = Some(range.at_or_above(Bytes::copy_from_slice(row.key)));
                return Browse::Stop;
            }
            bytes += row.key.len();
            names.push(Bytes::copy_from_slice(self.table.name(row.key)));
            Browse::Next
        });
        Some(names)
    }
}

#[cfg(test)]
mod tests {
    use conclave_registry::consul_records::encode;
    use conclave_state::mvcc::{Changes, Position};
    use conclave_storage::{
        engine::{self, Engine},
        types::{LeaseId, LogIndex, Revision, Sub},
    };

    use super::*;

    #[test]
    fn only_old_tombstones_are_removed() {
        let store = Engine::memory();
        let names = ["old", "foreign", "recent"].map(Bytes::from);
        let values = [encode(&()), Bytes::from("null"), encode(&())];
        for ((name, value), revision) in names.iter().zip(&values).zip(2..) {
            let mut batch = engine::Batch::new(store.view());
            Changes::new(&mut batch, Revision(revision), Sub(0)).put(&Table::DeletedKeys.key(name), value, LeaseId(0));
            store.write(batch);
        }

        let position = Position { revision: Revision(4), compacted: Revision::NEVER };
        let view = ReadView { applied: LogIndex(3), position, is_auth_enabled: false, view: store.view() };
        let mut expected = Batch::default();
        expected.require_modified_at(&Table::DeletedKeys.key("old"), 2);
        expected.delete(Table::DeletedKeys.key("old"));
        assert_eq!(removal(&view, Table::DeletedKeys, &names, 3).into_request(), expected.into_request());
    }
}
