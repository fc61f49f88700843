//! Deletes a key again if an abandoned write creates it after its deletion.
//!
//! For example, a member of a double barrier sends the put of its key, gets no response, and repeats the put at another
//! server. Later it leaves the barrier and deletes the key. If the first put arrives only now, the key is back, and the
//! other members wait for it until the session ends. So the member *retires* the key: a task watches the key, and
//! deletes it whenever it reappears.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_proto::etcdserverpb::TxnRequest;
use tokio::time::{sleep, timeout};

use super::Session;
use crate::{
    Client, Error, Keys, locked,
    store::{Store, cancel_on},
    txn,
};

/// The longest that a write is assumed to be in transit. A key that reappears later stays until the session ends.
pub(super) const MAX_WRITE_DELAY: Duration = Duration::from_secs(15 * 60);
const MAX_RETIRED: usize = 64;
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Session {
    /// Keeps `key` deleted, for as long as it is one of the last [`MAX_RETIRED`] such keys.
    pub(crate) fn keep_deleted(&self, key: Bytes) {
        // The task must not hold the session, because dropping its last clone closes it.
        let shared = Arc::clone(&self.inner.shared);
        let client = self.client().clone();
        let task = self.client().background().spawn(async move {
            let keep_deleted = async {
                loop {
                    if delete_and_watch(&client, Keys::one(key.clone())).await.is_err() {
                        sleep(RETRY_DELAY).await;
                    }
                }
            };
            let _ = timeout(MAX_WRITE_DELAY, cancel_on(shared.ended(), keep_deleted)).await;
        });

        let mut retired = locked(&self.inner.retired);
        retired.push(task.abort_handle());
        if retired.len() > MAX_RETIRED {
            retired.remove(0).abort();
        }
    }
}

async fn delete_and_watch(client: &Client, key: Keys) -> Result<(), Error> {
    let delete = TxnRequest { success: vec![txn::delete(key.clone())], ..Default::default() };
    let revision = client.txn_with_retry(delete).await?.header.unwrap_or_default().revision;
    client.changed(key, revision).await.map(drop)
}
