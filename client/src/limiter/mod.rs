//! A rate limit shared between processes.
//!
//! Only a write of `paid` grants permits. A waiter also takes a *turn*: a time at which no other waiter plans to ask.
//! A turn is only a hint, so a waiter that is cancelled or killed uses up nothing. The others notice its absence with a
//! few early checks.

mod rate;
#[cfg(test)]
mod tests;

use std::time::Duration;

use conclave_proto::etcdserverpb::{Compare, RequestOp};
use serde_json::json;

use self::rate::NS_PER_MS;
pub use self::rate::Rate;
use crate::{
    Error, KeyValue,
    store::{Attempts, KeyPrefix, Store, cancel_on, decode, encode, millis, require},
    txn,
};

const RECIPE: &str = "rate-limiter";
/// Key for the time at which all granted permits are replenished, in Unix nanoseconds.
const REPLENISHED_AT: &str = "paid";
/// Key for the time of the next free turn, in Unix nanoseconds.
const NEXT_TURN: &str = "later";

/// If a permit lies unused for this long, the waiter whose turn it was has gone.
const ABSENCE_NS: u128 = 500 * NS_PER_MS;
/// Each early check follows this many times later than the last, so that a long line costs only a few more of them.
const CHECK_FACTOR: u128 = 4;
/// A shorter sleep is not worth a watch on the rate.
const MIN_WATCH_MS: u64 = 2_000;

/// A token bucket in one key (the generic cell rate algorithm of ITU-T I.371).
///
/// Grants at most `burst` + rate × (T + S) permits in any period T, where S is the clock skew between clients. An
/// acquisition costs a read and a write, and a rejection one read, so acquire in batches at high rates. A wait adds a
/// write and a few reads, however many others wait. Waiters are served roughly in order.
#[derive(Clone, Debug)]
pub struct RateLimiter {
    prefix: KeyPrefix,
    rate: Rate,
}

/// The limiter's keys at one revision, and the time when they arrived.
struct Bucket {
    rate: Rate,
    rate_revision: i64,
    full_ns: u128,
    full_revision: i64,
    next_turn_ns: u128,
    next_turn_revision: i64,
    revision: i64,
    now_ns: u128,
}

struct Turn {
    due_ns: u128,
    /// The time until the next early check.
    check_ns: u128,
}

enum Attempt {
    Granted,
    Conflict,
    TooEarly { bucket: Bucket, available_ns: u128 },
}

impl RateLimiter {
    /// Creates the limiter, or changes its rate for all of its clients. The permits in use stay in use.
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

