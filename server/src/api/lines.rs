//! The lines in which somebody waits by way of this runtime. One watcher follows each, however many wait in it, so that a hand-over costs
//! the same with two who wait and with ten thousand.
//!
//! *Invariant*: a turn is given as of a revision at which the place was there and the line's rule let it in. After that nothing but its
//! own end takes the turn away, so no round with the leader is needed.
//!
//! *Bounds.* [`MAX_KEYS`] in all lines together; who waits in a line for which there is no room is refused.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use conclave_proto::mvccpb::{Event, event::EventType};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use super::{
    Api,
    attempt::{self, RecentGrants},
    line::Wish,
    lookout::{Lookout, Of},
    place::{self, Place, patiently},
};
use crate::{
    error::Error,
    session::{Patience, Seat, Turn, Turns, line_of},
    types::Revision,
};

/// Keys that are held for all lines of a runtime, about 200 bytes each.
pub(super) const MAX_KEYS: usize = 100_000;
/// Places that were given back and that a runtime has not looked at.
const MAX_RELEASED: usize = 1_024;
/// How long a line is followed when nobody waits any more: two who take turns need not begin anew each time.
const LINGER: Duration = Duration::from_secs(2);

/// With so many waiting by way of one runtime a line does not run empty while places gather, and for how long they do
/// (`docs/decisions/leases-and-locks.md`).
const CROWD: usize = 3;
const GATHER: Duration = Duration::from_millis(1);

/// See the top of this file.
#[derive(Default)]
pub(super) struct Lines {
    followed: RefCell<BTreeMap<Bytes, Rc<Followed>>>,
    keys: Cell<usize>,
    /// Until when places gather, if some do.
    gathering: Cell<Option<Instant>>,
}

type Tell = oneshot::Sender<Result<Turn, Error>>;

#[derive(Default)]
struct Followed(RefCell<Turns<Tell>>);

/// A place that was given back: its key, and the revision that made it.
type Released = (Bytes, Revision);

/// Who follows which line, in all runtimes of the member: what is given back by way of one is known to those who wait by way of another.
#[derive(Debug, Default)]
pub struct Followers {
    by_prefix: Mutex<BTreeMap<Bytes, Vec<mpsc::Sender<Released>>>>,
    pub(super) grants: RecentGrants,
}

impl Followers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Bytes, Vec<mpsc::Sender<Released>>>> {
        self.by_prefix.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn join(&self, prefix: &Bytes) -> mpsc::Receiver<Released> {
        let (tell, told) = mpsc::channel(MAX_RELEASED);
        self.lock().entry(prefix.clone()).or_default().push(tell);
        told
    }

    /// To be called when a receiver of the line was dropped.
    fn leave(&self, prefix: &Bytes) {
        let mut all = self.lock();
        if let Some(followers) = all.get_mut(prefix) {
            followers.retain(|follower| !follower.is_closed());
            if followers.is_empty() {
                all.remove(prefix);
            }
        }
    }

    /// Whoever is not told now learns it from the log.
    pub(super) fn release(&self, key: &Bytes, created: Revision) {
        let Some(prefix) = line_of(key) else { return };
        for follower in self.lock().get(prefix).into_iter().flatten() {
            let _ = follower.try_send((key.clone(), created));
        }
    }
}

fn tell(told: Vec<(Tell, Turn)>) {
    for (who, turn) in told {
        // Who is gone has given up its place.
        let _ = who.send(Ok(turn));
    }
}

impl Lines {
    /// Waits until a place is let in by the rule.
    ///
    /// # Errors
    /// `RequestTooManyRequests` if there is no room for its line, or for its watcher.
    pub(super) async fn wait(
        &self,
        api: &Rc<Api>,
        place: &Place,
        wish: &Wish,
        patience: Patience,
    ) -> Result<Turn, Error> {
        let followed = self.follow(api, &place.prefix);
        let (who, told) = oneshot::channel();
        let (seat, at_once) =
            followed.0.borrow_mut().wait((place.key.clone(), place.revision), wish.of.rule(), patience, who);
        tell(at_once);
        let _here = Here { followed: &followed, seat };
        let turn = told.await.unwrap_or(Err(Error::Stopped))?;
        if turn == Turn::Now && !wish.client_cleans_up {
            // While these keys exist, another attempt's clean-up takes this waiter for blocked and may delete its key.
            let released = followed.0.borrow().released_before(place.revision);
            for (key, created) in released {
                attempt::deleted(api, &key, created).await?;
            }
        }
        Ok(turn)
    }

