//! Tests lock queues and their waiter limit.

use std::{rc::Rc, sync::Arc};

use conclave_wire::{
    conclave::v1::{AcquireRequest, AcquireResponse, ReleaseRequest, ReleaseResponse},
    etcdserverpb as pb,
    v3lockpb::{LockRequest, LockResponse},
};

use prost::Message;
use tokio::task::JoinHandle;

use super::services::{Client, bytes, on_a_member};

const LOCK: &str = "/v3lockpb.Lock/Lock";
const ACQUIRE: &str = "/conclave.v1.Lock/Acquire";
const RELEASE: &str = "/conclave.v1.Lock/Release";

fn lock_request(lease: i64) -> LockRequest {
    LockRequest { name: bytes("a"), lease }
}

async fn waiting(client: &Client) -> i64 {
    let line = pb::RangeRequest { key: bytes("a/"), range_end: bytes("a0"), count_only: true, ..Default::default() };
    client.unary::<pb::RangeResponse>("/etcdserverpb.KV/Range", &line).await.unwrap().count
}

async fn grant(client: &Client, id: i64) {
    let grant = pb::LeaseGrantRequest { ttl: 600, id };
    client.unary::<pb::LeaseGrantResponse>("/etcdserverpb.Lease/LeaseGrant", &grant).await.unwrap();
}

async fn revoke(client: &Client, id: i64) {
    let revoke = pb::LeaseRevokeRequest { id };
    client.unary::<pb::LeaseRevokeResponse>("/etcdserverpb.Lease/LeaseRevoke", &revoke).await.unwrap();
}

async fn wait_for_waiters(client: &Client, wanted: i64) {
    while waiting(client).await != wanted {
        tokio::task::yield_now().await;
    }
}

/// Requests a lock, and returns once the waiter is in the queue.
async fn enqueue<T, R>(client: &Rc<Client>, path: &'static str, options: T) -> JoinHandle<Result<R, String>>
where
    T: Message + 'static,
    R: Message + Default + 'static,
{
    let before = waiting(client).await;
    let caller = Rc::clone(client);
    let call = tokio::task::spawn_local(async move { caller.unary::<R>(path, &options).await });
    wait_for_waiters(client, before + 1).await;
    call
}

fn acquire_request(session: i64, place: u64, left: Vec<ReleaseRequest>) -> AcquireRequest {
    AcquireRequest { name: bytes("a"), session, place, left, ..Default::default() }
}

fn of(held: AcquireResponse) -> ReleaseRequest {
    ReleaseRequest { key: held.key, token: held.token, answered: true }
}

/// A waiter whose lease has ended must not be granted the lock (a former etcd bug).
#[test]
fn a_waiter_with_a_revoked_lease_is_not_granted_the_lock() {
    on_a_member(|client| async move {
        grant(&client, 1).await;
        grant(&client, 2).await;
        client.unary::<LockResponse>(LOCK, &lock_request(1)).await.unwrap();
        let client = Rc::new(client);
        let second = enqueue::<_, LockResponse>(&client, LOCK, lock_request(2)).await;
        revoke(&client, 2).await;
        revoke(&client, 1).await;
        assert_eq!(second.await.unwrap(), Err("mutex: session is expired".to_owned()));
    });
}

#[test]
fn waiter_count_is_limited() {
    on_a_member(|client| async move {
        for id in 1..=3 {
            grant(&client, id).await;
        }
        client.unary::<LockResponse>(LOCK, &lock_request(1)).await.unwrap();
        let permits = Arc::clone(&client.api.waiter_permits);
        // The completed call's permit is released when its task ends.
        while permits.available_permits() < crate::wait_queue::acquire::MAX_WAITING {
            tokio::task::yield_now().await;
        }
        let others = u32::try_from(permits.available_permits() - 1).unwrap();
        let _others = permits.try_acquire_many(others).unwrap();
        let client = Rc::new(client);
        let second = enqueue::<_, LockResponse>(&client, LOCK, lock_request(2)).await;
        let mut rejected = client.call(LOCK, &lock_request(3), &[]).await;
        assert_eq!(rejected.status().await, ("2".to_owned(), "etcdserver: too many requests".to_owned()));
        assert_eq!(waiting(&client).await, 2, "a rejected waiter has no key");
        // Aborting the task cancels the call, which deletes its key.
        second.abort();
        wait_for_waiters(&client, 1).await;
    });
}

#[test]
fn an_acquire_can_release_an_earlier_key() {
    on_a_member(|client| async move {
        grant(&client, 1).await;
        grant(&client, 2).await;
        let first: AcquireResponse = client.unary(ACQUIRE, &acquire_request(1, 1, Vec::new())).await.unwrap();
        let token = first.token;
        let again: AcquireResponse = client.unary(ACQUIRE, &acquire_request(1, 2, vec![of(first)])).await.unwrap();
        assert_eq!((again.token, waiting(&client).await), (token + 1, 1), "one write");
        assert!(!client.api.wait_queues.is_followed(b"a"), "the queue was empty");

        let client = Rc::new(client);
        let other = enqueue::<_, AcquireResponse>(&client, ACQUIRE, acquire_request(2, 1, Vec::new())).await;
        let third = Rc::clone(&client);
        let remaining = vec![of(again)];
        let third =
            tokio::task::spawn_local(async move { third.unary(ACQUIRE, &acquire_request(1, 1, remaining)).await });
        let other = other.await.unwrap().unwrap();
        wait_for_waiters(&client, 2).await;
        assert!(!third.is_finished(), "it stands behind the other one");
        // A client that never got its response does not know the token.
        let unheard = ReleaseRequest { key: other.key, ..Default::default() };
        assert!(client.unary::<ReleaseResponse>(RELEASE, &unheard).await.unwrap().released);
        let third: AcquireResponse = third.await.unwrap().unwrap();

        // The old key is released even at the waiter limit, because current waiters may be blocked on it.
        let permits = Arc::clone(&client.api.waiter_permits);
        let _permits =
            permits.acquire_many(u32::try_from(crate::wait_queue::acquire::MAX_WAITING).unwrap()).await.unwrap();
        let rejected = client.unary::<AcquireResponse>(ACQUIRE, &acquire_request(1, 2, vec![of(third)])).await;
        assert_eq!((rejected, waiting(&client).await), (Err("etcdserver: too many requests".to_owned()), 0));
    });
}
