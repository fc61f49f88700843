//! Assigns shards to live workers.
//!
//! | Key | Contents |
//! |---|---|
//! | `worker/ID` | A live worker's weight, attached to its lease |
//! | `plan` | The worker that should own each shard |
//! | `owner/SHARD` | The ID of the worker that owns it now. The key's revision is the fencing token |

use std::{
    collections::BTreeMap,
    sync::Arc,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use bytes::Bytes;
use conclave_proto::etcdserverpb::Compare;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;

use super::{Member, check_slots, table::Table};
use crate::{
    Error, State,
    clock::checked_wait,
    store::{KeyPrefix, Lease, Store, cancel_on, decode, either, until_lost},
    txn,
};

const RECIPE: &str = "assigner";

#[derive(Serialize, Deserialize)]
struct Settings {
    shards: u32,
}

/// Gives each of a number of shards to one worker at a time. Workers get shards in proportion to their weights, and
/// keep them where possible. Each ownership has a fencing token.
///
/// ```no_run
/// # use conclave_client::{Client, Error, Session, placement::Assigner};
/// # async fn run(client: &Client, session: &Session) -> Result<(), Error> {
/// let mut member = Assigner::declare(client, "carts", 64).await?.join(session, "10.0.0.7:8080", 1).await?;
/// loop {
///     let moves = member.next().await?;
///     // Save the state of revoked shards here: the next call releases them.
///     println!("{} shards come, {} go", moves.gained.len(), moves.revoked.len());
/// }
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Assigner {
    pub(crate) prefix: KeyPrefix,
    pub(crate) shards: u32,
}

/// The owner of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Owner {
    pub name: String,
    pub token: i64,
}

/// All keys of an assigner, at one revision. Workers are known by `NAME#NONCE`.
pub(super) struct View {
    /// Each worker's weight.
    pub(super) workers: BTreeMap<String, u32>,
    pub(super) plan: Table,
    /// When the plan was written, or 0 if there is none.
    pub(super) plan_revision: i64,
    /// Each owned shard's worker and fencing token.
    pub(super) owners: BTreeMap<u32, (String, i64)>,
    pub(super) revision: i64,
}

impl Assigner {
    /// Creates the assigner if needed. It owns all keys under `name/`.
    ///
    /// # Errors
    /// [`Error::BadArgument`], also if it exists with a different shard count, or [`Error::Foreign`].
    pub async fn declare(store: &(impl Store + Clone), name: &str, shards: u32) -> Result<Self, Error> {
        check_slots("shards", shards)?;
        let prefix = KeyPrefix::new(store, name);
        let immutable_setting = Some("shards");
        prefix.declare(RECIPE, json!(Settings { shards }), immutable_setting).await?;
        Ok(Self { prefix, shards })
    }

    /// Opens an existing assigner.
    ///
    /// # Errors
    /// [`Error::NoSuch`] or [`Error::Foreign`].
    pub async fn open(store: &(impl Store + Clone), name: &str) -> Result<Self, Error> {
        let prefix = KeyPrefix::new(store, name);
        let Settings { shards } = prefix.settings(RECIPE).await?;
        check_slots("shards", shards).map(|()| Self { prefix, shards })
    }

    /// Joins as a worker until the session ends. `name`, typically an address, is visible to other clients.
    ///
    /// # Errors
    /// [`Error::SessionLost`] or [`Error::BadArgument`].
    pub async fn join(&self, session: &(impl Lease + Clone), name: &str, weight: u32) -> Result<Member, Error> {
        Member::join(self.clone(), Arc::new(session.clone()), name, weight).await
    }

    /// Returns each shard's owner, or `None` while it moves. Call again if an owner rejects a request.
    ///
    /// # Errors
    /// [`Error::Foreign`], or any request error.
    pub async fn owners(&self) -> Result<Vec<Option<Owner>>, Error> {
        let view = self.view().await?;
        let owner = |shard| {
            // An owner key can outlast a worker that has left, and then counts for nothing.
            let (id, token) = view.owners.get(&shard).filter(|(id, _)| view.workers.contains_key(id))?;
            let (name, _nonce) = id.rsplit_once('#')?;
            Some(Owner { name: name.to_owned(), token: *token })
        };
        Ok((0..self.shards).map(owner).collect())
    }

