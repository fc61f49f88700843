//! Feature flags with gradual rollout.
//!
//! A *subject* is the string for which a flag is evaluated, such as a user ID. Its hash gives it a fixed percentile for
//! each flag, so raising the percentage only adds subjects.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    Client, Config, ConfigOptions, Error,
    hash::{fraction, xxh64},
    store::{Attempts, Store},
};

/// A feature's rollout rule. A rule with unknown fields is rejected, and the previous flags stay in effect.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Flag {
    /// Percentage of subjects enabled. A subject enabled at 10 is enabled at 20.
    pub percent: f64,
    /// A gradual change towards `percent`.
    pub ramp: Option<Ramp>,
    /// Subjects enabled regardless of the percentage. `never` takes precedence.
    pub always: BTreeSet<String>,
    pub never: BTreeSet<String>,
}

/// A linear change of percentage between two times, in Unix milliseconds on the reader's clock.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Ramp {
    pub from_percent: f64,
    pub begins_ms: u64,
    pub ends_ms: u64,
}

impl Flag {
    #[must_use]
    pub fn percent_at(&self, time_ms: u64) -> f64 {
        let Some(ramp) = self.ramp.filter(|ramp| time_ms < ramp.ends_ms) else { return self.percent };
        let elapsed_ms = time_ms.saturating_sub(ramp.begins_ms);
        let duration_ms = ramp.ends_ms.saturating_sub(ramp.begins_ms).max(1);
        let progress = elapsed_ms as f64 / duration_ms as f64;
        ramp.from_percent + (self.percent - ramp.from_percent) * progress
    }

    fn is_on(&self, name: &str, subject: &str, time_ms: u64) -> bool {
        // Hash the flag name too, so that the same subjects are not first for every flag.
        let percentile = 100.0 * fraction(xxh64(subject.as_bytes(), xxh64(name.as_bytes(), 0)));
        !self.never.contains(subject) && (self.always.contains(subject) || percentile <= self.percent_at(time_ms))
    }
}

/// A service's feature flags. Stored as a [`Config`], with the same costs, history and failure modes.
#[derive(Clone, Debug)]
pub struct Flags {
    client: Client,
    config: Config<BTreeMap<String, Flag>>,
}

impl Flags {
    /// Reads the flags and starts watching them.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn open(client: &Client, name: &str) -> Result<Self, Error> {
        let options = ConfigOptions::new(BTreeMap::<String, Flag>::new()).check(|flags| {
            // The percentage at time 0 is the one from which a ramp starts.
            let mut shares = flags.values().flat_map(|flag| [flag.percent, flag.percent_at(0)]);
            match shares.find(|share| !(0.0..=100.0).contains(share)) {
                Some(share) => Err(format!("{share} is not between 0 and 100")),
                None => Ok(()),
            }
        });
        Ok(Self { client: client.clone(), config: Config::open(client, name, options).await? })
    }

    /// Evaluates a flag from memory, with the same result in every process. Unknown flags are off.
    #[must_use]
    pub fn is_on(&self, flag: &str, subject: &str) -> bool {
        self.config.current().value.get(flag).is_some_and(|found| found.is_on(flag, subject, self.client.wall_ms()))
    }

    /// Sets or removes one flag.
    ///
    /// # Errors
    /// [`Error::Invalid`], [`Error::Contended`], or any request error.
    pub async fn set(&self, name: &str, flag: Option<Flag>) -> Result<(), Error> {
        self.update(name, |_| flag.clone()).await.map(drop)
    }

    /// Stores and returns what `change` makes of one flag. It is called again if another client writes first, so no
    /// change is lost.
    ///
    /// # Errors
    /// Same as [`Flags::set`].
    pub async fn update(
        &self,
        name: &str,
        change: impl Fn(Option<Flag>) -> Option<Flag>,
    ) -> Result<Option<Flag>, Error> {
        let mut attempts = Attempts::default();
        loop {
            let seen = self.config.current();
            let mut all = BTreeMap::clone(&seen.value);
            let flag = change(all.remove(name));
            if let Some(flag) = &flag {
                all.insert(name.to_owned(), flag.clone());
            }
            match self.config.write(&all, &seen).await {
                Err(Error::Conflict) => attempts.back_off(&self.client).await?,
                written => return written.map(|_| flag),
            }
        }
    }

    /// Returns the underlying configuration, to list flags, watch changes or read history.
    #[must_use]
    pub fn config(&self) -> &Config<BTreeMap<String, Flag>> {
        &self.config
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ramp_only_adds_subjects() {
        let flag = Flag {
            percent: 100.0,
            ramp: Some(Ramp { from_percent: 0.0, begins_ms: 100, ends_ms: 200 }),
            ..Flag::default()
        };
        let on =
            |name, time_ms| (0..10_000).filter(|n| flag.is_on(name, &n.to_string(), time_ms)).collect::<BTreeSet<_>>();
        assert_eq!((on("a", 50).len(), on("a", 200).len()), (0, 10_000));
        assert!(on("a", 110).is_subset(&on("a", 120)) && on("a", 120).len().abs_diff(2_000) < 150);
        assert!((&on("a", 110) & &on("b", 110)).len() < 150, "flags choose by themselves");
    }
}
