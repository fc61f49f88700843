//! Counts the requests of many waiters, on a store in memory with a simulated clock.

use std::{
    collections::BTreeMap,
    future::{pending, poll_fn},
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
};

use conclave_proto::etcdserverpb::{
    RangeResponse, ResponseOp, TxnRequest, TxnResponse, compare::TargetUnion, request_op::Request,
    response_op::Response,
};

use super::*;
use crate::{Bytes, Keys, locked, store::BoxFuture};

const LATENCY_MS: u64 = 2;
const RUN_MS: u64 = 60_000;

#[derive(Default)]
struct World {
    now_ms: u64,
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
                    let mod_revision = self.requests.cast_signed();
                    self.keys.insert(put.key, KeyValue { value: put.value, mod_revision, ..Default::default() });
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
            self.pause(LATENCY_MS).await;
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
fn measure(waiters: usize) -> (u64, f64) {
    let store = Memory::default();
    let rate = Rate { permits: 10, per_ms: 1_000, burst: 1 };
    let limiter = RateLimiter { prefix: KeyPrefix::new(&store, "l"), rate };
    let wait = async || {
        while limiter.acquire(1).await.is_ok() {
            locked(&store.0).permits += 1;
        }
    };

    let mut tasks: Vec<_> = (0..waiters).map(|_| Box::pin(wait())).collect();
    for now_ms in (0..RUN_MS).step_by(LATENCY_MS as usize) {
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
    let (few_permits, few) = measure(5);
    let (many_permits, many) = measure(50);
    assert!(many <= 2.0 * few, "{few:.1} requests per permit, and then {many:.1}");
    for permits in [few_permits, many_permits] {
        assert!((540..=601).contains(&permits), "{permits} permits in a minute");
    }
}
