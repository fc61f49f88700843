//! Chooses an instance's configuration value. Performs no I/O.
//!
//! The choice depends on four keys under the configuration's name: `value` is the main value, `next` a staged value that
//! `percent` of the instances use, and `last` a copy of the last value that this library validated and wrote.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use conclave_proto::mvccpb::KeyValue;
use serde::de::DeserializeOwned;

use super::{Check, Version};
use crate::{
    Error, Keys, Listing,
    hash::{fraction, xxh64},
};

/// Returns the range from `last` through `value`. It includes `next` and `percent`, but not the history.
pub(super) fn keys(name: &str) -> Keys {
    Keys::between(format!("{name}/last"), format!("{name}/value\0"))
}

/// Finds `name/key` in the listing.
pub(super) fn find<'a>(name: &str, listing: &'a Listing, key: &str) -> Option<&'a KeyValue> {
    listing.kvs.iter().find(|kv| kv.key == format!("{name}/{key}"))
}

/// Returns the highest modification revision in the listing.
pub(super) fn last_write_revision(listing: &Listing) -> i64 {
    listing.kvs.iter().map(|kv| kv.mod_revision).max().unwrap_or(0)
}

/// An instance's configuration state.
pub(super) struct Chosen<T> {
    pub(super) current: Version<T>,
    /// The stored JSON of the current value.
    text: bytes::Bytes,
    /// The current value is the staged one.
    is_staged: bool,
    /// The first problem that the latest choice found in the stored keys.
    pub(super) rejection: Option<Error>,
    /// The rollout percentage, if a value is staged.
    pub(super) staged: Option<u8>,
    /// The error that stopped the watch.
    pub(super) ended: Option<Error>,
}

impl<T> Chosen<T> {
    pub(super) fn default(value: T) -> Self {
        Self {
            current: Version { value: Arc::new(value), revision: 0, seen: 0 },
            text: bytes::Bytes::new(),
            is_staged: false,
            rejection: None,
            staged: None,
            ended: None,
        }
    }

    /// Whether no stored value has been accepted yet.
    fn is_default(&self) -> bool {
        self.current.revision == 0
    }

    /// Replaces the state, and returns whether the value differs. Rewriting the same value is not a change.
    pub(super) fn replace(&mut self, new: Self) -> bool {
        let has_changed = self.text != new.text;
        *self = new;
        has_changed
    }
}

/// Parses values and chooses one for an instance.
pub(super) struct Reader<T> {
    name: String,
    /// Rollout position, from 0 to 1. The instance uses a staged value once the rollout fraction exceeds it.
    rollout_position: f64,
    check: Check<T>,
}

impl<T: DeserializeOwned> Reader<T> {
    pub(super) fn new(name: String, instance: Option<&str>, check: Check<T>) -> Self {
        // Hash the configuration name too, so that the same instances are not first in every rollout.
        // An instance without a name gets position 1, which no rollout exceeds, so it never uses a staged value.
        let rollout_position =
            instance.map_or(1.0, |instance| fraction(xxh64(instance.as_bytes(), xxh64(name.as_bytes(), 0))));
        Self { name, rollout_position, check }
    }

    /// Parses and validates a value. `to_error` receives the reason for a rejection.
    pub(super) fn parse(&self, text: &[u8], to_error: impl Fn(String) -> Error) -> Result<T, Error> {
        let value = serde_json::from_slice(text).map_err(|error| to_error(error.to_string()))?;
        // A validator panic must not stop later values from being read.
        match catch_unwind(AssertUnwindSafe(|| (self.check)(&value))) {
            Ok(Ok(())) => Ok(value),
            Ok(Err(reason)) => Err(to_error(reason)),
            Err(_) => Err(to_error("the validation function panicked".to_owned())),
        }
    }

