//! Waits in the queue of a lock or election until it is acquired.
//!
//! # Invariants
//!
//! - A cancelled waiter leaves the queue, unless another attempt of it may hold the lock (`attempt`). The key is
//!   written and removed in a task that outlives the call (process test `fenced_lock`).
//! - A waiter is woken only by changes that affect it (`registry`).
//! - An acquisition is valid at a revision newer than the start of the call, because entering the queue is itself a
//!   write.
//! - At most [`MAX_WAITING`] calls wait on this member. Further calls are rejected immediately.

use std::{rc::Rc, sync::Arc};

use bytes::Bytes;
use conclave_proto::{conclave::v1::ReleaseRequest, etcdserverpb as pb};
use conclave_state::{
    error::Error,
    lease,
    session::{Patience, Rule, Turn as Told, suffix},
};
use conclave_storage::{
    mutants::{self, Mutant},
    types::LeaseId,
};
use tokio::sync::{Semaphore, oneshot};

use super::waiter_key::{self, Entered, Entry, Place, is_unknown, lease_or_new, raw};
use crate::{
    Api,
    pipeline::{metadata::Metadata, status::Status},
};

/// Maximum number of waiting calls. Each costs a few KB and one of the member's 100,000 watchers.
pub(crate) const MAX_WAITING: usize = 10_000;

/// Creates the semaphore that limits waiters across a member's runtimes.
#[must_use]
pub fn seats() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(MAX_WAITING))
}

/// A request to enter a wait queue.
pub(crate) struct Wish {
    pub(crate) name: Bytes,
    /// If 0, the server grants a lease.
    pub(crate) lease: i64,
    /// The value of the waiter's key.
    pub(crate) value: Bytes,
    pub(crate) of: For,
    /// Waiter keys to release in the same request.
    pub(crate) left: Vec<ReleaseRequest>,
    /// The client releases the key if it abandons the acquisition. All attempts of one acquisition agree on this.
    pub(crate) client_cleans_up: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum For {
    /// One of a session's numbered keys in the queue.
    Place { number: u64, rule: Rule, patience: Patience },
    /// An etcd lock, which is acquired only if the key still exists.
    Lock,
    /// A place that was there is given the new value. As in etcd, a candidate whose lease has ended is still answered.
    Office,
}

impl For {
    pub(crate) fn rule(self) -> Rule {
        if let Self::Place { rule, .. } = self { rule } else { Rule::Holders(1) }
    }

    /// Returns the part of the waiter key after the lease ID.
    pub(crate) fn suffix(self) -> String {
        if let Self::Place { number, rule, .. } = self { suffix(number, rule) } else { String::new() }
    }

    /// Converts an error in the style of the calling service, etcd's or Conclave's.
    fn status(self, error: Error) -> Status {
        if matches!(self, Self::Place { .. }) { error.into() } else { raw(error) }
    }

