//! Checks of ownership stay true while the application's runtime is blocked.

use std::{
    pin::pin,
    time::{Duration, Instant},
};

use conclave_client::{
    Client, Keys, Options, Session, SessionOptions,
    placement::Assigner,
    queue::{Job, Queue, QueueOptions},
};
use futures::{FutureExt, future::join};

use super::{HANG_TIMEOUT, Store};

/// Bypasses the link, which runs on the runtime that these tests block.
async fn connect_directly(store: &Store) -> (Client, Session) {
    let client = Options::new([&store.endpoint]).connect().await.unwrap();
    let options = SessionOptions { ttl: 4 * HANG_TIMEOUT, grace: 2 * HANG_TIMEOUT, delay: Duration::ZERO };
    let session = Session::begin(&client, options).await.unwrap();
    (client, session)
}

#[track_caller]
fn block_while(mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while condition() {
        assert!(began.elapsed() < HANG_TIMEOUT, "the check still passes");
        std::thread::park_timeout(Duration::from_millis(10));
    }
}

pub(crate) async fn blocked_work_sees_a_deleted_shard_or_claim(store: Store) {
    let (client, session) = connect_directly(&store).await;
    let assigner = Assigner::declare(&client, "a", 2).await.unwrap();
    let mut member = assigner.join(&session, "anna", 1).await.unwrap();
    let shards = member.next().await.unwrap().gained;
    client.delete(&Keys::one("a/owner/0000")).await.unwrap();
    block_while(|| shards[0].is_protected());
    assert!(shards[1].is_protected());

    let options = QueueOptions { visibility_ms: 600_000, ..Default::default() };
    let queue = Queue::declare(&client, "q", options).await.unwrap();
    queue.put(&[Job::new("job")]).await.unwrap();
    let claim = queue.worker(&session).claim(1).await.unwrap().remove(0);
    assert!(claim.is_protected());
    client.delete(&Keys::prefix("q/claimed/")).await.unwrap();
    block_while(|| claim.is_protected());
}

pub(crate) async fn a_wait_ends_without_its_timer(store: Store) {
    let (client, session) = connect_directly(&store).await;
    let options = QueueOptions { visibility_ms: 600_000, ..Default::default() };
    let queue = Queue::declare(&client, "q", options).await.unwrap();
    queue.put(&[Job::new("job")]).await.unwrap();
    let claim = queue.worker(&session).claim(1).await.unwrap().remove(0);

    // Both waits are due in a second, which is before the session's next heartbeat.
    let soon = Duration::from_secs(1);
    let claim_notice = Duration::from_millis(claim.remaining_ms()) - soon;
    let session_notice = session.protected_until() - tokio::time::Instant::now() - soon;
    let claim_wait = claim.unprotected_within(claim_notice);
    let session_wait = session.unprotected_within(session_notice);
    let mut both = pin!(join(claim_wait, session_wait));
    block_while(|| both.as_mut().now_or_never().is_none());
}
