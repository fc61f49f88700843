//! Features that are turned on for some users, then for more.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    Client, Config, ConfigOptions, Error,
    hash::{fraction, xxh64},
    store::{Attempts, Store},
};

/// Who has a feature. A field that this version does not know is refused, and what stood before stays.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Flag {
    /// How many of 100 subjects. Who has it at 10 has it at 20.
    pub percent: f64,
    /// The way there.
    pub ramp: Option<Ramp>,
    /// Subjects that have it, and have it not, whatever the share is. `never` counts more.
    pub always: BTreeSet<String>,
    pub never: BTreeSet<String>,
}

/// The share changes evenly between two times, in milliseconds since 1970 by the clock of who asks.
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
        let part =
            time_ms.saturating_sub(ramp.begins_ms) as f64 / ramp.ends_ms.saturating_sub(ramp.begins_ms).max(1) as f64;
        ramp.from_percent + (self.percent - ramp.from_percent) * part
    }

    fn is_on(&self, name: &str, subject: &str, time_ms: u64) -> bool {
        // By the flag's name too, or the same subjects would be the first with all of them.
        let place = 100.0 * fraction(xxh64(subject.as_bytes(), xxh64(name.as_bytes(), 0)));
        !self.never.contains(subject) && (self.always.contains(subject) || place <= self.percent_at(time_ms))
    }
}

/// The flags of a service: a [`Config`], with its costs, its history and its way to fail.
#[derive(Clone)]
pub struct Flags {
    client: Client,
    config: Config<BTreeMap<String, Flag>>,
}

impl Flags {
    /// # Errors
    /// What any call may come to.
    pub async fn open(client: &Client, name: &str) -> Result<Self, Error> {
        let options = ConfigOptions::new(BTreeMap::<String, Flag>::new()).check(|flags| {
            let mut shares = flags.values().flat_map(|flag| [flag.percent, flag.percent_at(0)]);
            shares
                .find(|share| !(0.0..=100.0).contains(share))
                .map_or(Ok(()), |share| Err(format!("{share} is not 0 to 100")))
        });
        Ok(Self { client: client.clone(), config: Config::open(client, name, options).await? })
    }

    /// Without a request, and the same in each process. A flag that nobody has set is off.
    #[must_use]
    pub fn is_on(&self, flag: &str, subject: &str) -> bool {
        self.config.current().value.get(flag).is_some_and(|found| found.is_on(flag, subject, self.client.wall_ms()))
    }

    /// Sets one, or removes it; the others stay.
    ///
    /// # Errors
    /// [`Error::Invalid`]; [`Error::Contended`]; what any call may come to.
    pub async fn set(&self, name: &str, flag: Option<Flag>) -> Result<(), Error> {
        let mut attempts = Attempts::default();
        loop {
            let seen = self.config.current();
            let mut all = BTreeMap::clone(&seen.value);
            all.remove(name);
            all.extend(flag.clone().map(|flag| (name.to_owned(), flag)));
            match self.config.write(&all, &seen).await {
                Err(Error::Conflict) => attempts.again(&self.client).await?,
                written => return written.map(drop),
            }
        }
    }

    /// For all of them, their changes and former versions.
    #[must_use]
    pub fn config(&self) -> &Config<BTreeMap<String, Flag>> {
        &self.config
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ramp_adds_subjects_and_takes_none() {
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