    fn patience(self) -> Patience {
        if let Self::Place { patience, .. } = self { patience } else { Patience::Endless }
    }
}

/// A successful acquisition.
pub(crate) struct Turn {
    pub(crate) place: Place,
    /// The header from when the key entered the queue.
    pub(crate) entered: pb::ResponseHeader,
    /// The header from the time of acquisition.
    pub(crate) reached: pb::ResponseHeader,
}

type Answer = oneshot::Sender<Result<Turn, Status>>;

/// Enters the queue and waits for the acquisition.
///
/// The work runs in its own task, so that it can release the key if the call is cancelled.
pub(crate) async fn stand(api: &Rc<Api>, who: Metadata, wish: Wish) -> Result<Turn, Status> {
    let Ok(seat) = Arc::clone(&api.seats).try_acquire_owned() else {
        // Release these keys anyway, because the current waiters may be blocked on them.
        for left in &wish.left {
            waiter_key::release(api, &who, left).await?;
        }
        return Err(wish.of.status(Error::RequestTooManyRequests));
    };
    let (answer, answered) = oneshot::channel();
    let api = Rc::clone(api);
    tokio::task::spawn_local(async move {
        attend(&api, &who, wish, answer).await;
        drop(seat);
    });
    answered.await.unwrap_or(Err(Error::Stopped.into()))
}

/// Runs an acquisition. A failure to deliver the result matters only on success, when the key must be cleaned up.
async fn attend(api: &Rc<Api>, who: &Metadata, mut wish: Wish, mut answer: Answer) {
    let lease = match lease_or_new(api, who, wish.lease).await {
        Ok(lease) => lease,
        Err(status) => return drop(answer.send(Err(status))),
    };
    loop {
        // If the queue is already watched, there is no need to read it.
        let look = !api.lines.is_followed(&wish.name);
        let entry = Entry::new(&wish, lease, look);
        let mut entered = match entry.ask(api, who).await {
            Ok(entered) => entered,
            Err(error) => {
                let _ = answer.send(Err(wish.of.status(error)));
                if is_unknown(error) {
                    entry.take_back(api, who, &wish).await;
                }
                return;
            }
        };
        wish.left.clear();
        let outcome = match claim(api, who, &wish, &mut entered).await {
            Ok(true) => tokio::select! {
                biased;
                outcome = turn(api, who, &wish, &entered) => outcome,
                () = answer.closed() => Err(Error::Canceled.into()),
                () = sent_away(api) => Err(Error::Stopped.into()),
            },
            Ok(false) => Ok(None),
            Err(error) => Err(wish.of.status(error)),
        };
        let place = entered.place;
        match outcome {
            Ok(Some(turn)) => {
                if answer.send(Ok(turn)).is_err() {
                    place.clean_up(api, who, &wish).await;
                } else if matches!(wish.of, For::Lock | For::Office) {
                    api.followers.grants.insert(place.revision);
                }
            }
            Ok(None) if answer.is_closed() => {}
            Ok(None) => continue,
            Err(status) => {
                place.clean_up(api, who, &wish).await;
                let _ = answer.send(Err(status));
            }
        }
        return;
    }
}

/// Takes over a key that a call of etcd's services found in the queue. Returns `false` if it was deleted in between.
async fn claim(api: &Api, who: &Metadata, wish: &Wish, entered: &mut Entered) -> Result<bool, Error> {
    let (None, Some(found)) = (entered.place.written, &entered.found) else { return Ok(true) };
    let value = if wish.of == For::Office { &wish.value } else { found };
    if value == found && api.followers.grants.contains(entered.place.revision) {
        return Ok(true);
    }
    entered.place.take_over(api, who, value.clone()).await
}

/// Completes when this member stops or drains, so that waiters can move to another member.
async fn sent_away(api: &Api) {
    let (mut stopping, mut draining) = (api.signals.stopping.clone(), api.handle.draining());
    // A dropped sender means that the member has stopped.
    tokio::select! {
        _ = stopping.wait_for(|stopping| *stopping) => {}
        _ = draining.wait_for(|draining| *draining) => {}
    }
}

/// Waits until the key is granted. Returns `None` if another attempt's clean-up removed it, so that this one must enter again.
async fn turn(api: &Rc<Api>, who: &Metadata, wish: &Wish, entered: &Entered) -> Result<Option<Turn>, Status> {
    let Entered { place, header, alone, .. } = entered;
    let granted = |reached| Ok(Some(Turn { place: place.clone(), entered: *header, reached }));
    if *alone {
        return granted(*header);
    }
    let status = |error| wish.of.status(error);
    let has_lease = || lease::get(&api.handle.read_view().view, LeaseId(place.lease)).is_some();
    let is_etcd = wish.of.patience() == Patience::Endless;
    let patience = if is_etcd { Patience::WhileThere } else { wish.of.patience() };
    let mut told = api.lines.wait(api, place, wish, patience).await.map_err(status)?;
    let is_held = place.is_held(&api.handle.read_view());
    if !is_held
        && !wish.client_cleans_up
        && has_lease()
        && place.was_cleaned_up(api, wish.of.rule()).await.map_err(status)?
    {
        return Ok(None);
    }
    if is_etcd && told == Told::Never {
        // etcd reports a lost key only when its turn would have come.
        told = api.lines.wait(api, place, wish, Patience::Endless).await.map_err(status)?;
    }
    let view = api.handle.read_view();
    place.check_rights(api, who, &view).map_err(status)?;
    match told {
        Told::NotYet => return Err(Error::LockHeld.into()),
        Told::Now if place.is_held(&view) || mutants::is(Mutant::LockOfTheDead) => {}
        Told::Now if wish.of == For::Office && has_lease() => return Err(raw(Error::ElectionNotLeader)),
        Told::Now if wish.of == For::Office => {}
        Told::Now if wish.of == For::Lock => return Err(Error::SessionExpired.into()),
        Told::Now | Told::Never => return Err(Error::PlaceLost.into()),
    }
    granted(api.header(view.position.revision, api.handle.status().term))
}