            let full_ns = rate.convert(bucket.rate, bucket.full_ns, bucket.now_ns);
            let writes = vec![prefix.put_settings(RECIPE, &rate), limiter.put_full(full_ns), limiter.end_turns()];
            if prefix.write(limiter.unchanged(&bucket), writes).await?.is_some() {
                return Ok(limiter);
            }
            attempts.back_off(&*prefix.store).await?;
        }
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
            match self.attempt(permits).await? {
                Attempt::Granted => return Ok(()),
                Attempt::Conflict => attempts.back_off(&*self.prefix.store).await?,
                Attempt::TooEarly { bucket, available_ns } => {
                    return Err(Error::Limited { retry_in: to_duration(available_ns - bucket.now_ns) });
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
        let mut turn = None;
        loop {
            let sleep = match self.attempt(permits).await? {
                Attempt::Granted => return Ok(()),
                Attempt::Conflict => None,
                Attempt::TooEarly { bucket, available_ns } => {
                    let wake_ns = self.plan_wait(&mut turn, &bucket, permits, available_ns).await?;
                    wake_ns.map(|wake_ns| (to_duration(wake_ns - bucket.now_ns), bucket.revision))
                }
            };

            // Every conflict means that another waiter made progress, so many conflicts are no reason to give up.
            match sleep {
                Some((duration, revision)) => self.sleep_unless_rate_changes(millis(duration), revision).await?,
                None if attempts.back_off(&*self.prefix.store).await.is_err() => attempts = Attempts::default(),
                None => {}
            }
        }
    }

    async fn attempt(&self, permits: u32) -> Result<Attempt, Error> {
        let bucket = self.read().await?;
        require(permits <= bucket.rate.burst, "cannot acquire more permits than the burst size")?;
        let available_ns = bucket.rate.available_ns(permits, bucket.full_ns);
        if bucket.now_ns < available_ns {
            return Ok(Attempt::TooEarly { bucket, available_ns });
        }

        let mut writes = vec![self.put_full(bucket.rate.take(permits, bucket.full_ns, bucket.now_ns))];
        if bucket.next_turn_revision != 0 && bucket.now_ns - available_ns >= ABSENCE_NS {
            writes.push(self.end_turns());
        }
        let is_granted = self.prefix.write(self.unchanged(&bucket), writes).await?.is_some();
        Ok(if is_granted { Attempt::Granted } else { Attempt::Conflict })
    }

    /// Returns when to try again, after taking a turn if necessary. Returns `None` if another waiter took that turn.
    async fn plan_wait(
        &self,
        turn: &mut Option<Turn>,
        bucket: &Bucket,
        permits: u32,
        available_ns: u128,
    ) -> Result<Option<u128>, Error> {
        let cost_ns = bucket.rate.cost_ns(permits);
        // The turns may have ended since.
        if let Some(turn) = turn.as_mut().filter(|turn| turn.due_ns < bucket.next_turn_ns) {
            if bucket.now_ns < turn.due_ns {
                turn.check_ns = turn.check_ns.saturating_mul(CHECK_FACTOR);
                let check_ns = bucket.now_ns.saturating_add(turn.check_ns).max(available_ns.saturating_add(ABSENCE_NS));
                return Ok(Some(turn.due_ns.min(check_ns)));
            }
            // Each grant takes a moment, which delays the later turns. A long delay instead needs a new turn, or
            // several waiters would ask at once.
            if available_ns - turn.due_ns < cost_ns / 2 {
                return Ok(Some(available_ns));
            }
        }

        let due_ns = bucket.next_turn_ns.max(available_ns);
        let next_turn = encode(&due_ns.saturating_add(cost_ns));
        if !self.prefix.swap(NEXT_TURN, bucket.next_turn_revision, next_turn).await? {
            return Ok(None);
        }
        let check_ns = available_ns.saturating_add(ABSENCE_NS);
        *turn = Some(Turn { due_ns, check_ns: check_ns - bucket.now_ns });
        Ok(Some(due_ns.min(check_ns)))
    }

    async fn sleep_unless_rate_changes(&self, ms: u64, revision: i64) -> Result<(), Error> {
        let store = &self.prefix.store;
        if ms < MIN_WATCH_MS {
            store.pause(ms).await;
            return Ok(());
        }
        cancel_on(store.pause(ms), store.changed(self.prefix.one("about"), revision)).await.unwrap_or(Ok(()))
    }

    async fn read(&self) -> Result<Bucket, Error> {
        let prefix = &self.prefix;
        let reads = ["about", REPLENISHED_AT, NEXT_TURN].map(|key| txn::read(prefix.one(key)));
        let ([about, full, next_turn], revision) = prefix.read(reads).await?;

        let about = about.kvs.first();
        let stored_rate = about.map(|about| prefix.settings_in::<Rate>(RECIPE, about)).transpose()?;
        let (full_ns, full_revision) = stored_time(full.kvs.first())?;
        let (next_turn_ns, next_turn_revision) = stored_time(next_turn.kvs.first())?;
        Ok(Bucket {
            rate: stored_rate.unwrap_or(self.rate).checked()?,
            rate_revision: about.map_or(0, |about| about.mod_revision),
            full_ns,
            full_revision,
            next_turn_ns,
            next_turn_revision,
            revision,
            now_ns: u128::from(prefix.store.wall_ms()) * NS_PER_MS,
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

    fn end_turns(&self) -> RequestOp {
        txn::delete(self.prefix.one(NEXT_TURN))
    }
}

/// Returns a key's time and revision, which are 0 if it is absent.
fn stored_time(kv: Option<&KeyValue>) -> Result<(u128, i64), Error> {
    kv.map_or(Ok((0, 0)), |kv| Ok((decode(kv)?, kv.mod_revision)))
}

fn to_duration(ns: u128) -> Duration {
    Duration::from_millis(ns.div_ceil(NS_PER_MS).try_into().unwrap_or(u64::MAX))
}
