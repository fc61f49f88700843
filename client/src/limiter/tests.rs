//! Counts the requests of many waiters, on a store in memory with a simulated clock.

use std::{
    collections::BTreeMap,
    future::{pending, poll_fn},
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
};

use conclave_proto::etcdserverpb::{
    PutResponse, RangeResponse, ResponseOp, TxnRequest, TxnResponse, compare::TargetUnion, request_op::Request,
    response_op::Response,
};

use super::*;
use crate::{Bytes, KeyValue, Keys, locked, store::BoxFuture};

const TICK_MS: usize = 2;

#[derive(Default)]
struct World {
    now_ms: u64,
    latency_ms: u64,
    keys: BTreeMap<Bytes, KeyValue>,
    requests: u64,
    permits: u64,
    draws: u64,
}

impl World {
    fn apply(&mut self, request: TxnRequest) -> TxnResponse {
        self.requests += 1;
        let succeeded = request.compare.iter().all(|compare| {
            let written = self.keys.get(&compare.key).map_or(0, |kv| kv.mod_revision);
            compare.target_union == Some(TargetUnion::ModRevision(written))
        });

        let mut responses = Vec::new();
        for operation in request.success.into_iter().filter(|_| succeeded) {
            match operation.request {
                Some(Request::RequestPut(put)) => {
                    let version = self.keys.get(&put.key).map_or(1, |kv| kv.version + 1);
                    let mod_revision = self.requests.cast_signed();
                    let kv = KeyValue { value: put.value, version, mod_revision, ..Default::default() };
                    let prev_kv = self.keys.insert(put.key, kv);
                    let response = Response::ResponsePut(PutResponse { prev_kv, ..Default::default() });
                    responses.push(ResponseOp { response: Some(response) });
                }
                Some(Request::RequestDeleteRange(delete)) => drop(self.keys.remove(&delete.key)),
                Some(Request::RequestRange(range)) => {
                    let kvs = self.keys.get(&range.key).into_iter().cloned().collect();
                    let response = Response::ResponseRange(RangeResponse { kvs, ..Default::default() });
                    responses.push(ResponseOp { response: Some(response) });
                }
                other => panic!("unexpected {other:?}"),
            }
        }
        TxnResponse { succeeded, responses, ..Default::default() }
    }
}

#[derive(Clone, Default)]
struct Memory(Arc<Mutex<World>>);

impl Store for Memory {
    fn read(&self, success: Vec<RequestOp>) -> BoxFuture<'_, Result<TxnResponse, Error>> {
        self.write(TxnRequest { success, ..Default::default() })
    }

    fn write(&self, request: TxnRequest) -> BoxFuture<'_, Result<TxnResponse, Error>> {
        Box::pin(async {
            let latency_ms = locked(&self.0).latency_ms;
            self.pause(latency_ms).await;
            Ok(locked(&self.0).apply(request))
        })
    }

    fn give_back(&self, _: TxnRequest) {
        panic!("a limiter holds nothing");
    }

    fn changed(&self, _: Keys, _: i64) -> BoxFuture<'_, Result<(), Error>> {
        locked(&self.0).requests += 1;
        Box::pin(pending())
    }

    fn pause(&self, ms: u64) -> BoxFuture<'_, ()> {
        let end_ms = self.steady_ms() + ms;
        Box::pin(poll_fn(move |_| if self.steady_ms() >= end_ms { Poll::Ready(()) } else { Poll::Pending }))
    }

    fn steady_ms(&self) -> u64 {
        locked(&self.0).now_ms
    }

    fn wall_ms(&self) -> u64 {
        1_800_000_000_000 + self.steady_ms()
    }

    fn random(&self) -> u64 {
        let mut world = locked(&self.0);
        world.draws += 1;
        crate::hash::xxh64(&world.draws.to_le_bytes(), 0)
    }
}

/// Returns the permits that `waiters` get from ten a second, and the requests per permit.
fn measure(waiters: usize, seconds: u64, latency_ms: u64) -> (u64, f64) {
    let store = Memory(Arc::new(Mutex::new(World { latency_ms, ..World::default() })));
    let rate = Rate { permits: 10, per_ms: 1_000, burst: 1 };
    let limiter = RateLimiter { prefix: KeyPrefix::new(&store, "l"), rate };
    let wait = async || {
        while limiter.acquire(1).await.is_ok() {
            locked(&store.0).permits += 1;
        }
    };

    let mut tasks: Vec<_> = (0..waiters).map(|_| Box::pin(wait())).collect();
    for now_ms in (0..seconds * 1_000).step_by(TICK_MS) {
        locked(&store.0).now_ms = now_ms;
        for task in &mut tasks {
            assert!(task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
    }
    let world = locked(&store.0);
    (world.permits, world.requests as f64 / world.permits as f64)
}

#[test]
fn ten_times_the_waiters_cost_at_most_twice_the_requests() {
    for (seconds, latency_ms) in [(60, 2), (20, 20)] {
        let (_, few) = measure(5, seconds, latency_ms);
        let (_, many) = measure(50, seconds, latency_ms);
        assert!(many <= 2.0 * few, "{seconds} s: {few:.1} requests per permit, and then {many:.1}");
    }
}

#[test]
fn waiters_get_nearly_the_whole_rate_and_no_more() {
    for waiters in [1, 5, 50] {
        let (permits, _) = measure(waiters, 60, 2);
        assert!((540..=601).contains(&permits), "{waiters} waiters got {permits} permits in a minute");
    }
}

#[test]
fn the_last_waiter_does_not_sleep_through_the_turns_of_cancelled_ones() {
    let store = Memory::default();
    let rate = Rate { permits: 1, per_ms: 2_000, burst: 1 };
    let limiter = RateLimiter { prefix: KeyPrefix::new(&store, "l"), rate };
    let mut waiters: Vec<_> = (0..25).map(|_| Box::pin(limiter.acquire(1))).collect();

    let cancelled_ms = 14_500;
    for now_ms in (0..cancelled_ms + 3_000).step_by(TICK_MS) {
        locked(&store.0).now_ms = now_ms;
        if now_ms == cancelled_ms {
            waiters = waiters.split_off(waiters.len() - 1);
        }
        waiters.retain_mut(|waiter| waiter.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }
    assert!(waiters.is_empty(), "the waiter must get the next permit");
}
