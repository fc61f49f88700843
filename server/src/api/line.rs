//! Waiting in the line before a lock or an office, until it is one's turn.
//!
//! *Invariants*
//! - A cancelled waiter leaves the queue, unless another attempt of it may hold the lock (`attempt`). The key is written and
//!   removed in a task that outlives the call (process test `locks`).
//! - Nobody is woken by a change that does not concern him (`lines`).
//! - That it is one's turn is true as of a revision that is newer than the call, since the place was taken by a write of its own.
//! - As many as [`MAX_WAITING`] stand in lines by way of this member; who comes then is refused at once.

use std::{rc::Rc, sync::Arc};

use bytes::Bytes;
use conclave_proto::{conclave::v1::ReleaseRequest, etcdserverpb as pb};
use tokio::sync::{Semaphore, oneshot};

use super::{
    Api,
    metadata::Metadata,
    place::{self, Entered, Entry, Place, is_unknown, lease_or_new, raw},
    status::Status,
};
use crate::{
    error::Error,
    lease,
    mutants::{self, Mutant},
    session::{Patience, Rule, Turn as Told, suffix},
    types::LeaseId,
};

/// Calls that may stand in lines at the same time. Each costs a few KB and one of the member's 100,000 watchers.
pub(super) const MAX_WAITING: usize = 10_000;

/// Room for those who wait, shared by all runtimes of a member.
#[must_use]
pub fn seats() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(MAX_WAITING))
}

/// Who wants to stand in which line.
pub(super) struct Wish {
    pub(super) name: Bytes,
    /// 0: the server grants one.
    pub(super) lease: i64,
    /// What the key is to hold.
    pub(super) value: Bytes,
    pub(super) of: For,
    /// Places that are given back by the request that takes this one.
    pub(super) left: Vec<ReleaseRequest>,
    /// The client releases the key if it abandons the acquisition. All attempts of one acquisition agree on this.
    pub(super) client_cleans_up: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum For {
    /// One of the places that a session may have in the line.
    Place { number: u64, rule: Rule, patience: Patience },
    /// The turn is only a turn while the key is there.
    Lock,
    /// A place that was there is given the new value. As in etcd, a candidate whose lease has ended is still answered.
    Office,
}

impl For {
    pub(super) fn rule(self) -> Rule {
        if let Self::Place { rule, .. } = self { rule } else { Rule::Holders(1) }
    }

    /// What the key of the place has behind its lease.
    pub(super) fn suffix(self) -> String {
        if let Self::Place { number, rule, .. } = self { suffix(number, rule) } else { String::new() }
    }

    /// As etcd's services answer, or as our own do.
    fn status(self, error: Error) -> Status {
        if matches!(self, Self::Place { .. }) { error.into() } else { raw(error) }
    }

    fn patience(self) -> Patience {
        if let Self::Place { patience, .. } = self { patience } else { Patience::Endless }
    }
}

/// It is the caller's turn.
pub(super) struct Turn {
    pub(super) place: Place,
    /// As of when the place was taken.
    pub(super) entered: pb::ResponseHeader,
    /// As of when it was its turn.
    pub(super) reached: pb::ResponseHeader,
}

type Answer = oneshot::Sender<Result<Turn, Status>>;

/// Waits until it is the caller's turn.
///
/// The work is done in a task of its own. If the caller goes, it is not dropped half-way but gives the place back.
pub(super) async fn stand(api: &Rc<Api>, who: Metadata, wish: Wish) -> Result<Turn, Status> {
    let Ok(seat) = Arc::clone(&api.seats).try_acquire_owned() else {
        // Those who have the seats may wait for these.
        for left in &wish.left {
            place::release(api, &who, left).await?;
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

/// Who goes before an answer comes has no use for it: that it cannot be given matters only where a turn is.
async fn attend(api: &Rc<Api>, who: &Metadata, mut wish: Wish, mut answer: Answer) {
    let lease = match lease_or_new(api, who, wish.lease).await {
        Ok(lease) => lease,
        Err(status) => return drop(answer.send(Err(status))),
    };
    loop {
        // Whoever follows the line knows it soon enough.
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

/// Comes back when this member is about to go, and those who wait had better do so at another one.
async fn sent_away(api: &Api) {
    let (mut stopping, mut draining) = (api.signals.stopping.clone(), api.handle.draining());
    // A sender that is gone means that the member is gone with it.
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
