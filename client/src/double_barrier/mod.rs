//! A barrier that a group enters and leaves together.
//!
//! A *member* here is a client in that group. It arrives by creating a key attached to its session. Once enough have
//! arrived, one of them records their IDs as the *participants* of a round, which ends when all their keys are gone.

mod round;

use bytes::Bytes;
use conclave_proto::etcdserverpb::{PutRequest, PutResponse, TxnRequest};

use crate::{
    Cache, CacheOptions, Error, Keys, Session, State,
    call::Repeat,
    store::{Layout, Store},
    txn,
};
use round::{Round, Step};

/// Synchronizes the start and end of rounds for a fixed number of members.
///
/// *Guarantees.* Entering blocks until enough members have arrived, and leaving until all have left or died. Late
/// arrivals join the next round, which starts after this one ends.
///
/// *Costs.* Two writes, one read and one watch per member and round. Each of n members receives 2n events. One member
/// makes an extra write.
///
/// *Failures.* The others wait for a dead member until its session expires, and then count it as having left. A process
/// paused for that long gets [`Error::SessionLost`] when it leaves. Requests with lost responses are retried.
#[derive(Clone, Debug)]
pub struct DoubleBarrier {
    session: Session,
    name: String,
    round_size: usize,
}

/// Membership in a round. Dropping it leaves without waiting for the others.
#[must_use = "dropping this leaves the barrier"]
pub struct Entered {
    member_key: MemberKey,
    cache: Cache,
}

debug_fields!(Entered { barrier_name: member_key.barrier_name, id: member_key.id });

impl Session {
    /// Returns a barrier that owns the keys under `name/`. All users must pass the same `members`.
    #[must_use]
    pub fn double_barrier(&self, name: impl Into<String>, members: usize) -> DoubleBarrier {
        DoubleBarrier { session: self.clone(), name: name.into(), round_size: members.max(1) }
    }
}

impl DoubleBarrier {
    /// Waits until enough members have arrived. Dropping the future withdraws this member.
    ///
    /// # Errors
    /// [`Error::SessionLost`], also if another client deleted this member's key, or any request error.
    pub async fn enter(&self) -> Result<Entered, Error> {
        let client = self.session.client();
        client.check_recipe_name(&self.name, Layout::Prefix(&["round"])).await?;
        let member_key = MemberKey::create(&self.session, &self.name).await?;
        let cache = Cache::fill(client, Keys::prefix(format!("{}/", self.name)), CacheOptions::default()).await?;

        loop {
            let next_step =
                cache.until(|listing| Round::of(&self.name, listing).enter(&member_key.id, self.round_size));
            let step = tokio::select! {
                step = next_step => step?,
                () = self.session.ended() => return Err(Error::SessionLost),
            };
            match step {
                Step::Go => return Ok(Entered { member_key, cache }),
                Step::Gone => return Err(Error::SessionLost),
                // Enough members have arrived. All of them try to record the round, and one succeeds.
                Step::Begin { members, after } => {
                    // The compare fails if another member has recorded a round since the revision `after`.
                    let key = round::key(&self.name);
                    let request = TxnRequest {
                        compare: vec![txn::written_at(key.clone(), after)],
                        success: vec![txn::put(key, members)],
                        failure: Vec::new(),
                    };
                    let response = client.txn_with_retry(request).await?;
                    // Whichever member recorded the round, the cache must show it, or `Begin` would repeat.
                    cache.wait_for_revision(response.header.unwrap_or_default().revision).await?;
                }
            }
        }
    }
}

impl Entered {
    /// Leaves, and waits until all participants have left or died.
    ///
    /// # Errors
    /// [`Error::SessionLost`] if the others continued without this member, or any request error. The member leaves
    /// regardless.
    pub async fn leave(mut self) -> Result<(), Error> {
        let Deleted { revision, existed } = self.member_key.release().await?;
        // The key is also missing on a retry after a lost response, but then the session is alive.
        if !existed && self.member_key.session.state() != State::Alive {
            return Err(Error::SessionLost);
        }
        self.cache.wait_for_revision(revision).await?;
        let MemberKey { barrier_name, id, .. } = &self.member_key;
        self.cache.until(|listing| Round::of(barrier_name, listing).is_finished_for(id).then_some(())).await
    }
}

/// A member's key. It exists until it is released or the session ends.
struct MemberKey {
    session: Session,
    barrier_name: String,
    id: String,
    needs_release: bool,
    /// A put that failed, was cancelled or was retried may still be in flight, and create the key after its deletion.
    may_reappear: bool,
}

/// The result of deleting a [`MemberKey`].
struct Deleted {
    revision: i64,
    existed: bool,
}

impl MemberKey {
    async fn create(session: &Session, name: &str) -> Result<Self, Error> {
        let id = format!("{:x}-{:x}", session.id(), rand::random::<u64>());
        // Build this before the put, so that its `Drop` deletes the key on error or cancellation.
        let mut member_key = Self {
            session: session.clone(),
            barrier_name: name.to_owned(),
            id,
            needs_release: true,
            may_reappear: true,
        };
        let put = PutRequest { key: member_key.key(), lease: session.id(), ..Default::default() };
        let until = tokio::time::Instant::now() + session.client().options().deadline;
        let mut retried = false;
        let _: PutResponse = session
            .client()
            .call_noting_retry("/etcdserverpb.KV/Put", Repeat::YesWithKey, put, until, None, &mut retried)
            .await?;
        member_key.may_reappear = retried;
        Ok(member_key)
    }

    fn key(&self) -> Bytes {
        Bytes::from(round::member(&self.barrier_name, &self.id))
    }

    /// Deletes the key.
    async fn release(&mut self) -> Result<Deleted, Error> {
        let response = self.session.client().txn_with_retry(self.deletion()).await?;
        self.needs_release = false;
        Ok(Deleted { revision: response.header.unwrap_or_default().revision, existed: response.succeeded })
    }

    fn deletion(&self) -> TxnRequest {
        let key = Keys::one(self.key());
        TxnRequest { compare: vec![txn::exists(key.clone())], success: vec![txn::delete(key)], failure: Vec::new() }
    }
}

impl Drop for MemberKey {
    fn drop(&mut self) {
        if self.may_reappear {
            self.session.keep_deleted(self.key());
        }
        if self.needs_release {
            self.session.client().give_back(self.deletion());
        }
    }
}
