//! A rate limit shared between processes.
//!
//! Only a write of `paid` grants permits. Waiters also take [`turns`], so that they do not all ask for each one.

mod rate;
#[cfg(test)]
mod tests;
mod turns;

use std::time::Duration;

use conclave_proto::etcdserverpb::{Compare, RequestOp};
use serde::{Deserialize, Serialize};
use serde_json::json;

pub use self::rate::Rate;
use self::{
    rate::NS_PER_MS,
    turns::{ABSENCE_NS, Line, Turn, Wait},
};
use crate::{
    Error,
    store::{Attempts, KeyPrefix, Store, cancel_on, decode, encode, millis, require},
    txn,
};

const RECIPE: &str = "rate-limiter";
/// Key for the time at which all granted permits are replenished, in Unix nanoseconds.
const REPLENISHED_AT: &str = "paid";
/// Key for the latest [`Forgiveness`].
const FORGIVEN: &str = "last";

/// Clients that alternate between two bursts would otherwise be forgiven each time, and exceed both limits.
const FORGIVE_INTERVAL_NS: u128 = 24 * 3_600_000 * NS_PER_MS;
/// A shorter sleep is not worth a watch.
const MIN_WATCH_MS: u64 = 2_000;

/// A token bucket in one key (the generic cell rate algorithm of ITU-T I.371).
///
/// Grants at most `burst` + rate × (T + S) permits in any period T, where S is the clock skew between clients. Permits
/// that [`RateLimiter::declare`] forgives do not count. An acquisition costs a read and a write, and a rejection one
/// read, so acquire in batches at high rates. A wait adds a write and a few reads, however many others wait. Waiters
/// are served roughly in order.
#[derive(Clone, Debug)]
pub struct RateLimiter {
    prefix: KeyPrefix,
    rate: Rate,
}

/// A change of the rate that forgave the permits in use beyond its burst.
#[derive(Serialize, Deserialize)]
struct Forgiveness {
    burst: u32,
    time_ns: u128,
}

/// The limiter's keys at one revision, and the time when they arrived.
struct Bucket {
    rate: Rate,
    rate_revision: i64,
    full_ns: u128,
    full_revision: i64,
    line: Line,
    revision: i64,
    now_ns: u128,
}

impl Bucket {
    /// Returns the wait for `permits` if the bucket is full at `full_ns`.
    fn wait(&self, permits: u32, full_ns: u128) -> Wait {
        let Self { rate, line, now_ns, .. } = *self;
        Wait { line, now_ns, available_ns: rate.available_ns(permits, full_ns), cost_ns: rate.cost_ns(permits) }
    }

    fn after_taking(&self, permits: u32) -> u128 {
        self.rate.take(permits, self.full_ns, self.now_ns)
    }
}

enum Attempt {
    Granted,
    /// Another client has written since this read.
    Conflict(Bucket),
    TooEarly(Bucket, Wait),
}

impl RateLimiter {
    /// Creates the limiter, or changes its rate for all of its clients. The permits in use stay in use. Those
    /// beyond a lower burst are forgiven, unless the burst was already as low within the last day.
    ///
    /// # Errors
    /// [`Error::BadArgument`] or [`Error::Foreign`].
    pub async fn declare(store: &(impl Store + Clone), name: &str, rate: Rate) -> Result<Self, Error> {
        let limiter = Self { prefix: KeyPrefix::new(store, name), rate: rate.checked()? };
        let prefix = &limiter.prefix;
        let mut attempts = Attempts::default();
        loop {
            let bucket = limiter.read().await?;
            if bucket.rate_revision == 0 {
                // Every field of the rate may change.
                let fixed_field = None;
                prefix.declare(RECIPE, json!(rate), fixed_field).await?;
                return Ok(limiter);
            }
            if bucket.rate == rate {
                return Ok(limiter);
            }

            let writes = limiter.change_rate(&bucket).await?;
            if prefix.write(limiter.unchanged(&bucket), writes).await?.is_some() {
                return Ok(limiter);
            }
            attempts.back_off(&*prefix.store).await?;
        }
    }

    /// Returns the writes that replace the bucket's rate with this limiter's.
    async fn change_rate(&self, bucket: &Bucket) -> Result<Vec<RequestOp>, Error> {
        let Self { prefix, rate } = self;
        // A `paid` that is older than the stored rate was not converted to it, so there is no rate to convert from.
        let former = if bucket.full_revision < bucket.rate_revision { *rate } else { bucket.rate };
        let mut full_ns = rate.convert(former, bucket.full_ns, bucket.now_ns);
        let mut writes = vec![prefix.put_settings(RECIPE, rate), txn::delete(prefix.one(turns::KEY))];

        if full_ns > rate.empty(bucket.now_ns) {
            let (last, _) = prefix.get::<Forgiveness>(FORGIVEN).await?;
            let is_repeated = last.is_some_and(|last| {
                last.burst <= rate.burst && bucket.now_ns.saturating_sub(last.time_ns) < FORGIVE_INTERVAL_NS
            });
            if !is_repeated {
                full_ns = rate.empty(bucket.now_ns);
                let forgiveness = Forgiveness { burst: rate.burst, time_ns: bucket.now_ns };
                writes.push(txn::put(prefix.key(FORGIVEN), encode(&forgiveness)));
            }
        }
        writes.push(self.put_full(full_ns));
        Ok(writes)
    }

    /// Opens an existing limiter.
    ///
    /// # Errors
    /// [`Error::NoSuch`] or [`Error::Foreign`].
    pub async fn open(store: &(impl Store + Clone), name: &str) -> Result<Self, Error> {
        let prefix = KeyPrefix::new(store, name);
        Ok(Self { rate: prefix.settings::<Rate>(RECIPE).await?.checked()?, prefix })
    }

