//! Chooses an instance's configuration value. Performs no I/O.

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

/// Returns the keys that determine the current value.
pub(super) fn keys(name: &str) -> Keys {
    Keys::between(format!("{name}/last"), format!("{name}/value\0"))
}

/// Finds `name/key` in the listing.
pub(super) fn find<'a>(name: &str, now: &'a Listing, key: &str) -> Option<&'a KeyValue> {
    now.kvs.iter().find(|kv| kv.key == format!("{name}/{key}"))
}

/// Returns the highest modification revision in the listing.
pub(super) fn written(now: &Listing) -> i64 {
    now.kvs.iter().map(|kv| kv.mod_revision).max().unwrap_or(0)
}

/// An instance's configuration state.
pub(super) struct Chosen<T> {
    pub(super) current: Version<T>,
    text: bytes::Bytes,
    is_staged: bool,
    pub(super) rejection: Option<Error>,
    pub(super) staged: Option<u8>,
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

    /// Replaces the state, and returns whether the value differs. Rewriting the same value is not a change.
    pub(super) fn replace(&mut self, now: Self) -> bool {
        let is_other = self.text != now.text;
        *self = now;
        is_other
    }
}

/// Parses values and chooses one for an instance.
pub(super) struct Reader<T> {
    name: String,
    /// Rollout position, from 0 to 1. The instance uses a staged value once the rollout fraction exceeds it.
    share: f64,
    check: Check<T>,
}

impl<T: DeserializeOwned> Reader<T> {
    pub(super) fn new(name: String, instance: Option<&str>, check: Check<T>) -> Self {
        // Hash the configuration name too, so that the same instances are not first in every rollout.
        let share = instance.map_or(1.0, |instance| fraction(xxh64(instance.as_bytes(), xxh64(name.as_bytes(), 0))));
        Self { name, share, check }
    }

    pub(super) fn parse(&self, text: &[u8]) -> Result<T, String> {
        let value = serde_json::from_slice(text).map_err(|error| error.to_string())?;
        // A validator panic must not stop later values from being read.
        let checked = catch_unwind(AssertUnwindSafe(|| (self.check)(&value)));
        checked.unwrap_or_else(|_| Err("the validation function panicked".to_owned())).map(|()| value)
    }

    pub(super) fn read(&self, kv: &KeyValue) -> Result<Version<T>, Error> {
        let revision = kv.mod_revision;
        let value = self.parse(&kv.value).map_err(|why| Error::Rejected { revision, why })?;
        Ok(Version { value: Arc::new(value), revision, seen: revision })
    }

    /// Chooses the staged value if it applies, or else the main value. Falls back to the previous value if neither is
    /// valid.
    pub(super) fn choose(&self, now: &Listing, former: &Chosen<T>) -> Chosen<T> {
        let (next, value, last) = (self.find(now, "next"), self.find(now, "value"), self.find(now, "last"));
        let mut rejection = None;
        let staged = next.map(|_| self.percent(now, &mut rejection));
        let next = next.filter(|_| f64::from(staged.unwrap_or(0)) / 100.0 > self.share);
        let mut take = |kv| match self.take(kv, former) {
            Ok(taken) => Some(taken),
            Err(error) => {
                rejection.get_or_insert(error);
                None
            }
        };
        let mut found = next.and_then(&mut take).map(|taken| (taken, true));
        found = found.or_else(|| value.and_then(&mut take).map(|taken| (taken, false)));
        // Keep the previous value, unless it was staged or the default.
        if found.is_none() && (former.is_staged || former.current.revision == 0) {
            found = last.and_then(&mut take).map(|taken| (taken, false));
        }
        if value.is_none() && (last.is_some() || former.current.revision > 0) {
            let deleted = Error::Rejected { revision: now.revision, why: "it was deleted".to_owned() };
            rejection.get_or_insert(deleted);
        }
        let kept = (former.current.clone(), former.text.clone());
        let ((mut current, text), is_staged) = found.unwrap_or((kept, former.is_staged));
        current.seen = written(now);
        if let Some(error) = rejection.as_ref().filter(|_| !same(&rejection, &former.rejection)) {
            tracing::warn!(config = self.name, %error, "rejected new configuration; keeping the previous one");
        }
        Chosen { current, text, is_staged, rejection, staged, ended: former.ended.clone() }
    }

    fn find<'a>(&self, now: &'a Listing, rest: &str) -> Option<&'a KeyValue> {
        find(&self.name, now, rest)
    }

    /// Returns the rollout percentage, or 0 if it is missing or invalid.
    fn percent(&self, now: &Listing, rejection: &mut Option<Error>) -> u8 {
        let Some(kv) = self.find(now, "percent") else { return 0 };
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
    fn take(&self, kv: &KeyValue, former: &Chosen<T>) -> Result<(Version<T>, bytes::Bytes), Error> {
        let mut version = former.current.clone();
        if former.current.revision == 0 || former.text != kv.value {
            version = self.read(kv)?;
        }
        version.revision = kv.mod_revision;
        Ok((version, kv.value.clone()))
    }
}

fn same(one: &Option<Error>, other: &Option<Error>) -> bool {
    one.as_ref().map(Error::to_string) == other.as_ref().map(Error::to_string)
}
