//! Compares a session's lock keys with the store, once a second while it has any.
//!
//! It finds held keys that an operator deleted, and released keys that a delayed request created again.

use std::{sync::Weak, time::Duration};

use bytes::Bytes;
use conclave_proto::etcdserverpb::TxnRequest;

use super::{Inner, State};
use crate::{
    Client, Error, Keys, locked,
    store::{MAX_BATCH, Store},
    txn,
};

const INTERVAL: Duration = Duration::from_secs(1);

/// Holds the session weakly, because dropping its last clone must close it.
pub(super) async fn run(client: Client, session: Weak<Inner>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let alive = session.upgrade().filter(|session| session.shared.state() != State::Lost);
        let Some(expected) = alive.map(|session| locked(&session.waiter_ids).expected()) else { return };
        for batch in expected.chunks(MAX_BATCH) {
            if let Err(error) = check(&client, &session, batch).await {
                tracing::debug!(%error, "cannot check the lock keys of a session");
            }
        }
    }
}

async fn check(client: &Client, session: &Weak<Inner>, expected: &[(Bytes, Option<i64>)]) -> Result<(), Error> {
    let reads = expected.iter().map(|(key, _)| txn::read(Keys::one(key.clone()))).collect();
    let found = txn::found(client.read(reads).await?);
    for (key, token) in expected {
        let created = found.iter().find(|kv| kv.key == key).map(|kv| kv.create_revision);
        if created == *token {
            continue;
        }
        if let Some(token) = token {
            if let Some(session) = session.upgrade() {
                locked(&session.waiter_ids).held.remove(token);
            }
        } else {
            client
                .txn_with_retry(TxnRequest { success: vec![txn::delete(Keys::one(key.clone()))], ..Default::default() })
                .await?;
        }
    }
    Ok(())
}