    pub(super) fn read(&self, kv: &KeyValue) -> Result<Version<T>, Error> {
        let revision = kv.mod_revision;
        let value = self.parse(&kv.value, |why| Error::Rejected { revision, why })?;
        Ok(Version { value: Arc::new(value), revision, seen: revision })
    }

    /// Returns the state that follows `former`. The instance uses the first of these that exists and is valid:
    ///
    /// 1. `next`, if the rollout includes this instance.
    /// 2. `value`.
    /// 3. `last`, if the instance has been using a staged value or the default.
    /// 4. The value that it has been using.
    pub(super) fn choose(&self, listing: &Listing, former: &Chosen<T>) -> Chosen<T> {
        let next = self.find(listing, "next");
        let value = self.find(listing, "value");
        let last = self.find(listing, "last");
        let mut rejection = None;
        let rollout_percent = next.map(|_| self.percent(listing, &mut rejection));

        let is_in_rollout = f64::from(rollout_percent.unwrap_or(0)) / 100.0 > self.rollout_position;
        let needs_fallback = former.is_staged || former.is_default();
        let staged_value = if is_in_rollout { next } else { None };
        let fallback = if needs_fallback { last } else { None };

        // In order of preference, each with whether it is the staged value. Only the first rejection is reported.
        let candidates = [(staged_value, true), (value, false), (fallback, false)];

        let mut first_valid = None;
        for (kv, is_staged) in candidates {
            let Some(kv) = kv else { continue };
            match self.version_of(kv, former) {
                Ok(version) => {
                    first_valid = Some((version, kv.value.clone(), is_staged));
                    break;
                }
                Err(error) => {
                    rejection.get_or_insert(error);
                }
            }
        }
        let (mut current, text, is_staged) =
            first_valid.unwrap_or_else(|| (former.current.clone(), former.text.clone(), former.is_staged));
        // `seen` is the newest write that this choice has considered, even if its value was rejected.
        current.seen = last_write_revision(listing);

        // A missing `value` is normal for a configuration that was never written. Otherwise it is reported.
        let had_value = last.is_some() || !former.is_default();
        if value.is_none() && had_value {
            let deleted = Error::Rejected { revision: listing.revision, why: "it was deleted".to_owned() };
            rejection.get_or_insert(deleted);
        }
        if let Some(error) = &rejection
            && !is_same_error(&rejection, &former.rejection)
        {
            tracing::warn!(config = self.name, %error, "rejected new configuration; keeping the previous one");
        }
        Chosen { current, text, is_staged, rejection, staged: rollout_percent, ended: former.ended.clone() }
    }

    fn find<'a>(&self, listing: &'a Listing, rest: &str) -> Option<&'a KeyValue> {
        find(&self.name, listing, rest)
    }

    /// Returns the rollout percentage, or 0 if it is missing or invalid. An invalid one also sets `rejection`.
    fn percent(&self, listing: &Listing, rejection: &mut Option<Error>) -> u8 {
        let Some(kv) = self.find(listing, "percent") else { return 0 };
        let percent = std::str::from_utf8(&kv.value)
            .ok()
            .and_then(|text| text.trim().parse().ok())
            .filter(|percent| *percent <= 100);
        percent.unwrap_or_else(|| {
            let why = "the percentage must be a number from 0 to 100".to_owned();
            *rejection = Some(Error::Rejected { revision: kv.mod_revision, why });
            0
        })
    }

    /// Parses a value unless it equals the current one.
    fn version_of(&self, kv: &KeyValue, former: &Chosen<T>) -> Result<Version<T>, Error> {
        let is_unchanged = !former.is_default() && former.text == kv.value;
        let mut version = if is_unchanged { former.current.clone() } else { self.read(kv)? };
        version.revision = kv.mod_revision;
        Ok(version)
    }
}

fn is_same_error(one: &Option<Error>, other: &Option<Error>) -> bool {
    one.as_ref().map(Error::to_string) == other.as_ref().map(Error::to_string)
}
