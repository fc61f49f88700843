//! The key prefix of a queue, topic or ring, and key operations shared by all recipes.
//!
//! A *recipe* is a coordination tool that this library builds from the keys under `NAME/`. *Declaring* a recipe writes
//! `NAME/about`, which records its kind, the version of its key layout, and its settings.

use std::{fmt::Display, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_proto::{
    etcdserverpb::{Compare, RangeResponse, RequestOp, TxnRequest, response_op::Response},
    mvccpb::KeyValue,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{Lease, Store, cancel_on};
use crate::{Error, Keys, txn};

const MAX_NAME_BYTES: usize = 128;
/// Durations are capped at about 8,900 years, so that small sums cannot overflow.
const MAX_MS: u64 = 1 << 48;

/// The value of `NAME/about`.
#[derive(Serialize, Deserialize)]
pub(super) struct RecipeInfo<T> {
    recipe: String,
    version: u32,
    settings: T,
}

/// Returns the version of the layout in `docs/internals/recipe-keys.md` that these settings need.
///
/// A topic that keeps unread records has its own, so that a producer which would drop them refuses to open it.
fn layout_version(settings: &serde_json::Value) -> u32 {
    if settings["drop_unread"] == false { 2 } else { 1 }
}

/// A store and a recipe's name. The methods take keys relative to `NAME/`.
#[derive(Clone)]
pub(crate) struct KeyPrefix {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) name: Arc<str>,
    /// The keys to delete if a prefix quota refuses a write.
    pub(super) reserve: Option<Keys>,
}

debug_fields!(KeyPrefix { name: name });

impl KeyPrefix {
    pub(crate) fn new(store: &(impl Store + Clone), name: &str) -> Self {
        Self { store: Arc::new(store.clone()), name: name.into(), reserve: None }
    }

    /// Returns the prefix of a recipe that is a part of this one.
    pub(crate) fn below(&self, rest: impl Display) -> Self {
        Self { name: format!("{}/{rest}", self.name).into(), ..self.clone() }
    }

    pub(crate) fn key(&self, rest: impl Display) -> Bytes {
        format!("{}/{rest}", self.name).into()
    }

    /// Returns the range of a single key.
    pub(crate) fn one(&self, rest: impl Display) -> Keys {
        Keys::one(self.key(rest))
    }

    /// Returns the range of all keys that start with `prefix`.
    pub(crate) fn all(&self, prefix: impl Display) -> Keys {
        Keys::prefix(self.key(prefix))
    }

    /// Returns the range from `first` to just before `end`. `0` follows `/`, so `"dead0"` is the end of `"dead/"`.
    pub(crate) fn between(&self, first: impl Display, end: impl Display) -> Keys {
        Keys::between(self.key(first), self.key(end))
    }

    /// Returns the part of the key after `NAME/` and one more segment: `a/b` for `NAME/dead/a/b`. It is empty for a
    /// key of another form.
    pub(crate) fn suffix<'a>(&self, kv: &'a KeyValue) -> &'a str {
        let below = kv.key.get(self.name.len() + 1..).and_then(|below| str::from_utf8(below).ok());
        below.and_then(|below| below.split_once('/')).map_or("", |(_, rest)| rest)
    }

    /// Returns the responses and their common revision.
    pub(crate) async fn read<const N: usize>(&self, reads: [RequestOp; N]) -> Result<([RangeResponse; N], i64), Error> {
        let (responses, revision) = self.read_each(reads.into()).await?;
        let mut responses = responses.into_iter();
        Ok((std::array::from_fn(|_| responses.next().unwrap_or_default()), revision))
    }

    pub(crate) async fn read_each(&self, reads: Vec<RequestOp>) -> Result<(Vec<RangeResponse>, i64), Error> {
        let response = self.store.read(reads).await?;
        let responses = response.responses.into_iter().map(|op| match op.response {
            Some(Response::ResponseRange(range)) => range,
            _ => RangeResponse::default(),
        });
        Ok((responses.collect(), response.header.unwrap_or_default().revision))
    }

    /// A value, and the revision at which it was written: 0 if there is none.
    pub(crate) async fn get<T: DeserializeOwned>(&self, rest: &str) -> Result<(Option<T>, i64), Error> {
        let ([found], _) = self.read([txn::read(self.one(rest))]).await?;
        match found.kvs.first() {
            Some(kv) => Ok((Some(decode(kv)?), kv.mod_revision)),
            None => Ok((None, 0)),
        }
    }

    /// Writes conditionally, returning the revision if the conditions held.
    pub(crate) async fn write(&self, compare: Vec<Compare>, success: Vec<RequestOp>) -> Result<Option<i64>, Error> {
        let response = self.send(TxnRequest { compare, success, failure: Vec::new() }).await?;
        Ok(response.succeeded.then(|| response.header.unwrap_or_default().revision))
    }

    /// Replaces a value read by [`KeyPrefix::get`], unless it has changed. Returns whether it was replaced.
    pub(crate) async fn swap(&self, rest: &str, mod_revision: i64, value: Bytes) -> Result<bool, Error> {
        let key = self.key(rest);
        Ok(self.write(vec![txn::written_at(key.clone(), mod_revision)], vec![txn::put(key, value)]).await?.is_some())
    }

    /// Runs several [`txn::when`] operations in one transaction. Returns whether each succeeded, and the revision.
    pub(crate) async fn write_each(&self, success: Vec<RequestOp>) -> Result<(Vec<bool>, i64), Error> {
        let response = self.send(TxnRequest { success, ..Default::default() }).await?;
        let succeeded = response
            .responses
            .iter()
            .map(|op| matches!(&op.response, Some(Response::ResponseTxn(nested)) if nested.succeeded));
        Ok((succeeded.collect(), response.header.unwrap_or_default().revision))
    }

    /// Waits until one of the keys changes after revision `after`, or `ms` elapses. Fails if the lease ends first.
    pub(crate) async fn wait(&self, lease: &dyn Lease, keys: Keys, after: i64, ms: Option<u64>) -> Result<(), Error> {
        let waited = cancel_on(self.store.pause(ms.unwrap_or(MAX_MS)), self.store.changed(keys, after));
        let Some(changed) = cancel_on(lease.ended(), waited).await else { return Err(Error::SessionLost) };
        // `None` is the timeout, which is no error.
        changed.unwrap_or(Ok(()))
    }

    /// Returns the stored settings and their revision. Fails if the name belongs to another kind of recipe or layout.
    async fn recipe_info(&self, recipe: &str) -> Result<(Option<serde_json::Value>, i64), Error> {
        require(!self.name.is_empty(), "the name is empty")?;
        let ([found], _) = self.read([txn::read(self.one("about"))]).await?;
        let Some(about) = found.kvs.first() else { return Ok((None, 0)) };
        Ok((Some(self.settings_in(recipe, about)?), about.mod_revision))
    }

    /// Returns the settings in this recipe's `about` key. Fails if that belongs to another kind of recipe or layout.
    pub(crate) fn settings_in<T: DeserializeOwned>(&self, recipe: &str, about: &KeyValue) -> Result<T, Error> {
        let about: RecipeInfo<serde_json::Value> = decode(about)?;
        if about.recipe != recipe {
            return Err(self.foreign(format!("its recipe is {}, not {recipe}", about.recipe)));
        }
        if about.version != layout_version(&about.settings) {
            return Err(self.foreign(format!("its layout has version {}: use a later library", about.version)));
        }
        serde_json::from_value(about.settings).map_err(|error| self.foreign(error))
    }

    pub(crate) fn put_settings(&self, recipe: &str, settings: &impl Serialize) -> RequestOp {
        let version = layout_version(&serde_json::json!(settings));
        txn::put(self.key("about"), encode(&RecipeInfo { recipe: recipe.to_owned(), version, settings }))
    }

    fn foreign(&self, reason: impl Display) -> Error {
        Error::Foreign { key: format!("{}/about", self.name), why: reason.to_string() }
    }

    pub(crate) async fn settings<T: DeserializeOwned>(&self, recipe: &str) -> Result<T, Error> {
        let (settings, _) = self.recipe_info(recipe).await?;
        let settings = settings.ok_or_else(|| Error::NoSuch(format!("{recipe} {:?}", self.name)))?;
        serde_json::from_value(settings).map_err(|error| self.foreign(error))
    }

    /// Creates the recipe or updates its settings. The field named by `fixed` cannot change.
    pub(crate) async fn declare(
        &self,
        recipe: &str,
        settings: serde_json::Value,
        fixed: Option<&str>,
    ) -> Result<(), Error> {
        self.replace_settings(recipe, fixed, |_| Ok(&settings)).await.map(drop)
    }

    /// Like [`KeyPrefix::declare`], but `change` edits the stored settings, or the defaults for a new recipe.
    pub(crate) async fn configure<T: Default + Serialize + DeserializeOwned>(
        &self,
        recipe: &str,
        fixed: Option<&str>,
        change: impl Fn(&mut T) -> Result<(), Error>,
    ) -> Result<T, Error> {
        self.replace_settings(recipe, fixed, |former| {
            let stored = former.map(T::deserialize).transpose().map_err(|error| self.foreign(error))?;
            let mut settings = stored.unwrap_or_default();
            change(&mut settings)?;
            Ok(settings)
        })
        .await
    }

    /// Stores and returns what `replace` makes of the stored settings. It is called again if they change meanwhile.
    async fn replace_settings<T: Serialize>(
        &self,
        recipe: &str,
        fixed: Option<&str>,
        replace: impl Fn(Option<&serde_json::Value>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut attempts = Attempts::default();
        loop {
            let (former, mod_revision) = self.recipe_info(recipe).await?;
            let replacement = replace(former.as_ref())?;
            let settings = serde_json::json!(replacement);
            if let (Some(former), Some(field)) = (&former, fixed) {
                let reason = format!("{:?} has {} {field}, which cannot be changed", self.name, former[field]);
                require(former[field] == settings[field], &reason)?;
            }
            if former.as_ref() == Some(&settings) {
                return Ok(replacement);
            }

            // A new recipe's keys must not overlap another recipe's. `check_nesting` verifies that, and returns
            // conditions that fail if an overlapping name is declared meanwhile.
            let mut conditions = if former.is_none() { self.check_nesting().await? } else { Vec::new() };
            conditions.push(txn::written_at(self.key("about"), mod_revision));
            if self.write(conditions, vec![self.put_settings(recipe, &settings)]).await?.is_some() {
                return Ok(replacement);
            }
            attempts.back_off(&*self.store).await?;
        }
    }
}

