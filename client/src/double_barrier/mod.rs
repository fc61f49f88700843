//! Several that begin together, and end together.
//!
//! Each has a key that goes with its session. Once there are enough, one of them writes down who takes part in the
//! round; the round is over when none of those has its key any more.

mod round;

use bytes::Bytes;
use conclave_proto::etcdserverpb::{PutRequest, PutResponse, TxnRequest};

use crate::{Cache, CacheOptions, Error, Keys, Session, State, call::Repeat, txn};
use round::{Round, Step};

/// Rounds that a number of members begin together and end together.
///
/// *Guarantees.* Nobody enters before as many have come as take part, and nobody has left before all of them have left
/// or died. Who comes too late for a round takes part in the next one, which begins when this one is over.
///
/// *Costs.* Each member sends two writes a round, one read, and holds one watch, which tells it of the others: n
/// members hear of 2 n changes each. One of them sends one write more.
///
/// *Fails* so: a member that dies is counted as one that has left, as soon as its session is over. Until then the
/// others wait. A process that was paused for longer hears [`Error::SessionLost`] when it leaves: the others went on
/// without it. Answers that are lost are asked for again.
#[derive(Clone)]
pub struct DoubleBarrier {
    session: Session,
    name: String,
    members: usize,
}

/// Takes part in a round. Dropped, it leaves without waiting for the others.
#[must_use = "who drops this has left"]
pub struct Entered {
    place: MemberKey,
    all: Cache,
}

impl Session {
    /// All who use it must say the same number of members. The keys below `name/` are the barrier's.
    #[must_use]
    pub fn double_barrier(&self, name: impl Into<String>, members: usize) -> DoubleBarrier {
        DoubleBarrier { session: self.clone(), name: name.into(), members: members.max(1) }
    }
}

impl DoubleBarrier {
    /// Waits until as many have come as take part. Dropped before that, it has not come.
    ///
    /// # Errors
    /// [`Error::SessionLost`], also if somebody else deleted its key; what any call may come to.
    pub async fn enter(&self) -> Result<Entered, Error> {
        let client = self.session.client();
        let place = MemberKey::take(&self.session, &self.name).await?;
        let all = Cache::fill(client, Keys::prefix(format!("{}/", self.name)), CacheOptions::default()).await?;
        loop {
            let step = all.until(|all| Round::of(&self.name, all).enter(&place.id, self.members));
            let step = tokio::select! {
                step = step => step?,
                () = self.session.ended() => return Err(Error::SessionLost),
            };
            match step {
                Step::Go => return Ok(Entered { place, all }),
                Step::Gone => return Err(Error::SessionLost),
                Step::Begin { members, after } => {
                    let key = round::key(&self.name);
                    let request = TxnRequest {
                        compare: vec![txn::written_at(key.clone(), after)],
                        success: vec![txn::put(key, members)],
                        failure: Vec::new(),
                    };
                    let answer = client.txn_again(request).await?;
                    // Also if it was somebody else: what there is to see now is another state.
                    all.wait_for_revision(answer.header.unwrap_or_default().revision).await?;
                }
            }
        }
    }
}

impl Entered {
    /// Waits until all who take part have left, or died.
    ///
    /// # Errors
    /// [`Error::SessionLost`] if the others did not wait for this one; what any call may come to. It has left then too.
    pub async fn leave(mut self) -> Result<(), Error> {
        let (revision, was_there) = self.place.give_back().await?;
        // It is not there either if the first answer to this was lost, but then the session lives.
        if !was_there && self.place.session.state() != State::Alive {
            return Err(Error::SessionLost);
        }
        self.all.wait_for_revision(revision).await?;
        let (name, id) = (self.place.name.clone(), self.place.id.clone());
        self.all.until(|all| Round::of(&name, all).is_over_for(&id).then_some(())).await
    }
}

/// A key that stands for a member, until it is given back or the session ends.
struct MemberKey {
    session: Session,
    name: String,
    id: String,
    is_taken: bool,
}

impl MemberKey {
    async fn take(session: &Session, name: &str) -> Result<Self, Error> {
        let id = format!("{:x}-{:x}", session.id(), rand::random::<u64>());
        // From here on there may be a key to give back, whatever happens.
        let place = Self { session: session.clone(), name: name.to_owned(), id, is_taken: true };
        let put = PutRequest { key: place.key(), lease: session.id(), ..Default::default() };
        session.client().call::<_, PutResponse>("/etcdserverpb.KV/Put", Repeat::Yes, put).await?;
        Ok(place)
    }

    fn key(&self) -> Bytes {
        Bytes::from(round::member(&self.name, &self.id))
    }

    /// The revision at which it was gone, and whether it was there until then.
    async fn give_back(&mut self) -> Result<(i64, bool), Error> {
        let answer = self.session.client().txn_again(self.departure()).await?;
        self.is_taken = false;
        Ok((answer.header.unwrap_or_default().revision, answer.succeeded))
    }

    fn departure(&self) -> TxnRequest {
        let key = Keys::one(self.key());
        TxnRequest { compare: vec![txn::is_there(key.clone())], success: vec![txn::delete(key)], failure: Vec::new() }
    }
}

impl Drop for MemberKey {
    fn drop(&mut self) {
        // Without a runtime nothing can be sent; the session ends with its task.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        if !self.is_taken {
            return;
        }
        let (departure, session) = (self.departure(), self.session.clone());
        runtime.spawn(async move {
            // As long as the session lives others wait for this.
            while session.state() != State::Lost {
                match session.client().txn_again(departure.clone()).await {
                    Ok(_) | Err(Error::Refused { .. }) => return,
                    Err(error) => tracing::debug!(%error, "a member leaves a barrier later"),
                }
            }
        });
    }
}
