//! Tracks the keys of a wait queue that no lock client wrote, such as the records of a service with the lock's name.
//!
//! etcd's clients wait behind every key, so such a key cannot be skipped. It may stay forever, so Conclave's own
//! acquisitions fail instead of waiting for it.

use std::collections::BTreeSet;

use bytes::Bytes;
use conclave_state::{
    error::Code,
    mvcc::{self, ReadView},
    session::{self, Rule},
};
use conclave_storage::types::{LeaseId, Revision};
use conclave_wire::mvccpb::{Event, KeyValue, event::EventType};
use tokio::sync::watch;

use super::waiter_key::WaiterKey;
use crate::{Api, pipeline::status::Status};

/// How many keys are examined when a queue is loaded. Each costs a lookup on the runtime's thread.
const MAX_EXAMINED_KEYS: usize = 1_024;
/// An obstacle's keys must fit into the conditions of one transaction.
const MAX_OBSTACLE_KEYS: usize = 100;

/// Foreign keys that are enough to block a waiter.
pub(crate) struct Obstacle {
    /// With their create revisions.
    pub(crate) keys: Vec<(Bytes, Revision)>,
    pub(crate) error: Status,
}

#[derive(Default)]
pub(super) struct ForeignKeys(watch::Sender<BTreeSet<Bytes>>);

impl ForeignKeys {
    pub(super) fn load(&self, view: &ReadView, prefix: &[u8], keys: &[(Bytes, Revision)]) {
        let stored = keys.iter().take(MAX_EXAMINED_KEYS).filter_map(|(key, _)| mvcc::get(&view.view, key));
        self.0.send_replace(stored.filter(|kv| !is_lock_key(prefix, kv)).map(|kv| kv.key).collect());
    }

    pub(super) fn apply(&self, prefix: &[u8], event: &Event) {
        let Some(kv) = &event.kv else { return };
        let is_foreign = event.r#type == EventType::Put as i32 && !is_lock_key(prefix, kv);
        self.0.send_if_modified(|keys| if is_foreign { keys.insert(kv.key.clone()) } else { keys.remove(&kv.key) });
    }

    pub(super) fn obstacle(&self, api: &Api, waiter: &WaiterKey, rule: Rule) -> Option<Obstacle> {
        // This copy can lag, so each key is looked up again.
        let known = self.0.borrow();
        let stored =
            known.iter().take(MAX_OBSTACLE_KEYS).filter_map(|key| mvcc::get(&api.handle.read_view().view, key));
        let stored = stored.map(|kv| (kv.key, Revision(kv.create_revision)));
        let older: Vec<_> = stored.filter(|(_, created)| *created < waiter.revision).collect();
        let keys = rule.blockers(&older)?;

        let key = String::from_utf8_lossy(&keys.first()?.0);
        let name = String::from_utf8_lossy(waiter.prefix.strip_suffix(b"/")?);
        let text = format!(
            "conclave: the key {key:?} is not a lock key, and blocks the lock {name:?}; use a name with no other keys under it"
        );
        Some(Obstacle { keys: keys.to_vec(), error: Status::with(Code::InvalidArgument, text) })
    }

    /// Completes once [`Self::obstacle`] finds one.
    pub(super) async fn wait_for_obstacle(&self, api: &Api, waiter: &WaiterKey, rule: Rule) -> Obstacle {
        let mut changes = self.0.subscribe();
        loop {
            if let Some(obstacle) = self.obstacle(api, waiter, rule) {
                return obstacle;
            }
            // `self` owns the sender, so this cannot fail.
            let _ = changes.changed().await;
        }
    }
}

fn is_lock_key(prefix: &[u8], kv: &KeyValue) -> bool {
    session::is_lock_key(prefix, &kv.key, LeaseId(kv.lease))
}