/// Counts retries after write conflicts.
#[derive(Default)]
pub(crate) struct Attempts(u32);

impl Attempts {
    /// The conflict at which to give up. The pauses before it take about six seconds in total.
    const MAX: u32 = 100;
    /// The limit of a pause stops doubling at 2^7 = 128 ms.
    const MAX_DOUBLINGS: u32 = 7;

    /// Counts a conflict, and pauses for a random time below a limit that doubles with each conflict.
    pub(crate) async fn back_off(&mut self, store: &dyn Store) -> Result<(), Error> {
        self.0 += 1;
        if self.0 == Self::MAX {
            return Err(Error::Contended);
        }
        let limit_ms = 1 << self.0.min(Self::MAX_DOUBLINGS);
        store.pause(store.random() % limit_ms).await;
        Ok(())
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("recipe types serialize to JSON").into()
}

pub(crate) fn decode<T: DeserializeOwned>(kv: &KeyValue) -> Result<T, Error> {
    serde_json::from_slice(&kv.value).map_err(|error| Error::foreign(kv, error))
}

/// Returns the settings in a recipe's `about` key.
pub(crate) fn decode_settings<T: DeserializeOwned>(about: &KeyValue) -> Result<T, Error> {
    decode::<RecipeInfo<T>>(about).map(|info| info.settings)
}

pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(MAX_MS).min(MAX_MS)
}

/// Fails with [`Error::BadArgument`] unless the condition holds.
pub(crate) fn require(holds: bool, otherwise: &str) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(Error::BadArgument(otherwise.to_owned())) }
}

/// Validates a name that becomes part of a key.
pub(crate) fn check_name(description: &str, name: &str) -> Result<(), Error> {
    require((1..=MAX_NAME_BYTES).contains(&name.len()), &format!("{description} must have 1 to {MAX_NAME_BYTES} bytes"))
}