    /// Who has just handed a lock on and goes to the end of a crowd is in no hurry: it waits for others who do, so that one
    /// write of the log serves them all, and none stands between two holders.
    pub(super) async fn gather(&self, prefix: &[u8]) {
        if self.followed.borrow().get(prefix).is_some_and(|line| line.0.borrow().waiters() >= CROWD) {
            let until = self.gathering.get().unwrap_or_else(|| Instant::now() + GATHER);
            self.gathering.set(Some(until));
            tokio::time::sleep_until(until).await;
            self.gathering.set(None);
        }
    }

    /// Whether that of a name is followed.
    pub(super) fn is_followed(&self, name: &[u8]) -> bool {
        self.followed.borrow().contains_key(&place::line_of(name))
    }

    fn follow(&self, api: &Rc<Api>, prefix: &Bytes) -> Rc<Followed> {
        if let Some(followed) = self.followed.borrow().get(prefix) {
            return Rc::clone(followed);
        }
        let followed = Rc::<Followed>::default();
        self.followed.borrow_mut().insert(prefix.clone(), Rc::clone(&followed));
        let (api, prefix, line) = (Rc::clone(api), prefix.clone(), Rc::clone(&followed));
        tokio::task::spawn_local(async move {
            let released = api.followers.join(&prefix);
            let outcome = line.keep_up(&api, &prefix, released).await;
            api.followers.leave(&prefix);
            // Nobody comes in between: there is no await until it is forgotten.
            api.lines.followed.borrow_mut().remove(&prefix);
            api.lines.count(line.0.borrow().places(), 0);
            let error = outcome.err().unwrap_or(Error::Stopped);
            line.0.borrow_mut().dissolve().for_each(|who| {
                let _ = who.send(Err(error));
            });
        });
        followed
    }

    fn count(&self, before: usize, now: usize) {
        self.keys.set(self.keys.get() + now - before);
    }
}

/// Somebody waits; it does so no more when this is dropped.
struct Here<'f> {
    followed: &'f Followed,
    seat: Seat,
}

impl Drop for Here<'_> {
    fn drop(&mut self) {
        self.followed.0.borrow_mut().give_up(self.seat);
    }
}

impl Followed {
    /// Comes back when nobody has waited for a while.
    async fn keep_up(&self, api: &Api, prefix: &Bytes, mut released: mpsc::Receiver<Released>) -> Result<(), Error> {
        loop {
            let view = api.handle.read_view();
            let at = view.position.revision;
            let mut lookout = Lookout::open(api, place::all_below(prefix), at, Of::Both)?;
            let keys = patiently(async || place::keys(api, view.clone(), prefix, MAX_KEYS).await).await?;
            self.change(&api.lines, |turns| turns.read(keys, at))?;
            loop {
                tokio::select! {
                    seen = lookout.next() => match seen? {
                        Some((_, event)) => self.change(&api.lines, |turns| see(turns, event))?,
                        // Something was missed: the line is read again.
                        None => break,
                    },
                    Some((key, created)) = released.recv() => {
                        self.change(&api.lines, |turns| turns.release(&key, created))?;
                    }
                    () = tokio::time::sleep(LINGER) => if self.0.borrow().is_idle() {
                        return Ok(());
                    },
                }
            }
        }
    }

    fn change(&self, lines: &Lines, change: impl FnOnce(&mut Turns<Tell>) -> Vec<(Tell, Turn)>) -> Result<(), Error> {
        let mut turns = self.0.borrow_mut();
        let before = turns.places();
        let told = change(&mut turns);
        lines.count(before, turns.places());
        drop(turns);
        tell(told);
        if lines.keys.get() > MAX_KEYS { Err(Error::RequestTooManyRequests) } else { Ok(()) }
    }
}

fn see(turns: &mut Turns<Tell>, event: Event) -> Vec<(Tell, Turn)> {
    let Some(kv) = event.kv else { return Vec::new() };
    let at = Revision(kv.mod_revision);
    if event.r#type == EventType::Put as i32 {
        turns.put(kv.key, Revision(kv.create_revision), at)
    } else {
        turns.delete(&kv.key, at)
    }
}
