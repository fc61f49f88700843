//! Finds the client process (host, PID and program) that holds or waits for a lock, for Inspect.ListLocks.
//! Admin.HandOver reaches those clients the same way.
//!
//! A client describes itself when it opens a LockSession stream. The description is not stored with the lock's key,
//! because keys and values must stay as etcd's clients expect them. Instead, the member that serves the stream keeps it
//! in memory, in its [`LockDirectory`], and [`ask_members`] queries the directories of all members.
//!
//! A *session* is a lease, and its streams are numbered in the order in which the client opened them. A lock's *token*
//! is the create revision of its key.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use conclave_state::members;
use conclave_storage::types::{LeaseId, Revision};
use conclave_wire::conclave::{
    admin::v1::LockClient,
    v1::{ClientProcess, lock_event::State},
};
use futures::future::join_all;

use crate::{
    Api,
    lock_session::leave_requests::LeaveRequests,
    services::{last_heartbeat::LastHeartbeat, session::HeldSession},
};

const MAX_TEXT_BYTES: usize = 255;
/// Bounds the work of a query.
const MAX_KEYS_PER_QUERY: usize = 256;
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// Identifies a lock's key by its lease and create revision.
pub type LockKeyId = (LeaseId, Revision);

/// A query about the clients behind some keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockQuery {
    Find,
    /// Asks those that can hand over to leave their queue, if they are in this state. The answer lists only them.
    AskToLeave(State),
}

/// Where the requests for an acquisition that can hand over go.
#[derive(Clone, Debug)]
pub(crate) struct LeaveAddress {
    pub(crate) stream: Arc<LeaveRequests>,
    pub(crate) acquisition: u64,
    /// Shows whether the client is still there to read them.
    pub(crate) last_heartbeat: Arc<LastHeartbeat>,
}

#[derive(Debug)]
struct Entry {
    client: Arc<LockClient>,
    leave_address: Option<LeaveAddress>,
    holds: bool,
    since_unix_ms: i64,
}

/// The holders and waiters that have a stream to this member, by key and stream number.
#[derive(Debug, Default)]
pub struct LockDirectory(Mutex<BTreeMap<(LockKeyId, u64), Entry>>);

impl LockDirectory {
    /// Applies `query` to those `keys` that this member knows, and returns their clients.
    #[must_use]
    pub fn answer(&self, query: LockQuery, keys: &[LockKeyId]) -> Vec<LockClient> {
        let entries = self.entries();
        // If several streams of a session list the key, the newest one counts.
        let answer = |key: &LockKeyId| {
            let (_, entry) = entries.range((*key, 0)..=(*key, u64::MAX)).next_back()?;
            if let LockQuery::AskToLeave(state) = query {
                let address = entry.leave_address.as_ref()?;
                address.stream.add(address.acquisition, state);
            }

            let (_, Revision(token)) = *key;
            let last_heartbeat = entry.leave_address.as_ref().map(|address| &*address.last_heartbeat);
            Some(LockClient {
                token,
                holds: entry.holds,
                since_unix_ms: entry.since_unix_ms,
                can_hand_over: entry.leave_address.is_some(),
                silent_ms: last_heartbeat.map_or(0, LastHeartbeat::silent_ms),
                overdue: last_heartbeat.is_some_and(LastHeartbeat::is_overdue),
                ..LockClient::clone(&entry.client)
            })
        };
        keys.iter().take(MAX_KEYS_PER_QUERY).filter_map(answer).collect()
    }

    /// Returns the guard for a key's entry, which appears at its first update. `token` is the key's create revision.
    pub(crate) fn listing(self: &Arc<Self>, client: &Arc<LockClient>, token: Revision) -> Listing {
        let id = ((LeaseId(client.session), token), client.stream);
        Listing { directory: Arc::clone(self), client: Arc::clone(client), id }
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<(LockKeyId, u64), Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Owns one entry of the directory, and removes it when dropped.
pub(crate) struct Listing {
    directory: Arc<LockDirectory>,
    client: Arc<LockClient>,
    id: (LockKeyId, u64),
}

impl Listing {
    pub(crate) fn update(&self, holds: bool, since_unix_ms: i64, leave_address: Option<LeaveAddress>) {
        let entry = Entry { client: Arc::clone(&self.client), leave_address, holds, since_unix_ms };
        self.directory.entries().insert(self.id, entry);
    }
}

impl Drop for Listing {
    fn drop(&mut self) {
        self.directory.entries().remove(&self.id);
    }
}

/// Returns the fields that all keys of a stream have in common.
pub(crate) fn describe(session: &HeldSession, process: &ClientProcess) -> LockClient {
    let shorten = |text: &str| {
        let end = (0..=MAX_TEXT_BYTES).rfind(|end| text.is_char_boundary(*end)).unwrap_or(0);
        text[..end].to_owned()
    };
    LockClient {
        session: session.id.0,
        stream: session.stream,
        host: shorten(&process.host),
        pid: process.pid,
        program: shorten(&process.program),
        user: session.metadata().caller.as_ref().map(|caller| shorten(&caller.user)).unwrap_or_default(),
        ..Default::default()
    }
}

/// Passes `query` to all members, and returns the clients that they report.
pub(crate) async fn ask_members(api: &Api, query: LockQuery, keys: &[LockKeyId]) -> BTreeMap<LockKeyId, LockClient> {
    let batches: Vec<_> = keys.chunks(MAX_KEYS_PER_QUERY).collect();

    // Start with this member's directory. `probe` queries the other members through their peer ports.
    let mut clients: Vec<_> =
        batches.iter().flat_map(|batch| api.inspector.lock_clients.answer(query, batch)).collect();
    if let Some(probe) = &api.inspector.samples.probe {
        let members = members::all(&api.handle.read_view().view);
        let mut queries = Vec::new();
        for member in members.iter().filter(|member| member.id != api.member) {
            for batch in &batches {
                let answer = probe.lock_clients(&api.handle, member, query, batch);
                queries.push(tokio::time::timeout(MEMBER_TIMEOUT, answer));
            }
        }
        // A member that times out adds nothing.
        clients.extend(join_all(queries).await.into_iter().flatten().flatten());
    }

    // Of several reports about a key, the one from the newest stream comes last, and replaces the others.
    clients.sort_by_key(|client| client.stream);
    let mut by_key = BTreeMap::new();
    for client in clients {
        by_key.insert((LeaseId(client.session), Revision(client.token)), client);
    }
    by_key
}
