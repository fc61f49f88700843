//! A cluster's situation: its past, its data, how clients reach it, and what is wrong with it.
//!
//! The process harness, the chaos runs and the simulator share this description. A situation's name lists its values,
//! such as `restored,replica,snapshot,znodes,passwords,gateway,no-quorum`.
//!
//! Simulator seeds from 1000 on draw one; lower seeds are saved in tests and draw none. The simulator has no
//! conversions, certificates or routes. A restored or recovered cluster starts there with a former cluster's keys and
//! leases, without backup files. Of the service registry, it runs only the replicated commands, including those that
//! are exempt from NOSPACE.

use std::{collections::BTreeSet, fmt, str::FromStr};

use rand::{SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;

macro_rules! dimensions {
    ($($(#[$doc:meta])* $field:ident: $dimension:ident { $($(#[$value_doc:meta])* $value:ident = $name:literal,)* })*) => {
        $(
            $(#[$doc])*
            #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
            pub enum $dimension {
                #[default]
                $($(#[$value_doc])* $value,)*
            }
        )*

        /// One value of each dimension. The default has the first of each.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Situation {
            $(pub $field: $dimension,)*
        }

        /// The names of each dimension's values.
        const DIMENSIONS: &[&[&str]] = &[$(&[$($name),*]),*];

        impl Situation {
            fn names(self) -> Vec<&'static str> {
                vec![$(match self.$field { $($dimension::$value => $name,)* }),*]
            }

            fn with(self, name: &str) -> Option<Self> {
                match name {
                    $($($name => Some(Self { $field: $dimension::$value, ..self }),)*)*
                    _ => None,
                }
            }
        }
    };
}

dimensions! {
    /// How the cluster came to be.
    origin: Origin {
        Fresh = "fresh",
        Restored = "restored",
        /// Started on etcd's data directories.
        Converted = "converted",
        /// Forced to recover from one member.
        Recovered = "recovered",
        /// Upgraded from the last release, and not finalized.
        Upgraded = "upgraded",
        /// Every initial member was replaced.
        Replaced = "replaced",
    }
    /// The role of the member under test.
    role: Role {
        Leader = "leader",
        Follower = "follower",
        Replica = "replica",
    }
    /// Where the store of the member under test came from.
    store: Store {
        First = "first-store",
        Snapshot = "snapshot",
    }
    /// The kinds of data in the cluster.
    data: Data {
        Keys = "keys",
        Znodes = "znodes",
        Services = "services",
        All = "all-data",
    }
    /// How the application authenticates.
    access: Access {
        Open = "open",
        Passwords = "passwords",
        Certificates = "certificates",
        /// The password changes midway, which invalidates its tokens.
        Changed = "changed",
        /// The role is revoked midway.
        Revoked = "revoked",
    }
    /// How the application reaches a member.
    route: Route {
        Direct = "direct",
        Gateway = "gateway",
        /// A gRPC proxy with a namespace.
        Proxy = "proxy",
    }
    /// What goes wrong midway.
    condition: Condition {
        Healthy = "healthy",
        NoSpace = "nospace",
        NoQuorum = "no-quorum",
        ApplyBehind = "apply-behind",
        WrongClock = "wrong-clock",
    }
}

type Pair = (&'static str, &'static str);

impl Situation {
    /// Returns the reason why no cluster can be in this situation, if there is one.
    fn obstacle(self) -> Option<&'static str> {
        let has_whole_log = matches!(self.origin, Origin::Fresh | Origin::Upgraded | Origin::Replaced);
        if self.access == Access::Certificates && self.route == Route::Proxy {
            Some("members see the proxy's certificate instead of the client's")
        } else if self.role == Role::Replica && self.store == Store::First && !has_whole_log {
            Some("a replica of this cluster always starts from a snapshot")
        } else {
            None
        }
    }

    /// Returns every feasible situation.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let mut all = vec![Self::default()];
        for names in DIMENSIONS {
            all = all.iter().flat_map(|situation| names.iter().filter_map(|name| situation.with(name))).collect();
        }
        all.retain(|situation| situation.obstacle().is_none());
        all
    }

    /// Draws a supported situation. It uses a random stream of its own, so the seed's other choices do not change.
    ///
    /// # Panics
    /// If no situation is supported.
    #[must_use]
    pub fn draw(seed: u64, is_supported: impl Fn(&Self) -> bool) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(u64::MAX);
        let supported: Vec<_> = Self::all().into_iter().filter(is_supported).collect();
        *supported.choose(&mut rng).expect("a situation is supported")
    }

    /// Extends `chosen` until its applicable situations have every pair of values that any applicable situation has.
    pub fn cover_pairs(chosen: &mut Vec<Self>, applies: impl Fn(&Self) -> bool) {
        let mut covered: BTreeSet<Pair> = chosen.iter().copied().filter(&applies).flat_map(Self::pairs).collect();
        let mut candidates: Vec<_> = Self::all().into_iter().filter(applies).map(|one| (one, one.pairs())).collect();
        loop {
            candidates.retain_mut(|(_, new_pairs)| {
                new_pairs.retain(|pair| !covered.contains(pair));
                !new_pairs.is_empty()
            });
            let Some((best, new_pairs)) = candidates.iter().max_by_key(|(_, new_pairs)| new_pairs.len()) else {
                return;
            };
            chosen.push(*best);
            covered = new_pairs.iter().copied().collect();
        }
    }

    fn pairs(self) -> Vec<Pair> {
        let names = &self.names();
        (0..names.len()).flat_map(|second| (0..second).map(move |first| (names[first], names[second]))).collect()
    }
}

impl fmt::Display for Situation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.names().join(","))
    }
}

impl FromStr for Situation {
    type Err = String;

    /// Takes values in any order. A dimension that is not named has its default.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut situation = Self::default();
        for name in text.split(',') {
            situation =
                situation.with(name).ok_or_else(|| format!("unknown value {name:?}; choose from {DIMENSIONS:?}"))?;
        }
        if let Some(name) = text.split(',').find(|name| !situation.names().contains(name)) {
            return Err(format!("{name} conflicts with a later value of the same dimension"));
        }
        situation.obstacle().map_or(Ok(situation), |reason| Err(format!("{situation} is not feasible: {reason}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_situations_cover_all_pairs_but_the_infeasible_one() {
        let mut chosen = Vec::new();
        Situation::cover_pairs(&mut chosen, |_| true);
        assert!(chosen.len() < 50, "{}", chosen.len());

        let mut missing = Vec::new();
        for (index, names) in DIMENSIONS.iter().enumerate() {
            for second in DIMENSIONS[index + 1..].concat() {
                let has = |first| chosen.iter().any(|one| one.names().contains(first) && one.names().contains(&second));
                missing.extend(names.iter().filter(|first| !has(*first)).map(|first| (*first, second)));
            }
        }
        assert_eq!(missing, [("certificates", "proxy")]);
    }

    #[test]
    fn names_identify_situations() {
        for situation in Situation::all() {
            assert_eq!(situation.to_string().parse(), Ok(situation));
        }
        for (name, reason) in [("old", "unknown"), ("keys,znodes", "conflicts"), ("proxy,certificates", "not feasible")]
        {
            assert!(name.parse::<Situation>().is_err_and(|error| error.contains(reason)), "{name}");
        }
    }
}
