//! Resumes operations that have no owner, so that a stuck one delays no other.
//!
//! Recovery bounds *calls*, not operations. It claims every unowned operation, and each call then waits for a slot in
//! the *lane* of its participant or step. Calls that have failed before have lanes of their own. A system that does not
//! respond therefore fills only its own lanes, however many operations wait for it.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::{Arc, Mutex},
    task::Poll,
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{
    Recovered,
    journal::{Coordinator, Journal, RETRY_DELAY_MS},
};
use crate::{
    Error, locked,
    store::{BoxFuture, Lease, cancel_on},
};

/// Concurrent calls in each lane.
const LANE_SLOTS: usize = 64;
/// After this many operations, a pass takes no new ones. That bounds its result.
const MAX_OPERATIONS: usize = 20_000;
/// How long an operation that a pass could not finish rests before the same pass tries it again.
const REST_MS: u64 = 5_000;

/// The receiver of a call.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Callee {
    Journal,
    Participant(String),
    Step(String),
    Undo(String),
}

/// The slots for calls, by receiver and by whether the call has failed before.
#[derive(Default)]
pub(super) struct Lanes(Mutex<BTreeMap<(Callee, bool), Arc<Semaphore>>>);

impl Lanes {
    /// Waits for a slot, which is free again when the result is dropped.
    pub(super) async fn enter(&self, callee: Callee, has_failed: bool) -> OwnedSemaphorePermit {
        let new_lane = || Arc::new(Semaphore::new(LANE_SLOTS));
        let lane = Arc::clone(locked(&self.0).entry((callee, has_failed)).or_insert_with(new_lane));
        lane.acquire_owned().await.expect("a lane is never closed")
    }
}

/// One call of `recover`.
struct Pass<'a, C: Coordinator> {
    coordinator: &'a C,
    journal: &'a Journal,
    session: &'a dyn Lease,
    lanes: &'a Lanes,
    running: BTreeMap<String, BoxFuture<'a, Result<C::State, Error>>>,
    /// The last outcome of each operation, and when it came.
    outcomes: BTreeMap<String, (Result<C::State, Error>, u64)>,
}

/// Resumes all unowned operations, including those that lose their owner meanwhile. Returns once none is running.
pub(super) async fn recover<C: Coordinator>(
    coordinator: &C,
    session: &dyn Lease,
) -> Result<Recovered<C::State>, Error> {
    let journal = coordinator.journal();
    let lanes = Lanes::default();
    let mut pass =
        Pass { coordinator, journal, session, lanes: &lanes, running: BTreeMap::new(), outcomes: BTreeMap::new() };

    pass.start(journal.unowned().await?);
    cancel_on(session.ended(), pass.run()).await;

    let ended = pass.outcomes.into_iter().map(|(id, (outcome, _))| (id, outcome));
    let cancelled = pass.running.into_keys().map(|id| (id, Err(Error::SessionLost)));
    Ok(ended.chain(cancelled).collect::<BTreeMap<_, _>>().into_iter().collect())
}

impl<C: Coordinator> Pass<'_, C> {
    async fn run(&mut self) {
        let journal = self.journal;
        loop {
            let look_again = async {
                journal.prefix.store.pause(RETRY_DELAY_MS).await;
                journal.unowned().await
            };
            match cancel_on(self.finish_running(), look_again).await {
                None => return,
                Some(Ok(unowned)) => self.start(unowned),
                Some(Err(error)) => tracing::debug!(%error, "cannot list the operations to recover; will retry"),
            }
        }
    }

    fn start(&mut self, unowned: Vec<String>) {
        // Blocked operations are retried only while another has its first try, or they would keep the pass going forever.
        let may_retry = self.running.keys().any(|id| !self.outcomes.contains_key(id));
        let now_ms = self.journal.prefix.store.steady_ms();

        for id in unowned {
            let is_due = match self.outcomes.get(&id) {
                Some((_, ended_ms)) => may_retry && now_ms >= ended_ms + REST_MS,
                None => self.outcomes.len() + self.running.len() < MAX_OPERATIONS,
            };
            if is_due && !self.running.contains_key(&id) {
                let resumed = resume(self.coordinator, self.session, self.lanes, id.clone());
                self.running.insert(id, resumed);
            }
        }
    }

    /// Drives the running operations until none is left. Cancelling it loses nothing.
    async fn finish_running(&mut self) {
        poll_fn(|context| {
            self.running.retain(|id, operation| {
                let Poll::Ready(outcome) = operation.as_mut().poll(context) else { return true };
                self.outcomes.insert(id.clone(), (outcome, self.journal.prefix.store.steady_ms()));
                false
            });
            if self.running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

fn resume<'a, C: Coordinator>(
    coordinator: &'a C,
    session: &'a dyn Lease,
    lanes: &'a Lanes,
    id: String,
) -> BoxFuture<'a, Result<C::State, Error>> {
    Box::pin(async move {
        let slot = lanes.enter(Callee::Journal, false).await;
        let claimed = coordinator.journal().claim(coordinator, session, &id, None).await?;
        drop(slot);
        coordinator.resume(session, lanes, claimed).await
    })
}

/// Runs the futures concurrently, and returns their outputs in the order in which they came.
pub(super) async fn concurrently<T>(mut futures: Vec<BoxFuture<'_, T>>) -> Vec<T> {
    let mut outputs = Vec::new();
    poll_fn(|context| {
        futures.retain_mut(|future| future.as_mut().poll(context).map(|output| outputs.push(output)).is_pending());
        if futures.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    outputs
}
