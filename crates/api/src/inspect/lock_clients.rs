//! Finds the client process (host, PID and program) that holds or waits for a lock, for Inspect.ListLocks.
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
use conclave_wire::conclave::{admin::v1::LockClient, v1::ClientProcess};
use futures::future::join_all;

use crate::{Api, services::session::HeldSession};

const MAX_TEXT_BYTES: usize = 255;
/// Bounds the work of a query.
const MAX_KEYS_PER_QUERY: usize = 256;
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// Identifies a lock's key by its lease and create revision.
pub type LockKeyId = (LeaseId, Revision);

#[derive(Debug)]
struct Entry {
    client: Arc<LockClient>,
    holds: bool,
    since_unix_ms: i64,
}

/// The holders and waiters that have a stream to this member, by key and stream number.
#[derive(Debug, Default)]
pub struct LockDirectory(Mutex<BTreeMap<(LockKeyId, u64), Entry>>);

impl LockDirectory {
    /// Returns the clients of those `keys` that this member knows.
    #[must_use]
    pub fn find(&self, keys: &[LockKeyId]) -> Vec<LockClient> {
        let entries = self.entries();
        // If several streams of a session list the key, the newest one counts.
        let find = |key: &LockKeyId| {
            let (_, Entry { client, holds, since_unix_ms }) =
                entries.range((*key, 0)..=(*key, u64::MAX)).next_back()?;
            let (_, Revision(token)) = *key;
            Some(LockClient { token, holds: *holds, since_unix_ms: *since_unix_ms, ..LockClient::clone(client) })
        };
        keys.iter().take(MAX_KEYS_PER_QUERY).filter_map(find).collect()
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
    pub(crate) fn update(&self, holds: bool, since_unix_ms: i64) {
        self.directory.entries().insert(self.id, Entry { client: Arc::clone(&self.client), holds, since_unix_ms });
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

/// Asks all members for the clients of the keys.
pub(super) async fn ask_members(api: &Api, keys: &[LockKeyId]) -> BTreeMap<LockKeyId, LockClient> {
    let batches: Vec<_> = keys.chunks(MAX_KEYS_PER_QUERY).collect();

    // Start with this member's directory. `probe` queries the other members through their peer ports.
    let mut clients: Vec<_> = batches.iter().flat_map(|batch| api.inspector.lock_clients.find(batch)).collect();
    if let Some(probe) = &api.inspector.samples.probe {
        let members = members::all(&api.handle.read_view().view);
        let mut queries = Vec::new();
        for member in members.iter().filter(|member| member.id != api.member) {
            for batch in &batches {
                queries.push(tokio::time::timeout(MEMBER_TIMEOUT, probe.lock_clients(&api.handle, member, batch)));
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