    pub(super) fn owner_key(&self, shard: u32) -> Bytes {
        self.prefix.key(format_args!("owner/{shard:04}"))
    }

    pub(super) async fn view(&self) -> Result<View, Error> {
        let prefix = &self.prefix;
        let ([workers, plan, owners], revision) =
            prefix.read([prefix.all("worker/"), prefix.one("plan"), prefix.all("owner/")].map(txn::read)).await?;

        let mut view = View {
            workers: BTreeMap::new(),
            plan: Table::default(),
            plan_revision: 0,
            owners: BTreeMap::new(),
            revision,
        };
        for kv in &workers.kvs {
            view.workers.insert(prefix.suffix(kv).to_owned(), decode(kv)?);
        }
        for kv in &owners.kvs {
            let shard = prefix.suffix(kv).parse().map_err(|error| Error::foreign(kv, error))?;
            view.owners.insert(shard, (String::from_utf8_lossy(&kv.value).into_owned(), kv.mod_revision));
        }
        if let Some(kv) = plan.kvs.first() {
            view.plan = decode(kv)?;
            view.plan_revision = kv.mod_revision;
        }
        Ok(view)
    }
}

/// One period of ownership of a shard. Clones share it.
#[derive(Clone)]
pub struct Shard {
    pub(super) number: u32,
    pub(super) token: i64,
    pub(super) assigner: Assigner,
    pub(super) lease: Arc<dyn Lease>,
    /// Closed when the member releases the shard.
    pub(super) held: watch::Receiver<()>,
    /// Its key was found deleted or overwritten.
    pub(super) is_lost: Arc<AtomicBool>,
    /// Tells the member that the application has found the session unprotected, and may have stopped serving the shard.
    pub(super) was_unprotected: watch::Sender<bool>,
}

debug_fields!(Shard { number: number, token: token });

impl Shard {
    #[must_use]
    pub fn number(&self) -> u32 {
        self.number
    }

    /// The fencing token: each later owner of this shard has a higher one.
    #[must_use]
    pub fn token(&self) -> i64 {
        self.token
    }

    /// Returns a condition that is true only if the shard has had no later owner.
    #[must_use]
    pub fn fence(&self) -> Compare {
        txn::written_at(self.assigner.owner_key(self.number), self.token)
    }

    /// Writes a key only if the shard is still owned. Returns the revision.
    ///
    /// # Errors
    /// [`Error::Fenced`]: nothing was written.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<i64, Error> {
        let revision = self.assigner.prefix.write(vec![self.fence()], vec![txn::put(key, value)]).await?;
        self.is_lost.fetch_or(revision.is_none(), Relaxed);
        revision.ok_or(Error::Fenced)
    }

    /// Returns whether this worker still owns the shard, by the local clock.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        let is_released = self.held.has_changed().is_err();
        if is_released || self.is_lost.load(Relaxed) {
            return false;
        }

        let is_alive = self.lease.state() == State::Alive;
        if !is_alive {
            self.was_unprotected.send_replace(true);
        }
        is_alive
    }

    /// Runs `work`, cancelling it (at its next await) before another worker can own the shard. [`Member::next`]
    /// reports the shard as gained again if this worker is to resume it.
    ///
    /// # Errors
    /// [`Error::Fenced`] if the work was cancelled, or was no longer protected when it returned.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        cancel_on(self.unprotected(), work).await.filter(|_| self.is_protected()).ok_or(Error::Fenced)
    }

    /// Completes when the shard may have passed to another worker.
    pub async fn unprotected(&self) {
        let taken = async {
            let key = self.assigner.owner_key(self.number);
            until_lost(&*self.assigner.prefix.store, key, |kv| kv.mod_revision == self.token).await;
            self.is_lost.store(true, Relaxed);
        };
        let unprotected = async {
            self.lease.unprotected().await;
            self.was_unprotected.send_replace(true);
        };
        // The worker releases the shard, the session may have expired, or the owner key is deleted or overwritten.
        checked_wait(|| !self.is_protected(), either(either(self.held.clone().changed(), unprotected), taken)).await;
    }
}
