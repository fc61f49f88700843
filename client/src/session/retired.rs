//! Deletes a key again if an abandoned write creates it after its deletion.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_proto::etcdserverpb::TxnRequest;
use tokio::time::{sleep, timeout};

use super::Session;
use crate::{
    Client, Error, Keys, locked,
    store::{Store, before},
    txn,
};

/// A key that reappears later stays until the session ends.
pub(super) const MAX_WRITE_DELAY: Duration = Duration::from_secs(15 * 60);
const MAX_RETIRED: usize = 64;
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Session {
    /// Keeps `key` deleted, for as long as it is one of the last [`MAX_RETIRED`] such keys. Needs a runtime.
    pub(crate) fn retire(&self, key: Bytes) {
        // The task must not hold the session, because dropping its last clone closes it.
        let shared = Arc::clone(&self.inner.shared);
        let client = self.client().clone();
        let task = tokio::spawn(async move {
            let keep_deleted = async {
                loop {
                    if delete_and_watch(&client, Keys::one(key.clone())).await.is_err() {
                        sleep(RETRY_DELAY).await;
                    }
                }
            };
            let _ = timeout(MAX_WRITE_DELAY, before(shared.ended(), keep_deleted)).await;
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