    /// Returns the rate as of opening. Acquisitions follow later changes.
    #[must_use]
    pub fn rate(&self) -> Rate {
        self.rate
    }

    /// Acquires permits without waiting.
    ///
    /// # Errors
    /// [`Error::Limited`], or [`Error::BadArgument`] if `permits` exceeds the burst. After any other error, the permits
    /// may have been consumed.
    pub async fn try_acquire(&self, permits: u32) -> Result<(), Error> {
        let mut attempts = Attempts::default();
        loop {
            match self.attempt(permits, None).await? {
                Attempt::Granted => return Ok(()),
                Attempt::Conflict(_) => attempts.back_off(&*self.prefix.store).await?,
                Attempt::TooEarly(_, wait) => {
                    return Err(Error::Limited { retry_in: to_duration(wait.available_ns - wait.now_ns) });
                }
            }
        }
    }

    /// Acquires permits, waiting until they are available. A call that is cancelled while it waits consumes none.
    ///
    /// # Errors
    /// Same as [`RateLimiter::try_acquire`], except for [`Error::Limited`].
    pub async fn acquire(&self, permits: u32) -> Result<(), Error> {
        let mut attempts = Attempts::default();
        let mut turn: Option<Turn> = None;
        loop {
            let (bucket, wait) = match self.attempt(permits, turn.as_ref()).await? {
                Attempt::Granted => return Ok(()),
                Attempt::TooEarly(bucket, wait) => (bucket, wait),
                // The other client has probably taken as many permits. If those were the last, a retry would be in vain.
                Attempt::Conflict(bucket) => match bucket.wait(permits, bucket.after_taking(permits)) {
                    wait if wait.now_ns < wait.available_ns => (bucket, wait),
                    _ => {
                        attempts.back_off(&*self.prefix.store).await?;
                        continue;
                    }
                },
            };
            attempts = Attempts::default();

            let wake_ns = match turn.as_ref().and_then(|turn| turn.next_attempt_ns(wait)) {
                Some(wake_ns) => wake_ns,
                None => {
                    let (taken, wake_ns) = Turn::take(&self.prefix, wait).await?;
                    turn = Some(taken);
                    wake_ns
                }
            };
            self.sleep_unless_turns_end(wake_ns, bucket.revision).await?;
        }
    }

    async fn attempt(&self, permits: u32, turn: Option<&Turn>) -> Result<Attempt, Error> {
        let bucket = self.read().await?;
        require(permits <= bucket.rate.burst, "cannot acquire more permits than the burst size")?;
        let wait = bucket.wait(permits, bucket.full_ns);
        let lies_unused = wait.now_ns >= wait.available_ns.saturating_add(ABSENCE_NS);
        let is_early = turn.is_some_and(|turn| turn.is_early(wait.line, wait.now_ns));
        if wait.now_ns < wait.available_ns || (is_early && !lies_unused) {
            return Ok(Attempt::TooEarly(bucket, wait));
        }

        let mut writes = vec![self.put_full(bucket.after_taking(permits))];
        if lies_unused && bucket.line.has_turns_after(wait.now_ns + wait.cost_ns) {
            writes.extend([txn::delete(self.prefix.one(turns::KEY)), txn::put(self.prefix.key(turns::END_KEY), "")]);
        }
        let is_granted = self.prefix.write(self.unchanged(&bucket), writes).await?.is_some();
        Ok(if is_granted { Attempt::Granted } else { Attempt::Conflict(bucket) })
    }

    async fn sleep_unless_turns_end(&self, wake_ns: u128, revision: i64) -> Result<(), Error> {
        let store = &self.prefix.store;
        let ms = millis(to_duration(wake_ns.saturating_sub(self.now_ns())));
        if ms < MIN_WATCH_MS {
            store.pause(ms).await;
            return Ok(());
        }

        // This range has the rate and `END_KEY`, but neither of the keys that each permit changes.
        let signals = self.prefix.between("about", turns::KEY);
        cancel_on(store.pause(ms), store.changed(signals, revision)).await.unwrap_or(Ok(()))
    }

    fn now_ns(&self) -> u128 {
        u128::from(self.prefix.store.wall_ms()) * NS_PER_MS
    }

    async fn read(&self) -> Result<Bucket, Error> {
        let prefix = &self.prefix;
        let reads = ["about", REPLENISHED_AT, turns::KEY].map(|key| txn::read(prefix.one(key)));
        let ([about, full, line], revision) = prefix.read(reads).await?;

        let about = about.kvs.first();
        let stored_rate = about.map(|about| prefix.settings_in::<Rate>(RECIPE, about)).transpose()?;
        let full = full.kvs.first();
        Ok(Bucket {
            rate: stored_rate.unwrap_or(self.rate).checked()?,
            rate_revision: about.map_or(0, |about| about.mod_revision),
            full_ns: full.map(decode).transpose()?.unwrap_or(0),
            full_revision: full.map_or(0, |full| full.mod_revision),
            line: Line::decode(line.kvs.first())?,
            revision,
            now_ns: self.now_ns(),
        })
    }

    /// These conditions fail if another client has taken permits or changed the rate since the read.
    fn unchanged(&self, bucket: &Bucket) -> Vec<Compare> {
        vec![
            txn::written_at(self.prefix.key(REPLENISHED_AT), bucket.full_revision),
            txn::written_at(self.prefix.key("about"), bucket.rate_revision),
        ]
    }

    fn put_full(&self, full_ns: u128) -> RequestOp {
        txn::put(self.prefix.key(REPLENISHED_AT), encode(&full_ns))
    }
}

fn to_duration(ns: u128) -> Duration {
    Duration::from_millis(ns.div_ceil(NS_PER_MS).try_into().unwrap_or(u64::MAX))
}
